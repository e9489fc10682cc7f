"""Tracks the rate limit budgets of each CA, in the shared map so that the next leader continues from there.

A ledger records only what the CA has done: accepted orders, issued certificates, failed validations and refusals. An
order is refused here only for a limit that an operator has configured, or until the retry time that the CA has given
for the same set of names.

The map lasts as long as any node runs. After all nodes have stopped, budgets start full.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime, timedelta

import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from acme_manager.common.config.model import Config
from acme_manager.common.errors import (
    AcmeManagerError,
    BudgetSpent,
    CertificateRejected,
    IssuanceFailed,
    IssuerRateLimited,
    Unavailable,
)
from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.limits import ca_budget as budget
from acme_manager.domain.limits.ca_budget import (
    ACCOUNT_BUCKET,
    BudgetLedger,
    Pacing,
    PlannedOrder,
    RateLimitBucket,
    get_pause_end,
    infer_exhausted_buckets,
    list_failed_identifiers,
)
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS, CaRateLimits, RateLimitKind
from acme_manager.domain.orders.causes import DUPLICATE_LIMIT, is_paused_names_problem
from acme_manager.domain.times import format_utc_time
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.tables import SharedMapRecords

_log = structlog.get_logger(__name__)

_MAX_ENTRIES_PER_ISSUER = 20_000  # beyond that, the least relevant are dropped
_FEW_DUPLICATES = 2  # one for the order, and one for an emergency
_SWEEP_INTERVAL = timedelta(minutes=1)
_DEFAULT_PAUSE_SECONDS = 900.0  # if the CA sends no Retry-After; delays only scheduled work


class CaRateLimitBudgets:
    """Keeps one ledger of rate limit usage for each issuer. Any node may read them; only the leader spends."""

    def __init__(self, settings: Settings, shared: SharedMap, clock: Clock) -> None:
        self.settings = settings
        self._clock = clock
        self._entries = SharedMapRecords(shared, "budget/", _decode_timestamp, lambda at: at.isoformat().encode())
        self._ledgers: dict[str, dict[str, datetime]] = {}
        # The tokens that this node's orders in progress will need: by certificate key, and their sums by issuer.
        self._reservations: dict[str, tuple[str, Sequence[RateLimitBucket]]] = {}
        self._reserved_tokens = defaultdict[str, Counter[RateLimitBucket]](Counter)
        self._last_sweep_at = datetime.min.replace(tzinfo=UTC)

    def subscribed(self) -> AbstractContextManager[None]:
        """Keep the ledgers up to date while the block runs."""
        return self._entries.watch_changes(self._on_entry_changed)

    def reconfigure(self, new_config: Config) -> None:
        """Clear the ledger of each issuer whose name now refers to a different CA."""
        for name, config in self.settings.issuers.items():
            if name in new_config.issuers and new_config.issuers[name].ca_dir_url != config.ca_dir_url:
                self._write_if_leader(name, dict.fromkeys(self.get_ledger(name)))

    def now(self) -> datetime:
        """Return the current time of the clock that the budgets use."""
        return self._clock.now()

    def list_issuer_names(self) -> list[str]:
        """Return the names of the issuers that have a budget, which are all configured issuers."""
        return list(self.settings.issuers)

    def get_limits(self, issuer: str) -> CaRateLimits:
        """Return an issuer's rate limits; no limits if it is no longer configured."""
        config = self.settings.issuers.get(issuer)
        return RATE_LIMIT_PRESETS["none"] if config is None else config.limits

    def get_ledger(self, issuer: str) -> budget.BudgetLedger:
        """Return a view of an issuer's recorded usage and pauses."""
        return self._ledgers.get(issuer, {})

    def forecast_delay(self, issuer: str, order: PlannedOrder) -> tuple[float, str]:
        """Return the seconds until an order fits all limits, and the limit that delays it; 0.0 and "" if none does.

        The result includes estimates. Use it to warn and to pace scheduled work, but never to refuse an order.
        """
        return self._compute_delay(issuer, order, Pacing.SCHEDULED)

    def urgent_delay(self, issuer: str, order: PlannedOrder) -> tuple[float, str]:
        """Like `forecast_delay`, but without estimates. Use the result to pace urgent automatic renewals."""
        return self._compute_delay(issuer, order, Pacing.URGENT)

    def enforced_delay(self, issuer: str, order: PlannedOrder) -> tuple[float, str]:
        """Like `forecast_delay`, but only for configured limits, and for the CA's retry time for the same names."""
        return self._compute_delay(issuer, order, Pacing.REQUESTED)

    def _compute_delay(self, issuer: str, order: PlannedOrder, pacing: Pacing) -> tuple[float, str]:
        delay, reason = budget.compute_order_delay(
            self.get_limits(issuer),
            self.get_ledger(issuer),
            order,
            self._clock.now(),
            self._reserved_tokens.get(issuer),
            pacing=pacing,
        )
        return delay.total_seconds(), reason

    def format_wait_end(self, seconds: float) -> str:
        """Format the absolute time at which a wait ends, since the message may be read days later."""
        return format_utc_time(self._clock.now() + timedelta(seconds=seconds + 60))

    def reserve(self, key: str, issuer: str, order: PlannedOrder) -> None:
        """Reserve the tokens for a certificate's order until `release`, so that concurrent orders don't share them."""
        self._reserve_buckets(key, issuer, budget.list_charged_buckets(self.get_limits(issuer), order))

    def _reserve_buckets(self, key: str, issuer: str, buckets: Sequence[RateLimitBucket]) -> None:
        self.release(key)
        self._reservations[key] = (issuer, buckets)
        self._reserved_tokens[issuer].update(buckets)

    def release(self, key: str) -> None:
        """End the reservation for a certificate's order, if there is one."""
        if key not in self._reservations:
            return
        issuer, buckets = self._reservations.pop(key)
        tokens = self._reserved_tokens[issuer]
        for bucket in buckets:
            tokens[bucket] -= 1
            if not tokens[bucket]:
                del tokens[bucket]

    @contextmanager
    def tracking_order(
        self, key: str, issuer: str, order: PlannedOrder, *, resumed: bool = False
    ) -> Iterator[Callable[[], None]]:
        """Record the outcome of a certificate's order, which is placed or resumed, and completed, inside this block.

        Yields a function to call whenever the CA has accepted a new order. Raises BudgetSpent before the block starts
        if a new order has an `enforced_delay`.
        """
        self.release(key)
        if not resumed:
            self._raise_if_delayed(issuer, order)
        buckets = budget.list_charged_buckets(self.get_limits(issuer), order)
        certificate_buckets = [bucket for bucket in buckets if bucket != ACCOUNT_BUCKET]

        def record_accepted_order() -> None:
            self._reserve_buckets(key, issuer, certificate_buckets)
            if ACCOUNT_BUCKET in buckets:
                self._spend(issuer, [ACCOUNT_BUCKET])

        self._reserve_buckets(key, issuer, certificate_buckets if resumed else buckets)
        try:
            yield record_accepted_order
        except CertificateRejected:  # the CA has issued the certificate
            self._spend(issuer, certificate_buckets)
            raise
        except AcmeManagerError as error:
            self.record_failure(issuer, order.identifiers, error)
            raise
        finally:
            self.release(key)
        self._spend(issuer, certificate_buckets)
        self.record_success(issuer, order.identifiers)

    def _raise_if_delayed(self, issuer: str, order: PlannedOrder) -> None:
        seconds, reason = self.enforced_delay(issuer, order)
        if not seconds:
            return
        paused_set = self._get_paused_buckets(issuer, order).get(RateLimitKind.SET)
        if paused_set is not None:
            reason = paused_set.describe_pause()
        else:
            reason = f"it would exceed a configured rate limit: {reason} (issuer.{issuer}.limits)"
        error = BudgetSpent(
            f"rate limited until {self.format_wait_end(seconds)}: issuer '{issuer}': the order was not sent "
            f"because {reason}. Retry after that time, or use another issuer",
            retry_after=seconds,
        )
        if self.is_at_duplicate_limit(issuer, order):
            error.runbook_key = DUPLICATE_LIMIT
        raise error

    def is_at_duplicate_limit(self, issuer: str, order: PlannedOrder) -> bool:
        """Return True if a CA that limits duplicate certificates has refused only this exact set of names."""
        limit = self.get_limits(issuer).certificates_per_set
        return limit is not None and self._get_paused_buckets(issuer, order).keys() == {RateLimitKind.SET}

    def describe_near_duplicate_limit(self, issuer: str, identifiers: Iterable[Identifier]) -> str:
        """Return a warning if one more order leaves little of the CA's limit for exactly these names; else empty."""
        limit = self.get_limits(issuer).certificates_per_set
        if limit is None:
            return ""
        now = self._clock.now()
        (bucket,) = budget.iter_buckets_for_names(RateLimitKind.SET, identifiers)
        available = limit.count_available_tokens(self.get_ledger(issuer).get(bucket.key, now), now)
        if available > _FEW_DUPLICATES or available == limit.count:
            return ""
        return (
            f"The CA's limit of {bucket.describe_limit(limit)} is near: this server has ordered "
            f"{limit.count - available} of them."
        )

    def _get_paused_buckets(self, issuer: str, order: PlannedOrder) -> Mapping[RateLimitKind, RateLimitBucket]:
        buckets = budget.list_paused_buckets(self.get_limits(issuer), self.get_ledger(issuer), order, self._clock.now())
        return {bucket.kind: bucket for bucket in buckets}

    def _spend(self, issuer: str, buckets: Iterable[RateLimitBucket]) -> None:
        changes = budget.draw_from_buckets(self.get_limits(issuer), self.get_ledger(issuer), buckets, self._clock.now())
        self._write_if_leader(issuer, changes)

    def record_success(self, issuer: str, identifiers: Iterable[Identifier]) -> None:
        """Record that all of these names have been validated, which ends their series of consecutive failures."""
        cleared_keys = budget.list_keys_reset_by_validation(self.get_ledger(issuer), identifiers)
        self._write_if_leader(issuer, dict.fromkeys(cleared_keys))

    def record_failure(self, issuer: str, identifiers: Iterable[Identifier], error: AcmeManagerError) -> None:
        """Record a CA's rejection of an order: how long to pause orders, and which names failed validation."""
        names = tuple(identifiers)
        now = self._clock.now()
        ledger = self.get_ledger(issuer)
        if isinstance(error, BudgetSpent) or not isinstance(error, IssuanceFailed):
            return  # the CA was not asked, or did not answer
        if is_paused_names_problem(error.problem):  # waiting does not help: a user has to unpause them
            self.record_success(issuer, names)
            return
        if isinstance(error, IssuerRateLimited):
            estimated = error.retry_after is None
            seconds = min(
                _DEFAULT_PAUSE_SECONDS if error.retry_after is None else error.retry_after, budget.MAX_CA_PAUSE_SECONDS
            )
            error.retry_after = seconds  # paces the caller's automatic retries
            if not estimated:
                error.args = (f"rate limited until {self.format_wait_end(seconds)}: {error}", *error.args[1:])
            buckets = infer_exhausted_buckets(error.problem, names)
            affected = ", ".join(bucket.about for bucket in buckets) or "new orders"
            _log.warning(
                "rate limited by the CA; affected orders are paused until the limit resets. To issue sooner, use "
                "another issuer",
                issuer=issuer,
                about=affected,
                error=str(error),
                alerted_as="rate_limit",
            )
            if not estimated:
                buckets.extend(budget.iter_buckets_for_names(RateLimitKind.SET, names))
            self._write_if_leader(issuer, budget.record_ca_pause(buckets, seconds, now, estimated=estimated))
        elif error.problem is not None:
            failed = list_failed_identifiers(error.problem, names)
            self._write_if_leader(
                issuer, budget.charge_failed_validations(self.get_limits(issuer), ledger, failed, now)
            )

    def _write_if_leader(self, issuer: str, changes: Mapping[str, datetime | None]) -> None:
        """Write ledger changes. Losing the leadership is only logged, since the order's result must be reported."""
        try:
            self._prune_ledgers(self._clock.now())
            self._write_ledger_changes(issuer, changes)
        except Unavailable as error:
            _log.info(
                "the usage of the CA's rate limits was not recorded because this node is no longer the leader. No "
                "action is needed",
                issuer=issuer,
                error=str(error),
            )

    def _write_ledger_changes(self, issuer: str, changes: Mapping[str, datetime | None]) -> None:
        for key, at in changes.items():
            if at is None:
                self._entries.remove(f"{issuer}/{key}")
            else:
                self._entries.put(f"{issuer}/{key}", at)

    def _prune_ledgers(self, now: datetime) -> None:
        """Drop entries that have expired or exceed the maximum, and issuers that are no longer configured."""
        if abs(now - self._last_sweep_at) < _SWEEP_INTERVAL:
            return
        self._last_sweep_at = now
        passed = self._clock.certainly_passed_time()
        for issuer, ledger in tuple(self._ledgers.items()):
            is_configured = issuer in self.settings.issuers
            self._write_ledger_changes(
                issuer, dict.fromkeys(budget.list_expired_ledger_keys(ledger, passed) if is_configured else [*ledger])
            )
            if len(ledger) > _MAX_ENTRIES_PER_ISSUER:
                least_relevant = heapq.nsmallest(
                    len(ledger) - _MAX_ENTRIES_PER_ISSUER, ledger, key=lambda key: (_entry_priority(key), ledger[key])
                )
                self._write_ledger_changes(issuer, dict.fromkeys(least_relevant))
                _log.info(
                    "too many rate limit counters for this CA; the least used counters were dropped. No action is "
                    "needed",
                    issuer=issuer,
                    forgotten=len(least_relevant),
                )

    def _on_entry_changed(self, key: str, at: datetime | None) -> None:
        issuer, _, ledger_key = key.partition("/")
        ledger = self._ledgers.setdefault(issuer, {})
        if at is not None:
            ledger[ledger_key] = at
            return
        ledger.pop(ledger_key, None)
        if not ledger:
            del self._ledgers[issuer]


