"""A row of the catalogue: the data by which thousands of certificates are searched, sorted and counted quickly."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from sys import intern
from typing import Any

import msgspec
import trio

from acme_manager.config.model import IssuerConfig
from acme_manager.domain.bulk_operation import key_type_of
from acme_manager.domain.certificate import Certificate, Use, used_in
from acme_manager.domain.condition import CODES, TONES, Code, Condition, ConditionFacts, Tone
from acme_manager.domain.forecast import NEVER, Kept
from acme_manager.domain.labels import split_labels
from acme_manager.domain.names import searchable
from acme_manager.domain.renewal_plan import life_of
from acme_manager.util.concurrency import Gently

BATCH = 500
# Sorting samples this many rows, and chooses at most this many pivots from them.
_SAMPLE = 2000
_PARTS = 64
_DAY = 86400.0
_labels = lru_cache(maxsize=4096)(split_labels)  # most certificates share their labels with others
_SEARCHED = used_in(Use.SEARCH)
NAMED = _SEARCHED.index("serial")
"""The number of leading lines in a row's search text that hold values chosen by users."""
NOTHING = "-"
"""Selects an empty value in a query, where an empty text means no filter."""

_SHORTENED = (7.0, 47.0, 100.0, 200.0, 398.0)  # short-lived, then the CA/Browser Forum's successive limits
_LONGEST_LIFE = _SHORTENED[-1]
_OLD_KEY = 2 * 365.0
_LEAST_RSA = 2048
_SLACK = 1.0  # `issued` is the time of our record, not the certificate's own date

LIFETIMES = (*(f"up to {days:g} days" for days in _SHORTENED), f"over {_LONGEST_LIFE:g} days", "unknown")
"""Classes of lifetimes, from short to long."""


