"""Creates the backup services, and registers their background tasks."""

from __future__ import annotations

import attrs

from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.backup.backup import LastBackupMonitor
from acme_manager.server.services.backup.local import LocalBackups
from acme_manager.server.services.backup.scheduler import BackupScheduler
from acme_manager.server.services.backup.status import BackupStatus, can_make_backups
from acme_manager.server.services.get_started import DismissedChecklistSteps
from acme_manager.server.services.runtime.dependencies import NodeDeps

_CHECK_INTERVAL_SECONDS = 300.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BackupServices:
    """The state of backups, and this node's own backups, which exist only with embedded storage."""

    status: BackupStatus
    local: LocalBackups | None


def build_backup_services(
    deps: NodeDeps, monitor: LastBackupMonitor, dismissed_steps: DismissedChecklistSteps, audit: AuditLog
) -> BackupServices:
    """Create the backup services."""
    status = BackupStatus(deps, monitor, dismissed_steps)
    embedded = deps.settings.config.embedded
    if embedded is None or not can_make_backups(deps.settings.config):
        return BackupServices(status=status, local=None)
    local = LocalBackups(deps, embedded, audit)
    scheduler = BackupScheduler(deps, local, status)
    wakeup = deps.context.upgrade_backup.wakeup
    deps.tasks.recheck_triggers.append(wakeup)
    workers = deps.tasks.on_every_node
    loop = workers.make_periodic_loop(_CHECK_INTERVAL_SECONDS, "daily backup", scheduler.make_due_backups, wakeup)
    workers.add_loops(deps.tasks.delay_until_state_loaded(loop))
    return BackupServices(status=status, local=local)
