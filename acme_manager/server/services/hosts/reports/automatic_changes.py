"""Records in the audit log the changes that automatic sync has made on a host without a request to the server."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from datetime import datetime, timedelta

import attrs
import trio

from acme_manager.common.errors import Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.hosts.automatic_sync import AutomaticChange, AutomaticChangeKind, AutomaticSyncReport
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.hosts.reports.changes import HostChanges
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry

_REQUESTED_KINDS = frozenset({AutomaticChangeKind.ORDER, AutomaticChangeKind.UPDATE})  # audited as `host.sync`
_MAX_REPORT_DELAY = timedelta(hours=1)
_COMMIT_TIMEOUT_SECONDS = 3.0
_ENTRY_ID_CHARACTERS = 24


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AutomaticChangeAudit:
    """Gives each change one entry, although many reports list the change. Runs on the leader.

    The stored report says which changes have an entry, so the entries must be durable before the report is stored. If
    the leader fails in between, the agent repeats the report, and the log recognizes the entries by their IDs.
    """

    changes: HostChanges
    reports: HostReportRegistry
    audit: AuditLog
    clock: Clock

    async def record_new_changes(self, sender: Token, host_name: str, status: AutomaticSyncReport | None) -> None:
        """Record the changes of a validated report, before the report is accepted. Raises Unavailable."""
        if status is None or not sender.rules.is_enrolled or not self._list_new_changes(sender, status):
            return
        await self.changes.load_reports()  # a new leader may not know the host's last report yet
        for change in self._list_new_changes(sender, status):
            self.audit.record_once(self._build_entry(sender, host_name, change))
        with trio.move_on_after(_COMMIT_TIMEOUT_SECONDS), suppress(Unavailable):  # the node's journal has the entries
            await self.audit.commit()

    def _list_new_changes(self, sender: Token, status: AutomaticSyncReport) -> list[AutomaticChange]:
        changes = [change for change in status.changes if change.kind not in _REQUESTED_KINDS]
        rows = self.reports.list_reports_sent_with_token(sender.id)  # a renamed host has two rows
        earlier_statuses = [row.report.automatic_sync for row in rows if row.report.automatic_sync]
        if earlier_statuses:
            known_ids = {change.id for earlier in earlier_statuses for change in earlier.changes}
            return [change for change in changes if change.id not in known_ids]
        # The host was removed from the list, or automatic sync was off. Earlier reports have listed the older changes.
        last_report_at = max((from_unix_milliseconds(row.at) for row in rows), default=self.clock.now())
        return [change for change in changes if datetime.fromisoformat(change.at) > last_report_at - _MAX_REPORT_DELAY]

    def _build_entry(self, sender: Token, host_name: str, change: AutomaticChange) -> AuditRecord:
        return self.audit.build_entry(
            id=hashlib.sha256(f"{sender.id} {change.id}".encode()).hexdigest()[:_ENTRY_ID_CHARACTERS],
            actor=f"token {sender.id}",
            purpose=sender.actor_label,
            action="host.change_site",
            subject=build_owned_subject(ObjectKind.HOST, sender.username, host_name),
            detail=f"{change.kind}: {', '.join(change.names)}",
        )
