"""Tracks who makes the cluster's backups, and the last backup and error in each folder of each node."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Literal

import msgspec

from acme_manager.common.config.model import VAULT_PKI, Config
from acme_manager.common.errors import NotFound
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.server.services.backup.backup import LAST_BACKUP, LastBackupMonitor, LastBackupRecord
from acme_manager.server.services.get_started import ChecklistStep, DismissedChecklistSteps
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import NodeAttribute

BACKUP_INTERVAL = timedelta(days=1)
BackupSchedule = Literal["daily", "timer", "another_way", "not_needed", "off"]
LocationKind = Literal["local", "mounted", "before_upgrade"]


class BackupLocation(msgspec.Struct, frozen=True, kw_only=True):
    """A folder of a node, with the name and time of its newest backup. `error` says why the last attempt failed."""

    node: str
    kind: LocationKind
    folder: str
    file: str = ""
    made_at: datetime | None = None
    error: str = ""


def can_make_backups(config: Config) -> bool:
    """Return True if the server backs up its storage itself. A test copy has production's settings, but does not."""
    return config.embedded is not None and not config.common.test_copy


def has_daily_backups(config: Config) -> bool:
    """Return True if the server makes a backup every day, and not only before a new storage format."""
    return can_make_backups(config) and config.backup.daily


class BackupStatus:
    """The state of backups, for pages, alerts and metrics."""

    def __init__(self, deps: NodeDeps, monitor: LastBackupMonitor, dismissed_steps: DismissedChecklistSteps) -> None:
        self.monitor = monitor
        self.are_snapshots_on_own_disk = False
        self._own_locations: Sequence[BackupLocation] = ()
        self._deps = deps
        self._dismissed_steps = dismissed_steps
        self._shared = NodeAttribute(deps.ring, "backups")

    @property
    def schedule(self) -> BackupSchedule:
        """Who makes the backups. A backup job can run in addition to daily backups."""
        config = self._deps.settings.config
        if has_daily_backups(config):
            return "daily"
        if self.monitor.timer_record is not None:
            return "timer"
        if config.embedded is None or self._deps.is_test_copy or self._deps.context.flags.dev:
            return "not_needed"
        if config.embedded.snapshot_path or ChecklistStep.BACKUP in self._dismissed_steps:
            return "another_way"
        return "off"

    @property
    def has_copies_elsewhere(self) -> bool:
        """Whether a mounted folder, a backup job or snapshots take the data off the server's disk."""
        config = self._deps.settings.config
        job = self.monitor.timer_record
        has_snapshots = config.embedded is not None and config.embedded.snapshot_path is not None
        return (
            (has_daily_backups(config) and bool(config.backup.folders))
            or (job is not None and not job.is_on_own_disk)
            or (has_snapshots and not self.are_snapshots_on_own_disk)
        )

    @property
    def is_data_unprotected(self) -> bool:
        """Whether there are certificates, and nothing is known to back them up."""
        return self.monitor.is_loaded and self.schedule == "off" and len(self._deps.state.certificates) > 0

    def describe_data_on_one_disk(self) -> str:
        """Return what no CA could issue again if the server's disk were lost with its backups, or an empty string."""
        certificates = self._deps.state.certificates
        if not (self.monitor.is_loaded and can_make_backups(self._deps.settings.config) and len(certificates) > 0):
            return ""
        if self.has_copies_elsewhere or ChecklistStep.BACKUP in self._dismissed_steps:
            return ""
        if any(issuer.type == VAULT_PKI for issuer in self._deps.settings.issuers.values()):
            return "the private CA's keys"
        if any(record.renewer is Renewer.PERSON and record.is_key_on_server for record in certificates.records()):
            return "the keys of imported certificates"
        return ""

    async def remove_job(self) -> None:
        """As the leader, stop expecting backups from a timer or job. Raises NotFound and the errors of storage."""
        records = self._deps.collections.open(LAST_BACKUP)
        if await records.stored.read("") is None:
            raise NotFound("there is no backup job to remove: check the backups with 'acme-manager backup show'")
        await records.delete("")
        await self.monitor.refresh_from_storage()

    def publish(self, locations: Sequence[BackupLocation]) -> None:
        """Replace this node's locations, and update the metrics."""
        self._own_locations = locations
        is_shared = bool(locations) or self._shared.value_of_node(self._deps.ring.name) is not None
        if is_shared:
            self._shared.publish(msgspec.json.encode(locations))
        times = [location.made_at for location in locations if location.kind == "local" and location.made_at]
        self.monitor.set_daily_record(LastBackupRecord(max(times), BACKUP_INTERVAL.total_seconds()) if times else None)

    def list_locations(self) -> list[BackupLocation]:
        """Return the locations of all running nodes, sorted by node."""
        locations = list(self._own_locations)
        for value in self._shared.values_of_other_nodes().values():
            with suppress(msgspec.DecodeError):  # from a later release
                locations += msgspec.json.decode(value, type=list[BackupLocation])
        return sorted(locations, key=lambda location: location.node)
