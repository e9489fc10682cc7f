"""Tracks the rate limit budgets of each CA, in the shared map so that the next leader continues from there.

The map lasts as long as any node runs. After all nodes have stopped, budgets start full. If a CA disagrees, it rejects
one order: its `Retry-After` takes precedence over everything else.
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

_MOST = 20_000  # beyond that, the least relevant are dropped
_SWEEP_EVERY = timedelta(minutes=1)
_UNSAID = 900.0  # if the CA sends no Retry-After


class Budgets:
    """Keeps one ledger of rate limit usage for each issuer. Any node may read them; only the leader spends."""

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
        """Clear the ledger of each issuer whose name now refers to a different CA."""
        for name, config in self.settings.issuers.items():
            if name in new.issuers and new.issuers[name].ca_dir_url != config.ca_dir_url:
                self._as_leader(name, dict.fromkeys(self.ledger(name)))

    def now(self) -> datetime:
        """Return the current time of the clock that the budgets use."""
        return self._clock.now()

    def limits(self, issuer: str) -> Limits:
        """Return an issuer's rate limits; no limits if it is no longer configured."""
        config = self.settings.issuers.get(issuer)
        return PRESETS["none"] if config is None else config.limits

    def ledger(self, issuer: str) -> budget.Ledger:
        """Return a view of an issuer's recorded usage and pauses."""
        return self._ledgers.get(issuer, {})

    def wait(self, issuer: str, wanted: WantedOrder) -> tuple[float, str]:
        """Return the seconds until an order fits the limits, and the limit that delays it; 0.0 and "" if none does."""
        delay, reason = budget.wait(self.limits(issuer), self.ledger(issuer), wanted, self._clock.now())
        return delay.total_seconds(), reason

    def end_of(self, seconds: float) -> str:
        """Format the absolute time at which a wait ends, since the message may be read days later."""
        return f"{self._clock.now() + timedelta(seconds=seconds + 60):%Y-%m-%d %H:%M} UTC"

    def spend(self, issuer: str, wanted: WantedOrder) -> None:
        """Record an order that is about to be placed. Raises NotLeader, NoQuorum."""
        now = self._clock.now()
        self._sweep(now)
        self._write(issuer, budget.spend(self.limits(issuer), self.ledger(issuer), wanted, now))

    def admit(self, issuer: str, wanted: WantedOrder) -> None:
        """Spend an order's budget, or raise BudgetSpent with the seconds until it is within the rate limits."""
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
        """Account for an order that is placed or resumed, and completed, inside this block.

        Raises BudgetSpent before the block starts. If the order fails, its charge against the certificate limits is
        refunded, and the CA's error is applied to later orders.
        """
        started_at = self._clock.now()
        refundable = budget.refundable(self.limits(issuer), self.ledger(issuer), wanted, started_at)
        if not resumed:
            self.admit(issuer, wanted)
        try:
            yield
        except Unavailable:
            raise  # the order may still succeed
        except AcmeManagerError as error:
            refund = budget.refund(self.limits(issuer), self.ledger(issuer), refundable, started_at, self._clock.now())
            self._as_leader(issuer, refund)
            self.refused(issuer, wanted.identifiers, error)
            raise
        self.issued(issuer, wanted.identifiers)

    def issued(self, issuer: str, identifiers: Iterable[Identifier]) -> None:
        """Record that all of these names have been validated, which ends their series of consecutive failures."""
        cleared_keys = budget.succeed(self.ledger(issuer), identifiers)
        self._as_leader(issuer, dict.fromkeys(cleared_keys))

    def refused(self, issuer: str, identifiers: Iterable[Identifier], error: AcmeManagerError) -> None:
        """Record a CA's rejection of an order: how long to pause orders, and which names failed validation."""
        names = tuple(identifiers)
        now = self._clock.now()
        ledger = self.ledger(issuer)
        if isinstance(error, BudgetSpent) or not isinstance(error, IssuanceFailed):
            return  # the CA was not asked, or did not answer
        if paused_names(error.problem):  # waiting does not help: a user has to unpause them
            self.issued(issuer, names)
            return
        if isinstance(error, IssuerRateLimited) and error.problem is None and error.retry_after is None:
            return  # a proxy before the CA limits requests, not orders (issuance/rate_limiter.py)
        if isinstance(error, IssuerRateLimited):
            seconds = min(_UNSAID if error.retry_after is None else error.retry_after, budget.LONGEST_PAUSE)
            error.retry_after = seconds  # for the caller: an earlier retry would get the same error
            error.args = (f"rate limited until {self.end_of(seconds)}: {error}", *error.args[1:])
            buckets = blamed(error.problem, names)
            affected = ", ".join(bucket.about for bucket in buckets) or "all orders"
            _log.warning(
                "rate limited by the CA; affected orders are paused until the limit resets. To issue sooner, use "
                "another issuer",
                issuer=issuer,
                about=affected,
                error=str(error),
                told="rate_limit",
            )
            self._as_leader(issuer, budget.pause(buckets, seconds, now))
        elif error.problem is not None:
            failed = failed_names(error.problem, names)
            self._as_leader(issuer, budget.fail(self.limits(issuer), ledger, failed, now))

    def _as_leader(self, issuer: str, changes: Mapping[str, datetime | None]) -> None:
        """Write ledger changes. Losing the leadership is only logged, since the order's result must be reported."""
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
        self._swept = at
        passed = self._clock.passed()
        for issuer, ledger in tuple(self._ledgers.items()):
            is_configured = issuer in self.settings.issuers
            self._write(issuer, dict.fromkeys(budget.outdated(ledger, passed) if is_configured else [*ledger]))
            if len(ledger) > _MOST:
                least_relevant = heapq.nsmallest(
                    len(ledger) - _MOST, ledger, key=lambda key: (_relevance(key), ledger[key])
                )
                self._write(issuer, dict.fromkeys(least_relevant))
                _log.info(
                    "too many rate limit counters for this CA; the least used counters were dropped. No action is "
                    "needed",
                    issuer=issuer,
                    forgotten=len(least_relevant),
                )

    def _changed(self, key: str, at: datetime | None) -> None:
        issuer, _, ledger_key = key.partition("/")
        ledger = self._ledgers.setdefault(issuer, {})
        if at is not None:
            ledger[ledger_key] = at
            return
        ledger.pop(ledger_key, None)
        if not ledger:
            del self._ledgers[issuer]


