"""Rate limit budgets: how many orders a CA still accepts under its rate limits (domain/rate_limits.py).

Each token bucket is stored as a single time: when it is full again.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.clock_skew import is_ahead, waits
from acme_manager.domain.names import Identifier, registered_domain
from acme_manager.domain.rate_limits import Exempt, Limit, LimitKind, Limits
from acme_manager.errors import Problem

# Problem types of a failed validation. `unauthorized` counts only with a name: CAs also use it for untrusted accounts.
_FOUND = frozenset({"caa", "connection", "dns", "dnssec", "incorrectResponse", "tls"})
_FOUND_AT_A_NAME = _FOUND | {"malformed", "unauthorized"}
# prefixes of keys in a BudgetLedger
_PAUSED = "paused/"
_NOTED = "noted/"


class Bucket(msgspec.Struct, frozen=True):
    """A token bucket. `about` is a domain, a set of names or a name, or empty for the account."""

    kind: LimitKind
    about: str = ""

    @property
    def key(self) -> str:
        """The bucket's key in a BudgetLedger."""
        return f"{self.kind}/{self.about}"

    @property
    def pause(self) -> str:
        """The ledger key of the time until which the CA asked this server to wait."""
        return f"{_PAUSED}{self.key}"

    @property
    def pause_noted(self) -> str:
        """The ledger key of the time at which the CA asked for the pause. Older nodes neither write nor read it."""
        return f"{_NOTED}{self.pause}"

    @property
    def shown(self) -> str:
        """`about` without the hash that distinguishes sets with the same first name."""
        return self.about.partition(" #")[0]

    @classmethod
    def of(cls, key: str) -> Bucket | None:
        """Return the bucket with this ledger key; None if the key is not a bucket's."""
        kind, _, subject = key.partition("/")
        return cls(LimitKind(kind), subject) if kind in set(LimitKind) else None

    @classmethod
    def of_pause(cls, key: str) -> Bucket | None:
        """Return the bucket with this pause key; None if the key is not a pause key."""
        return cls.of(key.removeprefix(_PAUSED)) if key.startswith(_PAUSED) else None

    def in_words(self, limit: Limit) -> str:
        """Describe the bucket's limit for display."""
        unit, scope = {
            LimitKind.ORDERS: ("new orders", "for this account"),
            LimitKind.DOMAIN: ("certificates", f"for names under {self.about}"),
            LimitKind.SET: ("certificates", f"for this exact set of names ({self.shown})"),
            LimitKind.FAILURES: ("failed validations", f"for {self.about}"),
            LimitKind.IN_A_ROW: ("consecutive failed validations", f"for {self.about}"),
        }[self.kind]
        return f"{limit.count} {unit} per {limit.per} {scope}"


LONGEST_PAUSE = 7 * 86400.0  # applies even if a CA asks for more
ACCOUNT = Bucket(LimitKind.ORDERS)
Ledger = Mapping[str, datetime]
"""The budget at one CA: when buckets are full again and when pauses end. A past time equals a missing entry."""


class WantedOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An order that is about to be placed.

    - `renewal`: this CA has issued a certificate with exactly these names.
    - `ari`: the order replaces a certificate within the CA's ARI window.
    - `can_wait`: the order is not urgent, so it leaves a share of the account's bucket to other orders.
    """

    identifiers: tuple[Identifier, ...]
    renewal: bool = False
    ari: bool = False
    patient: bool = False


KEPT_FOR_PEOPLE = 0.1


def wait(limits: Limits, ledger: Ledger, wanted: WantedOrder, at: datetime) -> tuple[timedelta, str]:
    """Return how long until the CA accepts this order, and the reason, which is empty if there is no delay."""
    buckets = _asked(limits, wanted) if ledger else []
    delay, reason = time_for(limits, ledger, dict.fromkeys(buckets, 1), at, patient=wanted.patient)
    for bucket in buckets:
        pause_left = paused_until(ledger, bucket, at) - at
        if pause_left > delay:
            delay = pause_left
            reason = (
                f"the CA asked this server to wait before ordering again{f' ({bucket.shown})' if bucket.about else ''}"
            )
    return delay, reason


def pause(buckets: Iterable[Bucket], seconds: float, at: datetime) -> dict[str, datetime]:
    """Return the ledger changes after a CA has asked to delay orders that draw from these buckets."""
    until = at + timedelta(seconds=seconds)
    return {key: date for bucket in buckets for key, date in ((bucket.pause, until), (bucket.pause_noted, at))}


def paused_until(ledger: Ledger, bucket: Bucket, at: datetime) -> datetime:
    """Return the end of a pause that the CA asked for; `now` if there is none, or a fast clock recorded it."""
    until = ledger.get(bucket.pause)
    if until is None:
        return at
    timestamp = at.timestamp()
    recorded_at = ledger.get(bucket.pause_noted, at)
    return (
        until
        if waits(until.timestamp(), timestamp, LONGEST_PAUSE) and not is_ahead(recorded_at.timestamp(), timestamp)
        else at
    )


def outdated(ledger: Ledger, at: datetime) -> list[str]:
    """Return the keys of ledger entries that no longer have an effect."""
    return [key for key in ledger if ledger.get(key.removeprefix(_NOTED), at) <= at]


def needed(limits: Limits, wanted: WantedOrder) -> list[Bucket]:
    """Return the buckets that an order draws from and has to wait for."""
    return [] if _exempt_by_ari(limits, wanted) else _taken(limits, wanted)


def time_for(
    limits: Limits, ledger: Ledger, orders: Mapping[Bucket, int], at: datetime, *, patient: bool = True
) -> tuple[timedelta, str]:
    """Return how long until a CA has accepted all orders, which are counted by bucket, and the reason for the delay."""
    delay = paused_until(ledger, ACCOUNT, at) - at
    reason = "the CA asked this server to wait before ordering again"
    for bucket, count in orders.items():
        limit = limits.of(bucket.kind)
        if limit is not None:
            reserve = KEPT_FOR_PEOPLE if patient and bucket == ACCOUNT else 0
            bucket_delay = limit.wait(ledger.get(bucket.key, at), at, count, keep=reserve)
            if bucket_delay > delay:
                delay = bucket_delay
                reason = bucket.in_words(limit)
    return delay, reason if delay else ""


def spend(limits: Limits, ledger: Ledger, wanted: WantedOrder, at: datetime) -> dict[str, datetime]:
    """Return the ledger changes after this order is placed."""
    return _draw(limits, ledger, _taken(limits, wanted), at)


def refundable(limits: Limits, ledger: Ledger, wanted: WantedOrder, at: datetime) -> list[Bucket]:
    """Return the buckets that get their token back if this order, about to be placed, fails.

    ARI renewals don't wait for tokens, so they take none from an empty bucket.
    """
    always_takes_token = not _exempt_by_ari(limits, wanted)
    limited = ((bucket, limits.of(bucket.kind)) for bucket in _taken(limits, wanted) if bucket != ACCOUNT)
    return [
        bucket
        for bucket, limit in limited
        if limit and (always_takes_token or not limit.wait(ledger.get(bucket.key, at), at))
    ]


def refund(
    limits: Limits, ledger: Ledger, buckets: Iterable[Bucket], spent_at: datetime, at: datetime
) -> dict[str, datetime]:
    """Return the ledger changes after an order has failed: the CA counts only the certificates that it issues.

    Tokens that have been refilled since `spent_at` are not refunded.
    """
    limited = ((bucket.key, limits.of(bucket.kind)) for bucket in buckets if bucket.key in ledger)
    elapsed = max(timedelta(), at - spent_at)
    return {
        key: ledger[key] - (limit.interval - elapsed) for key, limit in limited if limit and elapsed < limit.interval
    }


def fail(limits: Limits, ledger: Ledger, identifiers: Iterable[Identifier], at: datetime) -> dict[str, datetime]:
    """Return the ledger changes after the validation of these names has failed."""
    return _draw(limits, ledger, _validations(identifiers), at)


def succeed(ledger: Ledger, identifiers: Iterable[Identifier]) -> list[str]:
    """Return the keys to remove from the ledger once these names have been validated."""
    buckets = (Bucket(LimitKind.IN_A_ROW, identifier.base) for identifier in identifiers)
    return [bucket.key for bucket in buckets if bucket.key in ledger]


def bucket_of(kind: LimitKind, identifiers: Iterable[Identifier]) -> Iterator[Bucket]:
    """Yield the buckets of a kind that certificates for these names count towards."""
    match kind:
        case LimitKind.ORDERS:
            yield ACCOUNT
        case LimitKind.DOMAIN:
            yield from dict.fromkeys(Bucket(kind, registered_domain(identifier)) for identifier in identifiers)
        case LimitKind.SET:
            names = sorted({identifier.value for identifier in identifiers})
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            digest = hashlib.sha256("\n".join(names).encode()).hexdigest()
            yield Bucket(kind, f"{names[0]}{more} #{digest[:16]}")
        case _:
            yield from dict.fromkeys(Bucket(kind, identifier.base) for identifier in identifiers)


def _asked(limits: Limits, wanted: WantedOrder) -> list[Bucket]:
    """Return the buckets that the CA checks before it accepts an order. Blocked names are blocked for renewals too."""
    blocking = list(bucket_of(LimitKind.IN_A_ROW, wanted.identifiers))
    if _exempt_by_ari(limits, wanted):
        return blocking
    return [*_taken(limits, wanted), *bucket_of(LimitKind.FAILURES, wanted.identifiers), *blocking]


def _taken(limits: Limits, wanted: WantedOrder) -> list[Bucket]:
    """Return the buckets that an order and its certificate count towards. Exempt orders also count towards the set."""
    kinds = [LimitKind.ORDERS, LimitKind.DOMAIN, LimitKind.SET]
    if _exempt_by_ari(limits, wanted) or (limits.renewals_exempt is Exempt.ALL and wanted.renewal):
        kinds = [LimitKind.SET]
    return [bucket for kind in kinds for bucket in bucket_of(kind, wanted.identifiers)]


def _exempt_by_ari(limits: Limits, wanted: WantedOrder) -> bool:
    return wanted.ari and limits.renewals_exempt is not Exempt.NONE


def _validations(identifiers: Iterable[Identifier]) -> list[Bucket]:
    names = list(identifiers)
    return [bucket for kind in (LimitKind.FAILURES, LimitKind.IN_A_ROW) for bucket in bucket_of(kind, names)]


def _draw(limits: Limits, ledger: Ledger, buckets: Iterable[Bucket], at: datetime) -> dict[str, datetime]:
    limited = ((bucket, limits.of(bucket.kind)) for bucket in buckets)
    return {bucket.key: limit.spend(ledger.get(bucket.key, at), at) for bucket, limit in limited if limit is not None}


def blamed(problem: Problem | None, identifiers: Sequence[Identifier]) -> list[Bucket]:
    """Return the buckets that a `rateLimited` problem refers to; the account's bucket if that is unclear.

    RFC 8555 has no field for this, so the wording of Let's Encrypt and of CAs that follow it is matched.
    """
    if problem is None:
        return [ACCOUNT]
    reported_names = {part.identifier.removeprefix("*.") for part in _parts(problem)}
    named = [
        Bucket(LimitKind.IN_A_ROW, identifier.base) for identifier in identifiers if identifier.base in reported_names
    ]
    if named:
        return list(dict.fromkeys(named))
    detail = re.sub(r"https?://\S+", "", problem.detail.lower())
    if "exact set" in detail:
        return list(bucket_of(LimitKind.SET, identifiers))
    kind = LimitKind.IN_A_ROW if "authorization" in detail or "prevented" in detail else LimitKind.DOMAIN
    words = {word.strip("\"'.,:;()").removeprefix("*.") for word in detail.split()}
    return [bucket for bucket in bucket_of(kind, identifiers) if bucket.about in words] or [ACCOUNT]


def failed_names(problem: Problem, identifiers: Sequence[Identifier]) -> list[Identifier]:
    """Return the names whose validation failed; if the problem does not say which, all names of the order."""
    parts = list(_parts(problem))
    reported_names = {part.identifier.removeprefix("*.") for part in parts if part.code in _FOUND_AT_A_NAME}
    if any(reported_names):
        return [identifier for identifier in identifiers if identifier.base in reported_names]
    return list(identifiers) if any(part.code in _FOUND for part in parts) else []


def _parts(problem: Problem) -> Iterator[Problem]:
    yield problem
    for subproblem in problem.subproblems:
        yield from _parts(subproblem)
