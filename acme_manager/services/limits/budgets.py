"""Budgets for orders at each CA, kept in the shared map so that the next leader continues from there.

The map lasts as long as any node runs. After all nodes have stopped, budgets start full. If a CA disagrees, it says so
once: its `Retry-After` takes precedence over everything else.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime, timedelta

import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from acme_manager.config.model import Config
from acme_manager.domain import budget
from acme_manager.domain.budget import ACCOUNT, Bucket, Ledger, WantedOrder, blamed, failed_names, paused_until
from acme_manager.domain.causes import paused_names
from acme_manager.domain.names import Identifier
from acme_manager.domain.rate_limits import PRESETS, LimitKind, Limits
from acme_manager.errors import AcmeManagerError, BudgetSpent, IssuanceFailed, IssuerRateLimited, Unavailable
from acme_manager.observability.metrics import PREFIX
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.services.settings import Settings
from acme_manager.services.state.tables import Entries

_log = structlog.get_logger(__name__)

_MOST = 20_000  # entries per issuer; beyond that, the least relevant are dropped
_SWEEP_EVERY = timedelta(minutes=1)
_UNSAID = 900.0  # seconds: a pause if the CA gives no length


class Budgets:
    """One ledger per issuer. Any node may read them; only the leader spends."""

    def __init__(self, settings: Settings, shared: SharedMap, clock: Clock) -> None:
        self.settings = settings
        self._clock = clock
        self._entries = Entries(shared, "budget/", _read_time, lambda at: at.isoformat().encode())
        self._ledgers: dict[str, dict[str, datetime]] = {}
        self._swept = datetime.min.replace(tzinfo=UTC)

    def following(self) -> AbstractContextManager[None]:
        """Keep the ledgers up to date while the block runs."""
        return self._entries.watched_by(self._changed)

    def go_by(self, new: Config) -> None:
        """Forget what CAs have said that others take the place of, under the same names."""
        for name, one in self.settings.issuers.items():
            if name in new.issuers and new.issuers[name].ca_dir_url != one.ca_dir_url:
                self._as_leader(name, dict.fromkeys(self.ledger(name)))

    def now(self) -> datetime:
        """Return the time that `wait` would count from."""
        return self._clock.now()

    def limits(self, issuer: str) -> Limits:
        """Return what that CA allows: everything, if it is no longer configured."""
        config = self.settings.issuers.get(issuer)
        return PRESETS["none"] if config is None else config.limits

    def ledger(self, issuer: str) -> budget.Ledger:
        """Return what is known about that CA, as a view."""
        return self._ledgers.get(issuer, {})

    def wait(self, issuer: str, wanted: WantedOrder) -> tuple[float, str]:
        """Return the seconds until there is room for an order, and which limit delays it; 0.0 and "" if none does."""
        needed, reason = budget.wait(self.limits(issuer), self.ledger(issuer), wanted, self._clock.now())
        return needed.total_seconds(), reason

    def end_of(self, seconds: float) -> str:
        """Return when a wait from now on is over, for people who may read it days later."""
        return f"{self._clock.now() + timedelta(seconds=seconds + 60):%Y-%m-%d %H:%M} UTC"

    def spend(self, issuer: str, wanted: WantedOrder) -> None:
        """Record an order that is about to be placed. Raises NotLeader, NoQuorum."""
        at = self._clock.now()
        self._sweep(at)
        self._write(issuer, budget.spend(self.limits(issuer), self.ledger(issuer), wanted, at))

    def admit(self, issuer: str, wanted: WantedOrder) -> None:
        """Spend what an order needs, or raise BudgetSpent with the seconds until it is within the rate limits."""
        seconds, reason = self.wait(issuer, wanted)
        if seconds:
            raise BudgetSpent(
                f"rate limited until {self.end_of(seconds)}: issuer '{issuer}': the order was not sent because it "
                f"would exceed the CA's rate limit: {reason} (issuer.{issuer}.limits). Retry after that time, or use "
                "another issuer",
                retry_after=seconds,
            )
        self.spend(issuer, wanted)

    @contextmanager
    def ordering(self, issuer: str, wanted: WantedOrder, *, resumed: bool = False) -> Iterator[None]:
        """Place an order, or resume one, and complete it inside this block.

        Raises BudgetSpent before the block starts. If the order fails, what it took from the limits on certificates is
        given back, and what the CA says about it applies to later orders.
        """
        began = self._clock.now()
        taken = budget.refundable(self.limits(issuer), self.ledger(issuer), wanted, began)
        if not resumed:
            self.admit(issuer, wanted)
        try:
            yield
        except Unavailable:
            raise  # the order may still succeed
        except AcmeManagerError as error:
            given_back = budget.refund(self.limits(issuer), self.ledger(issuer), taken, began, self._clock.now())
            self._as_leader(issuer, given_back)
            self.refused(issuer, wanted.identifiers, error)
            raise
        self.issued(issuer, wanted.identifiers)

    def issued(self, issuer: str, identifiers: Iterable[Identifier]) -> None:
        """Record that all of these names have been validated, which ends their series of consecutive failures."""
        forgotten = budget.succeed(self.ledger(issuer), identifiers)
        self._as_leader(issuer, dict.fromkeys(forgotten))

    def refused(self, issuer: str, identifiers: Iterable[Identifier], error: AcmeManagerError) -> None:
        """Learn from a CA's answer to an order: how long to leave it alone, and which names failed validation."""
        names = tuple(identifiers)
        at = self._clock.now()
        ledger = self.ledger(issuer)
        if isinstance(error, BudgetSpent) or not isinstance(error, IssuanceFailed):
            return  # the CA was not asked, or did not answer
        if paused_names(error.problem):  # waiting does not help: once a person has unpaused them, they can be ordered
            self.issued(issuer, names)
            return
        if isinstance(error, IssuerRateLimited) and error.problem is None and error.retry_after is None:
            return  # what is in front of the CA wants fewer requests, not fewer orders (issuance/rate_limiter.py)
        if isinstance(error, IssuerRateLimited):
            seconds = min(_UNSAID if error.retry_after is None else error.retry_after, budget.LONGEST_PAUSE)
            error.retry_after = seconds  # for who has asked: until then, they would get the same answer
            error.args = (f"rate limited until {self.end_of(seconds)}: {error}", *error.args[1:])
            buckets = blamed(error.problem, names)
            about = ", ".join(bucket.about for bucket in buckets) or "all orders"
            _log.warning(
                "rate limited by the CA; affected orders are paused until the limit resets. To issue sooner, use "
                "another issuer",
                issuer=issuer,
                about=about,
                error=str(error),
                told="rate_limit",
            )
            self._as_leader(issuer, budget.pause(buckets, seconds, at))
        elif error.problem is not None:
            failed = failed_names(error.problem, names)
            self._as_leader(issuer, budget.fail(self.limits(issuer), ledger, failed, at))

    def _as_leader(self, issuer: str, changes: Mapping[str, datetime | None]) -> None:
        """Write what an order has taught us. Losing leadership is only logged: the order's result must be reported."""
        try:
            self._write(issuer, changes)
        except Unavailable as error:
            _log.info(
                "the usage of the CA's rate limits was not recorded because this node is no longer the leader. No "
                "action is needed",
                issuer=issuer,
                error=str(error),
            )

    def _write(self, issuer: str, changes: Mapping[str, datetime | None]) -> None:
        for key, at in changes.items():
            if at is None:
                self._entries.remove(f"{issuer}/{key}")
            else:
                self._entries.put(f"{issuer}/{key}", at)

    def _sweep(self, at: datetime) -> None:
        """Drop entries that have expired or exceed the maximum, and issuers that are no longer configured."""
        if abs(at - self._swept) < _SWEEP_EVERY:
            return
        self._swept, passed = at, self._clock.passed()
        for issuer, ledger in tuple(self._ledgers.items()):
            known = issuer in self.settings.issuers
            self._write(issuer, dict.fromkeys(budget.outdated(ledger, passed) if known else [*ledger]))
            if len(ledger) > _MOST:
                least = heapq.nsmallest(len(ledger) - _MOST, ledger, key=lambda key: (_relevance(key), ledger[key]))
                self._write(issuer, dict.fromkeys(least))
                _log.info(
                    "too many rate limit counters for this CA; the least used counters were dropped. No action is "
                    "needed",
                    issuer=issuer,
                    forgotten=len(least),
                )

    def _changed(self, key: str, at: datetime | None) -> None:
        issuer, _, inner = key.partition("/")
        ledger = self._ledgers.setdefault(issuer, {})
        if at is not None:
            ledger[inner] = at
            return
        ledger.pop(inner, None)
        if not ledger:
            del self._ledgers[issuer]


