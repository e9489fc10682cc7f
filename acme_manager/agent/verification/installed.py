"""Indexes this host's certificates by name, and matches a served certificate to an installed one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from pathlib import Path

import msgspec

from acme_manager.agent.verification.evidence import EvidenceByIdentity, KnownPort
from acme_manager.agent.verification.probe import list_hostnames_to_probe
from acme_manager.domain.hosts.verification import (
    ServedNameStatus,
    classify_served_certificate,
    find_closest_managed_certificate,
    get_covering_wildcard,
    is_name_covered,
)
from acme_manager.tls_probe.leaf import LeafCertificate
from acme_manager.util.clock import SystemClock

_MAX_CERTIFICATES_TO_PROBE_EVERYWHERE = 10


class ServedCertificateMatch(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a served certificate (`leaf`) for one name of the installed certificate `identity`."""

    identity: str
    name: str
    leaf: LeafCertificate
    status: ServedNameStatus
    is_current: bool = False  # `leaf` is the installed certificate, even if that has expired


class InstalledCertificateIndex:
    """The installed certificates by identity (`leaves`), and unmanaged certificates by file path (`unmanaged`).

    `folder` contains the installed files, and `evidence` has the ports that have served the certificates before.
    """

    def __init__(
        self,
        leaves: Mapping[str, LeafCertificate],
        unmanaged: Mapping[str, LeafCertificate],
        now: datetime | None = None,
        *,
        folder: Path | None = None,
        evidence: EvidenceByIdentity | None = None,
    ) -> None:
        self.leaves = leaves
        self.folder = folder
        self.known_ports: dict[str, dict[str, KnownPort]] = defaultdict(dict)  # by endpoint, then by identity
        for identity, known in (evidence or {}).items():
            if identity in leaves:
                for endpoint, port in known.ports.items():
                    self.known_ports[endpoint][identity] = port
        # With few certificates, every service can be probed for each certificate.
        self.has_few_certificates = len(leaves) <= _MAX_CERTIFICATES_TO_PROBE_EVERYWHERE
        self.now = now or SystemClock().now()
        self._by_fingerprint = {leaf.fingerprint: identity for identity, leaf in reversed([*leaves.items()])}
        # Some of the files may have been imported.
        self.unmanaged = {file: leaf for file, leaf in unmanaged.items() if not self.is_installed(leaf)}
        self._by_name: dict[str, list[str]] = defaultdict(list)
        self._below_wildcard: dict[str, set[str]] = defaultdict(set)
        for identity, leaf in leaves.items():
            if leaf.client_only:
                continue
            for name in leaf.names:
                self._by_name[name].append(identity)
                self._below_wildcard[get_covering_wildcard(name)].add(name)
        # The names to request from services, by identity or file.
        self.hostnames = {
            key: list_hostnames_to_probe(leaf.names, self._by_name)
            for key, leaf in {**leaves, **self.unmanaged}.items()
        }

    def is_installed(self, leaf: LeafCertificate) -> bool:
        """Return True if exactly this certificate is installed."""
        return leaf.fingerprint in self._by_fingerprint

    def find_certificates_covering(self, name: str) -> list[str]:
        """Return the identities of the installed server certificates that are valid for a name."""
        return [*self._by_name.get(name, ()), *self._by_name.get(get_covering_wildcard(name), ())]

    def find_dropped_names(self, endpoint: str) -> dict[str, str]:
        """Return the names that a port has served with a certificate that now lacks them, each with its identity."""
        return {
            name: identity
            for identity, port in self.known_ports[endpoint].items()
            for name in port.names
            if not is_name_covered(self.leaves[identity].names, name)
        }

    def get_key_types_for_name(self, name: str) -> set[str]:
        """Return the key types that are installed for a name. A certificate that lists the name precedes wildcards."""
        identities = self._by_name.get(name) or self.find_certificates_covering(name)
        return {self.leaves[identity].key_type for identity in identities}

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
            if leaf.key_type == served.key_type and leaf.begins > served.begins:
                return file
        return ""

    def match_served_certificate(
        self, served: LeafCertificate, requested_name: str, probed_names: Collection[str] = ()
    ) -> ServedCertificateMatch | None:
        """Evaluate the certificate that a service sent for a name. Return None if it concerns no managed name.

        A certificate that doesn't cover the requested name is the service's default certificate. The default counts for
        all its names, except for `probed_names`, for which the service has sent a certificate separately.
        """
        is_default = not is_name_covered(served.names, requested_name)
        identity = self._by_fingerprint.get(served.fingerprint)
        if identity is not None:
            name = min(served.names, default="") if is_default else requested_name
            status = classify_served_certificate(name, served, self.leaves[identity], self.now)
            return ServedCertificateMatch(identity=identity, name=name, leaf=served, status=status, is_current=True)
        names = (
            [name for name in self._list_names_covered_by(served) if name not in probed_names]
            if is_default
            else [requested_name]
        )
        for name in names:
            candidates = {identity: self.leaves[identity] for identity in self.find_certificates_covering(name)}
            if candidates:
                identity = find_closest_managed_certificate(served, candidates)
                status = classify_served_certificate(name, served, candidates[identity], self.now)
                return ServedCertificateMatch(identity=identity, name=name, leaf=served, status=status)
        return None

    def _list_names_covered_by(self, served: LeafCertificate) -> list[str]:
        """Return the names of a certificate, followed by the managed names that its wildcards cover."""
        below_wildcards = {managed for name in served.names for managed in self._below_wildcard.get(name, ())}
        return sorted(served.names) + sorted(below_wildcards)
