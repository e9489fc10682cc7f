"""Budgets: what we can order at a CA without exceeding its rate limits (domain/rate_limits.py).

Each bucket is stored as a single time: when it is full again.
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

# What a CA finds when it validates a name. It also uses `unauthorized` for an account that it does not trust.
_FOUND = frozenset({"caa", "connection", "dns", "dnssec", "incorrectResponse", "tls"})
_FOUND_AT_A_NAME = _FOUND | {"malformed", "unauthorized"}
_PAUSED, _NOTED = "paused/", "noted/"  # how keys in a Ledger start


class Bucket(msgspec.Struct, frozen=True):
    """Something with its own limit: a domain, a set of names or a name; the account if `about` is empty."""

    kind: LimitKind
    about: str = ""

    @property
    def key(self) -> str:
        """Its key in a Ledger."""
        return f"{self.kind}/{self.about}"

    @property
    def pause(self) -> str:
        """The key in a Ledger for the time until which the CA told us to wait."""
        return f"{_PAUSED}{self.key}"

    @property
    def pause_noted(self) -> str:
        """The key for when it told us. Nodes of earlier versions neither write nor read it."""
        return f"{_NOTED}{self.pause}"

    @property
    def shown(self) -> str:
        """`about` without the hash that tells apart sets with the same first name."""
        return self.about.partition(" #")[0]

    @classmethod
    def of(cls, key: str) -> Bucket | None:
        """Return the bucket with that key; None for other keys."""
        kind, _, about = key.partition("/")
        return cls(LimitKind(kind), about) if kind in set(LimitKind) else None

    @classmethod
    def of_pause(cls, key: str) -> Bucket | None:
        """Return the bucket with that key of a pause; None for other keys."""
        return cls.of(key.removeprefix(_PAUSED)) if key.startswith(_PAUSED) else None

    def in_words(self, limit: Limit) -> str:
        """Describe the limit for people."""
        what, about = {
            LimitKind.ORDERS: ("new orders", "for this account"),
            LimitKind.DOMAIN: ("certificates", f"for names under {self.about}"),
            LimitKind.SET: ("certificates", f"for this exact set of names ({self.shown})"),
            LimitKind.FAILURES: ("failed validations", f"for {self.about}"),
            LimitKind.IN_A_ROW: ("consecutive failed validations", f"for {self.about}"),
        }[self.kind]
        return f"{limit.count} {what} per {limit.per} {about}"


LONGEST_PAUSE = 7 * 86400.0  # seconds: a CA may ask for more, but nobody waits longer
ACCOUNT = Bucket(LimitKind.ORDERS)
Ledger = Mapping[str, datetime]
"""What is known about one CA: when buckets are full again and pauses end. Past times mean the same as missing ones."""


class WantedOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An order to place. `renewal`: there is a certificate with exactly these names from this CA; `ari`: it replaces
    one in the window that the CA suggests; `patient`: it can wait, so it leaves a share of the account's bucket to
    others."""

    identifiers: tuple[Identifier, ...]
    renewal: bool = False
    ari: bool = False
    patient: bool = False


KEPT_FOR_PEOPLE = 0.1


def wait(limits: Limits, ledger: Ledger, wanted: WantedOrder, at: datetime) -> tuple[timedelta, str]:
    """Return how long until the CA accepts this order, and the reason; it is empty if the CA accepts it now."""
    asked = _asked(limits, wanted) if ledger else []
    longest, reason = time_for(limits, ledger, dict.fromkeys(asked, 1), at, patient=wanted.patient)
    for bucket in asked:
        paused = paused_until(ledger, bucket, at) - at
        if paused > longest:
            longest, reason = (
                paused,
                f"the CA asked this server to wait before ordering again{f' ({bucket.shown})' if bucket.about else ''}",
            )
    return longest, reason


def pause(buckets: Iterable[Bucket], seconds: float, at: datetime) -> dict[str, datetime]:
    """Return the changes to the ledger once a CA has told us to wait with orders that take from these buckets."""
    until = at + timedelta(seconds=seconds)
    return {key: date for one in buckets for key, date in ((one.pause, until), (one.pause_noted, at))}


def paused_until(ledger: Ledger, bucket: Bucket, at: datetime) -> datetime:
    """Return until when to wait because the CA told us to; `at` if we need not, or if a clock was ahead when it did."""
    until = ledger.get(bucket.pause)
    if until is None:
        return at
    now, noted = at.timestamp(), ledger.get(bucket.pause_noted, at)
    return until if waits(until.timestamp(), now, LONGEST_PAUSE) and not is_ahead(noted.timestamp(), now) else at


def outdated(ledger: Ledger, at: datetime) -> list[str]:
    """Return the keys of entries that say nothing any more."""
    return [key for key in ledger if ledger.get(key.removeprefix(_NOTED), at) <= at]


def needed(limits: Limits, wanted: WantedOrder) -> list[Bucket]:
    """Return the buckets that an order takes from and waits for."""
    return [] if _exempt_by_ari(limits, wanted) else _taken(limits, wanted)


