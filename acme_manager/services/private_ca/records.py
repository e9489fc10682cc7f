"""The storage records of private CAs, outside their PKI engines. Backups include these records, but no engine."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from secrets import token_hex
from typing import Generic, TypeVar

import msgspec
from cryptography import x509

from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.private_ca.builtin import split_ca_bundle
from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem, find_root_certificates, is_crl_signed_by
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from acme_manager.errors import StaleVersion
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys
from acme_manager.storage.records import RecordStore
from acme_manager.util.concurrency import map_concurrently

EXPIRED_SERIALS_RETENTION = timedelta(days=90)
"""How long the server can tell an agent that a serial number has left the CRL because its certificate expired."""
MAX_CONCURRENCY = 8
_SERIALS_PER_RECORD = 5000  # about 200 KiB

T = TypeVar("T")


class CrlAddition(msgspec.Struct, frozen=True, kw_only=True):
    """Serial numbers that an engine can't revoke, because it has no certificates for them.

    `pem` is a CRL of the CA with only these entries, which expired a second after it was signed. Nodes merge it into
    the engine's CRL until the CA expires.
    """

    crl_scope: str
    pem: str
    ca_expiry: datetime


class _ExpiredSerials(msgspec.Struct, frozen=True, kw_only=True):
    serials: str  # in hex, separated by spaces: OpenBao limits the number of strings in a request
    noticed_at: datetime


class _PemRecord(msgspec.Struct, frozen=True):
    pem: str


class _Fingerprints(msgspec.Struct, frozen=True):
    fingerprints: tuple[str, ...]


class _ChangeToken(msgspec.Struct, frozen=True):
    version: str


class _ImmutableRecords(Generic[T]):
    """A folder of records that never change, so that each is read only once."""

    def __init__(self, records: RecordStore[T]) -> None:
        self._records = records
        self._cached: dict[str, T] = {}

    async def read_all(self) -> dict[str, T]:
        """Return the records by path."""
        records = self._records
        paths = await records.storage.list(records.kind.build_path(records.prefix))
        by_path = {path: self._cached[path] for path in paths if path in self._cached}
        unread = [path for path in paths if path not in by_path]
        results = await map_concurrently(records.get_by_path, unread, max_concurrency=MAX_CONCURRENCY)
        for path, (record, _) in zip(unread, results, strict=True):
            if record is not None:
                by_path[path] = record
        self._cached = by_path
        return by_path

    async def add(self, record: T) -> None:
        """Store a new record."""
        await self._records.put(record, token_hex(8), expected=0)


class PrivateCaRecords:
    """The records of all private CAs. All methods raise StorageUnavailable and StorageDenied."""

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix
        self._revoked = RecordStore(storage, prefix, keys.PRIVATE_CA_REVOKED, _PemRecord)
        self._built_in_ca = RecordStore(storage, prefix, keys.PRIVATE_CA, _PemRecord)
        self._retired = RecordStore(storage, prefix, keys.CA_RETIRED_ROOTS, _PemRecord)
        self._lost = RecordStore(storage, prefix, keys.CA_LOST_ROOTS, _Fingerprints)
        self._version = RecordStore(storage, prefix, keys.CA_VERSION, _ChangeToken)
        self._additions = _ImmutableRecords(RecordStore(storage, prefix, keys.CA_CRL_ADDITION, CrlAddition))
        self._expired = _ImmutableRecords(RecordStore(storage, prefix, keys.CA_EXPIRED_SERIALS, _ExpiredSerials))

    async def read_change_token(self) -> str:
        """Return a token that changes whenever a node has changed a CRL or the roots."""
        record, _ = await self._version.get()
        return record.version if record else ""

    async def announce_change(self) -> None:
        """Make every node read the roots and CRLs again before it serves them."""
        with suppress(StaleVersion):  # another node has just written a new token, which has the same effect
            await self._version.put(_ChangeToken(token_hex(8)))

    async def list_revoked_serials(self) -> set[int]:
        """Return the serial numbers of the revoked certificates that storage has a copy of."""
        serials = set[int]()
        for path in await self._storage.list(keys.PRIVATE_CA_REVOKED.build_path(self._prefix)):
            with suppress(ValueError):
                serials.add(int(path.rpartition("/")[2], 16))
        return serials

    async def read_revoked_certificate(self, serial: int) -> x509.Certificate | None:
        """Return the copy of a revoked certificate, or None if there is no readable copy."""
        record, _ = await self._revoked.get(f"{serial:x}")
        try:
            return x509.load_pem_x509_certificate(record.pem.encode()) if record else None
        except ValueError:
            return None

    async def add_revoked(self, certificate: x509.Certificate) -> None:
        """Keep a copy of a revoked certificate, with which a new engine can revoke it again."""
        with suppress(StaleVersion):  # the copy exists
            await self._revoked.put(
                _PemRecord(certificate_to_pem(certificate)), f"{certificate.serial_number:x}", expected=0
            )

    async def list_expired_serials(self) -> set[int]:
        """Return the serial numbers that have left a CRL because their certificates expired."""
        records = await self._expired.read_all()
        return {int(serial, 16) for record in records.values() for serial in record.serials.split()}

    async def add_expired(self, serials: Sequence[int], now: datetime) -> None:
        """Replace the copies of expired certificates by their serial numbers."""
        for start in range(0, len(serials), _SERIALS_PER_RECORD):
            names = [f"{serial:x}" for serial in serials[start : start + _SERIALS_PER_RECORD]]
            await self._expired.add(_ExpiredSerials(serials=" ".join(names), noticed_at=now))
            await map_concurrently(self._revoked.delete_record, names, max_concurrency=MAX_CONCURRENCY)

    async def list_crl_additions(self) -> Collection[CrlAddition]:
        """Return the additions to all CRLs."""
        return (await self._additions.read_all()).values()

    async def add_crl_addition(self, addition: CrlAddition) -> None:
        """Store an addition to a CRL."""
        await self._additions.add(addition)

    async def remove_obsolete(self, now: datetime) -> None:
        """Remove old lists of expired serial numbers, and the additions of expired CAs."""
        for path, expired in (await self._expired.read_all()).items():
            if expired.noticed_at + EXPIRED_SERIALS_RETENTION < now:
                await self._storage.purge(path)
        for path, addition in (await self._additions.read_all()).items():
            if addition.ca_expiry < now:
                await self._storage.purge(path)

    async def list_retired_roots(self) -> list[x509.Certificate]:
        """Return the roots that an administrator has retired."""
        record, _ = await self._retired.get()
        return x509.load_pem_x509_certificates(record.pem.encode()) if record else []

    async def add_retired_root(self, root: x509.Certificate) -> None:
        """Mark a root as retired. Also raises StaleVersion."""
        record, version = await self._retired.get()
        earlier = record.pem if record else ""
        await self._retired.put(_PemRecord(earlier + certificate_to_pem(root)), expected=version)

    async def list_lost_roots(self) -> Sequence[str]:
        """Return the fingerprints of the roots that were lost in a restore, and then retired."""
        record, _ = await self._lost.get()
        return record.fingerprints if record else ()

    async def add_lost_root(self, fingerprint: str) -> None:
        """Retire a root that no engine has. Also raises StaleVersion."""
        record, version = await self._lost.get()
        earlier = record.fingerprints if record else ()
        if fingerprint not in earlier:
            await self._lost.put(_Fingerprints((*earlier, fingerprint)), expected=version)

    async def list_offline_root_crls(self) -> list[str]:
        """Return the CRLs (PEM) that `storage ca-signed` has imported, without those of and below retired roots."""
        record, _ = await self._built_in_ca.get()
        bundle = record.pem if record else ""
        crls = CRL_PEM_BLOCK.findall(bundle)
        retired_roots = set(await self.list_retired_roots() if crls else ())
        retired = [*retired_roots, *_list_cas_only_below(retired_roots, bundle)]
        return [pem.strip() for pem in crls if not _is_crl_of_any(pem, retired)]


def _list_cas_only_below(roots: set[x509.Certificate], bundle: str) -> list[x509.Certificate]:
    """Return the CAs of a bundle that chain only to these roots, also through other certificates for their keys."""
    if not roots:
        return []
    cas = [x509.load_pem_x509_certificate(pem.encode()) for pem in split_ca_bundle(bundle)]
    keys_in_use = {encode_public_key_info(ca) for ca in cas if not find_root_certificates(ca, cas) <= roots}
    return [ca for ca in cas if encode_public_key_info(ca) not in keys_in_use]


def _is_crl_of_any(pem: str, cas: Sequence[x509.Certificate]) -> bool:
    crl = x509.load_pem_x509_crl(pem.encode())
    return any(is_crl_signed_by(crl, ca) for ca in cas)
