"""Shows the pending revocations on every node. The leader derives these entries from the records in storage."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

import msgspec

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import SharedMapRecords


class RevocationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A revocation that the CA has not confirmed yet. `error` is empty until an attempt has failed."""

    certificate: str  # CertificateId.key
    uid: str
    serial: str
    issuer: str
    since: datetime
    error: str
    is_key_leaked: bool
    deletes: bool  # whether the certificate is then deleted, if this is still its current version

    def describe(self) -> str:
        """Return the sentence for pages and alerts."""
        reason = self.error or "the CA has not responded yet"
        return f"The version with the serial number {self.serial} is not revoked yet: {reason}."


class RevocationStatuses:
    """The pending revocations, by the key of their record."""

    def __init__(self, deps: NodeDeps) -> None:
        self.records = SharedMapRecords(deps.ring, "pending-revocation/", RevocationStatus)
        self._serials = deps.state.serials

    def iter_unconfirmed(self) -> Iterator[RevocationStatus]:
        """Yield the revocations of versions that are not known to be revoked. A record lasts a little longer."""
        for _, status in self.records.items():  # noqa: PERF102 not a dict
            if not self._serials.look_up(status.serial, [status.issuer]).is_revoked:
                yield status

    def list_for_certificate(self, certificate: Certificate) -> list[RevocationStatus]:
        """Return the unconfirmed revocations of a certificate's versions, also from before a rename."""
        statuses = [status for status in self.iter_unconfirmed() if status.uid == certificate.ref.uid]
        return sorted(statuses, key=lambda status: (status.since, status.serial))
