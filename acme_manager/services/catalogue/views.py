"""Queries to the catalogue and their answers, one value for each page of the UI, and how its figures are counted."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta

import msgspec

from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.condition import Attempt, Code, Condition, Tone
from acme_manager.domain.confusables import mistyped
from acme_manager.domain.labels import WantedLabels, has_labels
from acme_manager.domain.names import searchable
from acme_manager.domain.renewal_plan import Life, RenewalPlan
from acme_manager.domain.search import fits, words_in
from acme_manager.services.catalogue.row import (
    LIFETIMES,
    NAMED,
    NOTHING,
    SORT_KEYS,
    TRAITS,
    WEAKNESSES,
    CatalogueRow,
    batches,
    in_order,
    lifetime,
)

_DAY = 86400.0


class CatalogueQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Which certificates the table shows: those that match every field that is set.

    `q` contains words that must all occur somewhere; `labels` are required names, each with the required value or None
    for any; `expiring` is in days from now, `expires` the first and the last time (Unix seconds); `traits` are names
    from row.TRAITS with a value, NOTHING if empty; `weakness` is one of row.WEAKNESSES; `reported`: whether a host
    reports it. `sort` is one of row.SORT_KEYS.
    """

    q: str = ""
    conditions: frozenset[Code] = frozenset()
    labels: WantedLabels = ()
    expiring: float | None = None
    expires: tuple[float, float] | None = None
    traits: Mapping[str, str] = {}
    weakness: str = ""
    reported: bool | None = None
    sort: str = "condition"
    descending: bool = False
    offset: int = 0
    limit: int = 50

    def matching(self, rows: Sequence[CatalogueRow], now: float, reported: Collection[str]) -> Sequence[CatalogueRow]:
        """Return the rows that match, whatever their condition; `reported`: keys of certificates that hosts report.

        One pass per criterion is faster than a single pass for all.
        """
        for word, *others in words_in(self.q):  # hardly any has others, and asking for them takes as long again
            rows = [
                row for row in rows if word in row.haystack or (others and any(one in row.haystack for one in others))
            ]
        for name, value in self.traits.items():
            trait = TRAITS[name]
            rows = [row for row in rows if (trait(row) or NOTHING) == value]
        if self.expiring is not None:
            until = now + self.expiring * _DAY
            rows = [row for row in rows if row.expires <= until]
        if self.expires is not None:
            first, last = self.expires
            rows = [row for row in rows if first <= row.expires <= last]
        if self.labels:
            rows = [row for row in rows if has_labels(row.labels, self.labels)]
        if self.weakness:
            rows = WEAKNESSES[self.weakness].among(rows, now)
        if self.reported is not None:
            rows = [row for row in rows if (row.key in reported) is self.reported]
        return rows


class CatalogueEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One certificate as pages show it. `timeline` is None if its expiry date can't be read."""

    key: str
    certificate: Certificate
    condition: Condition
    plan: RenewalPlan | None
    timeline: Timeline | None
    labels: Mapping[str, str]
    key_type: str
    challenge: str

    @property
    def id(self) -> CertificateId:
        """The certificate's identity."""
        return self.certificate.id


class Facets(msgspec.Struct, frozen=True, kw_only=True):
    """The values that filters offer, each with its number of certificates among all that the viewer may see."""

    issuers: Mapping[str, int]
    owners: Mapping[str, int]
    key_types: Mapping[str, int]
    challenges: Mapping[str, int]


class CataloguePage(msgspec.Struct, frozen=True, kw_only=True):
    """A page of the table. `counts` has all codes, and covers what matches the query apart from its `conditions`."""

    rows: list[CatalogueEntry]
    total: int
    offset: int
    limit: int
    counts: Mapping[Code, int]
    facets: Facets


