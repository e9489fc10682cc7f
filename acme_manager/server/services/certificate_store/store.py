"""Certificates in storage, their metadata in memory, and a bounded cache of their public text."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from operator import attrgetter

import attrs
import structlog
import trio

from acme_manager.common.errors import CertificateNotFound, StaleVersion, StorageUnavailable, Unavailable
from acme_manager.common.ports.storage import Storage, VersionedValue
from acme_manager.common.storage import keys
from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    stored_certificate_from_json,
    stored_certificate_to_json,
)
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)

_MAX_CACHED_CERTIFICATES = 4096  # 5 kB each
_MAX_RECORDS_AWAITING_WRITE = 512  # records that were read in order to be rewritten
_STORE_BACKOFF = Backoff(1.0, 60.0)  # between attempts to store an issued certificate

AttachOtherCertificates = Callable[[StoredCertificate, int, StoredCertificate | None], Awaitable[StoredCertificate]]
"""Adds the other valid certificates to a new record, given the previous version's number and content (if read)."""

BeforeCreateHook = Callable[[Certificate], Awaitable[None]]
"""Called before a certificate is stored for the first time."""

_get_owner_and_names = attrgetter("owner", "domain", "san")


class CertificateStore:
    """Reads and writes certificates in storage, the only place where server-generated private keys are kept."""

    def __init__(
        self,
        storage: Storage,
        state: ClusterState,
        prefix: str,
        attach_other_certificates: AttachOtherCertificates,
        before_create: BeforeCreateHook,
        before_path_reuse: BeforeCreateHook,
    ) -> None:
        self._storage = storage
        self.state = state
        self._prefix = prefix
        self._attach_other_certificates = attach_other_certificates
        self._before_create = before_create
        self._before_path_reuse = before_path_reuse
        self.with_new_names = dict[str, Certificate]()  # by key; consumed by shared_names.py
        self._cache: OrderedDict[str, StoredCertificate] = OrderedDict()
        self._awaiting_write: OrderedDict[str, tuple[int, StoredCertificate]] = OrderedDict()  # with their versions

    def exists(self, id: CertificateId) -> bool:
        """Return whether a certificate exists, according to this node's state."""
        return self.state.certificates.get(id.key) is not None

    def get_metadata(self, id: CertificateId) -> Certificate:
        """Return a certificate's metadata. Raises CertificateNotFound."""
        self.state.require_loaded(id.owner)
        certificate = self.state.certificates.get(id.key)
        if certificate is None:
            raise CertificateNotFound(id.key)
        return certificate

    async def read(self, id: CertificateId) -> StoredCertificate:
        """Return a certificate with its PEM text. Raises CertificateNotFound, StorageUnavailable."""
        metadata = self.get_metadata(id)
        cached = self._cache.get(id.key)
        if cached is not None and cached.certificate is metadata:
            self._cache.move_to_end(id.key)
            return cached
        stored, _ = await self.read_version(id)
        if stored is None or stored.certificate.fingerprint != metadata.fingerprint:
            # Another node has written it, and either this node's storage or its metadata is behind.
            stored, _ = self._parse_secret(id, await self._storage.get_consistent(self._storage_key(id)))
        if stored is None:
            raise CertificateNotFound(id.key)
        if stored.certificate.fingerprint == metadata.fingerprint:
            stored = attrs.evolve(stored, certificate=metadata)
        self._update_cache(stored)
        return stored

    async def read_version(
        self,
        id: CertificateId,
        version: int | None = None,
    ) -> tuple[StoredCertificate | None, int]:
        """Return the stored certificate (None if there is none) and the number of the version that was read."""
        stored, version_read = self._parse_secret(id, await self._storage.get(self._storage_key(id), version))
        if stored is not None and version is None:
            self._awaiting_write[id.key] = version_read, attrs.evolve(stored, private_key="")
            if len(self._awaiting_write) > _MAX_RECORDS_AWAITING_WRITE:
                self._awaiting_write.popitem(last=False)
        return stored, version_read

    async def read_or_withdraw_missing(self, id: CertificateId) -> tuple[StoredCertificate, int]:
        """Reread a certificate that seems to be missing in storage. Raises CertificateNotFound if it was removed.

        A removed certificate must not be reissued, so it is also withdrawn from all nodes.
        """
        stored, version = self._parse_secret(id, await self._storage.get_consistent(self._storage_key(id)))
        if stored is None:
            self.state.unpublish_certificate(id.key)
            _log.info(
                "certificate is no longer in storage, so it is no longer renewed. If the removal was not intended, "
                "restore the certificate or request it again",
                key=id.key,
            )
            raise CertificateNotFound(id.key)
        return stored, version

    def _parse_secret(self, id: CertificateId, secret: VersionedValue) -> tuple[StoredCertificate | None, int]:
        if secret.value is None:
            return None, secret.version
        try:
            return stored_certificate_from_json(secret.value), secret.version
        except ValueError as error:
            raise StorageUnavailable(
                f"the storage record of certificate '{id.key}' can't be read: {error}. Restore the previous version "
                "of the record in storage, or restore a backup"
            ) from error

    async def write(
        self, stored: StoredCertificate, *, expected: int, moved_from: Certificate | None = None
    ) -> StoredCertificate:
        """Write a new version, publish its metadata, and return the written record. Raises StaleVersion.

        `moved_from` is the certificate under its former ID, whose names are not new to the same owner.
        """
        version, current = self._awaiting_write.pop(stored.certificate.key, (0, None))
        # A deletion keeps the version number. The deleted certificate is no earlier version of its successor.
        if version != expected or self.state.certificates.get(stored.certificate.key) is None:
            current = None
        if expected:
            stored = await self._attach_other_certificates(stored, expected, current)
        previous = self.state.certificates.get(stored.certificate.key)
        if previous is None:
            if expected:
                await self._before_path_reuse(stored.certificate)
            await self._before_create(stored.certificate)
        value = stored_certificate_to_json(stored) | ({"issued": stored.issued} if stored.issued else {})
        await self._storage.put(self._storage_key(stored.certificate.id), value, expected=expected)
        self.publish(stored)
        former = previous or moved_from
        if former is None or _get_owner_and_names(former) != _get_owner_and_names(stored.certificate):
            self.with_new_names[stored.certificate.key] = stored.certificate
        return stored

    async def write_with_retries(
        self,
        stored: StoredCertificate,
        *,
        expected: int,
        on_conflict: Callable[[], Awaitable[tuple[StoredCertificate, int]]],
        on_failure: Callable[[Exception], None],
    ) -> StoredCertificate:
        """Store an issued certificate, retrying as long as necessary: it must be neither lost nor ordered again.

        `on_conflict` is awaited if another version was written meanwhile: it returns the record to store and the new
        expected version. `on_failure` is called with each storage error. Return the stored record.
        """

        async def write_until_current() -> StoredCertificate:
            nonlocal stored, expected
            while True:
                try:
                    return await self.write(stored, expected=expected)
                except StaleVersion:
                    stored, expected = await on_conflict()

        return await self.retry_while_unavailable(stored.certificate.id, write_until_current, on_failure)

    async def retry_while_unavailable(
        self,
        id: CertificateId,
        write: Callable[[], Awaitable[StoredCertificate]],
        on_failure: Callable[[Exception], None],
    ) -> StoredCertificate:
        """Repeat the write of an issued certificate until storage accepts it. `on_failure` gets each storage error."""
        delays = iter(_STORE_BACKOFF)
        while True:
            try:
                return await write()
            except Unavailable as error:
                on_failure(error)
                delay = next(delays)
                _log.error(
                    "certificate was issued but could not be saved to storage; saving will be retried without a new "
                    "order. Check that storage is reachable and unsealed",
                    key=id.key,
                    error=error,
                    retry_in=delay,
                )
                await trio.sleep(delay)

    async def delete(self, id: CertificateId, *, revoked: bool = False) -> None:
        """Mark the newest version as deleted and forget the metadata."""
        await self._storage.delete(self._storage_key(id))
        self.state.unpublish_certificate(id.key, revoked=revoked)
        self._cache.pop(id.key, None)

    async def purge(self, id: CertificateId) -> None:
        """Destroy all versions of a certificate. Raises StorageUnavailable, StorageDenied."""
        await self._storage.purge(self._storage_key(id))
        self.state.unpublish_certificate(id.key)
        self._cache.pop(id.key, None)

    async def undelete(self, id: CertificateId, version: int) -> StoredCertificate:
        """Make a deleted version readable again, and return it. Raises CertificateNotFound if it has been destroyed."""
        await self._storage.undelete(self._storage_key(id), version)
        stored, _ = await self.read_version(id, version)
        if stored is None:
            raise CertificateNotFound(id.key)
        return stored

    def publish(self, stored: StoredCertificate) -> None:
        """Publish a stored certificate's metadata to all nodes, and cache its text."""
        self.state.publish_certificate(stored.certificate)
        published = self.state.certificates.get(stored.certificate.id.key)
        if published is not None:
            self._update_cache(attrs.evolve(stored, certificate=published))

    def _update_cache(self, stored: StoredCertificate) -> None:
        key = stored.certificate.id.key
        if stored.private_key:
            self._cache.pop(key, None)
            return
        self._cache[key] = stored
        self._cache.move_to_end(key)
        if len(self._cache) > _MAX_CACHED_CERTIFICATES:
            self._cache.popitem(last=False)

    def _storage_key(self, id: CertificateId) -> str:
        return keys.build_certificate_path(self._prefix, id)
