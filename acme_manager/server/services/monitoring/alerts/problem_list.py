"""The list of problems, and the one function that turns it into a reader's alerts."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime

import attrs
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.active_alert import ActiveAlert
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.silence import AlertSubject, compute_subject_digest
from acme_manager.domain.alerts.visibility import Reader, can_see

_AlertKey = tuple[str, str]  # the group of the root, and a receiver's share of the alert


@attrs.define(eq=False, repr=False)
class ProblemList:
    """All problems at one time. Each rule's problems keep their order, which is the most urgent first."""

    problems: Sequence[Problem]
    at: datetime
    is_complete: bool = True  # False if a rule has failed, or there are too many failing certificates to list them all
    unlisted_keys: Collection[str] = ()  # the notification keys of problems that worse problems stand for
    _causes: Mapping[str, Problem] = attrs.field(init=False)  # by key
    _positions_by_owner: Mapping[str, Sequence[int]] | None = attrs.field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        cause_keys = {problem.caused_by for problem in self.problems}
        self._causes = {problem.key: problem for problem in self.problems if problem.key in cause_keys}

    def list_causes(self, problem: Problem) -> Sequence[Problem]:
        """Return the chain of a problem's causes, the root first. Problems that cause each other are all roots."""
        chain = dict[str, Problem]()
        while problem.caused_by in self._causes:
            problem = self._causes[problem.caused_by]
            if problem.key in chain:
                return ()
            chain[problem.key] = problem
        return list(reversed(chain.values()))

    def get_root(self, problem: Problem) -> Problem:
        """Return a problem's first cause, or the problem itself if it has no cause."""
        return next(iter(self.list_causes(problem)), problem)

    def iter_silence_subjects(self, problems: Iterable[Problem]) -> Iterator[AlertSubject]:
        """Yield problems and their parts as silences compare them."""
        for problem in problems:
            subject = AlertSubject.from_problem(problem, self.at, self.list_causes(problem))
            yield subject
            for part in problem.silence_parts:
                yield replace(subject, digest=compute_subject_digest(f"{problem.key} {part}"))

    async def build_alerts(
        self, reader: Reader, stands_alone: Callable[[Problem], bool] = lambda _problem: False
    ) -> list[ActiveAlert]:
        """Return one alert for each cause, with the problems that the reader may see.

        A problem for which `stands_alone` is true is not moved below its cause. A receiver gets an alert in one share
        for each notification key, and the unsent shares are sent as one notification.
        """

        def get_share(problem: Problem) -> str:
            return problem.notification_key if reader.is_receiver else ""

        roots = defaultdict[_AlertKey, list[Problem]](list)
        consequences = defaultdict[_AlertKey, list[Problem]](list)
        of_foreign_causes = defaultdict[_AlertKey, list[Problem]](list)
        async for problem in CooperativeIterator(await self.list_candidates(reader)):
            if not can_see(reader, problem.subject):
                continue
            causes = self.list_causes(problem) if problem.caused_by else ()
            if causes and _is_foreign(causes[0], reader):
                of_foreign_causes[causes[0].group_key, get_share(problem)].append(problem)
            elif causes and not stands_alone(problem):
                consequences[causes[0].group_key, get_share(causes[0])].append(problem)
            else:
                roots[problem.group_key, get_share(problem)].append(problem)
        alerts = list[ActiveAlert]()
        async for key, group in CooperativeIterator(roots.items()):
            nested = self._group(consequences[key], reader) if key in consequences else ()
            alerts.append(ActiveAlert(roots=group, reader=reader, at=self.at, consequences=nested))
        async for group in CooperativeIterator(of_foreign_causes.values()):
            first, *others = self._group(group, reader)
            alerts.append(dataclasses.replace(first, consequences=others, foreign_cause=self.get_root(group[0])))
        return alerts

    def _group(self, consequences: Iterable[Problem], reader: Reader) -> Sequence[ActiveAlert]:
        """Group the consequences of one cause: direct consequences first, then by severity."""
        groups = defaultdict[str, list[Problem]](list)
        for problem in consequences:
            groups[problem.group_key].append(problem)
        alerts = [ActiveAlert(roots=group, reader=reader, at=self.at) for group in groups.values()]
        return sorted(alerts, key=lambda alert: (len(self.list_causes(alert.roots[0])), alert.severity.rank))

    async def list_candidates(self, reader: Reader) -> Sequence[Problem]:
        """Return all problems, or for a receiver of certain owners only the problems of these owners."""
        if reader.owner_filter is None or not reader.is_receiver:
            return self.problems
        if self._positions_by_owner is None:
            by_owner = defaultdict[str, list[int]](list)
            async for position, problem in CooperativeIterator(enumerate(self.problems)):
                for owner in problem.subject.owners:
                    by_owner[owner].append(position)
            self._positions_by_owner = by_owner
        owners = filter(reader.owner_filter, self._positions_by_owner)
        positions = {position for owner in owners for position in self._positions_by_owner[owner]}
        return [self.problems[position] for position in sorted(positions)]


def _is_foreign(cause: Problem, reader: Reader) -> bool:
    """Return True if a reader gets no alert about the cause itself."""
    if reader.is_receiver and not reader.sees_all and not cause.subject.owners:
        return True
    return not can_see(reader, cause.subject)