class WorkUnderWay(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt at a certificate, which may not exist yet (None).

    `id` is derived from the key: for a named certificate it has only owner and name, unless the certificate exists.
    """

    id: CertificateId
    attempt: Attempt
    certificate: Certificate | None
    condition: Condition | None = None  # of a failed request

    @property
    def about(self) -> Certificate:
        """The certificate, or else what was requested; without names if that is not known."""
        return self.certificate or self.attempt.request or Certificate(owner=self.id.owner)


class Day(msgspec.Struct, frozen=True):
    """The number of planned renewals on one day. Some are `forced`: part of an operation."""

    date: date
    renewals: int
    forced: int = 0


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """The home page. `wrong` has the most urgent of `wrong_total` certificates with problems.

    `following` are those that are due next, without problems or an operation; `requests` are failed requests that left
    no certificate, newest first. `seen`: how many somebody has seen served within the last day.
    """

    at: datetime
    total: int
    seen: int
    counts: Mapping[Code, int]  # has all codes
    wrong: Sequence[CatalogueEntry]
    wrong_total: int
    requests: Sequence[WorkUnderWay]
    following: Sequence[CatalogueEntry]
    running: Sequence[WorkUnderWay]  # oldest first
    days: Sequence[Day]  # today, including what is overdue, and the following days


class Weakness(msgspec.Struct, frozen=True, kw_only=True):
    """A weakness, and the keys of the first certificates that have it."""

    code: str
    sentence: str
    count: int
    keys: Sequence[str]


class CryptoInventory(msgspec.Struct, frozen=True, kw_only=True):
    """All certificates, counted by every property in their records. The largest number comes first."""

    total: int
    issuers: Mapping[str, int]
    issued_by: Mapping[str, int]  # the issuer that issued it, which may be a fallback
    key_types: Mapping[str, int]
    profiles: Mapping[str, int]  # empty: none was requested
    owners: Mapping[str, int]
    challenges: Mapping[str, int]
    labels: Mapping[str, Mapping[str, int]]  # by name, then value
    lifetimes: Mapping[str, int]  # by class, from short to long
    keys: Mapping[str, int]  # `host` if the host has its own key, else `server`
    clients: Mapping[str, int]  # ACME clients that renew them; empty: this server does
    hosts: int  # hosts that report
    reported: int  # certificates that a host reports
    weaknesses: Sequence[Weakness]


class Timeline(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One bar of the chart. `window` and `planned` are None if no renewal is planned; a forced one has no window."""

    issued: datetime
    expiry: datetime
    now: datetime
    window: tuple[datetime, datetime] | None = None
    planned: datetime | None = None

    def place(self, at: datetime) -> float:
        """Return the position of a time, from 0 (issued) to 1 (expired); times outside are moved to the nearer end."""
        length = self.expiry - self.issued
        if not length:
            return float(at >= self.expiry)
        return min(1.0, max(0.0, (at - self.issued) / length))

    @property
    def places(self) -> dict[str, float]:
        """The positions of `window_start`, `window_end`, `planned` (if there is one) and `now`."""
        at = {"planned": self.planned, "now": self.now}
        if self.window is not None:
            at |= {"window_start": self.window[0], "window_end": self.window[1]}
        return {name: self.place(instant) for name, instant in at.items() if instant is not None}


def timeline(life: Life, plan: RenewalPlan | None, now: datetime) -> Timeline:
    """Return the bar for a certificate; a lifetime that ends before it starts has no length."""
    return Timeline(
        issued=min(life.start, life.end),
        expiry=life.end,
        now=now,
        window=(plan.start, max(plan.start, plan.end)) if plan is not None and plan.code != "forced" else None,
        planned=plan.due if plan is not None else None,
    )


_MOST_VALUES = 100  # per label; the most frequent ones
_MOST_KEYS = 50  # per weakness
_COUNTED = {
    "issuers": "issuer",
    "owners": "owner",
    "key_types": "key_type",
    "challenges": "challenge",
    "profiles": "profile",
    "issued_by": "issued_by",
    "keys": "key",
    "clients": "client",
}  # the trait behind each figure


async def count_facets(rows: Sequence[CatalogueRow]) -> Facets:
    """Count the values that filters offer, sorted by name."""
    counted = await _count(rows, ("issuers", "owners", "key_types", "challenges"))
    return Facets(**{name: dict(sorted(values.items())) for name, values in counted.items()})


async def calendar_of(rows: Sequence[CatalogueRow], now: datetime, days: int) -> list[Day]:
    """Count planned renewals per day from today on, in the zone of `now`. Overdue ones count for today."""
    renewals, forced = Counter[float](), Counter[float]()
    ahead = (now.utcoffset() or timedelta()).total_seconds()
    today = int((now.timestamp() + ahead) // _DAY)
    until = (today + days) * _DAY - ahead
    async for batch in batches(rows):
        renewals.update([(row.due + ahead) // _DAY for row in batch if row.due < until])
        forced.update([max(today, (row.due + ahead) // _DAY) for row in batch if row.forced and row.due < until])
    overdue = sum(count for day, count in renewals.items() if day < today)
    return [
        Day(
            datetime.fromtimestamp(day * _DAY, UTC).date(),
            renewals[day] + (overdue if day == today else 0),
            forced[day],
        )
        for day in range(today, today + days)
    ]


async def take_inventory(
    rows: Sequence[CatalogueRow], now: datetime, *, hosts: int, reported: Collection[str]
) -> CryptoInventory:
    """Count certificates by every property in their records. `reported` are the keys of those that hosts report."""
    counted = await _count(rows, tuple(_COUNTED))
    labels, lifetimes, seen_by_hosts = Counter[tuple[str, str]](), Counter[str](), 0
    weak = {code: list[str]() for code in WEAKNESSES}
    async for batch in batches(rows):
        labels.update([label for row in batch for label in row.labels.items()])
        lifetimes.update(map(lifetime, batch))
        seen_by_hosts += sum([row.key in reported for row in batch])
        for code, one in WEAKNESSES.items():
            weak[code] += [row.key for row in one.among(batch, now.timestamp())]
    by_name: dict[str, dict[str, int]] = {}
    for (name, value), count in labels.most_common():
        if len(values := by_name.setdefault(name, {})) < _MOST_VALUES:
            values[value] = count
    return CryptoInventory(
        total=len(rows),
        **{name: dict(values.most_common()) for name, values in counted.items()},
        labels=dict(sorted(by_name.items())),
        lifetimes={name: lifetimes[name] for name in LIFETIMES if lifetimes[name]},
        hosts=hosts,
        reported=seen_by_hosts,
        weaknesses=[
            Weakness(code=code, sentence=one.sentence, count=len(weak[code]), keys=weak[code][:_MOST_KEYS])
            for code, one in WEAKNESSES.items()
            if weak[code]
        ],
    )


async def _count(rows: Sequence[CatalogueRow], names: Sequence[str]) -> dict[str, Counter[str]]:
    counted = {name: Counter[str]() for name in names}
    async for batch in batches(rows):
        for name, counts in counted.items():
            counts.update(map(TRAITS[_COUNTED[name]], batch))
    return counted


_WORD = re.compile(r"[^\W\d_]{3,}")  # numbers are no words: any other one would be near
_MOST_WRONG = 2  # letters that a word may be shorter or longer than what was typed


class FoundCertificates(msgspec.Struct, frozen=True):
    """The certificates that fit best, with their conditions, and the number of all that match."""

    best: Sequence[tuple[Certificate, Code, Tone]]
    total: int


async def find(rows: Sequence[CatalogueRow], text: str, most: int) -> FoundCertificates:
    """Find certificates by all words in a text, from anywhere in the UI.

    First come those with all words in their title, of these the ones that begin with the first word.
    """
    query, words = CatalogueQuery(q=text), words_in(text)
    leading, named, others = list[CatalogueRow](), list[CatalogueRow](), list[CatalogueRow]()
    async for batch in batches(rows):
        for row in query.matching(batch, 0.0, ()):
            title = searchable(row.certificate.name or row.certificate.domain)
            begins = any(line.startswith(tuple(words[0])) for line in title.split("\n"))
            (others if not fits(words, title) else leading if begins else named).append(row)
    best = list[CatalogueRow]()
    for each in (leading, named, others):
        if len(best) < most:
            best += await in_order(each, SORT_KEYS["domain"], limit=most - len(best))
    found = [(row.certificate, row.code, row.tone) for row in best]
    return FoundCertificates(found, len(leading) + len(named) + len(others))


async def words_of(rows: Sequence[CatalogueRow]) -> frozenset[str]:
    """Return the words in the names, owners, issuers and labels of certificates."""
    found = set[str]()
    async for batch in batches(rows):
        found.update(_WORD.findall("\n".join({text for row in batch for text in row.haystack.split("\n")[:NAMED]})))
    return frozenset(found)


def corrected(text: str, known: Collection[str]) -> str:
    """Return a text with each word that is in no known one replaced by the known one that it resembles most, if any."""

    def better(found: re.Match[str]) -> str:
        word = found[0]
        if any(word in one for one in known):
            return word
        near = [one for one in known if abs(len(one) - len(word)) <= _MOST_WRONG]
        return mistyped(word, near) or word

    return _WORD.sub(better, text.casefold())
