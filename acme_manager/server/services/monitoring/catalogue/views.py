"""Defines the catalogue's queries and results, one for each page of the UI, and computes their figures."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta

import msgspec

from acme_manager.common.util.paging import Page, SortKey
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.confusables import suggest_typo_correction
from acme_manager.domain.certificates.field_filter import CertificateFieldFilter
from acme_manager.domain.certificates.labels import LabelFilter, matches_label_filter
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.health.certificate_status import CertificateStatus, DeploymentSummary
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, IssuanceAttempt
from acme_manager.domain.health.health import Health
from acme_manager.domain.health.status import Status, describe_certificate
from acme_manager.domain.renewal.plan import RenewalPlan, ValidityPeriod
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms, to_hidden_spelling
from acme_manager.domain.times import SECONDS_PER_DAY
from acme_manager.server.services.monitoring.catalogue.row import (
    EMPTY_FILTER_VALUE,
    FILTER_PROPERTIES,
    LIFETIME_CLASSES,
    SORT_KEYS,
    WEAKNESSES,
    CatalogueRow,
    classify_lifetime,
    get_sorted_page,
    iter_row_batches,
)


class CatalogueQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the certificates for the table: those that match every field that is set.

    `q` contains words that must all occur somewhere. `labels` are required names, each with the required value or None
    for any value. `expiring` is in days from now; `expires` is the first and last expiry time (Unix seconds). `traits`
    maps names from FILTER_PROPERTIES to a value, or to EMPTY_FILTER_VALUE. `weakness` is a key of WEAKNESSES.
    `expired` selects certificates that have expired, or of which a host serves an expired version. `reported` selects
    by whether a host reports the certificate. `sort` is a key of SORT_KEYS. `domain`, `name`, `serial` and
    `fingerprint` must match exactly, in their stored form.
    """

    q: str = ""
    domain: str = ""
    name: str = ""
    serial: str = ""
    fingerprint: str = ""
    conditions: frozenset[ConditionCode] = frozenset()
    reasons: frozenset[str] = frozenset()  # codes of health reasons, one of which must apply
    labels: LabelFilter = ()
    expired: bool = False
    expiring: float | None = None
    expires: tuple[float, float] | None = None
    traits: Mapping[str, str] = {}
    weakness: str = ""
    reported: bool | None = None
    sort: str = "condition"
    descending: bool = False
    offset: int = 0
    limit: int = 50
    after: SortKey | None = None  # overrides `offset`

    def __post_init__(self) -> None:
        parse_search_terms(self.q)  # refuses a search beyond the limits, even if there are no rows

    def filter_rows(
        self, rows: Sequence[CatalogueRow], unix_now: float, reported_keys: Collection[str]
    ) -> Sequence[CatalogueRow]:
        """Return the rows that match, whatever their condition. Hosts report the certificates in `reported_keys`.

        One pass per criterion is faster than a single pass for all.
        """
        for word, *variants in parse_search_terms(self.q):  # variants are rare, and checking for them doubles the time
            hidden_word = to_hidden_spelling(word)
            rows = [
                row
                for row in rows
                if word in row.search_text
                or hidden_word in row.hidden_search_text
                or (variants and matches_search_terms([variants], row.search_text, row.hidden_search_text))
            ]
        if self.domain or self.name or self.serial or self.fingerprint:
            field_filter = CertificateFieldFilter(
                domain=self.domain.lower(), name=self.name, serial=self.serial, fingerprint=self.fingerprint
            )
            rows = [row for row in rows if field_filter.matches(row.certificate)]
        for name, value in self.traits.items():
            trait = FILTER_PROPERTIES[name]
            rows = [row for row in rows if (trait(row) or EMPTY_FILTER_VALUE) == value]
        if self.reasons:
            rows = [row for row in rows if row.health.reasons and row.has_reason(self.reasons)]
        rows = self._filter_by_expiry(rows, unix_now)
        if self.labels:
            rows = [row for row in rows if matches_label_filter(row.labels, self.labels)]
        if self.weakness:
            rows = WEAKNESSES[self.weakness].select_affected_rows(rows, unix_now)
        if self.reported is not None:
            rows = [row for row in rows if (row.key in reported_keys) is self.reported]
        return rows

    def _filter_by_expiry(self, rows: Sequence[CatalogueRow], unix_now: float) -> Sequence[CatalogueRow]:
        if self.expired:
            rows = [row for row in rows if row.expires_in_use <= unix_now]
        if self.expiring is not None:
            until = unix_now + self.expiring * SECONDS_PER_DAY
            rows = [row for row in rows if row.expires <= until]
        if self.expires is not None:
            first, last = self.expires
            rows = [row for row in rows if first <= row.expires <= last]
        return rows


class CatalogueEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One certificate as pages show it. `timeline` is None if its expiry date can't be read."""

    key: str
    certificate: Certificate
    condition: CertificateCondition  # of the certificate together with its places
    own_condition: CertificateCondition
    health: Health
    own_status: CertificateStatus = msgspec.field(name="status")  # for CSV and JSON
    deployment: DeploymentSummary
    unverified_label: str
    plan: RenewalPlan | None
    timeline: CertificateTimeline | None
    labels: Mapping[str, str]
    key_type: str
    challenge: str

    @property
    def id(self) -> CertificateId:
        """The certificate's identity."""
        return self.certificate.id

    @property
    def status(self) -> Status:
        """The status that people see."""
        return describe_certificate(self.health, self.condition, self.unverified_label)


class FilterFacets(msgspec.Struct, frozen=True, kw_only=True):
    """The values that filters offer, each with its number of certificates among all that the viewer may see."""

    issuers: Mapping[str, int]
    owners: Mapping[str, int]
    key_types: Mapping[str, int]
    challenges: Mapping[str, int]


class CataloguePage(Page[CatalogueEntry], frozen=True, kw_only=True):
    """A page of the table. `counts` has all codes, and covers what matches the query apart from its `conditions`."""

    counts: Mapping[ConditionCode, int]
    facets: FilterFacets


class IssuanceAttemptEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt to issue a certificate. `certificate` is None if it does not exist yet.

    `id` is derived from the key: for a named certificate it has only owner and name, unless the certificate exists.
    """

    id: CertificateId
    attempt: IssuanceAttempt
    certificate: Certificate | None
    condition: CertificateCondition | None = None  # of a failed request

    @property
    def about(self) -> Certificate:
        """The certificate, or else the request for it; without names if the request is not known."""
        return self.certificate or self.attempt.request or Certificate(owner=self.id.owner)


class RenewalCalendarDay(msgspec.Struct, frozen=True):
    """The number of planned renewals on one day, of which `forced` are part of a bulk operation."""

    date: date
    renewals: int
    forced: int = 0


class DashboardOverview(msgspec.Struct, frozen=True, kw_only=True):
    """The data of the home page.

    `problems` has the most urgent of the `problem_count` certificates with problems. `following` has the certificates
    that are due next, without problems or a bulk operation. `requests` are failed requests that left no certificate,
    newest first. `seen` is the number of certificates that were verified as served within the last day.
    The entries in `problems` have neither a plan nor a timeline.
    """

    at: datetime
    total: int
    seen: int
    counts: Mapping[ConditionCode, int]  # has all codes
    problems: Sequence[CatalogueEntry] = msgspec.field(name="wrong")
    problem_count: int = msgspec.field(name="wrong_total")
    attention_count: int  # also includes the certificates whose problem has an alert of its own
    failed_renewal_count: int
    requests: Sequence[IssuanceAttemptEntry]
    following: Sequence[CatalogueEntry]
    running: Sequence[IssuanceAttemptEntry]  # oldest first
    days: Sequence[RenewalCalendarDay]  # today, including what is overdue, and the following days


class WeaknessSummary(msgspec.Struct, frozen=True, kw_only=True):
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
    weaknesses: Sequence[WeaknessSummary]


class CertificateTimeline(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A certificate's bar in the lifetime chart.

    `window` and `planned` are None if no renewal is planned. A forced renewal has no window.
    """

    issued: datetime
    expiry: datetime
    now: datetime
    window: tuple[datetime, datetime] | None = None
    planned: datetime | None = None

    def get_relative_position(self, time: datetime) -> float:
        """Return the position of a time, from 0 (issued) to 1 (expired); times outside are moved to the nearer end."""
        length = self.expiry - self.issued
        if not length:
            return float(time >= self.expiry)
        return min(1.0, max(0.0, (time - self.issued) / length))


