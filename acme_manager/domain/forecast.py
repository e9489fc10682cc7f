"""When visitors see the first error if nobody does anything. Pure. Times are in Unix seconds.

Until a renewed certificate is served, much has to work: storage, a CA, the agent of a host, its token. Whatever doesn't
work now, or ends at a known time, is an obstacle. Most go away by themselves, but a forecast counts on none of that: it
may name a time that is too early, never one that is too late. What begins later, nobody can foresee.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from heapq import heapify, heappop, heappush
from typing import NamedTuple

import msgspec

from acme_manager.domain.budget import KEPT_FOR_PEOPLE
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.rate_limits import Limit

NEVER = math.inf
HORIZON = 90 * 86400.0
"""How far a forecast looks ahead."""
_AGE = 2 / 3  # of its life: certificates are renewed at that age at the latest, unless a setting says otherwise
MOST_SLACK = 12 * 3600.0  # for an order and its delivery, with a failure on the way


class Term(msgspec.Struct, frozen=True, gc=False):
    """A certificate that is served until it `expires`, and renewed when it is `due`; `life` is that of the next."""

    expires: float
    due: float
    life: float

    @property
    def slack(self) -> float:
        """The time for an order and its delivery."""
        return min(MOST_SLACK, self.life / 20)

    @property
    def age(self) -> float:
        """The age at which the next one is renewed."""
        return max(_AGE, 1 - (self.expires - self.due) / self.life) * self.life

    def lasts(self, works: float, now: float) -> float:
        """Return when it, or one that follows it, has expired: NEVER, if that is beyond the horizon.

        Orders and deliveries work until `works`, and never again.
        """
        end = self.expires
        due = max(self.due, now)
        if due + self.slack < min(works, end):
            # Later renewals come at a similar age, but nobody knows on which day.
            end = max(due + self.life, works + self.life - self.age - self.slack)
        return end if end < now + HORIZON else NEVER


class Kept(NamedTuple):
    """A certificate, when it expires, when it is renewed, from when on that is `late`, and whether it is seen served.

    It expires NEVER if nobody can read when. It is late from the beginning (0) if no renewal is planned.
    """

    certificate: Certificate
    expires: float
    due: float
    late: float
    seen: bool = False


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """What visitors see from a time on: a certificate, by its key, that has expired, is revoked or is not served.

    `obstacle` is the key of the problem that leads to it (Trouble.key); empty: the certificate has one of its own.
    `host` is there if only that host is concerned. If `crl_issuer` is set, `certificate` is empty: that issuer's CRL
    expires on the host, whose services then refuse all clients.
    """

    at: float
    certificate: str
    obstacle: str = ""
    host: str = ""
    crl_issuer: str = ""


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """The first outage, if any is to be expected, and when obstacles and certificates lead to one, by their keys.

    Nobody has lately seen the `unseen` certificates served.
    """

    at: float
    first: Outage | None = None
    obstacles: Mapping[str, float] = {}
    certificates: Mapping[str, float] = {}
    unseen: int = 0

    def by(self, obstacles: Iterable[str] = (), certificates: Iterable[str] = ()) -> datetime | None:
        """Return when the first of these leads to an outage; None if none does, as far as one can see."""
        known = [self.obstacles.get(one, NEVER) for one in obstacles]
        at = min([*known, *(self.certificates.get(one, NEVER) for one in certificates)], default=NEVER)
        return None if at == NEVER else datetime.fromtimestamp(at, UTC)

    @classmethod
    def of(cls, at: float, outages: Iterable[Outage], unseen: int) -> Forecast:
        """Sum up all outages that are to be expected."""
        first = None
        obstacles = dict[str, float]()
        certificates = dict[str, float]()
        for one in outages:
            if first is None or one.at < first.at:
                first = one
            found, key = (obstacles, one.obstacle) if one.obstacle else (certificates, one.certificate)
            found[key] = min(one.at, found.get(key, NEVER))
        return cls(at=at, first=first, obstacles=obstacles, certificates=certificates, unseen=unseen)


NOTHING = Forecast(at=0.0)
"""A forecast without any outage."""


def order_times(terms: Sequence[Term], limit: Limit, full: float, begin: float) -> Iterator[tuple[float, float, int]]:
    """Yield for each order its time, when visitors see an error because it is late (or NEVER), and its term's number.

    The most urgent comes first, as in services/runtime/queues.py, and each is due again some time later: so this
    never ends. `full` is when nothing of the limit is used any more, and the CA takes no orders before `begin`.
    """
    interval = limit.interval.total_seconds()
    lag = limit.lag.total_seconds()
    room = max(0.0, interval * (limit.count * (1 - KEPT_FOR_PEOPLE) - 1))
    coming = [(term.due, term.expires, number) for number, term in enumerate(terms)]
    heapify(coming)
    waiting = list[tuple[float, int]]()
    at = begin
    while coming or waiting:
        at = max(at, full - room, 0.0 if waiting else coming[0][0])
        while coming and coming[0][0] <= at:
            _, expires, number = heappop(coming)
            heappush(waiting, (expires, number))
        expires, number = heappop(waiting)
        term = terms[number]
        yield at, expires if at + term.slack > expires else NEVER, number
        full = max(full, at + lag) + interval
        heappush(coming, (at + term.age, at + term.life, number))


def has_room(number: int, shortest: float, limit: Limit) -> bool:
    """Return whether none of so many renewals can be late, even if all are due at once: most limits are that high.

    Each of them has at least the `shortest` time until its certificate expires.
    """
    return limit.interval.total_seconds() * (number + limit.count) + MOST_SLACK < shortest
