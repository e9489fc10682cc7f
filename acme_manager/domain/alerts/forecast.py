"""Forecasts when clients will get the first TLS error if no operator acts. Times are in Unix seconds.

Serving a renewed certificate depends on storage, a CA, the host's agent and its token. Each of these that fails now, or
ends at a known time, is an obstacle. Most obstacles clear automatically, but the forecast does not assume that: it may
be too early, but never too late. Failures that start later can't be foreseen.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from heapq import heapify, heappop, heappush

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.health import HealthProblem, HealthReason, rate_outage
from acme_manager.domain.limits.ca_budget import INTERACTIVE_RESERVE_SHARE
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit

NEVER = math.inf
FORECAST_HORIZON_SECONDS = 90 * 86400.0
"""How far a forecast looks ahead."""
_LATEST_RENEWAL_SHARE = 2 / 3  # of the lifetime: the latest age for renewal, unless a setting says otherwise
MAX_RENEWAL_SLACK_SECONDS = 12 * 3600.0  # for an order and its deployment, including one failure


class CertificateRenewalCycle(msgspec.Struct, frozen=True, gc=False):
    """When a certificate `expires` and is `due` for renewal, and the lifetime of the next certificate."""

    expires: float
    due: float
    lifetime: float

    @property
    def slack(self) -> float:
        """The seconds that an order and its deployment may take."""
        return min(MAX_RENEWAL_SLACK_SECONDS, self.lifetime / 20)

    @property
    def renewal_age(self) -> float:
        """The age, in seconds, at which the next certificate is renewed."""
        return max(_LATEST_RENEWAL_SHARE, 1 - (self.expires - self.due) / self.lifetime) * self.lifetime

    def predict_expiry(self, works_until: float, unix_now: float) -> float:
        """Return when the certificate or its last successor expires; NEVER if that is beyond the horizon.

        Orders and deployments are assumed to work until `works_until`, and never again.
        """
        end = self.expires
        due = max(self.due, unix_now)
        if due + self.slack < min(works_until, end):
            # Later renewals happen at a similar age, but the exact day is unknown.
            end = max(due + self.lifetime, works_until + self.lifetime - self.renewal_age - self.slack)
        return end if end < unix_now + FORECAST_HORIZON_SECONDS else NEVER


class PredictedOutage(msgspec.Struct, frozen=True, kw_only=True):
    """The time from which clients get errors, because a certificate has expired, is revoked or is not served.

    `certificate` is the certificate's key. `obstacle` is the key of the alert that leads to the outage; empty if the
    certificate itself has a problem. `host` is set if only that host is affected. If `crl_issuer` is set, `certificate`
    is empty: that issuer's CRL expires on the host, whose services then refuse all clients. If `unmanaged` is set,
    `certificate` is empty too. `reason` is the health reason from which the outage follows.
    """

    at: float
    certificate: str
    obstacle: str = ""
    host: str = ""
    host_owner: str = ""  # set together with `host`
    crl_issuer: str = ""
    reason: HealthReason | None = None
    unmanaged: HealthProblem | None = None


class OutageForecast(msgspec.Struct, frozen=True, kw_only=True):
    """The first predicted outage, if any, and the first outage time by key of obstacle and of certificate.

    `unverified_count` is the number of certificates whose deployment has not been verified recently. Of the hosts'
    obstacles, `obstacles` has only the earliest ones: `find_host_outage` returns the time for any other key, or NEVER.
    """

    at: float
    first: PredictedOutage | None = None
    ongoing: Sequence[PredictedOutage] = ()  # the outages that have begun, the earliest first
    next_start: float  # of the first outage that has not begun, or NEVER
    obstacles: Mapping[str, float] = {}
    certificates: Mapping[str, float] = {}
    unverified_count: int = 0
    find_host_outage: Callable[[str], float] = lambda _key: NEVER

    def find_first_outage_time(
        self, obstacles: Iterable[str] = (), certificates: Iterable[str] = ()
    ) -> datetime | None:
        """Return when the first of these obstacles or certificates causes an outage; None if none is predicted to."""
        obstacle_times = [min(self.obstacles.get(key, NEVER), self.find_host_outage(key)) for key in obstacles]
        earliest = min([*obstacle_times, *(self.certificates.get(key, NEVER) for key in certificates)], default=NEVER)
        return None if earliest == NEVER else datetime.fromtimestamp(earliest, UTC)

    def rate_outage_time(self, outage_time: float) -> Severity:
        """Return the severity of an outage at a Unix time, which may be NEVER."""
        outage_at = None if outage_time == NEVER else datetime.fromtimestamp(max(outage_time, self.at), UTC)
        return rate_outage(outage_at, datetime.fromtimestamp(self.at, UTC))

    @classmethod
    def from_outages(cls, at: float, outages: Iterable[PredictedOutage], unseen: int) -> OutageForecast:
        """Summarize the predicted outages."""
        first = None
        ongoing = list[PredictedOutage]()
        next_start = NEVER
        obstacles = dict[str, float]()
        certificates = dict[str, float]()
        for outage in outages:
            if first is None or outage.at < first.at:
                first = outage
            if outage.at <= at:
                ongoing.append(outage)
            if at < outage.at < next_start:
                next_start = outage.at
            if outage.obstacle:
                obstacles[outage.obstacle] = min(outage.at, obstacles.get(outage.obstacle, NEVER))
            elif outage.certificate:
                certificates[outage.certificate] = min(outage.at, certificates.get(outage.certificate, NEVER))
        return cls(
            at=at,
            first=first,
            ongoing=sorted(ongoing, key=lambda outage: outage.at),
            next_start=next_start,
            obstacles=obstacles,
            certificates=certificates,
            unverified_count=unseen,
        )


"""A forecast without any outage."""


def simulate_rate_limited_orders(
    cycles: Sequence[CertificateRenewalCycle], limit: TokenBucketLimit, full_at: float, start_at: float
) -> Iterator[tuple[float, float, int]]:
    """Yield for each order its time, the outage time if it is too late (else NEVER), and the index of its cycle.

    The most urgent order comes first, as in services/runtime/queues.py. Each certificate becomes due again later, so
    the iterator is infinite. `full_at` is when the rate limit's bucket is full again. The CA accepts no orders before
    `start_at`.
    """
    interval = limit.interval.total_seconds()
    burst_seconds = max(0.0, interval * (limit.count * (1 - INTERACTIVE_RESERVE_SHARE) - 1))
    upcoming = [(cycle.due, cycle.expires, index) for index, cycle in enumerate(cycles)]
    heapify(upcoming)
    waiting = list[tuple[float, int]]()
    at = start_at
    while upcoming or waiting:
        at = max(at, full_at - burst_seconds, 0.0 if waiting else upcoming[0][0])
        while upcoming and upcoming[0][0] <= at:
            _, expires, index = heappop(upcoming)
            heappush(waiting, (expires, index))
        expires, index = heappop(waiting)
        cycle = cycles[index]
        yield at, expires if at + cycle.slack > expires else NEVER, index
        full_at = max(full_at, at) + interval
        heappush(upcoming, (at + cycle.renewal_age, at + cycle.lifetime, index))


def can_renew_all_in_time(renewal_count: int, min_seconds_to_expiry: float, limit: TokenBucketLimit) -> bool:
    """Return True if no renewal can be late, even if all are due at once. Most rate limits are that high.

    Each certificate has at least `min_seconds_to_expiry` left.
    """
    return (
        limit.interval.total_seconds() * (renewal_count + limit.count) + MAX_RENEWAL_SLACK_SECONDS
        < min_seconds_to_expiry
    )