def build_timeline(lifetime: ValidityPeriod, plan: RenewalPlan | None, now: datetime) -> CertificateTimeline:
    """Return the bar for a certificate; a lifetime that ends before it starts has no length."""
    return CertificateTimeline(
        issued=min(lifetime.start, lifetime.end),
        expiry=lifetime.end,
        now=now,
        window=(plan.start, max(plan.start, plan.end)) if plan is not None and plan.code != "forced" else None,
        planned=plan.due if plan is not None else None,
    )


_MAX_VALUES_PER_LABEL = 100  # the most frequent values
_MAX_KEYS_PER_WEAKNESS = 50
_PROPERTY_BY_FIGURE = {
    "issuers": "issuer",
    "owners": "owner",
    "key_types": "key_type",
    "challenges": "challenge",
    "profiles": "profile",
    "issued_by": "issued_by",
    "keys": "key",
    "clients": "client",
}


async def count_facets(rows: Sequence[CatalogueRow]) -> FilterFacets:
    """Count the values that filters offer, sorted by name."""
    counted = await _count_property_values(rows, ("issuers", "owners", "key_types", "challenges"))
    return FilterFacets(**{name: dict(sorted(values.items())) for name, values in counted.items()})


async def build_renewal_calendar(rows: Sequence[CatalogueRow], now: datetime, days: int) -> list[RenewalCalendarDay]:
    """Count planned renewals per day from today on, in the zone of `now`. Overdue ones count for today."""
    renewals = Counter[float]()
    forced = Counter[float]()
    utc_offset = (now.utcoffset() or timedelta()).total_seconds()
    today = int((now.timestamp() + utc_offset) // SECONDS_PER_DAY)
    until = (today + days) * SECONDS_PER_DAY - utc_offset
    async for batch in iter_row_batches(rows):
        renewals.update([(row.due + utc_offset) // SECONDS_PER_DAY for row in batch if row.due < until])
        forced.update(
            [max(today, (row.due + utc_offset) // SECONDS_PER_DAY) for row in batch if row.forced and row.due < until]
        )
    overdue = sum(count for day, count in renewals.items() if day < today)
    return [
        RenewalCalendarDay(
            datetime.fromtimestamp(day * SECONDS_PER_DAY, UTC).date(),
            renewals[day] + (overdue if day == today else 0),
            forced[day],
        )
        for day in range(today, today + days)
    ]


async def compute_crypto_inventory(
    rows: Sequence[CatalogueRow], now: datetime, *, host_count: int, reported_keys: Collection[str]
) -> CryptoInventory:
    """Count certificates by every property in their records. Hosts report the certificates in `reported_keys`."""
    counted = await _count_property_values(rows, tuple(_PROPERTY_BY_FIGURE))
    labels = Counter[tuple[str, str]]()
    lifetimes = Counter[str]()
    reported_count = 0
    keys_by_weakness = {code: list[str]() for code in WEAKNESSES}
    async for batch in iter_row_batches(rows):
        labels.update([label for row in batch for label in row.labels.items()])
        lifetimes.update(map(classify_lifetime, batch))
        reported_count += sum([row.key in reported_keys for row in batch])
        for code, rule in WEAKNESSES.items():
            keys_by_weakness[code] += [row.key for row in rule.select_affected_rows(batch, now.timestamp())]
    by_name: dict[str, dict[str, int]] = {}
    for (name, value), count in labels.most_common():
        values = by_name.setdefault(name, {})
        if len(values) < _MAX_VALUES_PER_LABEL:
            values[value] = count
    return CryptoInventory(
        total=len(rows),
        **{name: dict(values.most_common()) for name, values in counted.items()},
        labels=dict(sorted(by_name.items())),
        lifetimes={name: lifetimes[name] for name in LIFETIME_CLASSES if lifetimes[name]},
        hosts=host_count,
        reported=reported_count,
        weaknesses=[
            WeaknessSummary(
                code=code,
                sentence=rule.description,
                count=len(keys_by_weakness[code]),
                keys=keys_by_weakness[code][:_MAX_KEYS_PER_WEAKNESS],
            )
            for code, rule in WEAKNESSES.items()
            if keys_by_weakness[code]
        ],
    )


async def _count_property_values(rows: Sequence[CatalogueRow], names: Sequence[str]) -> dict[str, Counter[str]]:
    counted = {name: Counter[str]() for name in names}
    async for batch in iter_row_batches(rows):
        for name, counts in counted.items():
            counts.update(map(FILTER_PROPERTIES[_PROPERTY_BY_FIGURE[name]], batch))
    return counted


_WORD = re.compile(r"[^\W\d_]{3,}")  # excludes numbers, which would all resemble each other
_MAX_TYPO_LENGTH_DIFFERENCE = 2  # in letters


class CertificateSearchResult(msgspec.Struct, frozen=True):
    """The best matches, and the total number of matches."""

    best: Sequence[CatalogueEntry]
    total: int


async def search_catalogue_rows(
    rows: Sequence[CatalogueRow], text: str, limit: int, build_entry: Callable[[CatalogueRow], CatalogueEntry]
) -> CertificateSearchResult:
    """Find the certificates that match all words of a text, for the UI's global search.

    Certificates with all words in their title rank first, led by titles that begin with the first word.
    """
    query = CatalogueQuery(q=text)
    words = parse_search_terms(text)
    prefix_matches = list[CatalogueRow]()
    title_matches = list[CatalogueRow]()
    other_matches = list[CatalogueRow]()
    async for batch in iter_row_batches(rows):
        for row in query.filter_rows(batch, 0.0, ()):
            title = normalize_for_search(row.certificate.name or row.certificate.domain)
            begins = any(line.startswith(tuple(words[0])) for line in title.split("\n"))
            if not matches_search_terms(words, title):
                other_matches.append(row)
            elif begins:
                prefix_matches.append(row)
            else:
                title_matches.append(row)
    best = list[CatalogueRow]()
    for group in (prefix_matches, title_matches, other_matches):
        if len(best) < limit:
            best += await get_sorted_page(group, SORT_KEYS["domain"], limit=limit - len(best))
    matches = [build_entry(row) for row in best]
    return CertificateSearchResult(matches, len(prefix_matches) + len(title_matches) + len(other_matches))


async def collect_search_vocabulary(rows: Sequence[CatalogueRow]) -> frozenset[str]:
    """Return the words in the names, owners, issuers and labels of certificates."""
    words = set[str]()
    async for batch in iter_row_batches(rows):
        words.update(_WORD.findall("\n".join({text for row in batch for text in row.search_text.split("\n")})))
    return frozenset(words)


def correct_search_typos(text: str, vocabulary: Collection[str]) -> str:
    """Replace each word that is part of no vocabulary word with the most similar vocabulary word, if any."""

    def correct_word(match: re.Match[str]) -> str:
        word = match[0]
        if any(word in candidate for candidate in vocabulary):
            return word
        candidates = [
            candidate for candidate in vocabulary if abs(len(candidate) - len(word)) <= _MAX_TYPO_LENGTH_DIFFERENCE
        ]
        return suggest_typo_correction(word, candidates) or word

    return _WORD.sub(correct_word, text.casefold())
