"""Keeps each node's configuration in line with the stored issuers and DNS credentials.

The record contains secrets, so it never enters the shared map. The leader publishes only the record's revision, and a
node reads storage when it has another revision. A new leader reads the record before it resumes or accepts orders.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress

import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.stored_entries import with_stored_entries
from acme_manager.errors import ConfigInvalid, Conflict, InvalidRequest, StorageDenied, Unavailable
from acme_manager.services.issuer_settings.record import (
    IssuerSettingsRecord,
    decode_record,
    encode_record,
    open_record_store,
)
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.settings import ConfigSubscriber, Reconfigurable, prepare_parts
from acme_manager.services.state.tables import SharedMapRecords, unavailable_as_outcome_unknown
from acme_manager.storage.records import limit_storage_wait
from acme_manager.util.concurrency import WakeupEvent

_log = structlog.get_logger(__name__)

_REVISION_KEY = "revision"
_RELOAD_INTERVAL_SECONDS = 600.0  # finds changes that the leader has not made, such as a restore
_CATCH_UP_TIMEOUT_SECONDS = 3.0  # how long after a change requests wait for this node to apply the change


class IssuerSettingsStore:
    """The record in storage, and this node's copy. Every node reads the record; only the leader writes.

    `components` are the parts of the node that are built from issuers and DNS credentials.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self.record = IssuerSettingsRecord()
        self.components: list[Reconfigurable] = [ConfigSubscriber(deps.solvers.apply_credentials)]
        self.refresh_requested = WakeupEvent()
        self._deps = deps
        self._records = open_record_store(deps.storage, deps.certificate_prefix)
        self._published = SharedMapRecords(deps.ring, "issuer-settings/", str)
        self._lock = trio.Lock()
        self._loaded_at = -math.inf  # monotonic time; minus infinity if the copy may differ from storage
        self._catch_up_deadline = -math.inf
        self._applied = trio.Event()

    def subscribed(self) -> AbstractContextManager[None]:
        """Request a refresh whenever the leader announces a change, while the block runs."""

        def on_announcement(_key: str, _revision: str | None) -> None:
            self._catch_up_deadline = trio.current_time() + _CATCH_UP_TIMEOUT_SECONDS
            self.refresh_requested.notify()

        return self._published.watch_changes(on_announcement)

    async def wait_until_current(self) -> None:
        """Wait briefly for an announced change, so that a client sees its own change on every node."""
        while trio.current_time() < self._catch_up_deadline and self._is_outdated():
            with trio.move_on_at(self._catch_up_deadline):
                await self._applied.wait()

    async def refresh(self) -> None:
        """Apply the record if it may have changed. Raises Conflict and ConfigInvalid if it can't be applied."""
        if self._is_outdated() or trio.current_time() - self._loaded_at >= _RELOAD_INTERVAL_SECONDS:
            # The health checks report storage errors. The last known entries stay in use until the next run.
            with suppress(Unavailable, StorageDenied), limit_storage_wait():
                async with self._lock:
                    await self._load()

    async def load_as_leader(self) -> None:
        """Apply and announce the record, whose last change the previous leader may not have announced."""
        # An unusable record must not stop the issuers in config.yml. The next refresh reports the error.
        with suppress(Conflict, ConfigInvalid):
            async with self._lock:
                await self._load()

    async def update(
        self, change: Callable[[IssuerSettingsRecord], IssuerSettingsRecord]
    ) -> tuple[IssuerSettingsRecord, IssuerSettingsRecord]:
        """As the leader, store and apply a change, and return the record before and after the change.

        Raises InvalidRequest, Conflict, Unavailable, StaleVersion, and the errors of `change`.
        """
        async with self._lock:
            version = await self._load()
            previous = self.record
            record = change(previous)
            if record == previous:
                return previous, record
            record = replace(record, revision=secrets.token_hex(8))
            text = encode_record(record)
            try:
                async with self._apply_on_success(record):
                    self._loaded_at = -math.inf  # the write may succeed although it raises
                    await self._records.put(text, expected=version)
            except ConfigInvalid as error:
                raise InvalidRequest(f"the server can't use these settings: {error.error_lines}") from error
            self._announce_revision()
            with unavailable_as_outcome_unknown():
                await self._records.destroy_history()  # the earlier versions contain replaced secrets
        return previous, record

    def _is_outdated(self) -> bool:
        return self._published.get(_REVISION_KEY) not in {None, self.record.revision}

    async def _is_copy_newer_than_storage(self) -> bool:
        """Return True if this node has the announced record, and a restored snapshot has replaced that record."""
        is_announced = self._published.get(_REVISION_KEY) == self.record.revision
        return is_announced and await self._deps.ring.storage.is_rolled_back()

    async def _load(self) -> int:
        """Apply the record that is in storage, and return its version. A snapshot must not undo restrictions."""
        self._loaded_at = -math.inf
        term = self._deps.ring.leader_term()
        text, version = await self._records.get()
        record = decode_record(text)
        if record != self.record and await self._is_copy_newer_than_storage():
            if term is None:
                return version  # the leader stores the current record again
            record = self.record
            await self._records.put(encode_record(record), expected=version)
            await self._records.destroy_history()
            version += 1
        if record != self.record:
            async with self._apply_on_success(record):
                _log.info("applying the stored issuers and DNS credentials", revision=record.revision)
        if term is not None and term == self._deps.ring.leader_term():
            self._announce_revision()
        self._loaded_at = trio.current_time()
        return version

    def _announce_revision(self) -> None:
        if self.record.revision != (self._published.get(_REVISION_KEY) or ""):
            with unavailable_as_outcome_unknown():
                self._published.put(_REVISION_KEY, self.record.revision)

    @asynccontextmanager
    async def _apply_on_success(self, record: IssuerSettingsRecord) -> AsyncIterator[None]:
        """Prepare this node for a record, and switch to the record unless the block raises. Raises ConfigInvalid."""
        settings = self._deps.context.settings
        entries = record.build_entries()
        async with settings.reconfiguration_lock:
            config = with_stored_entries(settings.config, entries)
            async with prepare_parts(self.components, settings.config, config) as switch:
                yield
                switch()
                settings.stored_entries = entries
                settings.apply_config(config)
                self.record = record
        self._applied.set()
        self._applied = trio.Event()
        for wakeup in self._deps.tasks.recheck_triggers:
            wakeup.notify()
