"""The dirty log: a write-ahead list of the certificates that changed since the last index snapshot."""

from __future__ import annotations

import re
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

import structlog
import trio

from acme_manager.common.errors import AcmeManagerError, StaleVersion, StorageDenied
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.cluster.formats import RECORD_OWNER

_log = structlog.get_logger(__name__)

_MAX_PATHS_PER_RECORD = 300  # a record is rewritten for each added path
_BATCH_DELAY_SECONDS = 0.1  # orders that start within this time share a write; no CA is faster
_MAX_CONCURRENT_READS = 4


def make_unique_record_name(term: int) -> str:
    """Return a unique record name that starts with the leadership term."""
    return f"{term}-{secrets.token_hex(8)}"


def filter_records_up_to_term(records: Iterable[str], term: int) -> list[str]:
    """Return the record paths that belong to `term` or an earlier term, or that name no term."""
    terms = {record: re.search(r"/(\d+)-[0-9a-f]{16}(/\d+)?$", record) for record in records}
    return [record for record, match in terms.items() if match is None or int(match[1]) <= term]


class DirtyLog:
    """Logs which certificate secrets this leader changes. The log is `enabled` while a snapshot exists.

    A secret's path is logged before the secret changes, and stays logged until a newer snapshot has the change. Each
    log record belongs to one term. A leader never removes records of a later term, because its last requests may arrive
    late.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._folder = keys.INDEX_SNAPSHOT_CHANGES.build_path(prefix)
        self._certificate_prefix = f"{keys.strip_slashes(prefix)}/"
        self._internal_prefix = f"{keys.build_internal_records_prefix(prefix)}/"
        self._order_prefix = f"{keys.ORDER.build_path(prefix)}/"
        self.enabled = False
        self.term = 0
        self._writes_in_flight = Counter[str]()  # by path; includes writes with an unknown outcome
        self._logged = set[str]()
        self._pending = set[str]()
        self._lock = trio.Lock()
        self._wakeup = WakeupEvent()
        # the current record: its path, version and content
        self._record = ""
        self._version = 0
        self._paths = list[str]()
        self._start_new_record()

    async def reset(self, *, enabled: bool) -> None:
        """Start a new log: at the start of a term, or when storage may have lost logged paths."""
        async with self._lock:
            self.enabled = enabled
            self._logged = set()
            self._pending = set()
            self._start_new_record()

    def log_path_soon(self, path: str) -> None:
        """Queue a secret's path for logging, because its certificate is being ordered."""
        if self.enabled and path not in self._logged:
            self._pending.add(path)
            self._wakeup.notify()

    async def flush_continuously(self) -> None:
        """Write queued paths to the log. Never returns."""
        while True:
            await self._wakeup.wait()
            await trio.sleep(_BATCH_DELAY_SECONDS)
            with suppress(AcmeManagerError):  # `log_before_write` retries
                async with self._lock:
                    await self._write_pending_paths()

    @asynccontextmanager
    async def log_before_write(self, path: str) -> AsyncIterator[None]:
        """Log a certificate's secret before the block changes it. The caller then updates the shared map."""
        if path.startswith(self._order_prefix):
            self.log_path_soon(self._certificate_prefix + path.removeprefix(self._order_prefix))
        if path.startswith(self._internal_prefix) or not path.startswith(self._certificate_prefix):
            yield
            return
        while self.enabled and path not in self._logged:
            self._pending.add(path)
            async with self._lock:  # callers that come meanwhile share the next write
                await self._write_pending_paths()
        self._writes_in_flight[path] += 1
        try:
            yield
        except (StaleVersion, StorageDenied):
            self._writes_in_flight[path] -= 1
            raise
        self._writes_in_flight[path] -= 1

    @property
    def count(self) -> int:
        """The number of logged paths."""
        return len(self._logged)

    def is_dirty(self, path: str) -> bool:
        """Return whether this leader has changed a secret since its term began, or since the last snapshot."""
        return path in self._logged or self._writes_in_flight.get(path, 0) > 0

    async def read_logged_paths(self) -> Sequence[Collection[str]]:
        """Return the paths in each stored log record. Raises ValueError if a record can't be read."""
        return await map_concurrently(
            self._read_paths_of_record, await self._storage.list(self._folder), max_concurrency=_MAX_CONCURRENT_READS
        )

    async def _read_paths_of_record(self, record: str) -> Collection[str]:
        secret = (await self._storage.get(record)).value or {}
        text = secret.get("secrets")
        if not isinstance(text, str):
            raise ValueError(f"the change list in {record} can't be read")
        return text.split("\n")

    async def rotate(self) -> Sequence[str]:
        """Start a new record, and return the older records, which the next snapshot makes obsolete.

        Paths with a write in flight are logged again.
        """
        async with self._lock:
            self._start_new_record()
            self._logged = set()
            self._pending = {path for path, tasks in self._writes_in_flight.items() if tasks > 0}
            earlier = await self._storage.list(self._folder)
            await self._write_pending_paths()
            return filter_records_up_to_term(earlier, self.term)

    async def _write_pending_paths(self) -> None:
        due = self._pending - self._logged
        self._pending = set()
        if not due:
            return
        paths = [*self._paths, *sorted(due)]
        record = {"owner": RECORD_OWNER, "secrets": "\n".join(paths)}
        try:
            self._version = await self._storage.put(self._record, record, expected=self._version)
        except StaleVersion:  # the previous write had succeeded after all
            self._start_new_record()
            return
        except StorageDenied as error:
            _log.error(
                "storage denied updating the index snapshot (a cache of the certificate list), so a node may show "
                "outdated certificates just after it starts. In the Vault policy, allow 'create' and 'update' on "
                "the snapshot's path",
                error=error,
            )
        self._paths = paths
        self._logged |= due
        if len(paths) >= _MAX_PATHS_PER_RECORD:
            self._start_new_record()

    def _start_new_record(self) -> None:
        self._record = f"{self._folder}/{make_unique_record_name(self.term)}"
        self._version = 0
        self._paths = []
