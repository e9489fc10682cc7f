"""Rate limit budgets: how many orders a CA still accepts under its rate limits (domain/limits/ca_rate_limits.py).

Each token bucket is stored as a single time: when it is full again.
"""

from __future__ import annotations

import enum
import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial

import msgspec

from acme_manager.common.errors import AcmeProblemDocument
from acme_manager.domain.certificates.names import Identifier, get_registered_domain
from acme_manager.domain.clock_skew import is_recorded_in_future, should_wait_until
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, RateLimitKind, RenewalExemption, TokenBucketLimit

# Problem types of a failed validation. `unauthorized` counts only with a name: CAs also use it for untrusted accounts.
_VALIDATION_PROBLEM_CODES = frozenset({"caa", "connection", "dns", "dnssec", "incorrectResponse", "tls"})
_PER_NAME_PROBLEM_CODES = _VALIDATION_PROBLEM_CODES | {"malformed", "unauthorized"}
# prefixes of keys in a BudgetLedger
_PAUSE_KEY_PREFIX = "paused/"
_RECORDED_AT_KEY_PREFIX = "noted/"
_ESTIMATED_KEY_PREFIX = "estimated/"

_CA_PAUSE_REASON = "the CA asked this server to wait before ordering again"
_ESTIMATED_PAUSE_REASON = "the CA recently refused an order because of a rate limit, and gave no retry time"


class RateLimitBucket(msgspec.Struct, frozen=True):
    """A token bucket. `about` is a domain, a set of names or a name, or empty for the account."""

    kind: RateLimitKind
    about: str = ""

    @property
    def key(self) -> str:
        """The bucket's key in a BudgetLedger."""
        return f"{self.kind}/{self.about}"

    @property
    def pause_key(self) -> str:
        """The ledger key of the time until which the CA asked this server to wait."""
        return f"{_PAUSE_KEY_PREFIX}{self.key}"

    @property
    def pause_recorded_key(self) -> str:
        """The ledger key of the time at which the CA asked for the pause."""
        return f"{_RECORDED_AT_KEY_PREFIX}{self.pause_key}"

    @property
    def pause_estimate_key(self) -> str:
        """The ledger key that repeats the end of the pause if this server, and not the CA, has chosen that time."""
        return f"{_ESTIMATED_KEY_PREFIX}{self.pause_key}"

    @property
    def display_name(self) -> str:
        """`about` without the hash that distinguishes sets with the same first name."""
        return self.about.partition(" #")[0]

    @classmethod
    def from_key(cls, key: str) -> RateLimitBucket | None:
        """Return the bucket with this ledger key; None if the key is not a bucket's."""
        kind, _, subject = key.partition("/")
        return cls(RateLimitKind(kind), subject) if kind in set(RateLimitKind) else None

    @classmethod
    def from_pause_key(cls, key: str) -> RateLimitBucket | None:
        """Return the bucket with this pause key; None if the key is not a pause key."""
        return cls.from_key(key.removeprefix(_PAUSE_KEY_PREFIX)) if key.startswith(_PAUSE_KEY_PREFIX) else None

    def describe_pause(self, *, estimated: bool = False) -> str:
        """Describe a pause of the bucket for display."""
        reason = _ESTIMATED_PAUSE_REASON if estimated else _CA_PAUSE_REASON
        return f"{reason} ({self.display_name})" if self.about else reason

    def describe_limit(self, limit: TokenBucketLimit) -> str:
        """Describe the bucket's limit for display."""
        unit, scope = {
            RateLimitKind.ORDERS: ("new orders", "for this account"),
            RateLimitKind.DOMAIN: ("certificates", f"for names under {self.about}"),
            RateLimitKind.SET: ("certificates", f"for this exact set of names ({self.display_name})"),
            RateLimitKind.FAILURES: ("failed validations", f"for {self.about}"),
            RateLimitKind.CONSECUTIVE_FAILURES: ("consecutive failed validations", f"for {self.about}"),
        }[self.kind]
        if limit.count == 1:
            unit = unit.removesuffix("s")
        return f"{limit.count} {unit} per {limit.period_text} {scope}"


MAX_CA_PAUSE_SECONDS = 7 * 86400.0  # applies even if a CA asks for more
ACCOUNT_BUCKET = RateLimitBucket(RateLimitKind.ORDERS)
BudgetLedger = Mapping[str, datetime]
"""The budget at one CA: when buckets are full again and when pauses end. A past time equals a missing entry."""


class PlannedOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An order that is about to be placed.

    - `renewal`: this CA has issued a certificate with exactly these names.
    - `ari`: the order replaces a certificate within the CA's ARI window.
    - `can_wait`: the order is not urgent, so it leaves a share of the account's bucket to other orders.
    - `expires`: when the certificate that the order replaces expires.
    """

    identifiers: tuple[Identifier, ...]
    renewal: bool = False
    ari: bool = False
    can_wait: bool = False
    expires: datetime | None = None


class Pacing(enum.Enum):
    """What an order waits for. Each level includes the levels before it."""

    REQUESTED = enum.auto()
    """Configured limits, and the CA's retry time for exactly these names.

    Only the CA knows whether a refusal applies to other names. Let's Encrypt exempts every set of names that it has
    recently issued, to any account, from its limits per account and domain.
    """
    URGENT = enum.auto()
    """The CA's retry time for the account, a domain or a name, so that automatic work does not flood the CA."""
    SCHEDULED = enum.auto()
    """Built-in limits, and pauses whose length this server has estimated."""

    def waits_for_pause(self, bucket: RateLimitBucket, *, estimated: bool) -> bool:
        """Return True if an order waits for a pause of the bucket."""
        if estimated:
            return self is Pacing.SCHEDULED
        return self is not Pacing.REQUESTED or bucket.kind is RateLimitKind.SET


INTERACTIVE_RESERVE_SHARE = 0.1
_MIN_SHORTENED_PAUSE = timedelta(minutes=1)
_MAX_DELAY_FOR_RESERVED_TOKENS = timedelta(minutes=1)


def compute_order_delay(
    limits: CaRateLimits,
    ledger: BudgetLedger,
    order: PlannedOrder,
    now: datetime,
    reserved: Mapping[RateLimitBucket, int] | None = None,
    *,
    pacing: Pacing = Pacing.SCHEDULED,
) -> tuple[timedelta, str]:
    """Return how long until an order fits the limits and the CA's pauses, and the reason; empty without a delay.

    `reserved` counts the tokens that orders in progress will need. These orders may fail, so their delay is short.
    """
    if not ledger and not reserved:
        return timedelta(), ""
    buckets = list_checked_buckets(limits, order)
    compute_delay = partial(
        compute_batch_delay,
        limits,
        ledger,
        can_wait=order.can_wait,
        expires=order.expires,
        pacing=pacing,
    )
    delay, reason = compute_delay(dict.fromkeys(buckets, 1), now)
    if delay or not reserved:
        return delay, reason
    needed = {bucket: reserved.get(bucket, 0) + 1 for bucket in buckets}
    delay, reason = compute_delay(needed, now)
    return min(delay, _MAX_DELAY_FOR_RESERVED_TOKENS), reason


def record_ca_pause(
    buckets: Iterable[RateLimitBucket], seconds: float, now: datetime, *, estimated: bool = False
) -> dict[str, datetime]:
    """Return the ledger changes after a CA has refused an order that draws from these buckets."""
    until = now + timedelta(seconds=seconds)
    changes = {}
    for bucket in buckets:
        changes[bucket.pause_key] = until
        changes[bucket.pause_recorded_key] = now
        if estimated:
            changes[bucket.pause_estimate_key] = until
    return changes


def get_pause_end(ledger: BudgetLedger, bucket: RateLimitBucket, now: datetime) -> datetime:
    """Return the end of a pause that the CA asked for; `now` if there is none, or a fast clock recorded it."""
    until = ledger.get(bucket.pause_key)
    if until is None:
        return now
    timestamp = now.timestamp()
    recorded_at = ledger.get(bucket.pause_recorded_key, now)
    return (
        until
        if should_wait_until(until.timestamp(), timestamp, MAX_CA_PAUSE_SECONDS)
        and not is_recorded_in_future(recorded_at.timestamp(), timestamp)
        else now
    )


def _compute_pause_left(
    ledger: BudgetLedger, bucket: RateLimitBucket, expires: datetime | None, now: datetime
) -> timedelta:
    """Return how long a pause delays the replacement of a certificate that expires at the given time.

    Some CAs ask for a day whatever the reason. If a pause outlasts the certificate, the CA is therefore asked again
    after half of the time between the refusal and the expiry.
    """
    until = get_pause_end(ledger, bucket, now)
    if expires is not None and until >= expires:
        refused_at = ledger.get(bucket.pause_recorded_key, now)
        return min(until - now, refused_at - now + max(abs(expires - refused_at) / 2, _MIN_SHORTENED_PAUSE))
    return until - now


