"""Keeps the HTTPS block that the agent has copied from a virtual host on port 80 in step with that source.

The files are the only record of a copy. A comment in the copy has a digest of each directive that the source had when
it was last copied. That tells the later edits of the source from those of the copy, so that the copy keeps both.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise, product
from pathlib import Path

import attrs

from acme_manager.agent.setup.web_servers.apache_placement import find_source_file
from acme_manager.agent.setup.web_servers.change import Replacement, apply_replacements, get_body_indentation
from acme_manager.agent.setup.web_servers.edit_merge import MergeConflict, list_repeated_edits
from acme_manager.agent.setup.web_servers.redirect_files import FOLDER_NAME
from acme_manager.agent.setup.web_servers.sites import EditableSite
from acme_manager.agent.site_changes.aliases import has_no_pages
from acme_manager.agent.site_changes.exclusions import is_block_excluded
from acme_manager.agent.web_config.apache import is_name_pattern, parse_apache_config
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import Directive, walk_directives
from acme_manager.agent.web_config.site_roles import has_apache_scheme_redirect, list_apache_https_redirects

NAME_DIRECTIVES = frozenset({"servername", "serveralias"})
FILE_DIRECTIVES = frozenset({"sslcertificatefile", "sslcertificatekeyfile", "sslcertificatechainfile"})
COPY_LABEL = "# acme-manager: copy of"
_EXPLANATION = "# `acme-manager-client sync` repeats here your edits of this site's block for port 80."
_NAMED_SOURCE = "site"
_NAMELESS_SOURCE = "default site"
_MARKER = re.compile(rf"{COPY_LABEL} (?P<source>{_NAMED_SOURCE}|{_NAMELESS_SOURCE})(?P<digests>(?: [0-9a-f]+)*)")
_AGENT_INCLUDE = re.compile(rf"/{FOLDER_NAME}[^/]*/(?:[^/]+/)?[\w-]+\*\.conf$")  # of a route or a redirect
_DIGEST_CHARACTERS = 6
_VARIABLE = re.compile(r"\$\{([^${}]+)\}")
_DETACH_ADVICE = f"delete its comment `{COPY_LABEL} ...`"


@attrs.frozen(kw_only=True)
class CopyUpdate:
    """What a `copy` needs: `replacements` in its file, or else a person, for the reason in `problem`.

    Without a `source`, the replacements delete the copy's own file. `new_names` replace the names of a renamed site.
    """

    copy: EditableSite
    source: EditableSite | None = None
    replacements: Sequence[Replacement] = ()
    problem: str = ""
    keeps_deleted_settings: bool = False
    new_names: Sequence[str] = ()

    @property
    def names(self) -> Sequence[str]:
        """The names that the update affects."""
        return [*self.copy.names, *self.new_names]


@attrs.frozen
class _Setting:
    """A directive or a whole section of a virtual host, apart from its names and the agent's lines."""

    directive: Directive
    text: str
    digest: str

    @property
    def subject(self) -> Sequence[str]:
        """What another setting has in common with this setting if it replaces this setting."""
        return [self.directive.name, *(self.directive.words[1:] if self.directive.body_start else ())]


def has_copy_marker(text: str) -> bool:
    """Return True if a text has the comment of a copy that follows its source."""
    return _MARKER.search(text) is not None


def is_written_in(block: Directive, directive: Directive) -> bool:
    """Return True if a directive of a virtual host stands in that block's own text, and not in an include or macro."""
    return directive.path == block.path and block.start < directive.start < block.end


def read_copied_body(text: str, site: EditableSite) -> str:
    """Return the lines inside a virtual host in a text, without the redirects that would form a loop on port 443."""
    block = site.block
    deletions = [
        Replacement(rule.start - block.body_start, rule.end - block.body_start, "")
        for rule in list_apache_https_redirects(block, site.names)
        if not site.tls_addresses and is_written_in(block, rule)
    ]
    return apply_replacements(text[block.body_start : _find_body_end(text, block)], deletions)


