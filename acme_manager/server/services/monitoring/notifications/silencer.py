"""Applies silences to receivers, and ends a silence when its alert ends or gets worse. Runs on the leader."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.problem import Problem, select_facts
from acme_manager.domain.alerts.silence import AlertSubject, Silence, compute_subject_digest
from acme_manager.domain.alerts.visibility import OwnerFilter
from acme_manager.domain.audit.actions import WORSE_ALERT_DETAIL_PREFIX
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.notifications.silences import Silences

ScopeRule = Callable[[Problem], Hashable]
"""Returns a value that is equal for the problems that one silence covers together."""

_ENDED_ALERT_DETAIL_PREFIX = "the alert has ended: "


@attrs.frozen
class _SilencedProblems:
    """What identifies the problems of a silence while they are missing from the list. A silence has only digests."""

    notification_keys: Collection[str]
    certificate_ids: Collection[CertificateId] = ()


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Silencer:
    """Decides which notifications are held back."""

    store: Silences
    audit: AuditLog
    _last_seen: dict[str, _SilencedProblems] = attrs.field(factory=dict, init=False)  # by silence ID
    # Called before the silences are compared with problems:
    converters: list[Callable[[ProblemList], Awaitable[None]]] = attrs.field(factory=list, init=False)
    # Each returns the rule for a silence that does not cover a whole alert, or else None:
    scope_rule_finders: list[Callable[[Silence], ScopeRule | None]] = attrs.field(factory=list, init=False)

    def list_silenced_owners(self) -> set[str]:
        """Return the owners that have an active silence."""
        return {silence.owner for silence in self.store.list_active()}

    async def end_exceeded_silences(self, problems: ProblemList) -> None:
        """End each silence whose alert has become worse. Raises the errors of storage."""
        for convert in self.converters:
            await convert(problems)
        scopes_by_rule: dict[ScopeRule, Collection[Sequence[AlertSubject]]] = {}
        async for silence in CooperativeIterator(self._list_comparable(problems)):
            rule = self._choose_scope_rule(silence)
            if rule not in scopes_by_rule:
                scopes_by_rule[rule] = await _group_subjects(problems, rule)
            if any(map(silence.is_exceeded_by, scopes_by_rule[rule])):
                await self._end(silence, WORSE_ALERT_DETAIL_PREFIX)

    async def end_resolved_silences(
        self,
        problems: ProblemList,
        tracked_keys: Collection[str],
        is_unobservable: Callable[[str], bool],
        is_ordering: Callable[[CertificateId], bool],
    ) -> None:
        """End each silence whose problems are all over. Raises the errors of storage.

        A problem can be missing without being over: while `is_unobservable` is true for its notification key, or
        while a failed request is repeated. If this leader has never seen the problems of a silence, they may be behind
        any of the `tracked_keys` of the notification history.
        """
        silences = self._list_comparable(problems)
        last_seen = dict(self._last_seen)
        self._last_seen.clear()
        problems_by_digest = {
            compute_subject_digest(problem.key): problem
            async for problem in CooperativeIterator(problems.problems if silences else ())
        }
        async for silence in CooperativeIterator(silences):
            active = [problems_by_digest[digest] for digest in silence.levels if digest in problems_by_digest]
            earlier = last_seen.get(silence.id, _SilencedProblems(() if active else tracked_keys))
            keys = {problem.notification_key for problem in active}
            keys.update(filter(is_unobservable, earlier.notification_keys))
            certificate_ids = {case.id for case in select_facts(active, CertificateCase)}
            certificate_ids.update(filter(is_ordering, earlier.certificate_ids))
            if keys or certificate_ids:
                self._last_seen[silence.id] = _SilencedProblems(keys, certificate_ids)
            else:
                await self._end(silence, _ENDED_ALERT_DETAIL_PREFIX)

    def _list_comparable(self, problems: ProblemList) -> Sequence[Silence]:
        """Return the active silences, except those that may have recorded a later state than the list has."""
        return [silence for silence in self.store.list_active() if silence.created_at <= problems.at]

    async def _end(self, silence: Silence, detail_prefix: str) -> None:
        detail = detail_prefix + silence.title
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
