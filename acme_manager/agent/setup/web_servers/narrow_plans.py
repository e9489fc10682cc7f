"""Plans HTTPS for a new site without reading the unrelated sites, so that many plans cost no more than their sites.

A narrow plan is the driver's usual plan, for the configuration without the files of unrelated sites. The plan counts
only if it stays within the new site. Everything else, such as a new port or another default site, needs a full plan.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from msgspec.structs import astuple, replace

from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    PlannedConfigFiles,
    WebServerConfigChange,
    WebServerDriver,
)
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.option_copies import add_option_copies
from acme_manager.agent.setup.web_servers.readings import ConfigReadings, NarrowReadings
from acme_manager.agent.setup.web_servers.redirect_files import is_redirect_file
from acme_manager.agent.setup.web_servers.redirects import RedirectContext
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME
from acme_manager.agent.setup.web_servers.sites import EditableSite, find_default_site, group_by_address
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTPS_PORT
from acme_manager.common.errors import AcmeManagerError

_ContextReader = Callable[[ConfigFiles], RedirectContext]

_CONTEXT_READERS = {
    nginx.WEB_SERVER.program: nginx.read_redirect_context,
    apache.WEB_SERVER.program: apache.read_redirect_context,
}
_EXACT_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")


def create_narrow_planner(
    server: WebServerDriver, edits: Sequence[ConfigFileEdit], readings: ConfigReadings
) -> NarrowPlanner | None:
    """Return the planner for the files after some edits; None for other web servers. Raises AcmeManagerError."""
    read_context = _CONTEXT_READERS.get(server.program)
    return NarrowPlanner(server, read_context, edits, readings) if read_context else None


class NarrowPlanner:
    """An index of the sites after some edits. The index stays valid while only narrow plans add further edits."""

    def __init__(
        self,
        server: WebServerDriver,
        read_context: _ContextReader,
        edits: Sequence[ConfigFileEdit],
        readings: ConfigReadings,
    ) -> None:
        self._server = server
        self._read_context = read_context
        server.require_safe_once(readings)
        context = read_context(PlannedConfigFiles(edits, readings))
        self._positions = {site: position for position, site in enumerate(context.sites)}
        self._sites_by_file = defaultdict[Path, list[EditableSite]](list)
        self._files_by_name = defaultdict[str, set[Path]](set)
        for site in context.sites:
            self._sites_by_file[site.block.path].append(site)
            for name in (*site.names, *site.redirect.names, *site.redirect.waiting_names):
                self._files_by_name[name].add(site.block.path)
        self._proxied_names = context.find_proxied_names().keys()
        groups = group_by_address(context.sites)
        self._https_hosts = {host for host, port in groups if port == HTTPS_PORT}
        site_blocks = {id(site.block) for site in context.sites}
        self._essential_files = {
            *(directive.path for directive in context.inherited if id(directive) not in site_blocks),
            *(site.block.path for site in context.sites if _may_affect_other_names(site)),
            *(find_default_site(group, address).block.path for address, group in groups.items()),
            *(group[0].block.path for group in groups.values()),
        }
        self._readings = NarrowReadings(self._sites_by_file.keys() - self._essential_files)
        for edit in edits:
            self._readings.accept_text(edit.path, edit.after)
        self._accepted_edit_count = len(edits)
        self._outdated_files = set[Path]()  # that were edited after the indexing

    def plan(self, new: NewCertificate, earlier_edits: Sequence[ConfigFileEdit]) -> WebServerConfigChange | None:
        """Return the change, with the outcomes of only the certificate's names; None if a full plan is needed."""
        self._accept_further_edits(earlier_edits)
        own_files = self._find_files(new.names)
        own_sites = self._list_sites(own_files)
        has_all_names = {name for site in own_sites for name in site.names}.issuperset(new.names)
        if not (has_all_names and all(map(self._is_new_site, own_sites))) or own_files & self._outdated_files:
            return None
        if not self._proxied_names.isdisjoint(new.names):  # the proxy's site may be in any file
            return None
        related_files = self._find_files(name for site in own_sites for name in site.names)
        self._readings.show_only(related_files)
        try:
            if not self._reads_same_sites((related_files | self._essential_files) - self._outdated_files):
                return None
            change = self._server.plan_change(new, (), self._readings)
            change = add_option_copies(self._server, change, new.file, (), self._readings)
        except AcmeManagerError:  # a full plan has the right reason
            return None
        if not _stays_within_own_sites(change, new, own_files):
            return None
        outcomes = [outcome for outcome in change.outcomes if outcome.name in {UNKNOWN_NAME, *new.names}]
        return replace(change, outcomes=outcomes)

    def _accept_further_edits(self, earlier_edits: Sequence[ConfigFileEdit]) -> None:
        for edit in earlier_edits[self._accepted_edit_count :]:
            self._readings.accept_text(edit.path, edit.after)
            self._outdated_files.add(edit.path)
        self._accepted_edit_count = len(earlier_edits)

    def _find_files(self, names: Iterable[str]) -> set[Path]:
        return {file for name in names for file in self._files_by_name.get(name, ())}

    def _list_sites(self, files: Iterable[Path]) -> Sequence[EditableSite]:
        """Return the indexed sites of some files, in the order of the configuration."""
        sites = (site for file in files for site in self._sites_by_file.get(file, ()))
        return sorted(sites, key=self._positions.__getitem__)

    def _is_new_site(self, site: EditableSite) -> bool:
        """Return True for a site with exact names and only port 80, at addresses that already have port 443."""
        if site.tls_addresses or site.redirect.file or site.redirect.names or _may_affect_other_names(site):
            return False
        return bool(site.http_addresses) and self._https_hosts.issuperset(host for host, _ in site.http_addresses)

    def _reads_same_sites(self, files: Collection[Path]) -> bool:
        """Return False if an omitted file changes the sites in these files, as with a variable or a socket option."""
        sites = self._read_context(PlannedConfigFiles(readings=self._readings)).sites
        visible = [astuple(site) for site in sites if site.block.path in files]
        return visible == [astuple(site) for site in self._list_sites(files)]


def _may_affect_other_names(site: EditableSite) -> bool:
    """Return True unless a site matters only to the exact names that the site lists."""
    has_exact_names = bool(site.names) and all(map(_EXACT_NAME.fullmatch, site.names))
    holds_unused_redirect_file = site.redirect.file and not (site.redirect.names or site.redirect.waiting_names)
    is_special = site.is_catch_all or site.inherited_name or site.default_addresses or site.proxy_addresses
    return bool(not has_exact_names or is_special or holds_unused_redirect_file or site.obstacle)


def _stays_within_own_sites(change: WebServerConfigChange, new: NewCertificate, own_files: Collection[Path]) -> bool:
    """Return True if a change only adds HTTPS for the certificate's names, at existing addresses."""
    if change.left_out or change.previous or not change.edits:
        return False
    for edit in change.edits:
        if not (edit.path in own_files or is_redirect_file(edit.path)):
            return False
    return not any(
        outcome.is_new_address or (outcome.is_changing and outcome.name not in new.names) for outcome in change.outcomes
    )
