"""Compares the sites of the running web servers with the certificates, for the agent's reports and for `status`."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import structlog
from msgspec.structs import replace

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.site_changes.blocks import APACHE, HAPROXY, NGINX, list_haproxy_blocks, list_site_blocks
from acme_manager.agent.site_changes.certificates import CertificateFileReader, read_managed_certificates
from acme_manager.agent.site_changes.comparison import compare_sites
from acme_manager.agent.site_changes.history import get_history_path, load_history, update_history
from acme_manager.agent.site_changes.model import HostBlocks, ManagedCertificate, SiteBlock, SiteComparison, SiteSource
from acme_manager.agent.state.matching import certificate_identity
from acme_manager.agent.state.model import EntriesByIdentity
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.agent.verification.name_lookup import find_names_without_visitors, select_direct_names
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.agent.web_config.apache import APACHE_PROCESS_NAMES
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.util.concurrency import run_folder_io_in_thread
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus

_log = structlog.get_logger(__name__)

SITES_TIMEOUT_SECONDS = 30.0
WebServers = Mapping[WebServerConfig, str]  # with the name of the program


class SiteMonitor:
    """Uses the configurations that verification has read, and compares again only after a change. Edits no site."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._comparison: SiteComparison | None = None

    async def compare(
        self, config: AgentConfig, entries: EntriesByIdentity, web_servers: WebServers, *, read_only: bool = False
    ) -> SiteComparison | None:
        """Return what `sync` would do; None if that is unknown. Raises AcmeManagerError and OSError.

        A web server keeps its last good configuration, so the last result stays while its files can't be read. Unless
        `read_only` is set, the sites' names are added to the history.
        """
        common = config.common
        if common.certificate_dir is None or not (common.verify or common.discover):
            return None
        if not any(web_config.error for web_config in web_servers):
            update = partial(self._update, config, entries, web_servers, read_only=read_only)
            await run_folder_io_in_thread(SiteMonitor, update, timeout=math.inf)
        if self._comparison is None:
            return None
        comparison = await _omit_names_without_visitors(self._comparison)
        return await _add_direct_borrowing_names(comparison)

    def _update(
        self, config: AgentConfig, entries: EntriesByIdentity, web_servers: WebServers, *, read_only: bool
    ) -> None:
        folder = config.common.certificate_dir
        assert folder is not None
        history_file = get_history_path(folder)
        inputs = config, entries, web_servers, read_only
        if (inputs, get_file_fingerprints(history_file)) == self._inputs:
            return
        history = load_history(folder)
        if web_servers:
            certificates = list(read_managed_certificates(config, entries, EvidenceStore().load(config.common)))
            host = _list_host_blocks(web_servers, CertificateFileReader(config, certificates))
            if not read_only:
                _store_names(folder, host, certificates)
            self._comparison = compare_sites(host, certificates, history)
        else:  # a host with a history has a web server that is stopped
            self._comparison = None if history.sources else SiteComparison(sites=(), changes=())
        self._inputs = inputs, get_file_fingerprints(history_file)


def _store_names(folder: Path, host: HostBlocks, certificates: Sequence[ManagedCertificate]) -> None:
    try:
        update_history(folder, host.blocks, {certificate.identity for certificate in certificates})
    except OSError as error:
        _log.warning(
            "the names of this host's sites could not be stored, so `sync` may not notice a removed site. If this "
            "repeats, fix the cause in the err field",
            err=str(error),
        )


def _list_host_blocks(web_servers: WebServers, reader: CertificateFileReader) -> HostBlocks:
    blocks = list[SiteBlock]()
    sources = []
    for web_config, program in web_servers.items():
        sites = web_config.server_sites
        if sites and sites.main_file:
            source = SiteSource(APACHE if program in APACHE_PROCESS_NAMES else NGINX, os.path.realpath(sites.main_file))
            blocks += list_site_blocks(ConfigFiles(), source, sites, reader)
            sources.append(source)
        elif web_config.files.accessed_paths:
            main_file = web_config.files.accessed_paths[0]
            source = SiteSource(HAPROXY, os.path.realpath(main_file))
            paths = sites.haproxy_paths if sites else ()
            blocks += list_haproxy_blocks(ConfigFiles(), source, paths, web_config.sites, reader)
            sources.append(source)
    return HostBlocks(blocks=blocks, sources=sources)


async def _omit_names_without_visitors(comparison: SiteComparison) -> SiteComparison:
    """Return the comparison without the uncovered names that no visitor requests here, and that so harm nobody."""
    affected = {site.identity for site in comparison.sites if site.uncovered_names}
    names_by_identity = defaultdict[str, tuple[set[str], set[str]]](lambda: (set(), set()))
    for site in comparison.sites:
        if site.identity in affected:
            uncovered, covered = names_by_identity[site.identity]
            uncovered.update(site.uncovered_names)
            covered.update(name for name in site.names if name not in site.uncovered_names and "*" not in name)
    missing = {name for names in (await find_names_without_visitors(names_by_identity)).values() for name in names}
    if not missing:
        return comparison
    sites = [
        replace(site, uncovered_names=[name for name in site.uncovered_names if name not in missing])
        for site in comparison.sites
    ]
    return replace(comparison, sites=sites)


async def _add_direct_borrowing_names(comparison: SiteComparison) -> SiteComparison:
    """Count a name with another site's own certificate as uncovered, if DNS shows that no proxy hides the mismatch."""
    direct_names = await select_direct_names({name for site in comparison.sites for name in site.borrowing_names})
    if not direct_names:
        return comparison
    sites = []
    for site in comparison.sites:
        mismatched_names = [name for name in site.borrowing_names if name in direct_names]
        sites.append(replace(site, uncovered_names=[*site.uncovered_names, *mismatched_names]))
    return replace(comparison, sites=sites)


def list_reported_sites(comparison: SiteComparison, entries: EntriesByIdentity) -> Iterator[ReportedSite]:
    """Yield the sites in the form of a host's report, which refers to a certificate by its present ID.

    The left-out names of a site with a managed certificate are reported as a separate, left-out site.
    """
    changes_by_site = defaultdict(list)
    for change in comparison.changes:
        for site in change.sites:
            changes_by_site[site.key].append(change)
    for site in comparison.sites:
        changes = changes_by_site[site.key]
        entry = entries.get(site.identity)
        added_names = [name for change in changes for name in change.added_names]
        names = [name for name in site.names if name not in site.left_out_names]
        yield ReportedSite(
            web_server=site.web_server,
            names=tuple(names or site.names),
            status=site.status.value,
            certificate=certificate_identity(entry) if entry else site.identity,
            added_names=tuple(name for name in added_names if name in site.names and site.status is not SiteStatus.NEW),
            dropped_names=tuple(name for change in changes for name in change.dropped_names),
            uncovered_names=tuple(site.uncovered_names),
            has_stand_in=site.has_stand_in,
        )
        if site.left_out_names:
            yield ReportedSite(
                web_server=site.web_server, names=tuple(site.left_out_names), status=SiteStatus.LEFT_OUT.value
            )