def list_paused_buckets(
    limits: CaRateLimits, ledger: BudgetLedger, order: PlannedOrder, now: datetime
) -> list[RateLimitBucket]:
    """Return the buckets of an order for which the CA's own retry time still applies."""
    return [
        bucket
        for bucket in list_checked_buckets(limits, order)
        if _compute_pause_left(ledger, bucket, order.expires, now) > timedelta()
        and not _is_pause_estimated(ledger, bucket)
    ]


def _is_pause_estimated(ledger: BudgetLedger, bucket: RateLimitBucket) -> bool:
    return ledger.get(bucket.pause_estimate_key) == ledger[bucket.pause_key]


def is_pause_entry(key: str) -> bool:
    """Return True if a ledger key belongs to a pause."""
    return key.startswith((_PAUSE_KEY_PREFIX, _RECORDED_AT_KEY_PREFIX, _ESTIMATED_KEY_PREFIX))


def list_expired_ledger_keys(ledger: BudgetLedger, now: datetime) -> list[str]:
    """Return the keys of ledger entries that no longer have an effect."""
    return [key for key in ledger if ledger.get(key.removeprefix(_RECORDED_AT_KEY_PREFIX), now) <= now]


def list_required_buckets(limits: CaRateLimits, order: PlannedOrder) -> list[RateLimitBucket]:
    """Return the buckets that an order draws from and has to wait for."""
    return [] if _is_exempt_by_ari(limits, order) else list_charged_buckets(limits, order)


def compute_batch_delay(
    limits: CaRateLimits,
    ledger: BudgetLedger,
    orders: Mapping[RateLimitBucket, int],
    now: datetime,
    *,
    can_wait: bool = True,
    expires: datetime | None = None,
    pacing: Pacing = Pacing.SCHEDULED,
) -> tuple[timedelta, str]:
    """Return how long until a CA has accepted all orders, which are counted by bucket, and the reason for the delay."""
    delay = timedelta()
    reason = ""
    if pacing is not Pacing.SCHEDULED:
        limits = limits.without_estimates()
    for bucket, count in orders.items():
        pause_left = _compute_pause_left(ledger, bucket, expires, now)
        if pause_left > delay:
            estimated = _is_pause_estimated(ledger, bucket)
            if pacing.waits_for_pause(bucket, estimated=estimated):
                delay = pause_left
                reason = bucket.describe_pause(estimated=estimated)
        limit = limits.get_limit(bucket.kind)
        if limit is not None:
            reserve = INTERACTIVE_RESERVE_SHARE if can_wait and bucket == ACCOUNT_BUCKET else 0
            bucket_delay = limit.compute_wait_for_tokens(ledger.get(bucket.key, now), now, count, reserve=reserve)
            if bucket_delay > delay:
                delay = bucket_delay
                reason = bucket.describe_limit(limit)
    return delay, reason


def charge_failed_validations(
    limits: CaRateLimits, ledger: BudgetLedger, identifiers: Iterable[Identifier], now: datetime
) -> dict[str, datetime]:
    """Return the ledger changes after the validation of these names has failed."""
    return draw_from_buckets(limits, ledger, _list_failure_buckets(identifiers), now)


def list_keys_reset_by_validation(ledger: BudgetLedger, identifiers: Iterable[Identifier]) -> list[str]:
    """Return the keys to remove from the ledger once these names have been validated."""
    buckets = (RateLimitBucket(RateLimitKind.CONSECUTIVE_FAILURES, identifier.base) for identifier in identifiers)
    return [bucket.key for bucket in buckets if bucket.key in ledger]


def iter_buckets_for_names(kind: RateLimitKind, identifiers: Iterable[Identifier]) -> Iterator[RateLimitBucket]:
    """Yield the buckets of a kind that certificates for these names count towards."""
    match kind:
        case RateLimitKind.ORDERS:
            yield ACCOUNT_BUCKET
        case RateLimitKind.DOMAIN:
            yield from dict.fromkeys(
                RateLimitBucket(kind, get_registered_domain(identifier)) for identifier in identifiers
            )
        case RateLimitKind.SET:
            names = sorted({identifier.value for identifier in identifiers})
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            digest = hashlib.sha256("\n".join(names).encode()).hexdigest()
            yield RateLimitBucket(kind, f"{names[0]}{more} #{digest[:16]}")
        case _:
            yield from dict.fromkeys(RateLimitBucket(kind, identifier.base) for identifier in identifiers)


