"""Runs the upgrade of storage on the leader: first the conversion of the layout, and then the steps that need services.

Everything here can be interrupted and repeated. The record of the completion is part of backups and snapshots, so a
restore of older data starts the upgrade over.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec
import structlog
import trio

from acme_manager.common.errors import AcmeManagerError, BackupInvalid, Conflict, StorageDenied, StorageUnavailable
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.ports.cluster import StorageGuard
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.cluster import formats
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.backup.local import LocalBackups
from acme_manager.server.services.collections.damage import DamagedRecords
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.storage_upgrade.kept_entries import move_kept_entries

_log = structlog.get_logger(__name__)

_STEP_RETRY_SECONDS = 5.0
_OLDER_NODES_POLL_SECONDS = 0.2

UpgradeStep = Callable[[], Awaitable[object]]
"""Converts one kind of data, or raises an error. Nodes of the previous release may still be running."""


class CompletedUpgrade(msgspec.Struct, frozen=True):
    """The format for which all steps have finished."""

    format: int


COMPLETED_UPGRADE = Declaration[CompletedUpgrade](
    kind=keys.COMPLETED_UPGRADE,
    title="Completion of the storage upgrade",
    entry_type=CompletedUpgrade,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Permanently"),
    references=STANDALONE,
    is_optional=True,
)


def refuse_older_nodes(guard: StorageGuard) -> None:
    """Raise Conflict if nodes of an earlier release run on storage that has to be converted."""
    names = guard.list_older_nodes() if guard.awaits_conversion else []
    if names:
        raise Conflict(
            "this node can't run beside nodes of an earlier release, because storage has the format of a release "
            f"before 0.7.0 (still running: {', '.join(names)}). Storage has not been changed. Stop all nodes, upgrade "
            "them, and then start them. To upgrade from 0.6.0 without downtime, first upgrade all nodes to 0.7.0, "
            "one at a time"
        )


async def stop_beside_older_nodes(guard: StorageGuard) -> None:
    """Raise the error of `refuse_older_nodes` as soon as it applies. Return once storage is known to be usable."""
    while guard.awaits_conversion or not guard.storage_id:
        refuse_older_nodes(guard)
        await trio.sleep(_OLDER_NODES_POLL_SECONDS)


class StorageUpgrade:
    """The leader's part of an upgrade. `backups` is None if the server doesn't back up its storage."""

    def __init__(self, deps: NodeDeps, backups: LocalBackups | None, steps: Sequence[UpgradeStep]) -> None:
        self.is_complete = False
        self._deps = deps
        self._guard = deps.ring.storage
        self._backups = backups
        self._steps = steps
        self._completion = deps.collections.open(COMPLETED_UPGRADE)
        self._format_of_last_run: int | None = None  # in which the steps have finished since `prepare_storage`
        self._has_unreadable_entries = False  # their records may be repaired, and must then be moved
        self._prepared = WakeupEvent()
        self._lock = trio.Lock()

    async def prepare_storage(self, *, after_rollback: bool) -> None:
        """Convert the layout of storage, before a new leader or the repair of a rollback reads anything else.

        Raises Conflict and the errors of storage.
        """
        async with self._lock:
            self.is_complete = False
            self._format_of_last_run = None
            if self._guard.awaits_conversion:
                await self._convert_old_storage()
            elif not after_rollback and await self._read_completion():  # a rollback may have come during the steps
                self.is_complete = True
            else:
                await self._move_kept_entries(self._deps.raw_storage)
        self._prepared.notify()

    async def run_steps_until_complete(self) -> None:
        """As the leader, run the steps whenever `prepare_storage` has found no completion. Never returns."""
        failure_log = DeduplicatingErrorLogger(
            _log, "can't finish the upgrade of the stored data, will retry. Fix the cause shown in the error field"
        )
        while True:
            while self.is_complete:
                await self._prepared.wait()
            try:
                await self.run_due_steps()
            except AcmeManagerError as error:
                failure_log.log_failure(error)
            else:
                failure_log.log_recovery()
            await trio.sleep(_STEP_RETRY_SECONDS)

    async def run_due_steps(self) -> None:
        """Run the steps once for each format, and record the completion in the newest format.

        Until then, a node of the previous release may lead and write in between. Raises the errors of the steps.
        """
        async with self._lock:
            data_format = self._deps.ring.get_data_format()
            if self.is_complete or data_format == self._format_of_last_run or await self._guard.is_rolled_back():
                return
            for step in self._steps:
                await step()
            if data_format == formats.NEWEST and not self._has_unreadable_entries:
                with suppress(StorageDenied):  # the policy names each record: every new leader repeats the steps
                    await self._completion.edit("", lambda _stored: CompletedUpgrade(data_format))
                self.is_complete = True
            self._format_of_last_run = data_format

    async def _read_completion(self) -> bool:
        try:
            completed = await self._completion.stored.read_or_skip("")
        except StorageDenied:
            return False
        return completed is not None and completed.format == formats.NEWEST

    async def _convert_old_storage(self) -> None:
        """Back up and convert storage, and then release it to the services of all nodes."""
        refuse_older_nodes(self._guard)
        await self._back_up_once()
        await self._move_kept_entries(self._deps.unguarded_raw_storage)
        refuse_older_nodes(self._guard)
        await self._guard.finish_conversion()
        _log.info("storage of an earlier release converted. No action is needed", format=formats.NEWEST)

    async def _back_up_once(self) -> None:
        state = self._deps.context.upgrade_backup
        if self._backups is None or not state.is_due:
            return
        try:
            backup = await self._backups.back_up_before_upgrade()
        except (OSError, BackupInvalid) as error:
            raise StorageUnavailable(
                f"storage is converted only after a backup, which failed in {self._backups.upgrade_folder}: {error}. "
                "Fix that, or install the earlier release again"
            ) from error
        state.mark_as_made()
        _log.info("backup saved before the conversion of storage; a rollback needs this file", file=str(backup.path))

    async def _move_kept_entries(self, storage: Storage) -> None:
        unreadable_paths = await move_kept_entries(storage, self._deps.certificate_prefix)
        self._has_unreadable_entries = bool(unreadable_paths)
        if self._deps.state.is_cold_start:  # otherwise the nodes have a copy of the entries
            damaged = DamagedRecords(self._deps.ring, keys.PERSISTED_ENTRIES.path)
            for path in unreadable_paths:
                damaged.add(path)