def _decode_timestamp(_key: str, value: bytes) -> datetime:
    at = datetime.fromisoformat(value.decode())
    return at if at.tzinfo else at.replace(tzinfo=UTC)


def _entry_priority(key: str) -> int:
    """Rank an entry for eviction: a name set's bucket affects one certificate, the account's and pauses affect many."""
    if key.startswith(f"{RateLimitKind.SET}/"):
        return 0
    return 2 if key == ACCOUNT_BUCKET.key or budget.is_pause_entry(key) else 1


_LOW_BUCKET_FRACTION = 0.2  # a bucket is shown when no more than this share is left
_NEVER = datetime.max.replace(tzinfo=UTC)
_MAX_REPORTED_ENTRIES = 100  # of buckets (emptiest first), and of pauses


class Level(msgspec.Struct, frozen=True, kw_only=True):
    """One bucket. `next_free` is when the next token becomes available, None if one is available now."""

    kind: RateLimitKind
    about: str  # a domain, a name, or the first of a set of names; empty for the account
    count: int  # tokens in a full bucket
    left: int
    next_free: datetime | None


class Pause(msgspec.Struct, frozen=True, kw_only=True):
    """A pause that the CA itself has asked for."""

    about: str  # as above; empty for the account's new orders
    until: datetime


class IssuerBudget(msgspec.Struct, ProblemFacts, frozen=True, kw_only=True):
    """One CA's limits, the account's bucket and those that are low, and the pauses that the CA has asked for."""

    limits: CaRateLimits
    levels: tuple[Level, ...]
    pauses: tuple[Pause, ...]

    def without_names(self) -> IssuerBudget:
        """Return the part that an owner may see: the account's usage, but no domains, which may be another owner's."""
        return replace(
            self,
            levels=tuple(level for level in self.levels if not level.about),
            pauses=tuple(pause for pause in self.pauses if not pause.about),
        )


