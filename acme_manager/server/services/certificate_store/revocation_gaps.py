"""Says for which certificates the server would not notice a revocation by the CA. Such a gap raises no alert."""

from __future__ import annotations

import enum
from collections.abc import Collection

from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.chain import list_crl_urls
from acme_manager.server.services.runtime.dependencies import NodeDeps

_PREFIX = "revocation-gap/"  # + kind/issuer; not kept in storage
_IMPORTED_REASON = "The server doesn't check imported certificates for revocation."
_MISSING_ISSUER_REASON = "The certificate's issuer is no longer configured."


class RevocationGap(enum.StrEnum):
    """What the leader has found for at least one certificate of an issuer."""

    NO_CRL = "no-crl"
    UNREADABLE_CRL = "unreadable-crl"


_REASONS = {
    RevocationGap.NO_CRL: "The CA names no CRL, and the server doesn't query OCSP.",
    RevocationGap.UNREADABLE_CRL: "A CRL of the CA could not be read at the last daily check.",
}


class RevocationGaps:
    """The gaps of each issuer, which every node reads. Only the leader writes, which raises NotLeader, NoQuorum."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps

    def explain_for_record(self, certificate: Certificate) -> str:
        """Return why a revocation status is unknown, or an empty string, without reading the certificate."""
        return self._explain(certificate, lacks_crl=self._has_gap(RevocationGap.NO_CRL, certificate.actual_issuer))

    def explain_for_version(self, stored: StoredCertificate) -> str:
        """Return why the revocation status of a version is unknown, or an empty string."""
        return self._explain(stored.certificate, lacks_crl=not list_crl_urls(stored.cert))

    def add(self, gap: RevocationGap, issuer: str) -> None:
        """Publish that an issuer has a gap."""
        if not self._has_gap(gap, issuer):
            self._deps.ring.put(f"{_PREFIX}{gap}/{issuer}", b"1")

    def replace(self, gap: RevocationGap, issuers: Collection[str]) -> None:
        """Publish that exactly these issuers have a gap."""
        prefix = f"{_PREFIX}{gap}/"
        for key, _ in list(self._deps.ring.items(prefix)):
            if key.removeprefix(prefix) not in issuers:
                self._deps.ring.remove(key)
        for issuer in issuers:
            self.add(gap, issuer)

    def _explain(self, certificate: Certificate, *, lacks_crl: bool) -> str:
        issuer = certificate.actual_issuer
        if certificate.imported or self._deps.issuers.is_manual(issuer):
            return _IMPORTED_REASON
        if issuer not in self._deps.settings.issuers:
            return _MISSING_ISSUER_REASON
        if lacks_crl and not self._deps.issuers.is_private_ca(issuer):  # a private CA's CRL needs no URL
            return _REASONS[RevocationGap.NO_CRL]
        return _REASONS[RevocationGap.UNREADABLE_CRL] if self._has_gap(RevocationGap.UNREADABLE_CRL, issuer) else ""

    def _has_gap(self, gap: RevocationGap, issuer: str) -> bool:
        return self._deps.ring.get(f"{_PREFIX}{gap}/{issuer}") is not None
