"""Decides which names of nginx or Apache get the redirect to HTTPS, and which names have to wait for it.

A redirect covers only names that have a certificate, and follows that certificate's names.
A name waits while some of its visitors could not follow the redirect: its site lacks port 443 at an address where the
site has port 80, or the server has found port 443 closed or answered by a proxy. A plain site that is older than
automatic sync may have clients that can follow no redirect, and so waits for a person's `sync`.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path

import attrs

from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, Replacement, build_file_edits
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.redirect_files import RedirectFiles, SiteRedirect, is_redirect_file
from acme_manager.agent.setup.web_servers.routing import find_listening_host, list_hosts_behind
from acme_manager.agent.setup.web_servers.sites import (
    EditableSite,
    SiteEdit,
    SiteIndexer,
    find_default_site,
    group_by_address,
)
from acme_manager.agent.web_config.model import HTTP_PORT, HTTPS_PORT, Directive, WebConfigUnreadable, walk_directives
from acme_manager.agent.web_config.site_roles import has_redirect_to_own_name
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.sync import HttpsResult
from acme_manager.domain.text.name_lists import format_truncated_name_list

REDIRECT_EFFECT = (
    "Browsers follow a redirect to HTTPS, and remember it. Webhooks, devices, scripts and WebSocket clients that use "
    "http:// may not follow it, or may drop their password. Change their URLs to https:// first, or add --no-redirect."
)
_LISTABLE_NAME = re.compile(r"(?:\*\.)?[a-z0-9.-]+")
_PROXY_DIRECTIVES = frozenset({"set_real_ip_from", "remoteipheader"})
_LOOPBACK_HOSTS = frozenset({"127.0.0.1", "::1", "localhost"})


@attrs.frozen(kw_only=True)
class RedirectContext:
    """What the redirects depend on in one configuration. `inherited` are the directives around the sites.

    `find_redirect_to_http` returns a file with a rule that sends a site's visitors back to HTTP, if there is any.
    `find_proxied_names` returns the names that the sites request from this host over HTTP, each with its rule's file.
    `find_closed_host` returns an address behind a site's address at which the web server opens port 80, but not 443.
    """

    redirect_files: RedirectFiles
    sites: Sequence[EditableSite]
    inherited: Sequence[Directive]
    index_sites: SiteIndexer
    find_redirect_to_http: Callable[[EditableSite, Collection[str]], Path | None]
    find_proxied_names: Callable[[], Mapping[str, Path]]
    find_closed_host: Callable[[str], str] = lambda _host: ""


@attrs.frozen(kw_only=True)
class MissingRedirect:
    """Names with the agent's certificate that are due for a redirect. `obstacle` is what a person has to fix first."""

    site: EditableSite
    names: Sequence[str]
    obstacle: str = ""
    needs_person: bool = False


def describe_missing_redirect(names: Sequence[str], reason: str) -> str:
    """Return the warning for names that get HTTPS without the requested redirect."""
    return f"Warning: no redirect to HTTPS is added for {format_truncated_name_list(names)}, because {reason}."


def describe_planned_redirect(names: Sequence[str]) -> str:
    """Return the sentence of a plan that redirects these names."""
    return f"HTTP requests for {format_truncated_name_list(names)} will be redirected to HTTPS."


def describe_unconfirmed_redirect(names: Sequence[str]) -> str:
    """Return why automatic sync adds no redirect, and the command that does. The text follows the site's names."""
    name = next((name for name in names if "*" not in name), shlex.quote(names[0]))
    return (
        "is not redirected to HTTPS, because the site is older than automatic sync, and may have clients that can't "
        f"follow a redirect. To add the redirect, run `{SYNC_COMMAND} {name}`."
    )


def list_site_keys(site: EditableSite) -> Sequence[str]:
    """Return the names by which a site is recognized. The empty name stands for a site that has unlisted names."""
    return [*site.names, ""] if site.is_catch_all else site.names


def describe_added_redirect(names: Sequence[str]) -> str:
    """Return the sentence of a result that has redirected these names."""
    return f"HTTP requests for {format_truncated_name_list(names)} are redirected to HTTPS."


