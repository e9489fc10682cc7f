"""Reads the agent's certificates, and finds out which certificate a site's file holds. Everything here blocks."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from acme_manager.agent.config.model import AgentConfig, ConfiguredCertificate
from acme_manager.agent.config.services import derive_service_name
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.host.service_config import read_small_file_or_empty
from acme_manager.agent.site_changes.model import CertificateFile, FileOrigin, ManagedCertificate
from acme_manager.agent.site_changes.origins import is_private_certificate, looks_purchased
from acme_manager.agent.state.model import EntriesByIdentity
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.agent.verification.evidence import NO_EVIDENCE, CertificateEvidence, EvidenceByIdentity
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.agent.web_config.client_folders import is_in_client_folder
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.hosts.placeholders import PLACEHOLDER_FILE_NAMES
from acme_manager.domain.hosts.sites import SYNC_COMMAND

RETIRE_SITES_ADVICE = f"remove its sites from the web server, and run `{SYNC_COMMAND}`"
_WEB_SERVICE_NAMES = WEB_SERVER_PROGRAMS | {"apache"}
_MAX_CACHED_LEAVES = 2048


class _Leaf(NamedTuple):
    """What the comparison needs to know about an installed certificate."""

    names: Collection[str]
    client_only: bool


def read_managed_certificates(
    config: AgentConfig, entries: EntriesByIdentity, evidence: EvidenceByIdentity
) -> Iterator[ManagedCertificate]:
    """Yield the server certificates that the agent has installed, with the names in their files.

    A name that the server has left out counts as present: the server brings it back, and has an alert until then.
    """
    if config.common.certificate_dir is None:
        return
    for identity in dict.fromkeys([*config.certificates_by_identity, *entries]):
        configured = config.certificates_by_identity.get(identity)
        entry = entries.get(identity)
        file = get_certificate_paths(config.common, identity).certificate
        leaf = _parse_leaf(read_small_file_or_empty(file))
        recorded_names = [name for name in (entry.domain, *entry.san.split(",")) if name] if entry else []
        names = list(dict.fromkeys(recorded_names))
        if leaf:
            present_names = {*leaf.names, *(entry.missing_names if entry else ())}
            names = [name for name in dict.fromkeys([*names, *sorted(leaf.names)]) if name in present_names]
        if not names or (leaf.client_only if leaf else configured is None or configured.device_key):
            continue
        yield ManagedCertificate(
            identity=identity,
            uid=entry.uid if entry else "",
            names=names,
            is_fixed=not config.only_installs(identity) or bool(entry and entry.imported),
            has_other_uses=configured is None or _has_other_uses(configured, evidence.get(identity, NO_EVIDENCE)),
            lost_names=entry.lost_names if entry else (),
        )


def _has_other_uses(configured: ConfiguredCertificate, evidence: CertificateEvidence) -> bool:
    has_other_port = any(port.program not in WEB_SERVER_PROGRAMS for port in evidence.ports.values())
    return _supplies_other_services(configured) or has_other_port


def _supplies_other_services(configured: ConfiguredCertificate) -> bool:
    has_other_hook = bool(configured.post_cmd_run) and derive_service_name(configured) not in _WEB_SERVICE_NAMES
    return bool(configured.exports or configured.destinations) or has_other_hook


def is_retired_by_sync(configured: ConfiguredCertificate | None) -> bool:
    """Return True for an `install` entry that only reloads a web server, and so goes with its last site."""
    return bool(
        configured and configured.install and configured.post_cmd_run and not _supplies_other_services(configured)
    )


@lru_cache(_MAX_CACHED_LEAVES)
def _parse_leaf(content: bytes) -> _Leaf | None:
    """Parse each content once, because a command compares the sites before and after its changes."""
    with suppress(*UNREADABLE_X509):
        leaf = LeafCertificate.from_certificate(x509.load_pem_x509_certificate(content))
        return _Leaf(leaf.names, leaf.client_only)
    return None


class CertificateFileReader:
    """Describes the certificate files that sites name, and reads each file once."""

    def __init__(self, config: AgentConfig, certificates: Sequence[ManagedCertificate]) -> None:
        self._load_trust = cache(lambda: TrustStore(read_trusted_roots(None)))
        self._files: dict[Path, CertificateFile] = {}
        self._by_place: dict[str, ManagedCertificate] = {}  # by file or folder, with links resolved
        folder = config.common.certificate_dir
        self._folder = os.path.realpath(folder) if folder else ""
        for certificate in certificates:
            paths = get_certificate_paths(config.common, certificate.identity)
            for path in (*paths.list_public_paths(), paths.versions):
                self._by_place[self._folder + str(path).removeprefix(str(folder))] = certificate
            configured = config.certificates_by_identity.get(certificate.identity)
            for export in configured.exports if configured else ():
                self._by_place[os.path.realpath(export.folder)] = certificate

    def describe(self, path: Path, main_file: Path) -> CertificateFile:
        """Return the origin and the names of a file that the configuration in `main_file` names."""
        if path not in self._files:
            self._files[path] = self._read(path, main_file)
        return self._files[path]

    def _read(self, path: Path, main_file: Path) -> CertificateFile:
        if "$" in str(path) or "\0" in str(path):
            return CertificateFile(path=path, origin=FileOrigin.UNKNOWN)
        real_path = Path(os.path.realpath(path))
        for place in (real_path, *real_path.parents):
            managed = self._by_place.get(str(place))
            if managed:
                return CertificateFile(
                    path=path, origin=FileOrigin.MANAGED, names=managed.names, identity=managed.identity
                )
        if real_path.name in PLACEHOLDER_FILE_NAMES or ConfigFiles().is_missing(path):
            return CertificateFile(path=path, origin=FileOrigin.PLACEHOLDER)
        with suppress(*UNREADABLE_X509):
            chain = read_chain(path)
            if chain:
                is_former_file = bool(self._folder) and real_path.is_relative_to(self._folder)
                is_renewed = is_former_file or is_in_client_folder(path, main_file)
                is_own = not is_renewed and (
                    looks_purchased(chain[0]) or is_private_certificate(chain, self._load_trust)
                )
                names = sorted(LeafCertificate.from_certificate(chain[0]).names, key=lambda name: (len(name), name))
                return CertificateFile(path=path, origin=FileOrigin.OWN if is_own else FileOrigin.ACME, names=names)
        return CertificateFile(path=path, origin=FileOrigin.UNKNOWN)
