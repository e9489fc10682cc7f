"""Finds missing, overdue and failed backups."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext


def find_backup_problems(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield a problem for each folder whose backup has failed, and for overdue, missing or only local backups."""
    failed_locations = [location for location in context.backups.list_locations() if location.error]
    for location in failed_locations:
        reason = f"No backup was written to {location.folder}: {location.error}"
        if location.kind == "before_upgrade":
            reason += ". This node does not switch to the new storage format until that backup succeeds"
        yield Problem(
            key=f"backup failed {location.node} {location.folder}",
            code="backup failed",
            names=(location.node,),
            reason=reason,
            fix=Fix("backups", "Show backups"),
        )
    record = context.last_backup.timer_record
    if record is not None and record.is_overdue(context.clock.now()):
        reason = "The scheduled backup is overdue" if record.last else "No backup has succeeded yet"
        subject = Subject(visibility=Visibility.PUBLIC)
        yield Problem(key="backup", code="backup", subject=subject, reason=reason, since=record.last)
    if context.backups.is_data_unprotected:
        yield Problem(
            key="backups off",
            code="backups off",
            reason="All certificates, tokens and the private CA's keys would be lost with the server's storage",
            fix=Fix("backups", "Set up backups"),
        )
    elif irreplaceable_data := context.backups.describe_data_on_one_disk():
        yield Problem(
            key="backups on same disk",
            code="backups on same disk",
            reason=f"The backups and {irreplaceable_data} would be lost with the server's storage",
            fix=Fix("backups", "Set up backups"),
        )