def _read_time(_key: str, value: bytes) -> datetime:
    at = datetime.fromisoformat(value.decode())
    return at if at.tzinfo else at.replace(tzinfo=UTC)


def _relevance(key: str) -> int:
    """Return how much depends on an entry: on a set's bucket one certificate, on the account's and on pauses many."""
    if key.startswith(f"{LimitKind.SET}/"):
        return 0
    return 2 if key == ACCOUNT.key or Bucket.of_pause(key) else 1


_LOW = 0.2  # a bucket is shown when no more than this share is left
_NEVER = datetime.max.replace(tzinfo=UTC)
_SHOWN = 100  # maximum number of buckets shown, emptiest first, and of pauses


class Level(msgspec.Struct, frozen=True, kw_only=True):
    """One bucket. `next_free` is when the next token becomes available, None if one is available now."""

    kind: LimitKind
    about: str  # a domain, a name, or the first of a set of names; empty for the account
    count: int  # tokens in a full bucket
    left: int
    next_free: datetime | None


class Pause(msgspec.Struct, frozen=True, kw_only=True):
    """A pause that the CA itself has asked for."""

    about: str  # as above; empty for all orders
    until: datetime


class IssuerBudget(msgspec.Struct, frozen=True, kw_only=True):
    """One CA's limits, the account's bucket and those that are low, and the pauses that the CA has asked for."""

    limits: Limits
    levels: tuple[Level, ...]
    pauses: tuple[Pause, ...]

    def without_names(self) -> IssuerBudget:
        """Return what an owner may see: the account's figures, but no domains, which may be another owner's."""
        return replace(
            self,
            levels=tuple(level for level in self.levels if not level.about),
            pauses=tuple(pause for pause in self.pauses if not pause.about),
        )


