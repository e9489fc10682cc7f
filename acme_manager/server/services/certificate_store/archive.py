"""The archive of deleted certificates: one record for each, with the private key that the server generated.

Storage also keeps a deleted certificate as a soft-deleted version at its path. But the next certificate with the same
ID pushes that version out of the history, a move purges the path, and backups can't read the version.

A revocation removes the record. Only a private CA's client certificate, which every deletion revokes by default, keeps
a record without its key, so that the deletion can be undone with a new version.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime
from typing import Any

import attrs
import msgspec

from acme_manager.common.errors import Conflict
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    stored_certificate_from_json,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.cleanup import compute_earliest_destruction_time
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.domain.certificates.identity import has_derived_uid
from acme_manager.domain.certificates.issued import (
    list_current_and_previous_serials,
    parse_stored_previous_certificates,
)
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.relations import NotIndexed
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.issuers.issuers import IssuerRegistry

_MAX_CONCURRENT_READS = 4
_DIGEST_CHARACTERS = 16
_ENTRY_NAME = re.compile(r"(?P<id_digest>[0-9a-f]+)-(?P<position>[0-9]+)-(?P<deletion_id>[0-9a-f]+)")


def _compute_digest(*parts: object) -> str:
    text = "\0".join(map(str, parts))
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:_DIGEST_CHARACTERS]


def compute_id_digest(id: CertificateId) -> str:
    """Return the digest that stands for a certificate's ID in the paths of the archive."""
    return _compute_digest(id.key)


def compute_deletion_id(certificate: Certificate) -> str:
    """Return the identity that a certificate has once it is deleted. No other certificate gets that identity."""
    return _compute_digest(certificate.key, certificate.serial, certificate.fingerprint)


def compute_version_deletion_id(id: CertificateId, version: int, written_at: datetime) -> str:
    """Return the identity of a soft-deleted version, whose content storage hides."""
    return _compute_digest(id.key, version, to_unix_milliseconds(written_at))


class Deletion(msgspec.Struct, frozen=True, kw_only=True):
    """When a certificate was deleted, in Unix milliseconds, and by whom, as in the audit log."""

    at: int
    actor: str = ""
    purpose: str = ""


class ArchivedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted certificate. `version` and `written_at` identify the version at its former path."""

    stored: StoredCertificate
    version: int
    written_at: datetime
    deletion: Deletion | None = None  # None if unknown, as after a deletion by another program
    may_share_uid: bool = False  # the UID only follows from the ID, so a successor may have that UID too

    @property
    def deletion_id(self) -> str:
        """The identity of the deleted certificate."""
        return compute_deletion_id(self.stored.certificate)

    @property
    def serials(self) -> AbstractSet[str]:
        """The serial numbers of the certificate and of its earlier versions."""
        return set(list_current_and_previous_serials(self.stored.certificate))

    @property
    def expires_at(self) -> datetime | None:
        """The expiry, or None if another program has stored an unreadable certificate."""
        try:
            return parse_leaf_certificate(self.stored.cert).not_after
        except ValueError:
            return None

    @property
    def retained_until(self) -> datetime:
        """Until when the storage cleanup keeps the certificate at least."""
        return compute_earliest_destruction_time(self.written_at, self.expires_at)

    def is_valid(self, now: datetime) -> bool:
        """Return True unless the last version has expired, or is marked as revoked."""
        expires_at = self.expires_at
        return not self.stored.certificate.revoked_at and expires_at is not None and expires_at > now

    def as_revoked(self, at: int) -> ArchivedCertificate:
        """Return the record without its private key, and marked as revoked at a time in Unix milliseconds."""
        certificate = msgspec.structs.replace(self.stored.certificate, revoked_at=at)
        return msgspec.structs.replace(self, stored=attrs.evolve(self.stored, certificate=certificate, private_key=""))

    def is_version_of(self, current: Certificate) -> bool:
        """Return True if the certificate exists, perhaps renewed, because its deletion or restore was interrupted."""
        if compute_deletion_id(current) == self.deletion_id:
            return True
        certificate = self.stored.certificate
        if not (has_derived_uid(certificate) or has_derived_uid(current)):
            return certificate.uid == current.uid
        if certificate.imported or certificate.actual_issuer != current.actual_issuer:  # serial numbers may repeat
            return False
        return certificate.serial_number in list_current_and_previous_serials(current)[1:]

    def has_deletion_id(self, deletion_id: str) -> bool:
        """Return True for the certificate's identity, and for the identity that was listed before it was archived."""
        former_id = compute_version_deletion_id(self.stored.certificate.id, self.version, self.written_at)
        return deletion_id in {self.deletion_id, former_id}


class ArchiveEntry(msgspec.Struct, frozen=True, kw_only=True):
    """What the path of a record says, so that lists are sorted and paged without reading the records."""

    key: str
    path: str
    id_digest: str
    position: int  # about the time of the deletion in Unix milliseconds; increases with each deletion of one ID
    deletion_id: str


