"""A row of the catalogue: the data by which thousands of certificates are searched, sorted and counted quickly."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from sys import intern
from typing import Any

import msgspec
import trio

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import MAX_SORT_TEXT_LENGTH, SortKey
from acme_manager.domain.alerts.forecast import NEVER, CertificateRenewalCycle
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import get_key_type
from acme_manager.domain.certificates.certificate import Certificate, FieldUsage, list_fields_with_usage
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.key_labels import build_key_search_text
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.health.assessment import CertificateAssessment
from acme_manager.domain.health.certificate_status import DeploymentState
from acme_manager.domain.health.condition import (
    CONDITION_CODES,
    SEVERITIES,
    CertificateCondition,
    ConditionCode,
    compute_urgency_rank,
)
from acme_manager.domain.health.health import NOT_VERIFIED, Health, HealthReason
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.text.search import build_hidden_search_text
from acme_manager.domain.times import SECONDS_PER_DAY

ROWS_PER_BATCH = 500
# Sorting samples this many rows, and chooses at most this many pivots from them.
_SORT_SAMPLE_ROWS = 2000
_MAX_PIVOTS = 64
_split_labels_cached = lru_cache(maxsize=4096)(split_labels)  # most certificates share their labels with others
_SEARCHED_FIELDS = list_fields_with_usage(FieldUsage.SEARCH)
_HIDDEN_SEARCHED_FIELDS = list_fields_with_usage(FieldUsage.HIDDEN_SEARCH)
EMPTY_FILTER_VALUE = "-"
"""Selects an empty value in a query, where an empty text means no filter."""

_LIFETIME_CLASS_DAYS = (7.0, 47.0, 100.0, 200.0, 398.0)  # short-lived, then the CA/Browser Forum's successive limits
_MAX_LIFETIME_DAYS = _LIFETIME_CLASS_DAYS[-1]
_OLD_KEY_AGE_DAYS = 2 * 365.0
_MIN_RSA_BITS = 2048
_ISSUE_DATE_TOLERANCE_DAYS = 1.0  # `issued` is the time of our record, not the certificate's own date

LIFETIME_CLASSES = (
    *(f"up to {days:g} days" for days in _LIFETIME_CLASS_DAYS),
    f"over {_MAX_LIFETIME_DAYS:g} days",
    "unknown",
)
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
    expires_in_use: float = NEVER  # earlier than `expires` if a host still has an older version
    due: float = NEVER
    overdue_at: float = 0.0  # 0 if no renewal is planned
    code: ConditionCode = ConditionCode.UNKNOWN
    runbook_key: str = ""  # of the condition
    deployment: DeploymentState = DeploymentState.NOT_REPORTED
    condition_severity: Severity = Severity.WARN
    has_problem: bool = True  # its condition needs an alert
    own_reasons: tuple[HealthReason, ...] = ()  # see CertificateHealthIndex
    health: Health = NOT_VERIFIED
    forced: bool = False  # its renewal is part of a bulk operation
    is_verified: bool = False  # recently verified as served
    urgency: int = 0
    cached_search_text: str = ""
    cached_hidden_search_text: str = ""

    @property
    def search_text(self) -> str:
        """The names, labels and other text that users have chosen, casefolded. Built at the first search."""
        if not self.cached_search_text:
            lines = [getattr(self.certificate, field) for field in _SEARCHED_FIELDS]
            self.cached_search_text = normalize_for_search("\n".join(lines))
        return self.cached_search_text

    @property
    def hidden_search_text(self) -> str:
        """The serial number, the fingerprints and the key type, for `to_hidden_spelling`. Built at the first search."""
        if not self.cached_hidden_search_text:
            values = [getattr(self.certificate, field) for field in _HIDDEN_SEARCHED_FIELDS]
            self.cached_hidden_search_text = build_hidden_search_text([*values, build_key_search_text(self.key_type)])
        return self.cached_hidden_search_text

    @property
    def lifetime_days(self) -> float:
        """The lifetime in days."""
        return (self.expires - self.issued) / SECONDS_PER_DAY

    @property
    def severity(self) -> Severity:
        """The severity of the certificate's condition, or of its health if that is worse."""
        return SEVERITIES[self.urgency // len(CONDITION_CODES)]

    @property
    def renewal_cycle(self) -> CertificateRenewalCycle | None:
        """The input for predictions; None if no renewal is planned."""
        if self.due == NEVER or not 0 < self.expires - self.issued < NEVER:
            return None
        return CertificateRenewalCycle(self.expires, self.due, self.expires - self.issued)

    def has_reason(self, codes: Collection[str]) -> bool:
        """Return True if one of the certificate's health reasons has one of these codes."""
        return any(reason.code in codes for reason in self.health.reasons)

    def set_health(self, health: Health) -> None:
        """Store the certificate's health."""
        self.health = health
        self._update_urgency()

    def _update_urgency(self) -> None:
        severity = self.condition_severity
        if self.health.reasons and self.health.severity.rank < severity.rank:
            severity = self.health.severity
        self.urgency = compute_urgency_rank(severity, self.code)

    def set_condition(self, condition: CertificateCondition, assessment: CertificateAssessment) -> None:
        """Store the certificate's condition, and when its renewal is due and overdue."""
        plan = assessment.inputs.plan
        late = assessment.inputs.overdue_at
        places = assessment.deployment.places
        self.expires_in_use = self.expires
        if places.predecessor_end is not None:
            self.expires_in_use = min(self.expires, places.predecessor_end.timestamp())
        self.code = condition.code
        self.runbook_key = condition.runbook_key
        self.has_problem = condition.severity.needs_attention
        self.condition_severity = condition.severity
        self._update_urgency()
        self.due = NEVER if plan is None else plan.due.timestamp()
        self.overdue_at = 0.0 if late is None else late.timestamp()
        self.forced = plan is not None and plan.code == "forced"
        self.is_verified = places.is_verified


def iter_row_batches(rows: Sequence[CatalogueRow]) -> AsyncIterator[Sequence[CatalogueRow]]:
    """Yield the rows in batches, letting other tasks run in between."""
    return CooperativeIterator(rows[start : start + ROWS_PER_BATCH] for start in range(0, len(rows), ROWS_PER_BATCH))


def build_catalogue_row(key: str, certificate: Certificate, issuer: IssuerConfig | None) -> CatalogueRow:
    """Return the row of a certificate, without its condition, which `set_condition` adds."""
    validity = get_validity_period(certificate)
    return CatalogueRow(
        key=key,
        certificate=certificate,
        issuer=issuer,
        labels=_split_labels_cached(certificate.labels),
        key_type=intern(get_key_type(certificate)),
        challenge=intern(_describe_challenge(certificate, issuer)),
        expires=NEVER if validity is None else validity.end.timestamp(),
        issued=0.0 if validity is None else validity.start.timestamp(),
    )


def _describe_challenge(certificate: Certificate, issuer: IssuerConfig | None) -> str:
    """Return the certificate's own challenge, else the issuer's."""
    for source in (certificate, issuer):
        if source is not None and source.dns_challenge:
            return f"dns: {source.dns_challenge}"
        if source is not None and source.http_challenge:
            return f"http: {source.http_challenge}"
    return "automatic" if issuer is not None and issuer.selects_challenge else ""


def _parse_first_renewal_day(text: str) -> int:
    """Return the first number of `30` or `20-30`; -1 for anything else that another program may have written."""
    first = text.partition("-")[0].strip()
    return int(first) if first.isdecimal() and len(first) < 10 else -1


SORT_KEYS: Mapping[str, Callable[[CatalogueRow], Any]] = {
    "condition": attrgetter("urgency", "expires"),
    **{name: attrgetter(f"certificate.{name}") for name in list_fields_with_usage(FieldUsage.COLUMN)},
    **{name: attrgetter(name) for name in ("expires", "issued", "due", "key_type", "challenge")},
    "san": lambda row: row.certificate.san[:MAX_SORT_TEXT_LENGTH],
    "labels": lambda row: row.certificate.labels[:MAX_SORT_TEXT_LENGTH],
    "renewal_days": lambda row: _parse_first_renewal_day(row.certificate.renewal_days),
}
"""What a table can be sorted by. Rows with equal values stay in the order of their keys."""


def make_row_sort_key(sort: str) -> Callable[[CatalogueRow], SortKey]:
    """Return the function that gives a row's unique place in a table. `sort` is a key of SORT_KEYS."""
    get_value = SORT_KEYS[sort]
    if sort == "condition":
        return lambda row: (*get_value(row), row.key)
    return lambda row: (get_value(row), row.key)


async def get_sorted_page(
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
    sample = sorted({key(row) for row in rows[:: len(rows) // _SORT_SAMPLE_ROWS + 1]})
    pivots = sample[:: len(sample) // _MAX_PIVOTS + 1]
    partitions: list[list[CatalogueRow]] = [[] for _ in range(2 * len(pivots) + 1)]
    async for row in CooperativeIterator(rows):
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


def classify_lifetime(row: CatalogueRow) -> str:
    """Return the class of a certificate's lifetime, one of LIFETIME_CLASSES."""
    return LIFETIME_CLASSES[
        -1
        if row.lifetime_days == NEVER
        else bisect_left(_LIFETIME_CLASS_DAYS, row.lifetime_days - _ISSUE_DATE_TOLERANCE_DAYS)
    ]


AUTOMATION_LEVELS: Mapping[str, str] = {
    "served": "Auto-renewed and verified",
    "installed": "Auto-renewed and installed",
    "renewed": "Auto-renewed",
    "manual": "Renewed manually",
    "wrong": "Needs attention",
}
"""The label of each automation level. The codes are part of the compliance report's exports."""


def classify_automation(row: CatalogueRow) -> str:
    """Return the last stage that a certificate reaches automatically, a key of AUTOMATION_LEVELS."""
    if row.has_problem:
        return "wrong"
    if row.certificate.renewer is Renewer.PERSON:
        return "manual"
    if row.deployment is DeploymentState.NOT_REPORTED:  # an endpoint check does not show who has installed it
        return "renewed"
    return "served" if row.is_verified else "installed"


FILTER_PROPERTIES: Mapping[str, Callable[[CatalogueRow], str]] = {
    "issuer": attrgetter("certificate.next_issuer"),
    "owner": attrgetter("certificate.owner"),
    "key_type": attrgetter("key_type"),
    "challenge": attrgetter("challenge"),
    "profile": attrgetter("certificate.profile"),
    "issued_by": attrgetter("certificate.actual_issuer"),
    "key": lambda row: "server" if row.certificate.is_key_on_server else "host",  # where the key was generated
    "client": attrgetter("certificate.acme_client"),
    "lifetime": classify_lifetime,
    "deployment": attrgetter("deployment"),
    "health": attrgetter("health.level"),
    "automation": classify_automation,
}
"""Properties for filters and counts, by name."""


@lru_cache(maxsize=256)
def is_long_lifetime(days: float) -> bool:
    """Return True for a lifetime that browsers refuse."""
    return _MAX_LIFETIME_DAYS + _ISSUE_DATE_TOLERANCE_DAYS < days < NEVER


def is_short_rsa_key(key_type: str) -> bool:
    """Return True for an RSA key with fewer than `_MIN_RSA_BITS` bits."""
    bits = key_type.removeprefix("rsa")
    return bits != key_type and bits.isdecimal() and int(bits) < _MIN_RSA_BITS


def _compute_key_age_days(row: CatalogueRow, unix_now: float) -> float:
    """Return a key's age. Without a stored time, assume one key, and renewals after half of the lifetime."""
    if row.certificate.key_certified_at:
        return (unix_now - row.certificate.key_certified_at / 1000) / SECONDS_PER_DAY
    return (unix_now - row.issued) / SECONDS_PER_DAY + row.certificate.renewal_count * row.lifetime_days / 2


class WeaknessRule(msgspec.Struct, frozen=True):
    """A weakness: its description, and a function that selects the rows that have it at a given time."""

    description: str
    select_affected_rows: Callable[[Sequence[CatalogueRow], float], list[CatalogueRow]]


WEAKNESSES: Mapping[str, WeaknessRule] = {
    "short_rsa": WeaknessRule(
        f"RSA keys shorter than {_MIN_RSA_BITS} bits",
        lambda rows, _now: [row for row in rows if is_short_rsa_key(row.key_type)],
    ),
    "long_life": WeaknessRule(
        f"Lifetimes longer than {_MAX_LIFETIME_DAYS:g} days",
        lambda rows, _now: [row for row in rows if is_long_lifetime(row.lifetime_days)],
    ),
    "old_key": WeaknessRule(
        "Host keys reused for about two years or longer",
        lambda rows, unix_now: [
            row
            for row in rows
            if not row.certificate.is_key_on_server and _compute_key_age_days(row, unix_now) >= _OLD_KEY_AGE_DAYS
        ],
    ),
    "no_expiry": WeaknessRule(
        "Certificates without a readable expiry date",
        lambda rows, _now: [row for row in rows if row.lifetime_days == NEVER],
    ),
}
