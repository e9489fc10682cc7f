"""Reads the installed web servers and the agent's certificates, for the comparison in `agent/site_changes`."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.files.layout import SITE_CERTIFICATE_LINK_NAME, SITE_LINKS_FOLDER_NAME
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.sites.records import read_originals
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.site_changes.blocks import HAPROXY, NGINX, list_haproxy_blocks, list_site_blocks
from acme_manager.agent.site_changes.certificates import CertificateFileReader, read_managed_certificates
from acme_manager.agent.site_changes.comparison import compare_sites
from acme_manager.agent.site_changes.history import add_to_history, is_history_damaged, load_history, update_history
from acme_manager.agent.site_changes.model import (
    HostBlocks,
    ManagedCertificate,
    SiteBlock,
    SiteComparison,
    SiteHistory,
    SiteSource,
)
from acme_manager.agent.site_changes.names import remove_redundant_names, select_site_names
from acme_manager.agent.site_changes.removals import RemovalFinder
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import read_haproxy_sites
from acme_manager.agent.web_config.haproxy_service import find_service_config_paths
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.names import normalize_name

_log = structlog.get_logger(__name__)
_CADDY = "caddy"


def compare_host_sites(
    facts: HostFacts, *, left_out_names: Collection[str], named: Collection[str] = ()
) -> SiteComparison:
    """Return what `sync` would do, and change nothing. Blocks.

    The sites with a name in `named` count even if they are left out or have their own certificate. Raises
    AcmeManagerError and OSError if the agent's own files can't be read.
    """
    host, certificates, reader = _read_host(facts)
    folder = facts.places.get_certificate_dir()
    history = replace(load_history(folder), left_out_names=frozenset(left_out_names))
    former_blocks = _list_former_blocks(facts, host, certificates, reader)
    history = add_to_history(history, former_blocks, {certificate.identity for certificate in certificates})
    return compare_sites(host, certificates, history, [normalize_name(name) for name in named])


def index_renamed_sites(facts: HostFacts) -> Mapping[str, Sequence[str]]:
    """Return by identity the names of the sites that have a certificate's files, if nothing needs any of its names.

    Blocks. Raises AcmeManagerError and OSError if the agent's own files can't be read.
    """
    host, certificates, _ = _read_host(facts)
    removals = RemovalFinder(host, SiteHistory())
    names_by_identity = {}
    for certificate in certificates:
        blocks = [block for block in host.blocks if certificate.identity in block.identities]
        may_serve_other_names = any(block.is_catch_all or not block.is_editable for block in blocks)
        if may_serve_other_names or set(removals.list_unlisted_names(certificate)) != set(certificate.names):
            continue
        names = select_site_names([name for block in blocks for name in block.names])
        if names:
            names_by_identity[certificate.identity] = remove_redundant_names(names)
    return names_by_identity


def record_site_history(facts: HostFacts, left_out_names: Collection[str]) -> None:
    """Store the sites' present names, and the left-out names for the agent's service. Blocks, and only logs a failure.

    `facts` must be an observation from after the command's changes.
    """
    try:
        folder = facts.places.get_certificate_dir()
        if facts.places.config.exists() and folder.is_dir():
            host, certificates, reader = _read_host(facts)
            blocks = [
                *_list_former_blocks(facts, host, certificates, reader),
                *_list_linked_blocks(folder, host, reader),
                *host.blocks,
            ]
            update_history(folder, blocks, {certificate.identity for certificate in certificates}, left_out_names)
    except (AcmeManagerError, OSError) as error:
        _log.warning(
            "the names of this host's sites could not be stored, so `sync` may not notice a removed site. Correct the "
            "cause in the err field; the agent's next run stores the names",
            err=str(error),
        )


def _read_host(facts: HostFacts) -> tuple[HostBlocks, Sequence[ManagedCertificate], CertificateFileReader]:
    config = facts.places.load_config(pull_only=facts.installs_all_certificates)
    entries = trio.run(lambda: open_state_file(config.common, read_only=True)).entries
    certificates = list(read_managed_certificates(config, entries, EvidenceStore().load(config.common)))
    reader = CertificateFileReader(config, certificates)
    return _read_web_servers(facts, reader), certificates, reader


def _list_former_blocks(
    facts: HostFacts, host: HostBlocks, certificates: Sequence[ManagedCertificate], reader: CertificateFileReader
) -> Iterator[SiteBlock]:
    """Yield the journal's sites for the certificates whose sites were removed before this host had a history."""
    folder = facts.places.get_certificate_dir()
    if is_history_damaged(folder):
        return
    identities = {certificate.identity for certificate in certificates if not certificate.has_other_uses}
    identities.difference_update(load_history(folder).site_names, *(block.identities for block in host.blocks))
    sources = {source.web_server: source for source in host.sources}
    for record in facts.changes if identities else ():
        source = sources.get(record.metadata.web_server)
        if source is None:
            continue
        files = [reader.describe(Path(path), Path(source.main_file)) for path in record.metadata.uses]
        files = [file for file in files if file.identity in identities]
        for change in read_originals(record).changed if files else ():
            used = [file for file in files if str(file.path) in change.result.certificates]
            names = sorted(change.result.names)
            yield SiteBlock(source=source, file=change.result.block.path, names=names, has_tls=True, certificates=used)


