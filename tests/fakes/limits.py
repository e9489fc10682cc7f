"""Simulates a CA's rate limits as Let's Encrypt describes them (https://letsencrypt.org/docs/rate-limits/).

The simulation shares no code with the server: it uses integer token buckets instead of theoretical arrival times.
Orders are counted on arrival, and certificates on issuance. Renewals are detected from the set of names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from datetime import datetime, timedelta

import attrs

from acme_manager.common.errors import AcmeProblemDocument, IssuerRateLimited

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
MAX_REFUSALS_PER_LIMIT = 5
_MICROSECOND = timedelta(microseconds=1)


@attrs.define
class TokenBucket:
    """An exact token bucket: `level` is the number of tokens times the period in microseconds."""

    size: int
    period: timedelta
    at: datetime
    level: int = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.level = self.size * self._cost

    @property
    def _cost(self) -> int:
        return self.period // _MICROSECOND

    def missing(self, at: datetime) -> timedelta:
        """Return the time until a token is available."""
        self._refill(at)
        return max(0, -((self.level - self._cost) // self.size)) * _MICROSECOND

    def take(self, at: datetime) -> None:
        """Consume a token if one is available."""
        if not self.missing(at):
            self.level -= self._cost

    def _refill(self, at: datetime) -> None:
        gained = max(0, (at - self.at) // _MICROSECOND) * self.size
        self.level = min(self.size * self._cost, self.level + gained)
        self.at = max(at, self.at)


@attrs.define(kw_only=True)
class Gate:
    """A CA's load balancer: accepts `rate` requests per second with bursts of `burst`, and rejects the rest.

    Each accepted request occupies one of the CA's cores.
    """

    rate: float
    burst: float
    retry_after: float = 0.0  # 0: no Retry-After header
    cores: int = 100
    work: float = 0.02  # seconds
    refused: int = 0
    answered: int = 0
    _left: float = attrs.field(default=attrs.Factory(lambda self: self.burst, takes_self=True))
    _at: float = 0.0
    _free: float = 0.0  # when a core is free again

    def answer(self, now: float) -> tuple[bool, float]:
        """Return whether a request is accepted, and how long the answer takes."""
        self._left = min(self.burst, self._left + (now - self._at) * self.rate)
        self._at = now
        if self._left < 1:
            self.refused += 1
            return False, 0.03
        self._left -= 1
        self.answered += 1
        self._free = max(now, self._free) + self.work / self.cores
        return True, 0.03 + self.work + self._free - now


def last_two_labels(name: str) -> str:
    """Return the registered domain, assuming a public suffix of one label."""
    return ".".join(name.split(".")[-2:])


class LetsEncrypt:
    """Rejects orders that exceed a rate limit, and records each rejection."""

    def __init__(self, registered: Callable[[str], str] = last_two_labels) -> None:
        self.refusals: list[str] = []
        self.orders = 0
        self._registered = registered
        self._buckets: dict[tuple[str, object], TokenBucket] = {}
        self._issued: set[frozenset[str]] = set()
        self._shut_out: set[str] = set()

    def new_order(self, names: Collection[str], at: datetime, *, replaces: bool = False) -> None:
        """Accept an order. Raises IssuerRateLimited as the client would, with Retry-After."""
        name_set = frozenset(names)
        paused = sorted(_strip_wildcards(name_set) & self._shut_out)
        if paused:
            self._refuse(
                f"Your account is temporarily prevented from requesting certificates for {', '.join(paused)}.", DAY
            )
        if not replaces:
            self._enforce_limits(name_set, at)
            if name_set not in self._issued:
                self._bucket("orders", "", 300, 3 * HOUR, at).take(at)
        self.orders += 1

    def failed(self, name: str, at: datetime) -> None:
        """Record a failed validation. Too many consecutive failures pause the name until it is unpaused manually."""
        base = name.removeprefix("*.")
        self._bucket("failures", base, 5, HOUR, at).take(at)
        in_a_row = self._bucket("in a row", base, 1152, 1152 * DAY, at)
        if in_a_row.missing(at):
            self._shut_out.add(base)
        in_a_row.take(at)

    def issued(self, names: Collection[str], at: datetime) -> None:
        """Record an issued certificate."""
        name_set = frozenset(names)
        if name_set not in self._issued:
            for domain in {self._registered(name) for name in name_set}:
                self._bucket("domain", domain, 50, 7 * DAY, at).take(at)
        self._bucket("set", name_set, 5, 7 * DAY, at).take(at)
        self._issued.add(name_set)
        for name in _strip_wildcards(name_set):
            self._buckets.pop(("in a row", name), None)

    def _enforce_limits(self, name_set: frozenset[str], at: datetime) -> None:
        if name_set not in self._issued:
            missing = self._bucket("orders", "", 300, 3 * HOUR, at).missing(at)
            if missing:
                self._refuse("too many new orders (300) from this account in the last 3h0m0s", missing)
            for domain in sorted({self._registered(name) for name in name_set}):
                missing = self._bucket("domain", domain, 50, 7 * DAY, at).missing(at)
                if missing:
                    self._refuse(
                        f'too many certificates (50) already issued for "{domain}" in the last 168h0m0s', missing
                    )
        missing = self._bucket("set", name_set, 5, 7 * DAY, at).missing(at)
        if missing:
            self._refuse(
                "too many certificates (5) already issued for this exact set of identifiers in the last 168h0m0s",
                missing,
            )
        for name in sorted(_strip_wildcards(name_set)):
            missing = self._bucket("failures", name, 5, HOUR, at).missing(at)
            if missing:
                self._refuse(f'too many failed authorizations (5) for "{name}" in the last 1h0m0s', missing)

    def _bucket(self, kind: str, about: object, size: int, period: timedelta, at: datetime) -> TokenBucket:
        return self._buckets.setdefault((kind, about), TokenBucket(size, period, at))

    def _refuse(self, detail: str, retry: timedelta) -> None:
        self.refusals.append(detail)
        message = f"{detail}, retry after some time: see https://letsencrypt.org/docs/rate-limits/"
        problem = AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", message, 429)
        raise IssuerRateLimited(message, problem, retry.total_seconds())


def list_excessive_refusals(refusals: Iterable[str]) -> list[str]:
    """Describe each limit for which the CA has refused more than a handful of orders."""
    return [f"{limit} ({count} times)" for limit, count in Counter(refusals).items() if count > MAX_REFUSALS_PER_LIMIT]


def _strip_wildcards(names: Collection[str]) -> set[str]:
    return {name.removeprefix("*.") for name in names}
