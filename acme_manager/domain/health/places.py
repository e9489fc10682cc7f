"""What is known about the places that have a certificate: hosts, destinations, endpoints and downloaded files."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from datetime import datetime

import msgspec

from acme_manager.domain.deployments.assumed import DownloadStatus
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus

_EVIDENCE_WITHOUT_DEPLOYMENT = frozenset({EndpointEvidence.NONE, EndpointEvidence.SERVED_ELSEWHERE})


class FaultCode(enum.Enum):
    """How a host or a destination fails to serve a certificate."""

    OUTDATED = enum.auto()  # has an earlier version, and the time for the deployment is over
    REVOKED = enum.auto()  # that earlier version is revoked
    UNTRUSTED = enum.auto()  # clients reject the chain of that earlier version
    LEAKED_KEY = enum.auto()  # the key of that earlier version is compromised
    SERVER_KEY = enum.auto()  # keeps that version until root accepts the new key; the name is the agent's entry
    NAME_REMOVED = enum.auto()  # has a site for a name that the certificate no longer has
    NOT_SERVED = enum.auto()  # serves no version of the certificate
    NEVER_DELIVERED = enum.auto()  # the first delivery has failed; the totals count this as NOT_SERVED
    MISSING_CHAIN = enum.auto()  # does not send the intermediate
    UNCOVERED_NAMES = enum.auto()  # serves the certificate for a name that the certificate lacks


class CertificatePlaces(msgspec.Struct, frozen=True, kw_only=True):
    """The totals of a certificate's places. The lists of hosts are sorted views, which may have thousands of names.

    - `hosts_by_fault`: the faults that the status in `hosts` does not show. It has `OUTDATED` and `NOT_SERVED` only
      for the hosts that name the failing sites.
    - `names_by_fault`: the affected names on the first of these hosts.
    """

    hosts: Mapping[HostDeploymentStatus, Sequence[str]] = {}
    hosts_by_fault: Mapping[FaultCode, Sequence[str]] = {}
    names_by_fault: Mapping[FaultCode, Sequence[str]] = {}
    predecessor_end: datetime | None = None  # the earliest expiry of the previous versions that hosts serve
    hosts_with_removed_site: Sequence[str] = ()  # have the certificate only for a site that is gone
    endpoint_evidence: EndpointEvidence = EndpointEvidence.NONE
    downloads: Sequence[DownloadStatus] = ()

    @property
    def host_count(self) -> int:
        """The number of online hosts."""
        return sum(map(len, self.hosts.values()))

    @property
    def is_verified(self) -> bool:
        """Whether the certificate was recently verified wherever it should be served."""
        return self.is_seen_deployed and self.endpoint_evidence is not EndpointEvidence.NOT_CHECKED

    @property
    def is_seen_deployed(self) -> bool:
        """Whether handshakes have found the current version, and no host is outstanding."""
        has_evidence = self.endpoint_evidence is EndpointEvidence.VERIFIED or HostDeploymentStatus.CURRENT in self.hosts
        return has_evidence and not any(status.is_unconfirmed for status in self.hosts)

    @property
    def is_observed(self) -> bool:
        """Whether a host or a monitored endpoint has the certificate, or should have it."""
        return bool(self.hosts) or self.endpoint_evidence not in _EVIDENCE_WITHOUT_DEPLOYMENT

    @property
    def have_other_certificates(self) -> bool:
        """Whether visitors of every name get another valid certificate, and no download shows a use."""
        return self.endpoint_evidence is EndpointEvidence.SERVED_ELSEWHERE and not self.downloads

    @property
    def have_only_removed_sites(self) -> bool:
        """Whether every host reports the certificate's site as removed, and no endpoint or download shows a use."""
        has_other_use = bool(self.downloads) or self.endpoint_evidence not in _EVIDENCE_WITHOUT_DEPLOYMENT
        return 0 < len(self.hosts_with_removed_site) == self.host_count and not has_other_use

    def has_failed_deployment(self, host: str) -> bool:
        """Return True if a host does not serve the current version."""
        return any(host in names for status, names in self.hosts.items() if status.needs_attention)
