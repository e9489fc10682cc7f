"""Decides which sites of nginx or Apache get the redirect to HTTPS, and finds that redirect in a site's text.

Comments mark the lines of a redirect. A redirect lists no names, so that it also applies to a name that is added later.
The exception is a site that also answers for names without the certificate. Its list grows with the certificate.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import attrs

from acme_manager.agent.setup.web_servers.change import Replacement
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteEdit, find_default_site, group_by_address
from acme_manager.agent.web_config.model import Directive, walk_directives
from acme_manager.agent.web_config.site_roles import has_redirect_to_own_name
from acme_manager.domain.text.name_lists import format_truncated_name_list

_BEGIN_MARKER = "# BEGIN acme-manager redirect to HTTPS"
_END_MARKER = "# END acme-manager redirect to HTTPS"
_NAMES_LABEL = "# Only for: "
_MARKED_LINES = re.compile(
    rf"[ \t]*{_BEGIN_MARKER}(?:(?!{_BEGIN_MARKER}).)*?{_END_MARKER}[^\n]*\n?",
    re.DOTALL,
)
_NAMES_COMMENT = re.compile(rf"{_NAMES_LABEL}(.*)")
_REST_OF_LINE = re.compile(r"[ \t]*(?:#[^\n]*)?\r?\n")
_INDENTATION = re.compile(r"^[ \t]+(?=\S)", re.MULTILINE)
_LISTABLE_NAME = re.compile(r"(?:\*\.)?[a-z0-9.-]+")
_PROXY_DIRECTIVES = frozenset({"set_real_ip_from", "remoteipheader"})
_LOOPBACK_HOSTS = frozenset({"127.0.0.1", "::1", "localhost"})


@attrs.frozen(kw_only=True)
class SiteRedirect:
    """The redirect that a site on port 80 gets for some `names`. Unless `lists_names`, these are all its names."""

    site: EditableSite
    names: Sequence[str]
    lists_names: bool

    @property
    def note(self) -> str:
        """The sentence for the plan."""
        names = format_truncated_name_list(self.names)
        return f"HTTP requests for {names} will be redirected to HTTPS. Visitors must be able to reach port 443."

    def plan_replacement(self, text: str, block: Directive, format_rule: Callable[[str], Iterable[str]]) -> Replacement:
        """Return what puts the redirect at the top of a block in a text, or in the place of an earlier redirect.

        `format_rule` gets a regular expression for the listed names, which is empty if the redirect lists none.
        """
        listed = self.names if self.lists_names else ()
        pattern = "|".join(name.replace(".", "[.]").replace("*", "[^./]+") for name in listed)
        comments = [_NAMES_LABEL + " ".join(listed)] if listed else []
        indented = _INDENTATION.search(text, block.body_start, block.end)
        indentation = indented[0] if indented else "    "
        newline = "\r\n" if "\r\n" in text else "\n"
        lines = (_BEGIN_MARKER, *comments, *format_rule(pattern), _END_MARKER)
        marked = "".join(f"{indentation}{line}{newline}" for line in lines)
        earlier = _MARKED_LINES.search(text, block.start, block.end)
        if earlier:
            return Replacement(earlier.start(), earlier.end(), marked)
        offset = block.body_start
        if text.endswith("\n", 0, offset):
            return Replacement(offset, offset, marked)
        rest_of_line = _REST_OF_LINE.match(text, offset)
        if rest_of_line:
            return Replacement(rest_of_line.end(), rest_of_line.end(), marked)
        return Replacement(offset, offset, newline + marked)


def read_redirected_names(text: str, block: Directive, site_names: Sequence[str]) -> Sequence[str]:
    """Return the names for which a block in a text has the agent's redirect."""
    marked = _MARKED_LINES.search(text, block.start, block.end) if _BEGIN_MARKER in text else None
    if marked is None:
        return ()
    listed = _NAMES_COMMENT.search(marked[0])
    return listed[1].split() if listed else site_names


