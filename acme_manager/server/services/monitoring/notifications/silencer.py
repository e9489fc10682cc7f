"""Applies silences to the alerts of receivers, and ends a silence when its alert gets worse. Runs on the leader."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.silence import AlertSubject, Silence
from acme_manager.domain.alerts.visibility import OwnerFilter
from acme_manager.domain.audit.actions import WORSE_ALERT_DETAIL_PREFIX
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.monitoring.alerts.compatibility import get_silence_scope_before_format_29
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.notifications.silences import Silences


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Silencer:
    """Decides which notifications are held back."""

    store: Silences
    audit: AuditLog
    # Called before the silences are compared with problems:
    converters: list[Callable[[ProblemList], Awaitable[None]]] = attrs.field(factory=list, init=False)

    async def end_exceeded_silences(self, problems: ProblemList) -> None:
        """End each silence whose alert has become worse. Raises the errors of storage."""
        for convert in self.converters:
            await convert(problems)
        # A silence that is newer than the list may have recorded an improvement that the list lacks.
        silences = [silence for silence in self.store.list_active() if silence.created_at <= problems.at]
        if not silences:
            return
        subjects_by_group = defaultdict[object, list[AlertSubject]](list)
        subjects_by_earlier_scope = defaultdict[object, list[AlertSubject]](list)
        async for problem in CooperativeIterator(problems.problems):
            subjects = list(problems.iter_silence_subjects([problem]))
            subjects_by_group[problem.group_key, problem.caused_by] += subjects
            subjects_by_earlier_scope[get_silence_scope_before_format_29(problem)] += subjects
        async for silence in CooperativeIterator(silences):
            subjects_by_scope = (
                subjects_by_group if silence.includes_consequences is True else subjects_by_earlier_scope
            )
            if any(map(silence.is_exceeded_by, subjects_by_scope.values())):
                detail = WORSE_ALERT_DETAIL_PREFIX + silence.title
                subject = Ref(kind=ObjectKind.SILENCE, name=silence.id)
                with record_system_change(self.audit, "problem.unsilence", subject, detail, alert_title=silence.title):
                    await self.store.remove(silence.id)

    def list_silences_of_receiver(self, owner_filter: OwnerFilter | None) -> Sequence[Silence]:
        """Return the silences that apply to a receiver. An owner can't silence the administrators' receivers."""
        return [
            silence
            for silence in self.store.list_active()
            if not silence.owner or (owner_filter is not None and owner_filter(silence.owner))
        ]