def _list_linked_blocks(folder: Path, host: HostBlocks, reader: CertificateFileReader) -> Iterator[SiteBlock]:
    """Yield the sites that have links from `sync --files-only`, as if their templates already named these links."""
    for block in host.blocks:
        if block.identities:
            continue
        links = [
            folder / SITE_LINKS_FOLDER_NAME / name / SITE_CERTIFICATE_LINK_NAME
            for name in select_site_names(block.names)
        ]
        files = [reader.describe(link, Path(block.source.main_file)) for link in links if link.is_symlink()]
        if files:
            yield replace(block, certificates=files)


def _read_web_servers(facts: HostFacts, reader: CertificateFileReader) -> HostBlocks:
    """Read all installed web servers. A stopped one is not edited while another one runs."""
    installed = facts.web_servers.installed
    running = [name for name, server in installed.items() if server.is_running] if len(installed) > 1 else []
    blocks = list[SiteBlock]()
    sources = []
    proxied_names = set[str]()
    errors = []
    for name, server in installed.items():
        is_active = name in running or not running
        try:
            server.require_safe_programs()
            main_file = server.locate_main_file()
            if not main_file.is_relative_to(facts.places.path.absolute()):
                continue
            if name == _CADDY:
                proxied_names.update(_list_tls_names(server) if is_active else ())
                continue
            source = SiteSource(name, os.path.realpath(main_file))
            server_blocks = _read_blocks(server, facts.web_servers.get_files(server), source, main_file, reader)
        except (AcmeManagerError, OSError, ValueError) as error:
            errors.append(f"the sites of {server.kind.name} can't be read: {error}")
            continue
        sources.append(source)
        blocks += server_blocks if is_active else [replace(block, is_editable=False) for block in server_blocks]
    return HostBlocks(blocks=blocks, sources=sources, proxied_names=proxied_names, read_errors=errors)


def _read_blocks(
    server: WebServerDriver, files: ConfigFiles, source: SiteSource, main_file: Path, reader: CertificateFileReader
) -> Sequence[SiteBlock]:
    if source.web_server == HAPROXY:
        paths = find_service_config_paths(main_file)
        return list_haproxy_blocks(files, source, paths, read_haproxy_sites(files, paths), reader)
    if source.web_server == NGINX:  # the driver would run nginx again, to locate the main file
        return list_site_blocks(files, source, read_nginx_sites(files, main_file), reader)
    assert server.read_sites is not None
    return list_site_blocks(files, source, server.read_sites(files), reader)


def _list_tls_names(server: WebServerDriver) -> Collection[str]:
    listeners = server.read_listeners(ConfigFiles(), NewCertificate(names=(), paths=[os.devnull]))
    return {name for listener in listeners.values() if listener.has_tls for name in listener.site_names}