def report(budgets: Budgets) -> Mapping[str, IssuerBudget]:
    """Return the budget of each configured issuer, by name."""
    at = budgets.now()
    return {name: _budget(budgets.limits(name), budgets.ledger(name), at) for name in budgets.settings.issuers}


def _budget(limits: Limits, ledger: Ledger, at: datetime) -> IssuerBudget:
    """A ledger may have thousands of entries, few of which are shown."""
    low_from = {
        kind.value: at + limit.interval * (limit.count - int(limit.count * _LOW) - 1)
        for kind in LimitKind
        if (limit := limits.of(kind)) is not None
    }
    latest = _latest(limits, at)
    low = [
        _level(bucket, limits, ledger, at)
        for key, full_at in ledger.items()
        if low_from.get(kind := key.partition("/")[0], _NEVER) < full_at <= latest[kind]
        and (bucket := Bucket.of(key))
        and bucket.about
    ]
    pauses = [
        Pause(about=bucket.shown, until=until)
        for key in ledger
        if (bucket := Bucket.of_pause(key)) is not None and (until := paused_until(ledger, bucket, at)) > at
    ]
    return IssuerBudget(
        limits=limits,
        levels=(
            *([_level(ACCOUNT, limits, ledger, at)] if limits.of(ACCOUNT.kind) else []),
            *sorted(low, key=lambda one: (one.left / one.count, one.kind, one.about))[:_SHOWN],
        ),
        pauses=tuple(sorted(pauses, key=lambda one: (one.about, one.until))[:_SHOWN]),
    )


def _latest(limits: Limits, at: datetime) -> Mapping[str, datetime]:
    """Return when buckets of each kind are full again at the latest, unless a clock was ahead."""
    return {kind.value: limit.latest(at) for kind in LimitKind if (limit := limits.of(kind)) is not None}


def _level(bucket: Bucket, limits: Limits, ledger: Ledger, at: datetime) -> Level:
    limit = limits.of(bucket.kind)
    full_at = ledger.get(bucket.key, at)
    assert limit is not None
    wait = limit.wait(full_at, at)
    return Level(
        kind=bucket.kind,
        about=bucket.shown,
        count=limit.count,
        left=limit.left(full_at, at),
        next_free=at + wait if wait else None,
    )


class BudgetCollector(Collector):
    """Reads the shared map on each scrape, so that the figures are right on every node."""

    def __init__(self, budgets: Budgets) -> None:
        self._budgets = budgets

    def describe(self) -> Iterable[Metric]:
        """Return nothing: a description would require collecting before there is anything to collect."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield what is left now."""
        remaining = GaugeMetricFamily(
            f"{PREFIX}_issuer_budget_remaining",
            "Remaining capacity of a CA's rate limit; for limits per name or domain, the lowest remaining capacity",
            labels=["issuer", "limit"],
        )
        paused = GaugeMetricFamily(
            f"{PREFIX}_issuer_paused_until_timestamp_seconds",
            "Unix time until which orders at the CA are paused because of a rate limit error; 0 if orders are not "
            "paused",
            labels=["issuer"],
        )
        at = self._budgets.now()
        for name in self._budgets.settings.issuers:
            limits = self._budgets.limits(name)
            ledger = self._budgets.ledger(name)
            last = dict[str, datetime]()
            latest = _latest(limits, at)
            for key, full_at in ledger.items():  # the emptiest bucket of each kind is full again last
                kind = key.partition("/")[0]
                if full_at <= latest.get(kind, at):
                    last[kind] = max(last.get(kind, at), full_at)
            for limited in LimitKind:
                if (limit := limits.of(limited)) is not None:
                    remaining.add_metric([name, limited], limit.left(last.get(limited, at), at))
            until = paused_until(ledger, ACCOUNT, at)
            paused.add_metric([name], until.timestamp() if until > at else 0)
        yield remaining
        yield paused