class CatalogueRow(msgspec.Struct, kw_only=True, eq=False, gc=False):
    """The searchable and sortable data of one certificate.

    Times are Unix seconds; unknown times are infinity, or 0 for `issued`.
    """

    key: str
    certificate: Certificate
    issuer: IssuerConfig | None  # None: not configured
    labels: Mapping[str, str]
    key_type: str  # `ec256`, `rsa2048`, …
    challenge: str  # `dns: <provider>`, `http: <provider>`
    expires: float
    issued: float
    due: float = NEVER
    late: float = 0.0  # 0 if no renewal is planned
    code: Code = Code.UNKNOWN
    wrong: bool = True
    forced: bool = False  # its renewal is part of a bulk operation
    behind: bool = False  # a host should use the certificate by now, and does not
    seen: bool = False  # recently verified as served
    urgency: int = 0
    searched: str = ""

    @property
    def haystack(self) -> str:
        """All searchable text, casefolded. Built at the first search."""
        if not self.searched:
            self.searched = searchable("\n".join(getattr(self.certificate, field) for field in _SEARCHED))
        return self.searched

    @property
    def life(self) -> float:
        """The lifetime in days."""
        return (self.expires - self.issued) / _DAY

    @property
    def tone(self) -> Tone:
        """The severity of the certificate's condition."""
        return TONES[self.urgency // len(CODES)]

    @property
    def kept(self) -> Kept:
        """The certificate's input for the outage forecast."""
        return Kept(self.certificate, self.expires, self.due, self.late, self.seen)

    def judge(self, condition: Condition, facts: ConditionFacts) -> None:
        """Store the certificate's condition, and when its renewal is due and overdue."""
        plan = facts.plan
        late = facts.late
        self.code = condition.code
        self.wrong = condition.tone.wrong
        self.urgency = condition.urgency
        self.due = NEVER if plan is None else plan.due.timestamp()
        self.late = 0.0 if late is None else late.timestamp()
        self.forced = plan is not None and plan.code == "forced"
        self.seen = facts.seen


def batches(rows: Sequence[CatalogueRow]) -> AsyncIterator[Sequence[CatalogueRow]]:
    """Yield the rows in batches, letting other tasks run in between."""
    return Gently(rows[start : start + BATCH] for start in range(0, len(rows), BATCH))


def make_row(key: str, certificate: Certificate, issuer: IssuerConfig | None) -> CatalogueRow:
    """Return the row of a certificate, without its condition, which `set_condition` adds."""
    validity = life_of(certificate)
    return CatalogueRow(
        key=key,
        certificate=certificate,
        issuer=issuer,
        labels=_labels(certificate.labels),
        key_type=intern(key_type_of(certificate)),
        challenge=intern(_challenge(certificate, issuer)),
        expires=NEVER if validity is None else validity.end.timestamp(),
        issued=0.0 if validity is None else validity.start.timestamp(),
    )


def _challenge(certificate: Certificate, issuer: IssuerConfig | None) -> str:
    """Return the certificate's own challenge, else the issuer's."""
    for source in (certificate, issuer):
        if source is not None and source.dns_challenge:
            return f"dns: {source.dns_challenge}"
        if source is not None and source.http_challenge:
            return f"http: {source.http_challenge}"
    return ""


def _number(text: str) -> int:
    """Return the first number of `30` or `20-30`; -1 for anything else that another program may have written."""
    first = text.partition("-")[0].strip()
    return int(first) if first.isdecimal() and len(first) < 10 else -1


SORT_KEYS: Mapping[str, Callable[[CatalogueRow], Any]] = {
    "condition": attrgetter("urgency", "expires"),
    **{name: attrgetter(f"certificate.{name}") for name in used_in(Use.COLUMN)},
    **{name: attrgetter(name) for name in ("expires", "issued", "due", "key_type", "challenge")},
    "renewal_days": lambda row: _number(row.certificate.renewal_days),
}
"""What a table can be sorted by. Rows with equal values stay in the order of their keys."""


async def in_order(
    rows: Sequence[CatalogueRow],
    key: Callable[[CatalogueRow], Any],
    *,
    descending: bool = False,
    offset: int = 0,
    limit: int,
) -> list[CatalogueRow]:
    """Return one page of the sorted rows, without blocking other tasks.

    Rows are partitioned around pivots, which are some of the values that occur, and only the partitions that the page
    covers are sorted: the first page costs as much as any other. Rows equal to a pivot get a partition of their own, so
    partitions that need sorting stay small however often a value occurs.
    """
    sample = sorted({key(row) for row in rows[:: len(rows) // _SAMPLE + 1]})
    pivots = sample[:: len(sample) // _PARTS + 1]
    partitions: list[list[CatalogueRow]] = [[] for _ in range(2 * len(pivots) + 1)]
    async for row in Gently(rows):
        value = key(row)
        partitions[bisect_left(pivots, value) + bisect_right(pivots, value)].append(row)
    page: list[CatalogueRow] = []
    for index in reversed(range(len(partitions))) if descending else range(len(partitions)):
        partition = partitions[index]
        if offset < len(partition) and len(page) < limit:
            ordered = partition if index % 2 else sorted(partition, key=key, reverse=descending)
            page += ordered[offset : offset + limit - len(page)]
            await trio.lowlevel.checkpoint()
        offset = max(0, offset - len(partition))
    return page


def lifetime(row: CatalogueRow) -> str:
    """Return the class of a certificate's lifetime, one of LIFETIME_CLASSES."""
    return LIFETIMES[-1 if row.life == NEVER else bisect_left(_SHORTENED, row.life - _SLACK)]


TRAITS: Mapping[str, Callable[[CatalogueRow], str]] = {
    "issuer": attrgetter("certificate.next_issuer"),
    "owner": attrgetter("certificate.owner"),
    "key_type": attrgetter("key_type"),
    "challenge": attrgetter("challenge"),
    "profile": attrgetter("certificate.profile"),
    "issued_by": attrgetter("certificate.actual_issuer"),
    "key": lambda row: "host" if row.certificate.csr else "server",  # where the key was generated
    "client": attrgetter("certificate.acme_client"),
    "lifetime": lifetime,
}
"""Properties for filters and counts, by name."""


@lru_cache(maxsize=256)
def is_long_lifetime(days: float) -> bool:
    """Return True for a lifetime that browsers refuse."""
    return _LONGEST_LIFE + _SLACK < days < NEVER


def is_short_rsa_key(key_type: str) -> bool:
    """Return True for an RSA key with fewer than `_MIN_RSA_BITS` bits."""
    bits = key_type.removeprefix("rsa")
    return bits != key_type and bits.isdecimal() and int(bits) < _LEAST_RSA


def _age_of_key(row: CatalogueRow, now: float) -> float:
    """Return the minimum age in days: hosts send a key once, and renewals come after half of the lifetime at least."""
    return (now - row.issued) / _DAY + row.certificate.renewal_count * row.life / 2


class Weak(msgspec.Struct, frozen=True):
    """A weakness: its description, and a function that selects the rows that have it at a given time."""

    sentence: str
    among: Callable[[Sequence[CatalogueRow], float], list[CatalogueRow]]


WEAKNESSES: Mapping[str, Weak] = {
    "short_rsa": Weak(
        f"RSA keys shorter than {_LEAST_RSA} bits",
        lambda rows, _now: [row for row in rows if is_short_rsa_key(row.key_type)],
    ),
    "long_life": Weak(
        f"Lifetimes longer than {_LONGEST_LIFE:g} days",
        lambda rows, _now: [row for row in rows if is_long_lifetime(row.life)],
    ),
    "old_key": Weak(
        "Host keys reused for about two years or longer",
        lambda rows, now: [row for row in rows if row.certificate.csr and _age_of_key(row, now) >= _OLD_KEY],
    ),
    "no_expiry": Weak(
        "Certificates without a readable expiry date",
        lambda rows, _now: [row for row in rows if row.life == NEVER],
    ),
}