def report_issuer_budgets(budgets: CaRateLimitBudgets) -> Mapping[str, IssuerBudget]:
    """Return the budget of each configured issuer, by name."""
    now = budgets.now()
    return {
        name: _summarize_ledger(budgets.get_limits(name), budgets.get_ledger(name), now)
        for name in budgets.list_issuer_names()
    }


def _summarize_ledger(limits: CaRateLimits, ledger: BudgetLedger, now: datetime) -> IssuerBudget:
    """Summarize an issuer's ledger. It may have thousands of entries, few of which are reported."""
    low_threshold = dict[str, datetime]()  # by kind: a bucket that is full again only after this time is low
    for limit_kind in RateLimitKind:
        limit = limits.get_limit(limit_kind)
        if limit is not None:
            low_threshold[limit_kind.value] = now + limit.interval * (
                limit.count - int(limit.count * _LOW_BUCKET_FRACTION) - 1
            )
    latest = _latest_refill_times(limits, now)
    low = list[Level]()
    for key, full_at in ledger.items():
        kind = key.partition("/")[0]
        if low_threshold.get(kind, _NEVER) < full_at <= latest[kind]:
            bucket = RateLimitBucket.from_key(key)
            if bucket and bucket.about:
                low.append(_compute_bucket_level(bucket, limits, ledger, now))
    pauses = set[Pause]()  # a name, and the set of only that name, are shown once
    for key in ledger:
        paused_bucket = RateLimitBucket.from_pause_key(key)
        if paused_bucket is not None:
            until = get_pause_end(ledger, paused_bucket, now)
            if until > now:
                pauses.add(Pause(about=paused_bucket.display_name, until=until))
    return IssuerBudget(
        limits=limits,
        levels=(
            *(
                [_compute_bucket_level(ACCOUNT_BUCKET, limits, ledger, now)]
                if limits.get_limit(ACCOUNT_BUCKET.kind)
                else []
            ),
            *sorted(low, key=lambda level: (level.left / level.count, level.kind, level.about))[:_MAX_REPORTED_ENTRIES],
        ),
        pauses=tuple(sorted(pauses, key=lambda pause: (pause.about, pause.until))[:_MAX_REPORTED_ENTRIES]),
    )


