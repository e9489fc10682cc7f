"""The storage records of private CAs, outside their PKI engines. Backups include these records, but no engine."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from secrets import token_hex
from typing import Generic, TypeVar

import trio
from cryptography import x509

from acme_manager.common.errors import Conflict, StaleVersion, Unavailable
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.private_ca.builtin import split_ca_bundle
from acme_manager.domain.private_ca.ca_hierarchy import (
    certificate_to_pem,
    find_root_certificates,
    is_crl_signed_by,
    select_crls_of_cas,
)
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.features.private_ca.declarations import (
    BUILTIN_CA,
    CHANGE_TOKEN,
    CRL_ADDITIONS,
    EXPIRED_SERIALS,
    LOST_ROOTS,
    RETIRED_ROOTS,
    REVOKED_CERTIFICATES,
    ChangeToken,
    CrlAddition,
    ExpiredSerials,
    PemRecord,
    RevokedCertificate,
)

MAX_CONCURRENCY = 8
_SERIALS_PER_RECORD = 5000  # about 200 KiB

T = TypeVar("T")


class _ImmutableRecords(Generic[T]):
    """A folder of records that never change, so that each is read only once."""

    def __init__(self, records: Collection[T]) -> None:
        self._records = records
        self._cached: dict[str, T] = {}

    async def read_all(self) -> dict[str, T]:
        """Return the records by key."""
        names = list(await self._records.stored.list_names())
        by_key = {key: self._cached[key] for key in names if key in self._cached}
        unread = [key for key in names if key not in by_key]
        results = await map_concurrently(self._records.stored.read_or_skip, unread, max_concurrency=MAX_CONCURRENCY)
        by_key |= {key: record for key, record in zip(unread, results, strict=True) if record is not None}
        self._cached = by_key
        return by_key

    async def add(self, record: T) -> None:
        """Store a new record."""
        await self._records.edit(token_hex(8), lambda _: record)


class PrivateCaRecords:
    """The records of all private CAs. Every node reads them; only the leader writes. Methods raise Unavailable."""

    def __init__(self, collections: CollectionRegistry) -> None:
        self._revoked = collections.open(REVOKED_CERTIFICATES)
        self._built_in_ca = collections.open(BUILTIN_CA)
        self._retired = collections.open(RETIRED_ROOTS)
        self._lost = collections.open(LOST_ROOTS)
        self._version = collections.open(CHANGE_TOKEN)
        self._additions = _ImmutableRecords(collections.open(CRL_ADDITIONS))
        self._expired = _ImmutableRecords(collections.open(EXPIRED_SERIALS))
        self._failed_copies = set[int]()  # serial numbers; a failed write leaves an empty record, which is still listed

    async def read_change_token(self) -> str:
        """Return a token that changes whenever the leader or a command has changed a CRL or the roots."""
        record = await self._version.stored.read_or_skip("")
        return record.version if record else ""

    async def announce_change(self) -> None:
        """Make every node read the roots and CRLs again before it serves them."""
        with suppress(StaleVersion):  # a command has just written a new token, which has the same effect
            await self._version.edit("", lambda _: ChangeToken(token_hex(8)))

    async def list_revoked_serials(self) -> set[int]:
        """Return the serial numbers of the revoked certificates that storage has a copy of."""
        serials = set[int]()
        for key in await self._revoked.stored.list_names():
            with suppress(ValueError):
                serials.add(int(key, 16))
        return serials - self._failed_copies

    async def read_revoked_certificate(self, serial: int) -> x509.Certificate | None:
        """Return the copy of a revoked certificate, or None if there is no readable copy."""
        record = await self._revoked.stored.read_or_skip(f"{serial:x}")
        try:
            return x509.load_pem_x509_certificate(record.pem.encode()) if record else None
        except ValueError:
            return None

    async def read_revocation_time(self, serial: int) -> datetime | None:
        """Return when a certificate was first revoked, or None if no copy has the time."""
        record = await self._revoked.stored.read_or_skip(f"{serial:x}")
        return datetime.fromtimestamp(record.revoked_at, UTC) if record and record.revoked_at else None

    async def add_revoked(self, certificate: x509.Certificate, revoked_at: int = 0) -> None:
        """Keep a copy of a revoked certificate, with which a new engine can revoke it again."""
        copy = RevokedCertificate(certificate_to_pem(certificate), revoked_at)
        try:
            with suppress(Conflict):  # the record exists
                await self._revoked.edit(f"{certificate.serial_number:x}", lambda existing: existing or copy)
        except (Unavailable, trio.Cancelled):
            self._failed_copies.add(certificate.serial_number)
            raise
        self._failed_copies.discard(certificate.serial_number)

    async def list_expired_serials(self) -> set[int]:
        """Return the serial numbers that have left a CRL because their certificates expired."""
        records = await self._expired.read_all()
        return {int(serial, 16) for record in records.values() for serial in record.serials.split()}

    async def add_expired(self, serials: Sequence[int], now: datetime) -> None:
        """Replace the copies of expired certificates by their serial numbers."""
        for start in range(0, len(serials), _SERIALS_PER_RECORD):
            names = [f"{serial:x}" for serial in serials[start : start + _SERIALS_PER_RECORD]]
            await self._expired.add(ExpiredSerials(serials=" ".join(names), noticed_at=now))
            await map_concurrently(self._revoked.expire, names, max_concurrency=MAX_CONCURRENCY)

    async def list_crl_additions(self) -> Sequence[CrlAddition]:
        """Return the additions to all CRLs."""
        return list((await self._additions.read_all()).values())

    async def add_crl_addition(self, addition: CrlAddition) -> None:
        """Store an addition to a CRL."""
        await self._additions.add(addition)

    async def list_retired_roots(self) -> list[x509.Certificate]:
        """Return the roots that an administrator has retired."""
        record = await self._retired.read_fact("")
        return x509.load_pem_x509_certificates(record.pem.encode()) if record else []

    async def list_lost_roots(self) -> Sequence[str]:
        """Return the fingerprints of the roots that were lost in a restore, and then retired."""
        record = await self._lost.read_fact("")
        return record.fingerprints if record else ()

    async def read_builtin_bundle(self) -> str:
        """Return the PEM bundle of domain/private_ca/builtin.py, or an empty text. Also raises Conflict."""
        record = await self._built_in_ca.stored.read("")
        return record.pem if record else ""

    async def replace_builtin_bundle(self, expected: str, bundle: str) -> None:
        """Store the bundle of the built-in CA. Also raises Conflict unless the stored bundle is `expected`."""
        await self._built_in_ca.edit("", partial(replace_bundle, expected, bundle))

    async def list_offline_root_crls(self, cas: Sequence[x509.Certificate]) -> list[str]:
        """Return the CRLs (PEM) that `storage ca-import` has imported for these CAs, unless their root is retired.

        Earlier releases also stored the CRLs of unrelated CAs.
        """
        record = await self._built_in_ca.stored.read_or_skip("")
        bundle = record.pem if record else ""
        crls = select_crls_of_cas(bundle, cas)
        retired_roots = set(await self.list_retired_roots() if crls else ())
        retired = [*retired_roots, *_list_cas_only_below(retired_roots, bundle)]
        return [crl.pem.strip() for crl in crls if not any(is_crl_signed_by(crl.parsed, ca) for ca in retired)]


def replace_bundle(expected: str, bundle: str, stored: PemRecord | None) -> PemRecord:
    """Return the built-in CA's record with a new bundle. Raises Conflict unless the stored bundle is `expected`."""
    if (stored.pem if stored else "") != expected:
        raise Conflict("the private CA was changed at the same time: try again")
    return PemRecord(bundle)


def _list_cas_only_below(roots: set[x509.Certificate], bundle: str) -> list[x509.Certificate]:
    """Return the CAs of a bundle that chain only to these roots, also through other certificates for their keys."""
    if not roots:
        return []
    cas = [x509.load_pem_x509_certificate(pem.encode()) for pem in split_ca_bundle(bundle)]
    keys_in_use = {encode_public_key_info(ca) for ca in cas if not find_root_certificates(ca, cas) <= roots}
    return [ca for ca in cas if encode_public_key_info(ca) not in keys_in_use]
