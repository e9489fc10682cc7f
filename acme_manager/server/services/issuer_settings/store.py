"""Keeps each node's configuration in line with the stored issuers and DNS credentials."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress

import structlog
import trio

from acme_manager.common.config.stored_entries import with_stored_entries
from acme_manager.common.errors import ConfigInvalid, Conflict, InvalidRequest, Unavailable
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.services.issuer_settings.record import (
    ISSUER_SETTINGS,
    REVISION_MAP_KEY,
    IssuerSettingsRecord,
    check_record_size,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities
from acme_manager.server.services.settings import ConfigSubscriber, Reconfigurable, prepare_parts

_log = structlog.get_logger(__name__)

_CATCH_UP_TIMEOUT_SECONDS = 3.0  # how long after a change requests wait for this node to apply the change


class IssuerSettingsStore:
    """Applies the stored record to this node, and changes the record on the leader. `record` is the applied version.

    `components` are the parts of the node that are built from issuers and DNS credentials.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self.record = IssuerSettingsRecord()
        self.components: list[Reconfigurable] = [ConfigSubscriber(deps.solvers.apply_credentials)]
        self.refresh_requested = WakeupEvent()
        self.identities = Identities(deps)
        self._deps = deps
        self._collection = deps.collections.open(ISSUER_SETTINGS)
        self._collection.table.add_listener(lambda _key: self.refresh_requested.notify())
        self._lock = trio.Lock()
        self._catch_up_deadline = -math.inf
        self._applied = trio.Event()

    def subscribed(self) -> AbstractContextManager[None]:
        """Request a refresh whenever the leader announces a change, while the block runs."""

        def on_announcement(_key: str, _revision: bytes | None) -> None:
            self._catch_up_deadline = trio.current_time() + _CATCH_UP_TIMEOUT_SECONDS
            self.refresh_requested.notify()

        return self._deps.ring.watch(REVISION_MAP_KEY, on_announcement)

    async def wait_until_current(self) -> None:
        """Wait briefly for an announced change, so that a client sees its own change on every node."""
        while trio.current_time() < self._catch_up_deadline and self._is_outdated():
            with trio.move_on_at(self._catch_up_deadline):
                await self._applied.wait()

    async def refresh(self) -> None:
        """Apply the record if it may have changed. Raises Conflict and ConfigInvalid if it can't be applied."""
        # The health checks report storage errors. The last known entries stay in use until the next run.
        with suppress(Unavailable), limit_storage_wait():
            await self._collection.refresh()
        async with self._lock:
            await self._apply_copy()
        if self._deps.state.loaded.is_set() and not self._collection.is_complete:
            with suppress(Unavailable), limit_storage_wait():
                await self._collection.stored.read("")  # raises the error that describes a damaged record

    async def apply_as_new_leader(self) -> None:
        """Apply the record that the takeover has loaded, before orders are resumed or accepted."""
        # An unusable record must not stop the issuers in config.yml. The next refresh reports the error.
        with suppress(ConfigInvalid):
            async with self._lock:
                await self._apply_copy()

    async def update(
        self, change: Callable[[IssuerSettingsRecord], IssuerSettingsRecord]
    ) -> tuple[IssuerSettingsRecord, IssuerSettingsRecord]:
        """As the leader, store and apply a change, and return the record before and after the change.

        Raises InvalidRequest, Conflict, Unavailable, StaleVersion, and the errors of `change`.
        """
        async with self._lock:
            await self._collection.reread("")
            await self._apply_copy()
            previous = self.record
            record = change(previous)
            if record == previous:
                return previous, record
            check_record_size(record)

            def replace_previous(current: IssuerSettingsRecord | None) -> IssuerSettingsRecord:
                if (current or IssuerSettingsRecord()) != previous:
                    raise Conflict("the stored issuers and DNS credentials have changed meanwhile: repeat the request")
                return record

            try:
                async with self._apply_on_success(record):
                    await self._prepare_identities(previous, record)
                    await self._collection.edit("", replace_previous)
                    self.record = self._get_copy()  # with the new revision
            except ConfigInvalid as error:
                raise InvalidRequest(f"the server can't use these settings: {error.error_lines}") from error
            return previous, self.record

    async def _prepare_identities(self, previous: IssuerSettingsRecord, record: IssuerSettingsRecord) -> None:
        """Record the entries that a change may delete, and give new UIDs to the successors that the change adds."""
        await self.identities.record_config()
        entries = record.build_entries()
        for name in entries.issuers.keys() - previous.issuers.keys():
            await self.identities.prepare_creation(ObjectKind.ISSUER, name, entries.issuers[name])
        for name in entries.dns_credentials.keys() - previous.dns_credentials.keys():
            await self.identities.prepare_creation(ObjectKind.DNS_CREDENTIALS, name, entries.dns_credentials[name])

    def _get_copy(self) -> IssuerSettingsRecord:
        return self._collection.table.get("") or IssuerSettingsRecord()

    def _is_outdated(self) -> bool:
        return self._collection.is_outdated or self._get_copy().revision != self.record.revision

    async def _apply_copy(self) -> None:
        record = self._get_copy()
        if record != self.record:
            async with self._apply_on_success(record):
                _log.info("applying the stored issuers and DNS credentials", revision=record.revision)
                self.record = record

    @asynccontextmanager
    async def _apply_on_success(self, record: IssuerSettingsRecord) -> AsyncIterator[None]:
        """Prepare this node for a record, and switch to the record unless the block raises. Raises ConfigInvalid."""
        settings = self._deps.settings
        entries = record.build_entries()
        async with settings.reconfiguration_lock:
            config = with_stored_entries(settings.config, entries)
            async with prepare_parts(self.components, settings.config, config) as switch:
                yield
                switch()
                settings.stored_entries = entries
                settings.apply_config(config)
        self._applied.set()
        self._applied = trio.Event()
        for wakeup in self._deps.tasks.recheck_triggers:
            wakeup.notify()