def format_copy_comment(text: str, source: EditableSite) -> Sequence[str]:
    """Return the lines that make a new copy follow a virtual host in a text."""
    return [_EXPLANATION, _format_marker(source, _list_settings(read_copied_body(text, source), source.block.path))]


class CopyPlanner:
    """Compares the copies among the `sites` of a whole configuration, whose top level is `directives`."""

    def __init__(self, files: ConfigFiles, directives: Sequence[Directive], sites: Sequence[EditableSite]) -> None:
        self._files = files
        self._directives = directives
        self._sites = sites
        self._plain_sites = [site for site in sites if site.http_addresses]
        self._previous_sites = {later: earlier for earlier, later in pairwise(sites)}
        self._tls_names = {name for site in sites if site.tls_addresses for name in site.names}
        self._endpoint_counts = Counter(
            endpoint for site in sites for endpoint in product(set(site.names), set(site.tls_addresses))
        )
        self._plain_sites_by_name = defaultdict[str, list[EditableSite]](list)
        for site in self._plain_sites:
            for name in site.names:
                self._plain_sites_by_name[name].append(site)

    def list_updates(self) -> Iterator[CopyUpdate]:
        """Yield an update for each copy whose source has changed."""
        for copy in self._sites:
            if not copy.tls_addresses or copy.obstacle:
                continue
            marker = _MARKER.search(self._read_text(copy), copy.block.body_start, copy.block.end)
            update = self._plan_copy(copy, marker) if marker else None
            if update and not any(map(self._is_excluded, filter(None, (copy, update.source)))):
                yield update

    def _plan_copy(self, copy: EditableSite, marker: re.Match[str]) -> CopyUpdate | None:
        digests = marker["digests"].split()
        source = self._find_source(copy, digests, is_nameless=marker["source"] == _NAMELESS_SOURCE)
        is_orphan = source is None or (source.block.path != copy.block.path and self._is_duplicate(copy))
        renamed_source = self._find_renamed_source(copy, digests) if is_orphan else None
        source = renamed_source or source
        if source is None:
            return self._plan_deletion(copy, digests)
        settings = self._list_settings(source)
        if not renamed_source and digests == [setting.digest for setting in settings]:
            return None
        try:
            update = self._plan_merge(copy, source, marker, settings)
        except MergeConflict as conflict:
            directive = settings[conflict.index].directive
            problem = (
                f"`{directive.words[0]}` has changed there and in {self._locate(source)}, in different ways. Make "
                f"that setting the same in both blocks. To maintain the HTTPS block yourself, {_DETACH_ADVICE}"
            )
            return CopyUpdate(copy=copy, source=source, problem=self._describe_problem(copy, problem))
        return self._add_rename(update, source.names) if renamed_source and not update.problem else update

    def _find_source(self, copy: EditableSite, digests: Sequence[str], *, is_nameless: bool) -> EditableSite | None:
        """Return the block for port 80 that has a name of the copy. Of several, the most similar block counts."""
        source_file = self._find_source_file(copy) or copy.block.path
        candidates = list(dict.fromkeys(site for name in copy.names for site in self._plain_sites_by_name[name]))
        if is_nameless:
            in_source_file = [site for site in self._plain_sites if site.block.path == source_file]
            nameless = [site for site in in_source_file if site.is_catch_all]
            candidates = nameless or [site for site in in_source_file if site in candidates]
        if len(candidates) <= 1:
            return next(iter(candidates), None)

        def measure_similarity(site: EditableSite) -> tuple[int, bool]:
            shared_digests = {setting.digest for setting in self._list_settings(site)}.intersection(digests)
            return len(shared_digests), site.block.path == source_file

        return max(candidates, key=measure_similarity)

    def _find_renamed_source(self, copy: EditableSite, digests: Sequence[str]) -> EditableSite | None:
        """Return the block before a copy if that block is the source, after a rename or in a copy of the site's file.

        Such a block has no HTTPS site. A renamed block differs from another site's block in that it still has the
        agent's redirect for the old names, or the copied settings.
        """
        site = self._previous_sites.get(copy)
        if site is None or site.block.path != copy.block.path or not (site.http_addresses and site.names):
            return None
        if site.is_catch_all or any(name in self._tls_names or is_name_pattern(name) for name in site.names):
            return None
        name_directives = _list_name_directives(copy)
        if not (name_directives and all(is_written_in(copy.block, directive) for directive in name_directives)):
            return None
        has_old_redirect = not set(copy.names).isdisjoint([*site.redirect.names, *site.redirect.waiting_names])
        has_copied_settings = digests == [setting.digest for setting in self._list_settings(site)]
        return site if has_old_redirect or has_copied_settings or self._is_duplicate(copy) else None

    def _is_duplicate(self, copy: EditableSite) -> bool:
        """Return True if other sites have all names of a copy, at all its addresses."""
        return all(self._endpoint_counts[endpoint] > 1 for endpoint in product(copy.names, copy.tls_addresses))

    def _add_rename(self, update: CopyUpdate, names: Sequence[str]) -> CopyUpdate:
        """Return an update that also gives the copy other names. The later steps of `sync` change its certificate."""
        indentation = get_body_indentation(self._read_text(update.copy), update.copy.block)
        lines = [f"ServerName {names[0]}", *(f"ServerAlias {name}" for name in names[1:])]
        first, *others = _list_name_directives(update.copy)
        replacements = [
            *update.replacements,
            Replacement(first.start, first.end, "".join(f"{indentation}{line}\n" for line in lines)),
            *(Replacement(directive.start, directive.end, "") for directive in others),
        ]
        return attrs.evolve(update, replacements=replacements, new_names=names)

    def _plan_deletion(self, copy: EditableSite, digests: Sequence[str]) -> CopyUpdate:
        """Delete only a file that the agent has written alone. A person may want any other copy as an HTTPS site."""
        text = self._read_text(copy)
        directives = walk_directives(parse_apache_config(text, copy.block.path))
        is_only_site = sum(directive.name == "virtualhost" for directive in directives) == 1
        is_unedited = digests == [setting.digest for setting in self._list_settings(copy)]
        if self._find_source_file(copy) and is_only_site and is_unedited:
            return CopyUpdate(copy=copy, replacements=[Replacement(0, len(text), "")])
        problem = f"that block is gone. Delete the HTTPS block too. To keep the HTTPS block, {_DETACH_ADVICE}"
        return CopyUpdate(copy=copy, problem=self._describe_problem(copy, problem))

    def _plan_merge(
        self, copy: EditableSite, source: EditableSite, marker: re.Match[str], settings: Sequence[_Setting]
    ) -> CopyUpdate:
        """Return the replacements for the source's edits. Raises MergeConflict.

        People empty a block that only redirects, and still want its directives on port 443, such as its access rules.
        """
        present = self._list_settings(copy)
        offset = copy.block.body_start
        starts = [offset + setting.directive.start for setting in present]
        starts.append(_find_body_end(self._read_text(copy), copy.block))
        replacements = [Replacement(*marker.span(), _format_marker(source, settings))]
        is_emptied = has_no_pages(source.block, source.names)
        keeps_settings = False
        source_digests = [setting.digest for setting in settings]
        for edit in list_repeated_edits(marker["digests"].split(), source_digests, [item.digest for item in present]):
            text = "".join(settings[index].text for index in edit.added)
            variable = self._find_redefined_variable(text)
            if variable:
                problem = (
                    f"the variable {variable} may have another value there. Give each site's variables their own names"
                )
                return CopyUpdate(copy=copy, source=source, problem=self._describe_problem(copy, problem))
            replacements.append(Replacement(starts[edit.position], starts[edit.position], text))
            for index in edit.removed:
                if is_emptied:
                    keeps_settings = True
                elif _may_outlive_source(present[index], source, settings):
                    problem = (
                        f"`{present[index].directive.words[0]}` is gone from that block, which redirects to HTTPS. "
                        f"Delete the setting from the HTTPS block too. To keep the setting, {_DETACH_ADVICE}"
                    )
                    return CopyUpdate(copy=copy, source=source, problem=self._describe_problem(copy, problem))
                else:
                    replacements.append(Replacement(starts[index], offset + present[index].directive.end, ""))
        return CopyUpdate(copy=copy, source=source, replacements=replacements, keeps_deleted_settings=keeps_settings)

    def _find_redefined_variable(self, text: str) -> str:
        """Return a variable of a text whose value depends on the place in the configuration; otherwise nothing."""
        for reference in _VARIABLE.finditer(text):
            name = reference[1]
            definitions = (
                directive
                for directive in walk_directives(self._directives)
                if directive.name in {"define", "undefine"} and directive.words[1] == name
            )
            if len({tuple(directive.words[2:]) for directive in definitions}) > 1:
                return name
        return ""

    def _describe_problem(self, copy: EditableSite, reason: str) -> str:
        return f"has an HTTPS block in {self._locate(copy)} that can't follow the block for port 80, because {reason}."

    def _list_settings(self, site: EditableSite) -> Sequence[_Setting]:
        return _list_settings(read_copied_body(self._read_text(site), site), site.block.path)

    def _find_source_file(self, copy: EditableSite) -> Path | None:
        return find_source_file(self._read_text(copy), copy.block.path)

    def _is_excluded(self, site: EditableSite) -> bool:
        return is_block_excluded(self._read_text(site), site.block)

    def _locate(self, site: EditableSite) -> str:
        line = self._read_text(site).count("\n", 0, site.block.start) + 1
        return f"{site.block.path}:{line}"

    def _read_text(self, site: EditableSite) -> str:
        return self._files.read_text(site.block.path)


