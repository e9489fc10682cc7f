"""Records what happens to each serial number: its issuance, its revocation, and the downloads of its private key.

The IDs of these entries are derived from the certificate, so a step that is repeated after a failure adds no entry.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any

import attrs
from cachetools import FIFOCache
from msgspec.structs import replace

from acme_manager.common.errors import InputRejected, InvalidRequest, IssuanceFailed, Unavailable
from acme_manager.domain.audit.actions import ISSUE_ACTION, KEY_READ_ACTION, RENAME_ACTION, REVOKE_ACTION
from acme_manager.domain.audit.certificates import (
    build_fingerprint_fields,
    build_key_download_fields,
    build_version_fields,
    describe_move,
)
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.audit.entries import (
    ACME_ACCOUNT_ACTOR_PREFIX,
    SYSTEM_ACTOR,
    SYSTEM_ORIGIN,
    AuditOrigin,
    AuditRecord,
    derive_entry_id,
    derive_key_read_id,
)
from acme_manager.domain.audit.throttle import MANY_SOURCES, KeyReadAddressLimit
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.audit.context import get_current_change, get_current_origin
from acme_manager.server.services.audit.log import AuditLog, generate_entry_id
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_REMEMBERED_KEY_READS = 200_000
_MAX_UNCONFIRMED_REVOCATIONS = 600  # more than bulk operations have in progress
_MAX_UNCONFIRMED_AGE_MS = 86_400_000
_REASON_NAMES: dict[int | None, str] = {reason.value: reason.name for reason in RevocationReason}


class CertificateAudit:
    """Writes the audit entries about individual certificates."""

    def __init__(self, deps: NodeDeps, log: AuditLog) -> None:
        self._deps = deps
        self.log = log
        self._key_reads = FIFOCache[str, bool](_MAX_REMEMBERED_KEY_READS)  # by entry ID
        self._key_read_addresses = KeyReadAddressLimit()

    def find_order_origin(self, requested: Certificate) -> AuditOrigin:
        """Return on whose behalf the current task orders a certificate."""
        origin = get_current_origin()
        if origin != SYSTEM_ORIGIN:
            return origin
        if requested.acme_account:
            return AuditOrigin(actor=ACME_ACCOUNT_ACTOR_PREFIX + requested.acme_account)
        state = self._deps.state
        current = state.certificates.get(requested.key)
        for directive in state.directives.open:
            if current is not None and directive.is_pending_for(current, state.get_renewal_state(current)):
                return directive.origin
        return origin

    def record_issuance(self, stored: StoredCertificate, origin: AuditOrigin, reason: str) -> None:
        """Record a certificate that a CA has just delivered. Keep the order's record until the next `log.commit`."""
        self._merge_or_record(self._build_leaf_entry(ISSUE_ACTION, stored, origin, reason))

    def recover_issuance(self, stored: StoredCertificate, origin: AuditOrigin, reason: str) -> None:
        """Record the stored certificate of an interrupted order, unless the log has the certificate already."""
        entry = self._build_leaf_entry(ISSUE_ACTION, stored, origin, reason)
        self.log.adopt_entries([attrs.evolve(entry, at=stored.certificate.issued_at or entry.at)])

    def record_rename(
        self, renamed: Certificate, previous: CertificateId, origin: AuditOrigin, *, is_recovered: bool
    ) -> None:
        """Record that a new version has got another ID. With `is_recovered`, the log may have the entries already."""
        for number, fields in enumerate(describe_move(renamed, previous)):
            fields.update(origin.to_entry_fields())
            entry = self.log.build_entry(
                id=derive_entry_id(RENAME_ACTION, str(number), *_identify_version(renamed)),
                action=RENAME_ACTION,
                status=HTTPStatus.OK.value,
                **fields,
            )
            if is_recovered:
                self.log.adopt_entries([attrs.evolve(entry, at=renamed.issued_at or entry.at)])
            else:
                self.log.record_once(entry)

    @asynccontextmanager
    async def record_revocation(
        self, stored: StoredCertificate, reason: int | None, *, is_repeated: bool
    ) -> AsyncIterator[None]:
        """Record the revocation that the block requests from a CA. Raises Unavailable.

        `is_repeated` means that the certificate is known to be revoked. If the CA's response is lost, the entry waits
        in the write-ahead record for the next attempt. A refusal leaves no entry there.
        """
        write_ahead = self.log.write_ahead
        if not write_ahead.is_claimed:
            await self.log.commit()
        reason_name = _REASON_NAMES.get(reason, "unspecified")
        entry = self._build_leaf_entry(REVOKE_ACTION, stored, get_current_origin(), reason_name)
        earlier = write_ahead.revocations.get(entry.id)
        if earlier is None and is_repeated:
            yield
            return
        if earlier is not None and entry.actor == SYSTEM_ACTOR:  # a retry on behalf of the first requester
            entry = attrs.evolve(earlier, at=entry.at)
        write_ahead.revocations[entry.id] = entry
        self.report_unconfirmed_revocations()
        try:
            await self.log.commit()
        except Unavailable:  # the CA is not asked
            self._withdraw_revocation(entry, earlier)
            raise
        try:
            yield
        except (IssuanceFailed, InputRejected):
            self._withdraw_revocation(entry, earlier)
            with suppress(Unavailable):  # the caller needs the refusal, and the log's worker repeats the write
                await self.log.commit()  # noqa: ASYNC120 a cancellation may replace the refusal
            raise
        write_ahead.revocations.pop(entry.id, None)
        self._merge_or_record(entry)
        await self.log.commit()

    def _withdraw_revocation(self, entry: AuditRecord, earlier: AuditRecord | None) -> None:
        """Remove the waiting entry of an attempt that has had no effect. An earlier attempt's outcome stays unknown."""
        revocations = self.log.write_ahead.revocations
        if earlier is None:
            revocations.pop(entry.id, None)
        elif entry.id in revocations:
            revocations[entry.id] = earlier

    def recover_confirmed_revocations(self) -> None:
        """Log the waiting entries of certificates that are known to be revoked, for which no retry will follow.

        A leader may have published a revocation just before it died, or the CA's CRL may have confirmed a revocation
        whose response was lost.
        """
        if not self.log.write_ahead.is_claimed:
            return
        revocations = self.log.write_ahead.revocations
        all_issuers = self._deps.issuers.names()
        for entry in tuple(revocations.values()):
            # An entry has no field for the issuer, but its ID is derived from the issuer and the serial number.
            issuers = [name for name in all_issuers if derive_entry_id(REVOKE_ACTION, name, entry.serial) == entry.id]
            if self._deps.state.serials.look_up(entry.serial, issuers).is_revoked:
                del revocations[entry.id]
                self.log.adopt_entries([entry])

    def report_unconfirmed_revocations(self) -> None:
        """Log revocations with an unknown outcome if nobody has retried them for a day, or if there are too many."""
        if not self.log.write_ahead.is_claimed:
            return
        revocations = self.log.write_ahead.revocations
        cutoff = to_unix_milliseconds(self._deps.clock.now()) - _MAX_UNCONFIRMED_AGE_MS
        for entry in tuple(revocations.values()):
            if entry.at < cutoff or len(revocations) > _MAX_UNCONFIRMED_REVOCATIONS:
                del revocations[entry.id]
                error = "outcome unknown: the CA has not confirmed the revocation"
                status = HTTPStatus.SERVICE_UNAVAILABLE.value
                self.log.record_once(attrs.evolve(entry, id=generate_entry_id(), status=status, error=error))

    def record_key_read(self, stored: StoredCertificate, origin: AuditOrigin) -> None:
        """Record that a response of the API contains a certificate's private key."""
        setting = self._deps.settings.common.audit_key_reads
        if setting is False:
            return
        count_every_read = setting is True  # by default, only a credential's first read from each address is recorded
        certificate = stored.certificate
        entry_id = derive_key_read_id(certificate.key, certificate.serial, origin)
        if not count_every_read and self._key_reads.get(entry_id):
            return
        if not self._key_read_addresses.admit(origin, to_unix_milliseconds(self._deps.clock.now())):
            origin = replace(origin, source=MANY_SOURCES, forwarded_for="")
            count_every_read = True  # the address is not remembered, so its download on another day is recorded
        entry = self._build_entry(KEY_READ_ACTION, certificate, origin, **build_key_download_fields(stored))
        if count_every_read:
            self.log.record_entry(attrs.evolve(entry, id=generate_entry_id(), status=HTTPStatus.OK.value))
        else:
            self._key_reads[entry_id] = True
            self._merge_or_record(attrs.evolve(entry, id=entry_id, status=HTTPStatus.OK.value))

    def _merge_or_record(self, entry: AuditRecord) -> None:
        change = get_current_change()
        if change is None or self.log.has_recent_entry(entry.id) or not change.try_merge(entry):
            self.log.record_once(entry)

    def _build_leaf_entry(
        self, action: str, stored: StoredCertificate, origin: AuditOrigin, reason: str
    ) -> AuditRecord:
        """Return an entry with the serial number and fingerprints of the certificate itself, not of its metadata."""
        try:
            certificate = replace(stored.certificate, serial=parse_leaf_certificate(stored.cert).serial)
        except (ValueError, InvalidRequest):
            return self._build_entry(action, stored.certificate, origin, reason)
        return self._build_entry(action, certificate, origin, reason, **build_fingerprint_fields(stored))

    def _build_entry(
        self, action: str, certificate: Certificate, origin: AuditOrigin, reason: str = "", **hashes: str
    ) -> AuditRecord:
        # Releases without the field `serial` keep only the detail.
        detail_fields = {
            origin.cause or "serial": certificate.serial,
            "issuer": certificate.actual_issuer,
            "reason": reason,
        }
        fields: dict[str, Any] = build_version_fields(certificate) | origin.to_entry_fields() | hashes
        return self.log.build_entry(
            id=derive_entry_id(action, *_identify_version(certificate)),
            action=action,
            subject=certificate,
            reason=reason,
            detail=describe_field_changes(None, detail_fields),
            **fields,
        )


def _identify_version(certificate: Certificate) -> tuple[str, ...]:
    """Return what tells a version from all others. Imported certificates come from many CAs, so serials can repeat."""
    if certificate.imported:
        return certificate.key, certificate.fingerprint, certificate.version
    return certificate.actual_issuer, certificate.serial
