"""Indexes this host's certificates by name and by fingerprint."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path

from acme_manager.agent.verification.evidence import EvidenceByIdentity, KnownPort
from acme_manager.agent.verification.probe import list_hostnames_to_probe
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered

_MAX_CERTIFICATES_TO_PROBE_EVERYWHERE = 10


class InstalledCertificateIndex:
    """The installed certificates by identity (`leaves`), and unmanaged certificates by file path (`unmanaged`).

    `folder` contains the installed files, and `evidence` has the ports that have served the certificates before.
    `missing_names` has the names that the server has left out of each certificate. The server has an alert for such
    a name, so a site that gets no certificate for the name is no fault of this host.
    """

    def __init__(
        self,
        leaves: Mapping[str, LeafCertificate],
        unmanaged: Mapping[str, LeafCertificate],
        now: datetime | None = None,
        *,
        folder: Path | None = None,
        evidence: EvidenceByIdentity | None = None,
        missing_names: Mapping[str, Collection[str]] | None = None,
    ) -> None:
        self.leaves = leaves
        self.folder = folder
        self._missing_names = missing_names or {}
        self.known_ports: dict[str, dict[str, KnownPort]] = defaultdict(dict)  # by endpoint, then by identity
        self._last_served_with: dict[tuple[str, str], list[str]] = defaultdict(list)  # by endpoint and name
        for identity, known in (evidence or {}).items():
            if identity in leaves:
                for endpoint, port in known.ports.items():
                    self.known_ports[endpoint][identity] = port
                    for name in port.names:
                        if not self.is_name_missing(identity, name):
                            self._last_served_with[endpoint, name].append(identity)
        # With few certificates, every service can be probed for each certificate.
        self.has_few_certificates = len(leaves) <= _MAX_CERTIFICATES_TO_PROBE_EVERYWHERE
        self.now = now or SystemClock().now()
        self._by_fingerprint = {leaf.fingerprint: (identity,) for identity, leaf in reversed([*leaves.items()])}
        # Some of the files may have been imported.
        self.unmanaged = {file: leaf for file, leaf in unmanaged.items() if not self.is_installed(leaf)}
        self._by_name: dict[str, list[str]] = defaultdict(list)
        for identity, leaf in leaves.items():
            if leaf.client_only:
                continue
            for name in leaf.names:
                self._by_name[name].append(identity)
        # The names to request from services, by identity or file.
        self.hostnames = {
            key: list_hostnames_to_probe(leaf.names) for key, leaf in {**leaves, **self.unmanaged}.items()
        }

    def is_installed(self, leaf: LeafCertificate) -> bool:
        """Return True if exactly this certificate is installed."""
        return leaf.fingerprint in self._by_fingerprint

    def is_name_missing(self, identity: str, name: str) -> bool:
        """Return True if the server has left a name, or its wildcard, out of an installed certificate."""
        return is_name_covered(self._missing_names.get(identity, ()), name)

    def find_certificates_covering(self, name: str) -> list[str]:
        """Return the identities of the installed server certificates that are valid for a name."""
        return [*self._by_name.get(name, ()), *self._by_name.get(get_covering_wildcard(name), ())]

    def find_replacements(self, leaf: LeafCertificate) -> set[str]:
        """Return the installed certificates with any name of an old certificate. A migration can drop names."""
        return {identity for name in leaf.names for identity in self.find_certificates_covering(name)}

    def find_identities(self, leaf: LeafCertificate) -> Sequence[str]:
        """Return the identity of exactly this certificate, if installed. After a rename, only the old name counts."""
        return self._by_fingerprint.get(leaf.fingerprint, ())

    def find_responsible_certificates(self, name: str, endpoint: str = "") -> Sequence[str]:
        """Return the certificates that list a name, or else their wildcard.

        If no certificate covers the name any longer, return the certificates with which a port has served the name.
        """
        covering = self._by_name.get(name) or self.find_certificates_covering(name)
        return covering or self._last_served_with.get((endpoint, name), ())

    def get_key_types_for_name(self, name: str) -> set[str]:
        """Return the key types of the certificates that are responsible for a name."""
        return {self.leaves[identity].key_type for identity in self.find_responsible_certificates(name)}

    def get_fingerprints(self, identities: Iterable[str]) -> frozenset[bytes]:
        """Return the fingerprints of installed certificates."""
        return frozenset(self.leaves[identity].fingerprint for identity in identities)

    def find_unmanaged_file(self, served: LeafCertificate) -> str:
        """Return the file of an unmanaged certificate, which may have been renewed since; empty if there is none."""
        same_names = {file: leaf for file, leaf in self.unmanaged.items() if leaf.names == served.names}
        for file, leaf in same_names.items():
            if leaf.fingerprint == served.fingerprint:
                return file
        for file, leaf in same_names.items():
            if leaf.key_type == served.key_type and leaf.not_before > served.not_before:
                return file
        return ""
