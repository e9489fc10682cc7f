"""The health of a certificate, or of anything else that TLS clients depend on: a level, reasons and an outage time.

Only `evaluate_health` decides a level. Pages, the API, the CLI, metrics and notifications display its result.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.alerts.advised import AdvisedRecord
from acme_manager.domain.alerts.severity import Severity

IMMINENT_OUTAGE_PERIOD = timedelta(days=1)
"""A risk is critical from this long before the outage."""


class HealthLevel(enum.StrEnum):
    """What TLS clients get, worst first."""

    OUTAGE = "outage"  # clients get errors
    AT_RISK = "at_risk"  # clients will get errors, or are unsafe, unless a problem is fixed
    NOT_VERIFIED = "not_verified"  # no problem is known, but no recent handshake proves that
    HEALTHY = "healthy"

    @property
    def label(self) -> str:
        """The name that people see."""
        return _LEVEL_BADGES[self][1]

    @property
    def severity(self) -> Severity:
        """The severity in summaries of many certificates."""
        return _LEVEL_BADGES[self][0]


_LEVEL_BADGES: Mapping[HealthLevel, tuple[Severity, str]] = {
    HealthLevel.OUTAGE: (Severity.BAD, "Outage"),
    HealthLevel.AT_RISK: (Severity.WARN, "At risk"),
    HealthLevel.NOT_VERIFIED: (Severity.QUIET, "Not verified"),
    HealthLevel.HEALTHY: (Severity.GOOD, "Healthy"),
}
PROBLEM_LEVELS = (HealthLevel.OUTAGE, HealthLevel.AT_RISK)


class HealthReason(AdvisedRecord, frozen=True, kw_only=True, gc=False):
    """A problem that affects clients, or will affect them.

    - `code`: identifies the kind of problem in the API and in filters.
    - `outage_at`: when clients get the first error, in the past or the future; None if that is unknown.
    - `is_outage`: clients get errors now, although the start is unknown.
    - `host`: the host or endpoint whose clients are affected first; empty if all clients are affected.
    - `alert_key`: the alert that reports the cause; empty for a certificate's own condition.
    - `is_from_agent`: `host` has an agent, and `alert_key` is the alert about that host.
    - `label`: a more exact label than that of the code, if there is one.
    - `is_critical`: the problem is critical, however distant the outage is.
    """

    code: str
    message: str
    outage_at: datetime | None = None
    is_outage: bool = False
    host: str = ""
    alert_key: str = ""
    is_from_agent: bool = False
    label: str = ""
    is_critical: bool = False

    def get_outage_start(self, unix_now: float) -> float:
        """Return the Unix time of the outage: the present if its start is unknown, and infinity without an outage."""
        start = math.inf if self.outage_at is None else self.outage_at.timestamp()
        return min(start, unix_now) if self.is_outage else start


class Health(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of `evaluate_health`. It does not change before `until`, unless the reasons do.

    `reasons` start with the earliest outage, and are empty unless the level is one of PROBLEM_LEVELS.
    """

    level: HealthLevel
    severity: Severity
    reasons: tuple[HealthReason, ...] = ()
    outage_at: datetime | None = None
    until: datetime | None = None


HEALTHY = Health(level=HealthLevel.HEALTHY, severity=Severity.GOOD)
NOT_VERIFIED = Health(level=HealthLevel.NOT_VERIFIED, severity=Severity.QUIET)


def evaluate_health(reasons: Iterable[HealthReason], now: datetime, *, is_verified: bool = False) -> Health:
    """Return the health that follows from all known problems. `is_verified`: recent handshakes have succeeded."""
    ordered = tuple(sorted(reasons, key=lambda reason: reason.get_outage_start(now.timestamp())))
    if not ordered:
        return HEALTHY if is_verified else NOT_VERIFIED
    outage_at = ordered[0].outage_at
    if outage_at is not None and outage_at <= now:
        return Health(level=HealthLevel.OUTAGE, severity=Severity.BAD, reasons=ordered, outage_at=outage_at)
    if ordered[0].is_outage:
        next_start = min((reason.outage_at for reason in ordered if reason.outage_at is not None), default=None)
        return Health(level=HealthLevel.OUTAGE, severity=Severity.BAD, reasons=ordered, until=next_start)
    severity = rate_outage(outage_at, now)
    until = outage_at
    if outage_at is not None and severity is Severity.WARN:
        until = outage_at - IMMINENT_OUTAGE_PERIOD
    return Health(level=HealthLevel.AT_RISK, severity=severity, reasons=ordered, outage_at=outage_at, until=until)


def rate_outage(outage_at: datetime | None, now: datetime) -> Severity:
    """Return the severity of a problem by the time of its outage, if it has one."""
    return Severity.BAD if outage_at is not None and outage_at <= now + IMMINENT_OUTAGE_PERIOD else Severity.WARN


class SubjectKind(enum.StrEnum):
    """The kinds of things that have a health."""

    MANAGED = "managed"
    DISCOVERED = "discovered"
    ENDPOINT = "endpoint"
    HOST = "host"  # for a CRL or a deleted certificate on the host
    TOKEN = "token"  # noqa: S105 not a secret

    @property
    def label(self) -> str:
        """The noun that people see, in lower case."""
        return f"{self} certificate" if self in {SubjectKind.MANAGED, SubjectKind.DISCOVERED} else self.value


class HealthProblem(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Something with an outage or at risk. `id` is unique within its `kind`; `page` is relative to `/ui/`."""

    kind: SubjectKind
    id: str
    title: str
    owner: str
    page: str
    health: Health


class HealthTotals(msgspec.Struct, frozen=True):
    """How many things of each kind have each level. Only managed certificates are counted if they have no problem."""

    by_kind: Mapping[SubjectKind, Mapping[HealthLevel, int]]

    def count(self, level: HealthLevel) -> int:
        """Return how many things of all kinds have a level."""
        return sum(counts.get(level, 0) for counts in self.by_kind.values())

    @property
    def level(self) -> HealthLevel:
        """The worst level that occurs."""
        return next((level for level in HealthLevel if self.count(level)), HealthLevel.HEALTHY)
