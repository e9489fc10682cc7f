"""Typed access to ACME Manager's own records in storage, and to the keys that all nodes share."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, Generic, TypeVar

import attrs
import msgspec
import structlog

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.errors import StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.storage import Storage
from acme_manager.storage.keys import RecordKind
from acme_manager.util.concurrency import map_concurrently, raise_on_timeout

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_READS = 8

T = TypeVar("T")


@attrs.frozen(eq=False, repr=False)
class RecordStore(Generic[T]):
    """Reads and writes the records of one kind.

    `names` are the path elements of `RecordKind.build_path`. Every method raises StorageUnavailable and StorageDenied.
    """

    storage: Storage
    prefix: str  # the certificate prefix
    kind: RecordKind
    decode: type[T] | Callable[[Mapping[str, Any]], T]  # the record type, or a decoder that raises ValueError
    encode: Callable[[T], Mapping[str, Any]] = msgspec.to_builtins

    async def read_all(self, *names: str | CertificateId) -> Mapping[str, T]:
        """Return the records in a folder, by path. Unreadable records are logged and skipped."""
        paths = await self.storage.list(self.kind.build_path(self.prefix, *names))
        results = zip(
            paths, await map_concurrently(self.get_by_path, paths, max_concurrency=_MAX_CONCURRENT_READS), strict=True
        )
        return {path: record for path, (record, _) in results if record is not None}

    async def get(self, *names: str | CertificateId) -> tuple[T | None, int]:
        """Return a record and its version. The record is None if it is missing or unreadable."""
        return await self.get_by_path(self.kind.build_path(self.prefix, *names))

    async def get_by_path(self, path: str) -> tuple[T | None, int]:
        """Return the record at a path and its version, like `get`."""
        stored = await self.storage.get(path)
        decode = self.decode
        if not stored.value:
            return None, stored.version
        try:
            return msgspec.convert(stored.value, decode) if isinstance(decode, type) else decode(
                stored.value
            ), stored.version
        except ValueError as error:  # written by another version, or edited manually
            _log.error(
                "skipping a record in storage that can't be read; it was edited manually or written by another "
                "version. Restore the record from a backup, or delete it",
                key=path,
                error=str(error),
            )
            return None, stored.version

    async def put(self, record: T, *names: str | CertificateId, expected: int | None = None) -> int:
        """Write a record over the `expected` version, or over any version if that is None.

        Returns the version that was replaced. Raises StaleVersion.
        """
        value = {"owner": RECORD_OWNER, **self.encode(record)}
        return await self._write_over_version(self.kind.build_path(self.prefix, *names), value, expected)

    async def delete_record(self, *names: str | CertificateId) -> None:
        """Remove a record with its history; if Vault denies that, empty it, which has the same effect."""
        path = self.kind.build_path(self.prefix, *names)
        try:
            await self.storage.purge(path)
        except StorageDenied:
            await self._write_over_version(path, {}, None)

    async def _write_over_version(self, path: str, value: Mapping[str, Any], expected: int | None) -> int:
        version = (await self.storage.get(path)).version if expected is None else expected
        await self.storage.put(path, value, expected=version)
        return version


async def list_record_paths(storage: Storage, prefix: str, kind: RecordKind) -> Sequence[str]:
    """Return the paths at which records of a kind may exist. Raises StorageUnavailable, StorageDenied."""
    path = kind.build_path(prefix)
    return await storage.list(path) if kind.is_folder else [path]


_INTERACTIVE_TIMEOUT_SECONDS = 5.0  # for storage to respond while a client is waiting


async def read_or_create_shared_key(
    storage: Storage, path: str, clock: Clock, *, parse_key: Callable[[str], bytes], generate_key: Callable[[], bytes]
) -> bytes:
    """Return the key that all nodes share at `path`, creating it if `parse_key` finds none.

    Raises StorageUnavailable, StorageDenied.
    """
    while True:
        stored = await storage.get(path)
        if stored.value is not None and (key := parse_key(str(stored.value.get("key")))):
            return key
        record = {"key": generate_key().decode(), "made": clock.now().isoformat()}
        with suppress(StaleVersion):  # another node was faster
            await storage.put(path, record, expected=stored.version)


def limit_storage_wait() -> AbstractContextManager[object]:
    """Return a context manager that raises StorageUnavailable if a client waits too long for storage."""
    return raise_on_timeout(
        _INTERACTIVE_TIMEOUT_SECONDS,
        StorageUnavailable(
            f"storage did not answer within {_INTERACTIVE_TIMEOUT_SECONDS:g} s: try again. If this persists, see the "
            "alerts on the Overview page",
            2.0,
        ),
    )