def list_checked_buckets(limits: CaRateLimits, order: PlannedOrder) -> list[RateLimitBucket]:
    """Return the buckets that the CA checks before it accepts an order. Blocked names are blocked for renewals too."""
    blocking = list(iter_buckets_for_names(RateLimitKind.CONSECUTIVE_FAILURES, order.identifiers))
    if _is_exempt_by_ari(limits, order):
        return blocking
    return [
        *list_charged_buckets(limits, order),
        *iter_buckets_for_names(RateLimitKind.FAILURES, order.identifiers),
        *blocking,
    ]


def list_charged_buckets(limits: CaRateLimits, order: PlannedOrder) -> list[RateLimitBucket]:
    """Return the buckets that an order and its certificate count towards. Exempt orders also count towards the set."""
    kinds = [RateLimitKind.ORDERS, RateLimitKind.DOMAIN, RateLimitKind.SET]
    if _is_exempt_by_ari(limits, order) or (limits.renewals_exempt is RenewalExemption.ALL and order.renewal):
        kinds = [RateLimitKind.SET]
    return [bucket for kind in kinds for bucket in iter_buckets_for_names(kind, order.identifiers)]


def _is_exempt_by_ari(limits: CaRateLimits, order: PlannedOrder) -> bool:
    return order.ari and limits.renewals_exempt is not RenewalExemption.NONE


def _list_failure_buckets(identifiers: Iterable[Identifier]) -> list[RateLimitBucket]:
    names = list(identifiers)
    return [
        bucket
        for kind in (RateLimitKind.FAILURES, RateLimitKind.CONSECUTIVE_FAILURES)
        for bucket in iter_buckets_for_names(kind, names)
    ]


def draw_from_buckets(
    limits: CaRateLimits, ledger: BudgetLedger, buckets: Iterable[RateLimitBucket], now: datetime
) -> dict[str, datetime]:
    """Return the ledger changes after one token is taken from each bucket."""
    limited = ((bucket, limits.get_limit(bucket.kind)) for bucket in buckets)
    return {
        bucket.key: limit.spend_token(ledger.get(bucket.key, now), now)
        for bucket, limit in limited
        if limit is not None
    }


def is_duplicate_limit_problem(problem: AcmeProblemDocument | None) -> bool:
    """Return True if a `rateLimited` problem is about the certificates for exactly the ordered names."""
    return problem is not None and "exact set" in problem.detail.lower()


def infer_exhausted_buckets(
    problem: AcmeProblemDocument | None, identifiers: Sequence[Identifier]
) -> list[RateLimitBucket]:
    """Return the buckets that a `rateLimited` problem refers to; if that is unclear, only the order's set of names.

    RFC 8555 has no field for this, so the wording of Let's Encrypt and of CAs that follow it is matched.
    """
    same_names = list(iter_buckets_for_names(RateLimitKind.SET, identifiers))
    if problem is None:
        return same_names
    reported_names = {part.identifier.removeprefix("*.") for part in _iter_problem_and_subproblems(problem)}
    named = [
        RateLimitBucket(RateLimitKind.CONSECUTIVE_FAILURES, identifier.base)
        for identifier in identifiers
        if identifier.base in reported_names
    ]
    if named:
        return list(dict.fromkeys(named))
    detail = re.sub(r"https?://\S+", "", problem.detail.lower())
    if is_duplicate_limit_problem(problem):
        return same_names
    kind = (
        RateLimitKind.CONSECUTIVE_FAILURES
        if "authorization" in detail or "prevented" in detail
        else RateLimitKind.DOMAIN
    )
    words = {word.strip("\"'.,:;()").removeprefix("*.") for word in detail.split()}
    mentioned = [bucket for bucket in iter_buckets_for_names(kind, identifiers) if bucket.about in words]
    if mentioned:
        return mentioned
    return [ACCOUNT_BUCKET] if "too many new orders" in detail else same_names


def list_failed_identifiers(problem: AcmeProblemDocument, identifiers: Sequence[Identifier]) -> list[Identifier]:
    """Return the names whose validation failed; if the problem does not say which, all names of the order."""
    parts = list(_iter_problem_and_subproblems(problem))
    reported_names = {part.identifier.removeprefix("*.") for part in parts if part.code in _PER_NAME_PROBLEM_CODES}
    if any(reported_names):
        return [identifier for identifier in identifiers if identifier.base in reported_names]
    return list(identifiers) if any(part.code in _VALIDATION_PROBLEM_CODES for part in parts) else []


def _iter_problem_and_subproblems(problem: AcmeProblemDocument) -> Iterator[AcmeProblemDocument]:
    yield problem
    for subproblem in problem.subproblems:
        yield from _iter_problem_and_subproblems(subproblem)
