"""Our own records in storage, a kind at a time, and the keys that all nodes share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Any, Generic, TypeVar

import attrs
import msgspec
import structlog

from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.errors import StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.storage import Storage
from acme_manager.storage.keys import Kind
from acme_manager.util.concurrency import ending_after, together

_log = structlog.get_logger(__name__)

_AT_ONCE = 8

T = TypeVar("T")


@attrs.frozen(eq=False, repr=False)
class Records(Generic[T]):
    """The records of one kind. `names` are those of `Kind.at`. Everything raises StorageUnavailable, StorageDenied."""

    storage: Storage
    prefix: str  # of certificates
    kind: Kind
    read: type[T] | Callable[[Mapping[str, Any]], T]  # their type, if they have its form, or what raises ValueError
    write: Callable[[T], Mapping[str, Any]] = msgspec.to_builtins

    async def all(self, *names: str | CertificateId) -> Mapping[str, T]:
        """Return those in a folder by their paths, except for what can't be read, which is logged."""
        paths = await self.storage.list(self.kind.at(self.prefix, *names))
        found = zip(paths, await together(self.at, paths, at_once=_AT_ONCE), strict=True)
        return {path: record for path, (record, _) in found if record is not None}

    async def get(self, *names: str | CertificateId) -> tuple[T | None, int]:
        """Return a record and its version; None if there is none, or none that can be read."""
        return await self.at(self.kind.at(self.prefix, *names))

    async def at(self, path: str) -> tuple[T | None, int]:
        """Return what `get` does, by the path of the record."""
        found, read = await self.storage.get(path), self.read
        if not found.value:
            return None, found.version
        try:
            return msgspec.convert(found.value, read) if isinstance(read, type) else read(found.value), found.version
        except ValueError as error:  # written by another version, or edited by hand
            _log.error(
                "skipping a record in storage that can't be read; it was edited manually or written by another "
                "version. Restore the record from a backup, or delete it",
                key=path,
                error=str(error),
            )
            return None, found.version

    async def put(self, record: T, *names: str | CertificateId, expected: int | None = None) -> int:
        """Write a record in the place of the `expected` version, or of any, which is returned. Raises StaleVersion."""
        value = {"owner": RECORD_OWNER, **self.write(record)}
        return await self._write(self.kind.at(self.prefix, *names), value, expected)

    async def forget(self, *names: str | CertificateId) -> None:
        """Remove a record with its history; if Vault denies that, empty it, which has the same effect."""
        path = self.kind.at(self.prefix, *names)
        try:
            await self.storage.purge(path)
        except StorageDenied:
            await self._write(path, {}, None)

    async def _write(self, path: str, value: Mapping[str, Any], expected: int | None) -> int:
        version = (await self.storage.get(path)).version if expected is None else expected
        await self.storage.put(path, value, expected=version)
        return version


_PATIENCE = 5.0  # seconds for storage to answer while somebody is waiting


async def read_or_make(
    storage: Storage, where: str, clock: Clock, *, read: Callable[[str], bytes], make: Callable[[], bytes]
) -> bytes:
    """Return the key in a secret, as `read` does; if that returns none, store what `make` returns, for all nodes.

    Raises StorageUnavailable, StorageDenied.
    """
    while True:
        found = await storage.get(where)
        if found.value is not None and (key := read(str(found.value.get("key")))):
            return key
        record = {"key": make().decode(), "made": clock.now().isoformat()}
        with suppress(StaleVersion):  # another node was faster
            await storage.put(where, record, expected=found.version)


def in_time() -> AbstractContextManager[object]:
    """Raise StorageUnavailable if it takes too long to read what somebody waits for."""
    return ending_after(
        _PATIENCE,
        StorageUnavailable(
            f"storage did not answer within {_PATIENCE:g} s: try again. If this persists, see the alerts on the "
            "Overview page",
            2.0,
        ),
    )