def _read_time(_key: str, value: bytes) -> datetime:
    at = datetime.fromisoformat(value.decode())
    return at if at.tzinfo else at.replace(tzinfo=UTC)


def _relevance(key: str) -> int:
    """Rank an entry for eviction: a name set's bucket affects one certificate, the account's and pauses affect many."""
    if key.startswith(f"{LimitKind.SET}/"):
        return 0
    return 2 if key == ACCOUNT.key or Bucket.of_pause(key) else 1


_LOW = 0.2  # a bucket is shown when no more than this share is left
_NEVER = datetime.max.replace(tzinfo=UTC)
_SHOWN = 100  # of buckets (emptiest first), and of pauses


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
        """Return the part that an owner may see: the account's usage, but no domains, which may be another owner's."""
        return replace(
            self,
            levels=tuple(level for level in self.levels if not level.about),
            pauses=tuple(pause for pause in self.pauses if not pause.about),
        )


def report(budgets: Budgets) -> Mapping[str, IssuerBudget]:
    """Return the budget of each configured issuer, by name."""
    now = budgets.now()
    return {name: _budget(budgets.limits(name), budgets.ledger(name), now) for name in budgets.settings.issuers}


def _budget(limits: Limits, ledger: Ledger, at: datetime) -> IssuerBudget:
    """Summarize an issuer's ledger. It may have thousands of entries, few of which are reported."""
    low_threshold = dict[str, datetime]()  # by kind: a bucket that is full again only after this time is low
    for limit_kind in LimitKind:
        limit = limits.of(limit_kind)
        if limit is not None:
            low_threshold[limit_kind.value] = at + limit.interval * (limit.count - int(limit.count * _LOW) - 1)
    latest = _latest(limits, at)
    low = list[Level]()
    for key, full_at in ledger.items():
        kind = key.partition("/")[0]
        if low_threshold.get(kind, _NEVER) < full_at <= latest[kind]:
            bucket = Bucket.of(key)
            if bucket and bucket.about:
                low.append(_level(bucket, limits, ledger, at))
    pauses = list[Pause]()
    for key in ledger:
        paused_bucket = Bucket.of_pause(key)
        if paused_bucket is not None:
            until = paused_until(ledger, paused_bucket, at)
            if until > at:
                pauses.append(Pause(about=paused_bucket.shown, until=until))
    return IssuerBudget(
        limits=limits,
        levels=(
            *([_level(ACCOUNT, limits, ledger, at)] if limits.of(ACCOUNT.kind) else []),
            *sorted(low, key=lambda level: (level.left / level.count, level.kind, level.about))[:_SHOWN],
        ),
        pauses=tuple(sorted(pauses, key=lambda pause: (pause.about, pause.until))[:_SHOWN]),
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
    """Exports the CA budgets as metrics. Reads the shared map on each scrape, so they are right on every node."""

    def __init__(self, budgets: Budgets) -> None:
        self._budgets = budgets

    def describe(self) -> Iterable[Metric]:
        """Return nothing: a description would require collecting before there is anything to collect."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the remaining budget and the pause of each issuer."""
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
        now = self._budgets.now()
        for name in self._budgets.settings.issuers:
            limits = self._budgets.limits(name)
            ledger = self._budgets.ledger(name)
            last_refill = dict[str, datetime]()
            latest = _latest(limits, now)
            for key, full_at in ledger.items():  # the emptiest bucket of each kind is full again last
                kind = key.partition("/")[0]
                if full_at <= latest.get(kind, now):
                    last_refill[kind] = max(last_refill.get(kind, now), full_at)
            for limit_kind in LimitKind:
                limit = limits.of(limit_kind)
                if limit is not None:
                    remaining.add_metric([name, limit_kind], limit.left(last_refill.get(limit_kind, now), now))
            until = paused_until(ledger, ACCOUNT, now)
            paused.add_metric([name], until.timestamp() if until > now else 0)
        yield remaining
        yield paused