class RedirectPlanner:
    """Plans the redirects of one configuration, which the `edits` are about to give the certificate `new`.

    `redirects` has the new state of each site that changes, and `notes` explains each missing redirect.
    """

    def __init__(self, context: RedirectContext, new: NewCertificate, edits: Sequence[SiteEdit] = ()) -> None:
        self._context = context
        self._sites = context.sites
        self._new = new
        self._edits = edits
        self._groups = group_by_address(context.sites)
        self.redirect_files = context.redirect_files
        self.redirects: dict[EditableSite, SiteRedirect] = {}
        self.notes: list[str] = []

    def plan_certificate(self, left_out: Collection[str]) -> None:
        """Redirect the sites that get TLS, and add the new certificate's names to the existing redirects."""
        names_by_site = dict(self._list_extensions(left_out))
        for edit in self._edits:
            site = edit.site
            if not (edit.https_hosts and self._new.redirects_to_https) or site.redirect.names:
                continue
            if site.redirects_to_https:
                continue
            names = self._select_covered_names(edit.site_names) or self._select_covered_names(self._new.names)
            obstacle = self._explain_obstacle(site, names)
            if obstacle:
                self.notes.append(describe_missing_redirect(names, obstacle))
            elif names:
                names_by_site[site] = names
        for site, names in names_by_site.items():
            self._add_or_postpone(site, names)

    def list_missing_redirects(self) -> Iterator[MissingRedirect]:
        """Yield the names with the agent's certificate that the agent's or certbot's redirect lacks."""
        for site in self._sites:
            waiting = [name for name in site.redirect.waiting_names if name in site.names or site.is_catch_all]
            others = list[str]()
            if site.http_addresses and not site.obstacle:
                others += site.rejected_names
                if not site.rejected_names and (site.redirect.file or site.redirect.names):
                    others += (name for name in site.names if name in self._https_sites_by_name)
            names = [
                name
                for name in dict.fromkeys([*waiting, *filter(_LISTABLE_NAME.fullmatch, others)])
                if name not in site.redirect.names and self._has_managed_certificate(name)
            ]
            if not names:
                continue
            if self._needs_person(site):
                yield MissingRedirect(site=site, names=names, needs_person=True)
                continue
            harm = self._explain_harm(site, names)
            names_by_obstacle = defaultdict[str, list[str]](list)
            for name in names:
                names_by_obstacle[harm or self._explain_missing_listener(site, name)].append(name)
            for obstacle, group in names_by_obstacle.items():
                yield MissingRedirect(site=site, names=group, obstacle=obstacle)

    def list_excessive_redirects(self) -> Iterator[EditableSite]:
        """Yield the sites that redirect a name without a certificate."""
        for site in self._sites:
            if site.obstacle or not site.redirect.names or not self._list_certificate_files(site.names):
                continue  # a site that has lost its TLS lines gets them back
            redirects_unlisted_names = site.redirect.is_for_any_name and site in self._default_sites
            if redirects_unlisted_names or self._list_certified_names(site) != site.redirect.names:
                yield site

    def narrow(self, site: EditableSite) -> None:
        """Plan a site's redirect without the names that have no certificate."""
        self._set_redirect(site, attrs.evolve(site.redirect, names=self._list_certified_names(site)))

    def end_loops(self, find_looping_names: Callable[[], Collection[str]]) -> Sequence[str]:
        """Plan the end of the redirect for the names that loop, and return these names."""
        redirects = {
            site: self.redirects.get(site, site.redirect)
            for site in self._sites
            if site.redirect.names and (site.redirect.file or not site.obstacle)
        }
        looping = set(find_looping_names()) if redirects else set()
        looping.update([get_covering_wildcard(name) for name in looping])
        ended_names = list[str]()
        for site, redirect in redirects.items():
            names = [name for name in redirect.names if name in looping and name in site.redirect.names]
            if not names:
                continue
            ended = attrs.evolve(
                redirect,
                names=[name for name in redirect.names if name not in names],
                waiting_names=[*redirect.waiting_names, *names],
                looped_names=[*redirect.looped_names, *names],
            )
            self._set_redirect(site, ended)
            ended_names += names
        return list(dict.fromkeys(ended_names))

    def explain_https_result(self, result: HttpsResult | None) -> str:
        """Return why the server's result for port 443 rules out a name's redirect; empty if it does not."""
        if result is None:
            return ""
        if not result.is_reachable:
            return f"the server reaches port 80, but {result.detail}. Open that port in each firewall on the way"
        if self._own_fingerprints.issuperset(result.fingerprints):
            return ""
        return (
            "a proxy answers on port 443, with a certificate that this host doesn't have, so the redirect could "
            "form a loop. Let the proxy redirect to HTTPS, or pass TLS through to this host"
        )

    def update_rules(self, is_selected: Callable[[Collection[str]], bool]) -> Sequence[str]:
        """Plan the present rules for the selected redirects that have outdated rules, and return their names."""
        updated_names = list[str]()
        for site in self._sites:
            redirect = site.redirect
            if not redirect.has_outdated_rules or not is_selected([*site.names, *redirect.names]):
                continue
            if redirect.file:
                self.redirects.setdefault(site, redirect)
            elif site not in self.redirects and not site.obstacle and self._list_certified_names(site):
                self.narrow(site)  # marked lines give way to a file
            if site in self.redirects:
                updated_names += self.redirects[site].names
        return list(dict.fromkeys(updated_names))

    def list_names_without_port_80(self) -> Iterator[tuple[EditableSite, Sequence[str]]]:
        """Yield each site on port 80 that lacks names of its TLS site, with those names."""
        finders = [self._context.index_sites(group) for group in self._http_groups.values()]
        if any(site.redirects_to_https and not site.names for site in self._default_sites):
            return

        def find_http_site(name: str) -> EditableSite | None:
            return next(filter(None, (find_site(name) for find_site in finders)), None)

        for tls_site in self._sites:
            if not _list_https_hosts(tls_site) or tls_site.http_addresses:
                continue
            http_sites = {name: find_http_site(name) for name in tls_site.names if _LISTABLE_NAME.fullmatch(name)}
            site = next(filter(None, http_sites.values()), None)
            if site is None or (site in self._default_sites and not site.redirects_to_https):
                continue  # a default site with content also answers for the other names
            names = [name for name in http_sites if not http_sites[name] and self._has_managed_certificate(name)]
            if names:
                yield site, names

    def add(self, site: EditableSite, names: Sequence[str], waiting_names: Sequence[str] = ()) -> None:
        """Plan a site's redirect for some more names."""
        present = self.redirects.get(site, site.redirect)
        names = list(dict.fromkeys([*present.names, *names]))
        waiting = [name for name in dict.fromkeys([*present.waiting_names, *waiting_names]) if name not in names]
        redirect = attrs.evolve(
            present,
            names=names,
            waiting_names=waiting,
            blocked_names=[name for name in waiting if name in present.blocked_names or self._is_blocked(name)],
            looped_names=[name for name in waiting if name in present.looped_names],
        )
        self._set_redirect(site, redirect)

    def list_redirected_names(self) -> Sequence[str]:
        """Return the names that the planned redirects add."""
        names = (
            name
            for site, redirect in self.redirects.items()
            for name in redirect.names
            if name not in site.redirect.names
        )
        return list(dict.fromkeys(names))

    def plan_own_edits(self) -> Sequence[ConfigFileEdit]:
        """Return the edits for the planned redirects in a configuration whose sites get no other edit."""
        replacements = defaultdict[Path, list[Replacement]](list)
        for site, redirect in self.redirects.items():
            text = self.redirect_files.files.read_text(site.block.path)
            replacements[site.block.path] += self.redirect_files.plan_include_line(text, site.block, redirect)
        site_edits = build_file_edits(self.redirect_files.files, replacements)
        return [*site_edits, *self.redirect_files.plan_file_edits(self.redirects.values())]

    def _is_blocked(self, name: str) -> bool:
        return bool(self.explain_https_result(self._new.https_results.get(name)))

    def _set_redirect(self, site: EditableSite, redirect: SiteRedirect) -> None:
        """Plan a site's redirect in a file that no other site includes, as a copy of a site does at first."""
        is_shared = redirect.file is not None and self._file_users[redirect.file] > 1
        if is_shared and not site.is_catch_all:
            redirect = attrs.evolve(
                redirect,
                names=[name for name in redirect.names if name in site.names],
                waiting_names=[name for name in redirect.waiting_names if name in site.names],
                blocked_names=[name for name in redirect.blocked_names if name in site.names],
                looped_names=[name for name in redirect.looped_names if name in site.names],
            )
        if is_shared or not redirect.file:
            name = [*redirect.names, *redirect.waiting_names, *site.redirect.names][0]
            file = self.redirect_files.choose_site_file(name, redirect, self._file_users)
            self._file_users[file] += 1
            redirect = attrs.evolve(redirect, file=file)
        self.redirects[site] = redirect

    @cached_property
    def _http_groups(self) -> Mapping[tuple[str, int], Sequence[EditableSite]]:
        return {address: group for address, group in self._groups.items() if address in group[0].http_addresses}

    @cached_property
    def _default_sites(self) -> Collection[EditableSite]:
        return {find_default_site(group, address) for address, group in self._http_groups.items()}

    @cached_property
    def _proxied_names(self) -> Mapping[str, Path]:
        return self._context.find_proxied_names()

    @cached_property
    def _own_fingerprints(self) -> frozenset[str]:
        """The certificates of all sites. Before a name has its certificate, the name gets that of a default site."""
        files = {file for site in self._sites for file in site.certificate_files}
        return frozenset(self._new.read_certificate(file).fingerprint for file in files)

    @cached_property
    def _file_users(self) -> Counter[Path]:
        return Counter(site.redirect.file for site in self._sites if site.redirect.file)

    @cached_property
    def _https_sites_by_name(self) -> Mapping[str, Sequence[EditableSite]]:
        """The sites on port 443. The empty name has the sites for unlisted names."""
        sites_by_name = defaultdict(list)
        for site in filter(_list_https_hosts, self._sites):
            for name in list_site_keys(site):
                sites_by_name[name].append(site)
        return sites_by_name

    def _list_https_sites(self, name: str) -> Sequence[EditableSite]:
        return self._https_sites_by_name.get(name) or self._https_sites_by_name.get("", ())

    def _list_certificate_files(self, names: Iterable[str]) -> Collection[Path]:
        return {file for name in names for site in self._list_https_sites(name) for file in site.certificate_files}

    def _list_certified_names(self, site: EditableSite) -> Sequence[str]:
        """Return the redirected names of a site that have a certificate. An unreadable file may have any name."""
        site_files = self._list_certificate_files(site.names)
        names = []
        for name in filter(_LISTABLE_NAME.fullmatch, site.redirect.names):
            files = self._list_certificate_files([name])
            if name not in self._https_sites_by_name:
                files = {*site_files, *self._list_certificate_files([name, get_covering_wildcard(name)])}
            certificates = map(self._new.read_certificate, files)
            if any(not certificate.names or is_name_covered(certificate.names, name) for certificate in certificates):
                names.append(name)
        return names

    def _has_managed_certificate(self, name: str) -> bool:
        files = (file for site in self._list_https_sites(name) for file in site.certificate_files)
        certificates = map(self._new.read_certificate, files)
        return any(certificate.managed and is_name_covered(certificate.names, name) for certificate in certificates)

    def _list_extensions(self, left_out: Collection[str]) -> Iterator[tuple[EditableSite, Sequence[str]]]:
        """Yield each site where the agent's or certbot's redirect lacks names with HTTPS, with those names."""
        edited_names = {name for edit in self._edits for name in (*edit.site_names, *edit.copy_names)}
        for site in self._sites:
            known = {*site.redirect.names, *site.redirect.waiting_names}
            has_redirect = bool(known or site.redirect.file)
            if site.obstacle or not (has_redirect or self._may_complete_certbot_redirect(site)):
                continue
            added = [
                name
                for name in self._select_covered_names(site.names)
                if (name in edited_names or name in self._https_sites_by_name)
                and not (name in known or name in left_out)
            ]
            if not any(has_redirect or name in site.rejected_names for name in added):
                continue
            harm = self._explain_harm(site, added)
            if harm:
                self.notes.append(describe_missing_redirect(added, harm))
            else:
                yield site, added

    def _may_complete_certbot_redirect(self, site: EditableSite) -> bool:
        return bool(self._new.redirects_to_https and site.rejected_names and site.http_addresses)

    def _select_covered_names(self, names: Iterable[str]) -> Sequence[str]:
        return [name for name in names if _LISTABLE_NAME.fullmatch(name) and self._new.match(name)]

    def _needs_person(self, site: EditableSite) -> bool:
        """Return True for an older site that has never had a redirect. A redirect follows its site's names."""
        if site.redirect.names or site.redirect.looped_names:
            return False
        return any(name in self._new.older_site_names for name in list_site_keys(site))

    def _add_or_postpone(self, site: EditableSite, names: Sequence[str]) -> None:
        """Plan a site's redirect. The last step of `sync` checks port 443 again, and reports the result."""
        if self._needs_person(site):
            self.notes.append(f"The site of {format_truncated_name_list(names)} {describe_unconfirmed_redirect(names)}")
            self.add(site, (), names)
            return
        without_listener = [name for name in names if self._explain_missing_listener(site, name)]
        blocked = [name for name in names if name in site.redirect.looped_names or self._is_blocked(name)]
        ready = [name for name in names if name not in without_listener and name not in blocked]
        if without_listener:
            self.notes.append(
                f"HTTP requests for {format_truncated_name_list(without_listener)} are not redirected to HTTPS until "
                "the site has port 443 at all its addresses."
            )
        self.add(site, ready, [name for name in names if name not in ready])

    def _explain_missing_listener(self, site: EditableSite, name: str) -> str:
        """Return where a name's visitors would not find its site on port 443; empty if they find it everywhere."""
        gains_tls = (edit for edit in self._edits if edit.site is site or name in edit.site_names)
        own_hosts = {host for edit in gains_tls for host in edit.https_hosts}
        tls_sites = self._https_sites_by_name.get(name, ()) if own_hosts else self._list_https_sites(name)
        own_hosts.update(host for tls_site in tls_sites for host in _list_https_hosts(tls_site))
        own_hosts.update(
            host for edit in self._edits if name in edit.copy_names for host in _list_https_hosts(edit.site)
        )
        https_hosts = {*own_hosts, *(host for host, port in self._groups if port == HTTPS_PORT)}
        http_hosts = {host for host, port in self._groups if port == HTTP_PORT}
        for site_host, _ in site.http_addresses:
            closed_host = self._context.find_closed_host(site_host)
            if closed_host:
                address = _format_https_address(closed_host)
                return f"the web server does not listen on {address}. Add that address to its `Listen` lines"
            for host in list_hosts_behind(site_host, http_hosts, https_hosts):
                if find_listening_host(host, https_hosts) not in own_hosts:
                    address = _format_https_address(host)
                    advice = "Add that address to the name's TLS site"
                    if not find_listening_host(host, https_hosts):
                        advice += ", and to all other TLS sites whose names point there"
                    return f"the site in {site.block.path} has no HTTPS at {address}. {advice}"
        return ""

    def _explain_obstacle(self, site: EditableSite, names: Sequence[str]) -> str:
        """Return why a redirect could form a loop or break a site; empty if the redirect is safe."""
        directives = [
            directive for directive in walk_directives(site.block.children) if not is_redirect_file(directive.path)
        ]
        is_behind_proxy = (
            site.proxy_addresses
            or all(host in _LOOPBACK_HOSTS for host, _ in site.http_addresses)
            or any(directive.name in _PROXY_DIRECTIVES for directive in (*self._context.inherited, *directives))
        )
        subject = f"the site in {site.block.path}"
        if is_behind_proxy:
            return (
                f"{subject} is behind a proxy, where the redirect could form a loop. Have the proxy redirect to HTTPS"
            )
        if has_redirect_to_own_name(directives, site.names):
            return f"{subject} has its own redirect, and the two could form a loop"
        if any(name.startswith("~") for name in site.names):
            return f"{subject} has a regular expression as a name, whose captures the redirect would reset"
        return self._explain_harm(site, names)

    def _explain_harm(self, site: EditableSite, names: Sequence[str]) -> str:
        """Return which rule, in any site, a redirect of these names would break; empty if there is no such rule."""
        for name, file in self._proxied_names.items():
            if is_name_covered(names, name):
                return f"a rule in {file} proxies to {name} over HTTP, and would pass the redirect on to its visitors"
        return self._explain_loop(site, names)

    def _explain_loop(self, site: EditableSite, names: Sequence[str]) -> str:
        """Return which file may send the names' visitors from HTTPS back to HTTP; empty if there is no such file."""
        tls_sites = [tls_site for name in names for tls_site in self._https_sites_by_name.get(name, ())]
        for serving_site in dict.fromkeys([site, *tls_sites]):
            try:
                file = self._context.find_redirect_to_http(serving_site, {*site.names, *names})
            except WebConfigUnreadable as error:  # the site's users write these files, so no other site may fail
                return f"{error}, so the agent can't rule out a loop with a redirect to HTTP"
            if file:
                return f"a rule in {file} redirects to HTTP, and the two redirects could form a loop"
        return ""


def _list_https_hosts(site: EditableSite) -> Sequence[str]:
    return [host for host, port in site.tls_addresses if port == HTTPS_PORT]


def _format_https_address(host: str) -> str:
    return f"[{host}]:{HTTPS_PORT}" if ":" in host else f"{host}:{HTTPS_PORT}"
