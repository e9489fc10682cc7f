"""Applies silences to the alerts of receivers, and ends a silence when its alert gets worse. Runs on the leader."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.silence import AlertSubject, Silence
from acme_manager.domain.alerts.visibility import OwnerFilter
from acme_manager.domain.audit.actions import WORSE_ALERT_DETAIL_PREFIX
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.notifications.silences import Silences

ScopeRule = Callable[[Problem], Hashable]
"""Returns a value that is equal for the problems that one silence covers together."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Silencer:
    """Decides which notifications are held back."""

    store: Silences
    audit: AuditLog
    # Called before the silences are compared with problems:
    converters: list[Callable[[ProblemList], Awaitable[None]]] = attrs.field(factory=list, init=False)
    # Each returns the rule for a silence that does not cover a whole alert, or else None:
    scope_rule_finders: list[Callable[[Silence], ScopeRule | None]] = attrs.field(factory=list, init=False)

    async def end_exceeded_silences(self, problems: ProblemList) -> None:
        """End each silence whose alert has become worse. Raises the errors of storage."""
        for convert in self.converters:
            await convert(problems)
        # A silence that is newer than the list may have recorded an improvement that the list lacks.
        silences = [silence for silence in self.store.list_active() if silence.created_at <= problems.at]
        scopes_by_rule: dict[ScopeRule, Collection[Sequence[AlertSubject]]] = {}
        async for silence in CooperativeIterator(silences):
            rule = self._choose_scope_rule(silence)
            if rule not in scopes_by_rule:
                scopes_by_rule[rule] = await _group_subjects(problems, rule)
            if any(map(silence.is_exceeded_by, scopes_by_rule[rule])):
                detail = WORSE_ALERT_DETAIL_PREFIX + silence.title
                subject = Ref(kind=ObjectKind.SILENCE, name=silence.id)
                with record_system_change(self.audit, "problem.unsilence", subject, detail, alert_title=silence.title):
                    await self.store.remove(silence.id)

    def _choose_scope_rule(self, silence: Silence) -> ScopeRule:
        for find_rule in self.scope_rule_finders:
            rule = find_rule(silence)
            if rule is not None:
                return rule
        return _get_alert_scope

    def list_silences_of_receiver(self, owner_filter: OwnerFilter | None) -> Sequence[Silence]:
        """Return the silences that apply to a receiver. An owner can't silence the administrators' receivers."""
        return [
            silence
            for silence in self.store.list_active()
            if not silence.owner or (owner_filter is not None and owner_filter(silence.owner))
        ]


def _get_alert_scope(problem: Problem) -> Hashable:
    return problem.group_key, problem.caused_by


async def _group_subjects(problems: ProblemList, rule: ScopeRule) -> Collection[Sequence[AlertSubject]]:
    subjects_by_scope = defaultdict[Hashable, list[AlertSubject]](list)
    async for problem in CooperativeIterator(problems.problems):
        subjects_by_scope[rule(problem)] += problems.iter_silence_subjects([problem])
    return subjects_by_scope.values()