def _may_outlive_source(setting: _Setting, source: EditableSite, source_settings: Sequence[_Setting]) -> bool:
    """Return True if a person may have deleted a setting only because the source redirects all visitors anyway."""
    is_replaced = any(other.subject == setting.subject for other in source_settings)
    return not is_replaced and (source.redirects_to_https or has_apache_scheme_redirect(source.block, source.names))


def _list_name_directives(site: EditableSite) -> Sequence[Directive]:
    return [directive for directive in site.block.children if directive.name in NAME_DIRECTIVES]


def _find_body_end(text: str, block: Directive) -> int:
    return text.rindex("\n", 0, block.end - 1) + 1


def _format_marker(source: EditableSite, settings: Sequence[_Setting]) -> str:
    kind = _NAMELESS_SOURCE if source.is_catch_all else _NAMED_SOURCE
    return " ".join([COPY_LABEL, kind, *(setting.digest for setting in settings)])


def _list_settings(body: str, path: Path) -> Sequence[_Setting]:
    """Return the settings in the lines of a virtual host. Includes are not followed, because both blocks share them."""
    return [
        _Setting(directive, body[directive.start : directive.end], _compute_digest(directive))
        for directive in parse_apache_config(body, path)
        if not _is_agent_line(directive)
    ]


def _is_agent_line(directive: Directive) -> bool:
    """Return True for what the agent sets in each block separately."""
    if directive.name == "includeoptional":
        return _AGENT_INCLUDE.search(directive.words[-1]) is not None
    return directive.name in {*NAME_DIRECTIVES, *FILE_DIRECTIVES, "sslengine"}


def _compute_digest(section: Directive) -> str:
    """Return a digest that ignores comments and indentation."""
    lines = (
        "\0".join([directive.name, *directive.words[1:], str(len(directive.children))])
        for directive in walk_directives([section])
    )
    return hashlib.sha256("\n".join(lines).encode("utf-8", "surrogateescape")).hexdigest()[:_DIGEST_CHARACTERS]
