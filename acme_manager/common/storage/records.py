"""Reads the keys that all nodes share, and limits how long a client waits for storage."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress

from acme_manager.common.errors import StaleVersion, StorageUnavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import RecordKind
from acme_manager.common.util.concurrency import raise_on_timeout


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
            "alerts on the Overview page (`acme-manager status`)",
            2.0,
        ),
    )