def time_for(
    limits: Limits, ledger: Ledger, orders: Mapping[Bucket, int], at: datetime, *, patient: bool = True
) -> tuple[timedelta, str]:
    """Return how long until a CA has accepted the last of many orders, given by bucket, and the reason."""
    longest, reason = paused_until(ledger, ACCOUNT, at) - at, "the CA asked this server to wait before ordering again"
    for bucket, count in orders.items():
        limit = limits.of(bucket.kind)
        if limit is not None:
            keep = KEPT_FOR_PEOPLE if patient and bucket == ACCOUNT else 0
            wait_for = limit.wait(ledger.get(bucket.key, at), at, count, keep=keep)
            if wait_for > longest:
                longest, reason = wait_for, bucket.in_words(limit)
    return longest, reason if longest else ""


def spend(limits: Limits, ledger: Ledger, wanted: WantedOrder, at: datetime) -> dict[str, datetime]:
    """Return the changes to the ledger once this order is placed."""
    return _draw(limits, ledger, _taken(limits, wanted), at)


def refundable(limits: Limits, ledger: Ledger, wanted: WantedOrder, at: datetime) -> list[Bucket]:
    """Return the buckets that get their token back if this order, about to be placed, fails.

    ARI renewals don't wait for tokens, so they take none from an empty bucket.
    """
    always = not _exempt_by_ari(limits, wanted)
    limited = ((bucket, limits.of(bucket.kind)) for bucket in _taken(limits, wanted) if bucket != ACCOUNT)
    return [bucket for bucket, limit in limited if limit and (always or not limit.wait(ledger.get(bucket.key, at), at))]


def refund(
    limits: Limits, ledger: Ledger, buckets: Iterable[Bucket], spent_at: datetime, at: datetime
) -> dict[str, datetime]:
    """Return the changes to the ledger once an order has failed: the CA counts certificates only when it issues them.

    Tokens that have been refilled since are not given back.
    """
    limited = ((bucket.key, limits.of(bucket.kind)) for bucket in buckets if bucket.key in ledger)
    passed = max(timedelta(), at - spent_at)
    return {key: ledger[key] - (limit.interval - passed) for key, limit in limited if limit and passed < limit.interval}


def fail(limits: Limits, ledger: Ledger, identifiers: Iterable[Identifier], at: datetime) -> dict[str, datetime]:
    """Return the changes to the ledger once validations of these names have failed."""
    return _draw(limits, ledger, _validations(identifiers), at)


def succeed(ledger: Ledger, identifiers: Iterable[Identifier]) -> list[str]:
    """Return the keys to remove from the ledger once these names have been validated."""
    buckets = (Bucket(LimitKind.IN_A_ROW, one.base) for one in identifiers)
    return [bucket.key for bucket in buckets if bucket.key in ledger]


def bucket_of(kind: LimitKind, identifiers: Iterable[Identifier]) -> Iterator[Bucket]:
    """Yield the buckets of a kind that certificates for these names count towards."""
    match kind:
        case LimitKind.ORDERS:
            yield ACCOUNT
        case LimitKind.DOMAIN:
            yield from dict.fromkeys(Bucket(kind, registered_domain(one)) for one in identifiers)
        case LimitKind.SET:
            names = sorted({one.value for one in identifiers})
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            digest = hashlib.sha256("\n".join(names).encode()).hexdigest()
            yield Bucket(kind, f"{names[0]}{more} #{digest[:16]}")
        case _:
            yield from dict.fromkeys(Bucket(kind, one.base) for one in identifiers)


def _asked(limits: Limits, wanted: WantedOrder) -> list[Bucket]:
    """Return the buckets that the CA checks before it accepts an order. Blocked names are blocked for renewals too."""
    shut_out = list(bucket_of(LimitKind.IN_A_ROW, wanted.identifiers))
    if _exempt_by_ari(limits, wanted):
        return shut_out
    return [*_taken(limits, wanted), *bucket_of(LimitKind.FAILURES, wanted.identifiers), *shut_out]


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
    """Return what a `rateLimited` problem is about; if that is unclear, all orders of our account.

    RFC 8555 has no field for it, so this looks for the wording of Let's Encrypt and of CAs that follow it.
    """
    if problem is None:
        return [ACCOUNT]
    told = {part.identifier.removeprefix("*.") for part in _parts(problem)}
    named = [Bucket(LimitKind.IN_A_ROW, one.base) for one in identifiers if one.base in told]
    if named:
        return list(dict.fromkeys(named))
    said = re.sub(r"https?://\S+", "", problem.detail.lower())
    if "exact set" in said:
        return list(bucket_of(LimitKind.SET, identifiers))
    kind = LimitKind.IN_A_ROW if "authorization" in said or "prevented" in said else LimitKind.DOMAIN
    words = {word.strip("\"'.,:;()").removeprefix("*.") for word in said.split()}
    return [bucket for bucket in bucket_of(kind, identifiers) if bucket.about in words] or [ACCOUNT]


def failed_names(problem: Problem, identifiers: Sequence[Identifier]) -> list[Identifier]:
    """Return the names whose validation failed; if the problem does not say which, all names of the order."""
    parts = list(_parts(problem))
    told = {part.identifier.removeprefix("*.") for part in parts if part.code in _FOUND_AT_A_NAME}
    if any(told):
        return [one for one in identifiers if one.base in told]
    return list(identifiers) if any(part.code in _FOUND for part in parts) else []


def _parts(problem: Problem) -> Iterator[Problem]:
    yield problem
    for one in problem.subproblems:
        yield from _parts(one)
