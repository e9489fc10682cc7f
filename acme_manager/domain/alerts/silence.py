"""Silences, which hold back the notifications about a known problem for a limited time.

A silence is a set of problems, such as each failing certificate, with the level of each problem. It also covers their
consequences, up to the same level. A notification is held back only if all its problems are covered.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.alerts.level import OUTAGE_RANK, WARNING_RANK, Level, compute_level
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.sanitize import refuse_private_keys
from acme_manager.domain.times import parse_prometheus_duration

_MIN_DURATION = timedelta(minutes=1)
_MAX_DURATION = timedelta(days=30)
_MAX_REASON_CHARACTERS = 200
_DIGEST_BYTES = 6


def compute_subject_digest(key: str) -> str:
    """Return the digest by which a silence records a problem."""
    return hashlib.blake2b(key.encode(errors="replace"), digest_size=_DIGEST_BYTES).hexdigest()


class AlertSubject(msgspec.Struct, frozen=True):
    """One problem of one certificate, host or other object. `owner` is empty if no single owner has the object.

    `supersedes` has the digests of the object's lesser problems, whose place this problem takes.
    """

    digest: str
    owner: str
    level: Level
    supersedes: tuple[str, ...] = ()
    ref: Ref | None = None  # if the object is an issuer or DNS credentials
    causes: tuple[str, ...] = ()  # digests

    @classmethod
    def from_problem(cls, problem: Problem, now: datetime, causes: Collection[Problem] = ()) -> AlertSubject:
        """Return a problem as silences compare it."""
        ref = problem.subject.ref
        return cls(
            digest=compute_subject_digest(problem.key),
            owner=problem.subject.owner,
            level=compute_level(problem.severity, problem.outage_at, problem.escalated_at, now),
            supersedes=tuple(map(compute_subject_digest, problem.supersedes)),
            ref=ref if ref is not None and ref.kind in {ObjectKind.ISSUER, ObjectKind.DNS_CREDENTIALS} else None,
            causes=tuple(compute_subject_digest(cause.key) for cause in causes),
        )

    def is_within(self, levels: Mapping[str, Level]) -> bool:
        """Return True if the levels have this problem or one of its causes, and this problem is not worse."""
        digests = (self.digest, *self.causes)
        recorded = (levels[digest] for digest in digests if digest in levels)
        return any(not self.level.is_worse_than(level) for level in recorded)


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """A stored silence. `owner` is empty for an administrator's silence, and `levels` is indexed by subject digest."""

    id: str
    alert_id: str
    title: str
    owner: str
    reason: str
    created_by: str
    created_at: datetime
    expires_at: datetime
    levels: Mapping[str, Level]
    refs: tuple[Ref, ...] | msgspec.UnsetType = msgspec.UNSET  # the silence does not apply to their successors
    # Unset before format 29, when a consequence was a separate alert, and may have been worse from the start.
    includes_consequences: bool | msgspec.UnsetType = msgspec.UNSET

    def is_active(self, now: datetime) -> bool:
        """Return True until the silence expires. A silence from a clock that was ahead is not active."""
        return now < self.expires_at and not is_recorded_in_future(self.created_at.timestamp(), now.timestamp())

    def covers(self, subject: AlertSubject) -> bool:
        """Return True if the subject was silenced, and has not become worse."""
        return self.owner in {"", subject.owner} and subject.is_within(self.levels)

    def is_exceeded_by(self, subjects: Iterable[AlertSubject]) -> bool:
        """Return True if these are the subjects of the silenced alert, and one of them is new or worse."""
        relevant = [subject for subject in subjects if self.owner in {"", subject.owner}]
        return any(map(self._is_about, relevant)) and not all(map(self.covers, relevant))

    def _is_about(self, subject: AlertSubject) -> bool:
        causes = subject.causes if self.includes_consequences is True else ()
        return any(digest in self.levels for digest in (subject.digest, *subject.supersedes, *causes))


def record_levels(subjects: Iterable[AlertSubject]) -> Mapping[str, Level]:
    """Return the levels that cover all subjects. Thousands of consequences that follow their cause take no space."""
    levels = dict[str, Level]()
    for subject in subjects:
        if not subject.is_within(levels):
            levels[subject.digest] = subject.level
    return levels


def find_covering_silence(subjects: Iterable[AlertSubject], silences: Collection[Silence]) -> Silence | None:
    """If the silences together cover all subjects, return the silence with whose expiry that ends."""
    longest = list[Silence]()
    for subject in subjects:
        covering = [silence for silence in silences if silence.covers(subject)]
        if not covering:
            return None
        longest.append(max(covering, key=lambda silence: silence.expires_at))
    return min(longest, key=lambda silence: silence.expires_at, default=None)


class AlertExtent(NamedTuple):
    """How many subjects an alert has, how many of these are at least critical, and how many are outages."""

    subjects: int
    critical: int
    outages: int

    @classmethod
    def from_subjects(cls, subjects: Iterable[AlertSubject]) -> AlertExtent:
        """Count the subjects of an alert."""
        ranks = [subject.level.rank for subject in subjects]
        return cls(len(ranks), len(ranks) - ranks.count(WARNING_RANK), ranks.count(OUTAGE_RANK))

    def exceeds(self, other: AlertExtent) -> bool:
        """Return True if any of the numbers is higher."""
        return self.subjects > other.subjects or self.critical > other.critical or self.outages > other.outages


def parse_silence_duration(text: str) -> timedelta:
    """Parse a duration such as `12h`. Raises InvalidRequest."""
    try:
        duration = timedelta(seconds=parse_prometheus_duration(text))
    except ValueError as error:
        raise InvalidRequest(str(error), "duration") from None
    if not _MIN_DURATION <= duration <= _MAX_DURATION:
        raise InvalidRequest(f"a silence must last between 1 minute and {_MAX_DURATION.days} days", "duration")
    return duration


def parse_silence_reason(text: str) -> str:
    """Return a reason without surrounding spaces. Raises InvalidRequest."""
    reason = text.strip()
    if not reason or len(reason) > _MAX_REASON_CHARACTERS or not reason.isprintable():
        raise InvalidRequest(f"give a reason, in one line of at most {_MAX_REASON_CHARACTERS} characters", "reason")
    refuse_private_keys(reason, "reason")
    return reason