def plan_redirect_removal(text: str, block: Directive) -> Sequence[Replacement]:
    """Return the deletion of the agent's redirect from a block in a text, whatever the marked lines now are."""
    return [Replacement(*marked.span(), "") for marked in _MARKED_LINES.finditer(text, block.start, block.end)]


def describe_missing_redirect(names: Sequence[str], reason: str) -> str:
    """Return the warning for names that get HTTPS without the requested redirect."""
    return f"Warning: no redirect to HTTPS is added for {format_truncated_name_list(names)}, because {reason}."


class RedirectPlanner:
    """Plans the redirects that go with the edits for one certificate. `inherited` are the directives around sites."""

    def __init__(
        self,
        sites: Sequence[EditableSite],
        inherited: Sequence[Directive],
        new: NewCertificate,
        edits: Sequence[SiteEdit],
    ) -> None:
        self._sites = sites
        self._inherited = inherited
        self._new = new
        self._edits = edits
        self._default_sites = {
            find_default_site(group, address)
            for address, group in group_by_address(sites).items()
            if address in group[0].http_addresses
        }

    def plan(self, left_out: Collection[str]) -> tuple[Sequence[SiteRedirect], Sequence[str]]:
        """Return the redirects to write, and a warning for each site that can't get the requested redirect."""
        redirects = list(self._extend_redirects(left_out))
        warnings = []
        for edit in self._edits:
            if not (edit.https_hosts and self._new.redirects_to_https) or edit.site.redirected_names:
                continue
            names = self._select_covered_names(edit.site_names) or self._select_covered_names(self._new.names)
            obstacle = self._explain_obstacle(edit.site)
            if obstacle:
                warnings.append(describe_missing_redirect(names, f"the site in {edit.site.block.path} {obstacle}"))
            elif names:
                redirects.append(self._build_redirect(edit.site, names))
        return redirects, warnings

    def _extend_redirects(self, left_out: Collection[str]) -> Iterator[SiteRedirect]:
        """Yield a redirect for each site where the agent's or certbot's redirect lacks a name with HTTPS."""
        tls_names = {name for site in self._sites if site.tls_addresses for name in site.names}
        tls_names.update(name for edit in self._edits for name in (*edit.site_names, *edit.copy_names))
        for site in self._sites:
            if site.obstacle or not (site.redirected_names or self._may_complete_certbot_redirect(site)):
                continue
            served = [name for name in self._select_covered_names(site.names) if name in tls_names]
            added = [name for name in served if name not in site.redirected_names and name not in left_out]
            if any(site.redirected_names or name in site.rejected_names for name in added):
                yield self._build_redirect(site, [*site.redirected_names, *added])

    def _may_complete_certbot_redirect(self, site: EditableSite) -> bool:
        return bool(self._new.redirects_to_https and site.rejected_names and site.http_addresses)

    def _select_covered_names(self, names: Iterable[str]) -> Sequence[str]:
        return [name for name in names if _LISTABLE_NAME.fullmatch(name) and self._new.match(name)]

    def _build_redirect(self, site: EditableSite, names: Sequence[str]) -> SiteRedirect:
        has_other_names = any(name not in names or "*" in name for name in site.names)  # `*` matches several labels
        lists_names = has_other_names or site.is_catch_all or site in self._default_sites
        return SiteRedirect(site=site, names=names, lists_names=lists_names)

    def _explain_obstacle(self, site: EditableSite) -> str:
        """Return why a redirect could form a loop or break a site; empty if the redirect is safe."""
        directives = list(walk_directives(site.block.children))
        is_behind_proxy = (
            site.proxy_addresses
            or all(host in _LOOPBACK_HOSTS for host, _ in site.http_addresses)
            or any(directive.name in _PROXY_DIRECTIVES for directive in (*self._inherited, *directives))
        )
        if is_behind_proxy:
            return "is behind a proxy, where the redirect could form a loop. Have the proxy redirect to HTTPS"
        if has_redirect_to_own_name(site.block, site.names):
            return "has its own redirect, and the two could form a loop"
        if any(name.startswith("~") for name in site.names):
            return "has a regular expression as a name, whose captures the redirect would reset"
        return ""