class ArchiveReader:
    """Reads the archive, also without a node. Methods raise StorageUnavailable, StorageDenied and InvalidRequest."""

    def __init__(self, stored: StoredCollection[ArchivedCertificate]) -> None:
        self._stored = stored

    async def list_entries(self, owner: str | None) -> Sequence[ArchiveEntry]:
        """Return the entries of an owner, or (None) of all owners. Recent deletions come first."""
        return await (self._list_folder() if owner is None else self._list_folder(owner))

    async def read(self, entry: ArchiveEntry) -> ArchivedCertificate | None:
        """Return the certificate of an entry, or None if its record is gone or unreadable."""
        return await self._stored.read_or_skip(entry.key)

    async def find(self, id: CertificateId) -> Sequence[ArchivedCertificate]:
        """Return the deleted certificates that had an ID. Recent deletions come first."""
        entries = await self._list_entries_of(id)
        records = await map_concurrently(self.read, entries, max_concurrency=_MAX_CONCURRENT_READS)
        return [archived for archived in records if archived and archived.stored.certificate.key == id.key]

    async def _list_entries_of(self, id: CertificateId) -> Sequence[ArchiveEntry]:
        id_digest = compute_id_digest(id)
        return [entry for entry in await self._list_folder(*_get_folder(id)) if entry.id_digest == id_digest]

    async def _list_folder(self, *names: str) -> Sequence[ArchiveEntry]:
        entry_keys = await self._stored.list_names(keys.DELETED_CERTIFICATE.build_key(*names))
        entries = []
        async for key in CooperativeIterator(entry_keys):
            name = _ENTRY_NAME.fullmatch(key.rpartition("/")[2])
            if name is not None:
                fields = {"key": key, "path": self._stored.locate_path(key), **name.groupdict()}
                entries.append(msgspec.convert(fields, ArchiveEntry, strict=False))
        return sorted(entries, key=lambda entry: -entry.position)


class CertificateArchive(ArchiveReader):
    """Also writes the archive, on the leader."""

    def __init__(self, collections: CollectionRegistry) -> None:
        self._collection = collections.open(DELETED_CERTIFICATES)
        super().__init__(self._collection.stored)

    async def save(self, archived: ArchivedCertificate) -> None:
        """Add a certificate, in place of any record that an interrupted deletion or restore has left of it."""
        id = archived.stored.certificate.id
        entries = await self._list_entries_of(id)
        position = archived.deletion.at if archived.deletion else to_unix_milliseconds(archived.written_at)
        if entries:
            position = max(position, entries[0].position + 1)
        name = f"{compute_id_digest(id)}-{position}-{archived.deletion_id}"
        await self._collection.edit(keys.DELETED_CERTIFICATE.build_key(*_get_folder(id), name), lambda _: archived)
        await self._remove_records(archived.stored.certificate, entries)

    async def discard(self, certificate: Certificate) -> None:
        """Remove a certificate and its private key from the archive, if the certificate is there."""
        await self._remove_records(certificate, await self._list_entries_of(certificate.id))

    async def mark_revoked(self, certificate: Certificate, at: int) -> None:
        """Remove a certificate's private key from the archive, and keep its settings for a new version."""
        for entry in await self._list_entries_of(certificate.id):
            archived = await self.read(entry) if entry.deletion_id == compute_deletion_id(certificate) else None
            if archived is not None and not archived.stored.certificate.revoked_at:
                await self._replace_record(entry, archived.as_revoked(at))

    async def _replace_record(self, entry: ArchiveEntry, archived: ArchivedCertificate) -> None:
        """Write a new record, because each is written only once. It keeps its place before later deletions."""
        name = f"{entry.id_digest}-{entry.position - 1}-{entry.deletion_id}"
        key = keys.DELETED_CERTIFICATE.build_key(*_get_folder(archived.stored.certificate.id), name)
        await self._collection.edit(key, lambda _: archived)
        await self._collection.delete(entry.key)

    async def _remove_records(self, certificate: Certificate, entries: Sequence[ArchiveEntry]) -> None:
        for entry in entries:
            if entry.deletion_id == compute_deletion_id(certificate):
                with suppress(Conflict):  # an unreadable record is logged, and must not fail a revocation
                    await self._collection.delete(entry.key)


def can_reissue_after_revocation(stored: StoredCertificate, issuers: IssuerRegistry) -> bool:
    """Return True if restoring a revoked certificate issues a new version: any version is a client certificate."""
    versions = [stored]
    with suppress(ValueError):  # edited manually
        previous_certificates = parse_stored_previous_certificates(stored)
        versions += [previous.to_stored_certificate(stored.certificate.id) for previous in previous_certificates]
    is_client = any(map(issuers.is_private_client_certificate, versions))
    return is_client and stored.certificate.permits(CertificateAction.RENEW)


def _get_folder(id: CertificateId) -> tuple[str, str]:
    """Return one of the owner's 16 folders. Listing costs one request per folder, and returns all of its names."""
    return id.owner, compute_id_digest(id)[0]


class _ArchiveRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored form of an ArchivedCertificate."""

    secret: dict[str, Any]
    version: int
    written_at: datetime
    deletion: Deletion | None = None
    may_share_uid: bool = False  # is stored by omitting the UID


def _encode_record(archived: ArchivedCertificate) -> bytes:
    secret = stored_certificate_to_json(archived.stored)
    if archived.stored.issued:
        secret["issued"] = archived.stored.issued
    if archived.may_share_uid:
        secret.pop("uid", None)
    record = _ArchiveRecord(
        secret=secret,
        version=archived.version,
        written_at=archived.written_at,
        deletion=archived.deletion,
    )
    return msgspec.json.encode(record)


def _decode_record(_key: str, encoded: bytes) -> ArchivedCertificate:
    record = msgspec.json.decode(encoded, type=_ArchiveRecord)
    return ArchivedCertificate(
        stored=stored_certificate_from_json(record.secret),
        version=record.version,
        written_at=record.written_at,
        deletion=record.deletion,
        may_share_uid=record.may_share_uid,
    )


DELETED_CERTIFICATES = Declaration[ArchivedCertificate](
    kind=keys.DELETED_CERTIFICATE,
    title="Deleted certificates",
    entry_type=Codec(_decode_record, _encode_record),
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention(
        "Until restored or destroyed by the storage cleanup; a revocation removes the key or the record"
    ),
    references=NotIndexed("The records need their issuer for a revocation, but are only in storage"),
    has_secrets=True,
)