def _latest_refill_times(limits: CaRateLimits, now: datetime) -> Mapping[str, datetime]:
    """Return when buckets of each kind are full again at the latest, unless a clock was ahead."""
    return {
        kind.value: limit.compute_latest_plausible_full_time(now)
        for kind in RateLimitKind
        if (limit := limits.get_limit(kind)) is not None
    }


def _compute_bucket_level(bucket: RateLimitBucket, limits: CaRateLimits, ledger: BudgetLedger, now: datetime) -> Level:
    limit = limits.get_limit(bucket.kind)
    full_at = ledger.get(bucket.key, now)
    assert limit is not None
    wait = limit.compute_wait_for_tokens(full_at, now)
    return Level(
        kind=bucket.kind,
        about=bucket.display_name,
        count=limit.count,
        left=limit.count_available_tokens(full_at, now),
        next_free=now + wait if wait else None,
    )


class BudgetCollector(Collector):
    """Exports the CA budgets as metrics. Reads the shared map on each scrape, so they are right on every node."""

    def __init__(self, budgets: CaRateLimitBudgets) -> None:
        self._budgets = budgets

    def describe(self) -> Iterable[Metric]:
        """Return nothing: a description would require collecting before there is anything to collect."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the remaining budget and the pause of each issuer."""
        remaining = GaugeMetricFamily(
            f"{METRIC_PREFIX}_issuer_budget_remaining",
            "Remaining capacity of a CA's rate limit; for limits per name or domain, the lowest remaining capacity",
            labels=["issuer", "limit"],
        )
        paused = GaugeMetricFamily(
            f"{METRIC_PREFIX}_issuer_paused_until_timestamp_seconds",
            "Unix time until which orders at the CA are paused because of a rate limit error; 0 if orders are not "
            "paused",
            labels=["issuer"],
        )
        now = self._budgets.now()
        for name in self._budgets.list_issuer_names():
            limits = self._budgets.get_limits(name)
            ledger = self._budgets.get_ledger(name)
            last_refill = dict[str, datetime]()
            latest = _latest_refill_times(limits, now)
            for key, full_at in ledger.items():  # the emptiest bucket of each kind is full again last
                kind = key.partition("/")[0]
                if full_at <= latest.get(kind, now):
                    last_refill[kind] = max(last_refill.get(kind, now), full_at)
            for limit_kind in RateLimitKind:
                limit = limits.get_limit(limit_kind)
                if limit is not None:
                    remaining.add_metric(
                        [name, limit_kind], limit.count_available_tokens(last_refill.get(limit_kind, now), now)
                    )
            until = get_pause_end(ledger, ACCOUNT_BUCKET, now)
            paused.add_metric([name], until.timestamp() if until > now else 0)
        yield remaining
        yield paused
