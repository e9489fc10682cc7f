"""The records of orders in progress: enough for another process to resume an order, or to clean up after it.

A record has the order's URL, the CSR, the private key if the server created it, and the challenge responses to publish,
such as DNS records. It is stored below the certificate prefix, where the Go original's policy allows writes; that
program sees a secret without a certificate.

A record has no duplicate data, so that an order with the maximum number of names fits into storage. It omits the
caller's own CSR and the replaced leaf, and has only the fields in which the request to a fallback issuer differs.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import attrs
import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import StorageDenied
from acme_manager.common.ports.challenges import ChallengeRecord
from acme_manager.common.ports.issuance import OrderRequest, PlacedOrder
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.files import write_text_atomically
from acme_manager.domain.audit.entries import SYSTEM_ORIGIN, AuditOrigin
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    certificate_from_json,
    certificate_to_json,
    encode_quoted_text,
    strip_pasted_private_keys,
)
from acme_manager.domain.certificates.keys import parse_csr
from acme_manager.domain.certificates.names import domain_to_file_name
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.domain.versions.model import FlawKind

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True)
class OrderRecord:
    """An order, and what to do with its certificate."""

    certificate: Certificate  # as requested: no fingerprint, no dates
    csr: bytes = attrs.field(repr=False)  # DER; empty while the order waits for the CSR of a host
    private_key: str = attrs.field(default="", repr=False)  # PEM, if the server created it
    expected: int  # the secret's version before the new certificate is stored
    revoke: RevocationReason | None = None  # why to revoke the certificate of that version once the new one is stored
    replaces: str = attrs.field(default="", repr=False)  # PEM of the leaf that the order tells the CA it replaces
    fallback_request: Certificate | None = None  # the certificate as requested from a fallback issuer
    directive_ids: tuple[str, ...] = ()  # the directives that were open at the request
    origin: AuditOrigin = SYSTEM_ORIGIN  # who has requested the certificate
    reason: str = ""  # why the certificate was requested
    accepted_flaws: frozenset[FlawKind] = frozenset()  # by the person who has requested a renewal
    confirmed_key: str = ""  # as in the request; not stored, because only an order that is not placed yet needs it
    order: PlacedOrder

    @property
    def ordered(self) -> Certificate:
        """The certificate as requested from the issuer that has the order."""
        return self.fallback_request or self.certificate

    @property
    def request(self) -> OrderRequest:
        """The request that is sent to that issuer."""
        ordered = self.ordered
        return OrderRequest(
            identifiers=self.certificate.issued_identifiers,
            csr=self.csr,
            days=ordered.days,
            not_after=from_unix_milliseconds(ordered.acme_not_after) if ordered.acme_not_after else None,
            profile=ordered.profile,
            replaces=self.replaces,
        )

    def with_latest_csr(self, requested: Certificate) -> OrderRecord:
        """Return a copy with the CSR of the caller's latest request, if the key is the caller's."""
        if not requested.csr:
            return self
        fallback_request = (
            replace(self.fallback_request, quoted_csr=requested.quoted_csr) if self.fallback_request else None
        )
        return attrs.evolve(self, csr=parse_csr(requested.csr).der, fallback_request=fallback_request)

    def with_host_csr(self, csr: str) -> OrderRecord:
        """Return a copy with the CSR of the host that holds the key."""
        requested = replace(self.certificate, quoted_csr=encode_quoted_text(csr))
        return attrs.evolve(self.with_latest_csr(requested), certificate=requested)


class OrderRecordStore:
    """Stores order records. `get_format` returns the record format to write.

    `OrderRecord.replaces` is not read back: the leaf is in storage.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix
        self._versions: dict[str, int] = {}  # of the records that this process has read or written, by key

    async def write(self, record: OrderRecord) -> None:
        """Add the record, or replace the one that an earlier order for the same certificate left.

        Raises StaleVersion if another process has written one that this one has not read.
        """
        value = _record_to_json(record)
        if record.accepted_flaws:
            value["order_accepted_flaws"] = sorted(kind.value for kind in record.accepted_flaws)
        await self._put_with_version_check(record, value)

    async def _put_with_version_check(self, record: OrderRecord, value: Mapping[str, Any]) -> None:
        key = keys.ORDER.build_path(self._prefix, record.certificate.id)
        self._versions[key] = await self._storage.put(key, value, expected=self._versions.get(key, 0))

    async def delete(self, record: OrderRecord) -> None:
        """Delete the record of an order that needs no further attention."""
        key = keys.ORDER.build_path(self._prefix, record.certificate.id)
        await self._storage.purge(key)
        self._versions.pop(key, None)

    async def read(self, id: CertificateId) -> OrderRecord | None:
        """Return the record of a certificate's order; None if there is none that can be read."""
        return _parse_record_or_none((await self._storage.get(keys.ORDER.build_path(self._prefix, id))).value)

    async def read_for_overwrite(self, id: CertificateId) -> OrderRecord | None:
        """Return the newest record of a certificate's order, whoever wrote it, so that `write` can replace it."""
        key = keys.ORDER.build_path(self._prefix, id)
        entry = await self._storage.get_consistent(key)
        self._versions[key] = entry.version
        return _parse_record_or_none(entry.value)

    async def read_all(self) -> Sequence[OrderRecord]:
        """Return every record that can be read, for use after a start."""
        records = []
        self._versions.clear()
        for key in await self._storage.list(keys.ORDER.build_path(self._prefix)):
            entry = await self._storage.get(key)
            value = entry.value
            self._versions[key] = entry.version
            try:
                if value is not None:
                    records.append(_record_from_json(value))
                    if strip_pasted_private_keys(value) is not value:
                        await self._rewrite_without_pasted_keys(key, records[-1])
            except ValueError as error:  # written by another release, or edited manually
                _log.error(
                    "unfinished order in storage can't be read and will not be resumed; request or renew the "
                    "certificate again",
                    key=key,
                    error=str(error),
                )
        return records

    async def _rewrite_without_pasted_keys(self, key: str, record: OrderRecord) -> None:
        """Replace a record whose request had a private key in its texts, which the first release kept."""
        await self.write(record)
        try:
            await self._storage.destroy_versions(key, range(1, (await self._storage.get(key)).version))
        except StorageDenied as error:  # these versions go with the record, once the order is finished
            _log.warning(
                "a private key was pasted into a certificate request, so treat that key as exposed and replace "
                "every certificate that uses it. Storage denied deleting the saved request, so the key stays in "
                "storage until the order finishes",
                key=key,
                error=str(error),
            )


