"""Applies silences to the alerts of receivers, and ends a silence when its alert gets worse. Runs on the leader."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.silence import AlertSubject, find_covering_silence
from acme_manager.domain.audit.actions import WORSE_ALERT_DETAIL_PREFIX
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.services.alerts.alerts import AlertCollector, AlertSnapshot
from acme_manager.services.alerts.audience import AlertAudience, OwnerFilter
from acme_manager.services.alerts.grouping import group_overview_problems
from acme_manager.services.alerts.subjects import (
    index_receiver_subjects,
    index_viewer_subjects,
    list_certificate_subjects,
)
from acme_manager.services.audit.change import record_system_change
from acme_manager.services.audit.log import AuditLog
from acme_manager.services.notifications.silences import Silences
from acme_manager.util.concurrency import CooperativeIterator


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Silencer:
    """Decides which notifications are held back."""

    store: Silences
    alerts: AlertCollector
    audit: AuditLog

    async def end_exceeded_silences(self, snapshot: AlertSnapshot) -> None:
        """End each silence whose alert has become worse. Raises the errors of storage."""
        # A silence that is newer than the snapshot may have recorded an improvement that the snapshot lacks.
        silences = [silence for silence in self.store.list_active() if silence.created_at <= snapshot.overview.at]
        if not silences:
            return
        subjects_by_alert = await self._list_subjects_by_alert(snapshot)
        async for silence in CooperativeIterator(silences):
            if any(map(silence.is_exceeded_by, subjects_by_alert)):
                detail = WORSE_ALERT_DETAIL_PREFIX + silence.title
                subject = Ref(kind=ObjectKind.SILENCE, name=silence.id)
                with record_system_change(self.audit, "problem.unsilence", subject, detail, alert_title=silence.title):
                    await self.store.remove(silence.id)

    async def drop_silenced_alerts(
        self, alerts: Mapping[str, Alert], snapshot: AlertSnapshot, owner_filter: OwnerFilter | None
    ) -> Mapping[str, Alert]:
        """Return the alerts that a receiver is notified of. An owner can't silence the administrators' receivers."""
        silences = [
            silence
            for silence in self.store.list_active()
            if not silence.owner or (owner_filter is not None and owner_filter(silence.owner))
        ]
        if not (silences and alerts):
            return alerts
        audience = AlertAudience(owner_filter=owner_filter, is_receiver=True)
        index = await index_receiver_subjects(self.alerts, snapshot, audience)
        return {
            key: alert
            async for key, alert in CooperativeIterator(alerts.items())
            if find_covering_silence(index.get_subjects(alert), silences) is None
        }

    async def _list_subjects_by_alert(self, snapshot: AlertSnapshot) -> list[Sequence[AlertSubject]]:
        """Return the subjects of each alert that an administrator sees, including the summarized alerts of hosts."""
        index = await index_viewer_subjects(self.alerts, snapshot.forecast, ALL_CERTIFICATES)
        alerts = CooperativeIterator(await self.alerts.collect(snapshot, AlertAudience()))
        groups = CooperativeIterator(group_overview_problems(snapshot.overview))
        return [
            *index.by_alert_key.values(),
            *[index.get_subjects(alert) async for alert in alerts],
            *[await list_certificate_subjects(group.cases, snapshot.forecast) async for group in groups],
        ]