def _parse_record_or_none(value: Mapping[str, Any] | None) -> OrderRecord | None:
    with suppress(ValueError):
        return _record_from_json(value or {})
    return None


def _record_to_json(record: OrderRecord) -> dict[str, Any]:
    requested = certificate_to_json(record.certificate)
    return requested | {
        "order_url": record.order.url,
        "order_csr": "" if record.certificate.csr else base64.b64encode(record.csr).decode(),
        "order_traces": [dict(trace) for trace in record.order.traces],
        "order_expected": record.expected,
        "order_revoke": record.revoke is not None,
        "order_revoke_reason": record.revoke,
        "order_instead": _diff_fallback_fields(requested, certificate_to_json(record.fallback_request))
        if record.fallback_request
        else None,
        "order_heeded": list(record.directive_ids),
        "order_origin": msgspec.to_builtins(record.origin),
        "order_reason": record.reason,
        "private_key": record.private_key,
    }


def _diff_fallback_fields(requested: Mapping[str, Any], fallback_request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields in which the fallback request differs; None for each field that it lacks."""
    return {
        name: fallback_request.get(name)
        for name in {**requested, **fallback_request}
        if fallback_request.get(name) != requested.get(name)
    }


def _record_from_json(value: Mapping[str, Any]) -> OrderRecord:
    """Parse a record. Raises ValueError if it is invalid."""
    try:
        certificate = certificate_from_json(value)
        csr = base64.b64decode(value["order_csr"])
        keys.validate_storage_path(certificate.id.key)
        traces: Sequence[ChallengeRecord] = value.get("order_traces") or json.loads(
            value.get("order_traces_text") or "[]"
        )
        reason_code = value.get("order_revoke_reason")  # missing in records of releases with only one reason
        return OrderRecord(
            certificate=certificate,
            csr=parse_csr(certificate.csr).der if certificate.csr and not csr else csr,
            private_key=value.get("private_key") or "",
            expected=int(value["order_expected"]),
            revoke=_parse_revocation_reason(reason_code) if value.get("order_revoke") else None,
            fallback_request=_parse_fallback_request(value, certificate),
            directive_ids=tuple(value.get("order_heeded") or ()),
            origin=msgspec.convert(value.get("order_origin") or {}, AuditOrigin),
            reason=value.get("order_reason") or "",
            accepted_flaws=frozenset(kind for kind in FlawKind if kind in value.get("order_accepted_flaws", ())),
            order=PlacedOrder(value["order_url"], tuple(traces)),
        )
    except Exception as error:
        raise ValueError(f"invalid order record: {type(error).__name__}: {error}") from error


def _parse_revocation_reason(reason_code: int | None) -> RevocationReason:
    return RevocationReason.superseded if reason_code is None else RevocationReason(reason_code)


def _parse_fallback_request(value: Mapping[str, Any], certificate: Certificate) -> Certificate | None:
    full_request = value.get("order_stand_in")
    changed_fields = value.get("order_instead")
    if full_request:
        return certificate_from_json(full_request)
    return certificate_from_json({**certificate_to_json(certificate), **changed_fields}) if changed_fields else None


_ORDER_URL_SUFFIX = ".order"
_MAX_FILE_STEM_BYTES = 240  # file systems allow 255 bytes, including the suffix


class CertificateSpool:
    """Copies on disk of certificates that were issued, but are not in storage yet.

    With the order's record, any node can download the certificate from the CA again; a copy helps if the CA no longer
    has it. A copy contains no key. It stays behind if another node stores the certificate, so the order's URL is saved
    beside it: `<root>/<owner>/<issuer>/<domain>.crt` and `….order`, readable only by the server's user.
    """

    def __init__(self, root: Path | None) -> None:
        self._root = root

    def save(self, id: CertificateId, order_url: str, chain: str) -> None:
        """Write a copy of the chain that an order yielded. A disk error is only logged."""
        path = self._certificate_path(id)
        if path is None:
            return
        try:
            path.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
            write_text_atomically(path, chain)
            # Write the URL last, so that it never goes with an older copy.
            write_text_atomically(path.with_suffix(_ORDER_URL_SUFFIX), order_url)
        except OSError as error:
            _log.warning(
                "the issued certificate could not be backed up to disk while storage is unavailable; if this node "
                "restarts, the certificate must be downloaded from the CA again. Check the free space and "
                "permissions of the directory",
                key=id.key,
                path=str(path),
                error=str(error),
            )

    def load(self, id: CertificateId, order_url: str) -> str:
        """Return the copy of the chain that an order yielded; empty if there is none."""
        path = self._certificate_path(id)
        try:
            if path is None or path.with_suffix(_ORDER_URL_SUFFIX).read_text() != order_url:
                return ""
            return path.read_text()
        except OSError:
            return ""

    def remove(self, id: CertificateId) -> None:
        """Delete the copy, since storage has the certificate now. A disk error is only logged."""
        path = self._certificate_path(id)
        if path is None:
            return
        try:
            path.unlink(missing_ok=True)
            path.with_suffix(_ORDER_URL_SUFFIX).unlink(missing_ok=True)
        except OSError as error:
            _log.warning(
                "the temporary copy of a certificate could not be removed from disk; you can delete the file",
                key=id.key,
                path=str(path),
                error=str(error),
            )

    def _certificate_path(self, id: CertificateId) -> Path | None:
        if self._root is None:
            return None
        parts = [domain_to_file_name(part) for part in id.key.split("/")]
        shortened_parts = [
            part if len(part.encode()) <= _MAX_FILE_STEM_BYTES else sha256(part.encode()).hexdigest() for part in parts
        ]
        return self._root / f"{'/'.join(shortened_parts)}.crt"
