"""The facts about failing certificates, and which of them need the same fix. Does no I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime

import msgspec

from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode
from acme_manager.domain.health.condition_rules import UNRENEWABLE_SENTENCE, URGENT_REPLACEMENT_CODES
from acme_manager.domain.health.unused import UNUSED_KEYS
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.sentences import append_error
from acme_manager.domain.times import parse_go_time
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry, IssuanceAttemptEntry

# Causes that have nothing to do with the certificate itself.
_EXTERNAL_CAUSES = frozenset(
    {
        "rate_limit",
        "ca_unavailable",
        "private_ca",
        "timeout",
        "credentials",
        "account",
        "storage",
        "cluster",
        "internal",
    }
)
# Causes that are fixed once for a whole zone, regardless of the issuer.
_ZONE_CAUSES = frozenset({"unknown_zone", "dns", "caa"})
_HTTP01_FAULTS = frozenset(Http01Fault)
_RANDOM_VALUE = re.compile(r"(?<![\w-])[\w-]{22,}(?![\w-])")  # a challenge's token has 128 bits or more
_NUMBER = re.compile(r"\d+")


class CertificateCase(msgspec.Struct, ProblemFacts, frozen=True, kw_only=True):
    """The facts of a `Problem` about a certificate, or about a failed request that has left no certificate."""

    id: CertificateId
    has_certificate: bool
    about: Certificate  # has no names if the request did not record them
    condition: CertificateCondition

    @property
    def domain(self) -> str:
        """The first name, if known."""
        return self.about.domain or self.id.domain

    @property
    def title(self) -> str:
        """The title on pages."""
        return format_certificate_title(self.about) or format_certificate_title(self.id)

    @property
    def expired(self) -> datetime | None:
        """The expiry time, if the certificate has expired."""
        return parse_go_time(self.about.expires) if self.condition.code is ConditionCode.EXPIRED else None

    @property
    def issuer(self) -> str:
        """The issuer that renews the certificate, or was to issue it."""
        return self.about.next_issuer or self.id.issuer

    @property
    def cause(self) -> tuple[str, ...]:
        """The grouping key of the cause. An issuer's refusals are distinguished by their error messages."""
        condition = self.condition
        issuer = self.issuer
        if condition.runbook_key in UNUSED_KEYS:  # the advice must not reach a certificate in use
            return condition.runbook_key, self.id.key
        if self.about.renewer is Renewer.PERSON:  # the advice has the certificate's own renewal note
            return condition.code, self.id.key
        if condition.code in URGENT_REPLACEMENT_CODES and condition.cause:  # apart from ordinary failures
            return condition.code, condition.cause, issuer
        if condition.diagnosis is not None and condition.diagnosis.runbook_key in _HTTP01_FAULTS:
            return condition.cause, condition.diagnosis.runbook_key, self.id.owner, condition.advice
        if condition.cause in _ZONE_CAUSES:
            return condition.cause, guess_dns_zone(self.domain)
        names = (self.id.domain, self.about.domain, self.id.name, *split_comma_list(self.about.san))
        reason = mask_names_and_numbers(condition.error or _get_identifying_sentence(condition), names)
        return issuer_wide_cause(condition, issuer) or (condition.cause or condition.code, issuer, reason)

    @property
    def reason(self) -> tuple[str, ...]:
        """The cause as a person counts it: one fault at one place, even if each certificate needs its own command."""
        diagnosis = self.condition.diagnosis
        if diagnosis is None or diagnosis.runbook_key not in _HTTP01_FAULTS:
            return self.cause
        return diagnosis.runbook_key, *diagnosis.hosts


class CertificateCaseGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Cases with the same cause, the most urgent first. `cases` is never empty."""

    cases: Sequence[CertificateCase]

    @property
    def first(self) -> CertificateCase:
        """The case that represents the group."""
        return self.cases[0]

    @property
    def condition(self) -> CertificateCondition:
        """The condition of the first case."""
        return self.first.condition

    @property
    def count(self) -> int:
        """The number of cases."""
        return len(self.cases)

    @property
    def next_try(self) -> datetime | None:
        """The time of the earliest automatic retry."""
        return min((case.condition.next_try for case in self.cases if case.condition.next_try), default=None)

    @property
    def under_way(self) -> int:
        """The number of cases with an attempt in progress."""
        return sum(case.condition.under_way for case in self.cases)

    @property
    def zone(self) -> str:
        """The DNS zone that has the problem; empty if the cause is not a zone."""
        if self.condition.cause not in _ZONE_CAUSES:
            return ""
        zone = guess_dns_zone(self.first.domain)
        if self.condition.runbook_key not in {"DNS provider unavailable", "no DNS credentials"}:
            return zone
        return zone if all(guess_dns_zone(case.domain) == zone for case in self.cases) else ""

    @property
    def retryable_cases(self) -> Sequence[CertificateCase]:
        """The cases that can be tried again as they are: renewals, and first requests."""
        return [
            case
            for case in self.cases
            if case.condition.next_try or case.condition.code is ConditionCode.REQUEST_FAILED
        ]

    @property
    def certificate_cases(self) -> Sequence[CertificateCase]:
        """The cases that have a certificate."""
        return [case for case in self.cases if case.has_certificate]

    @property
    def counts_by_code(self) -> Mapping[ConditionCode, int]:
        """How many cases are in which condition, the most urgent first."""
        return Counter(case.condition.code for case in self.cases)

    @property
    def issuer(self) -> str:
        """The issuer of all cases; empty if there are several."""
        issuers = {case.issuer for case in self.cases}
        return issuers.pop() if len(issuers) == 1 else ""


def iter_cases(
    entries: Iterable[CatalogueEntry], requests: Iterable[IssuanceAttemptEntry] = ()
) -> Iterator[CertificateCase]:
    """Yield the failing certificates and requests."""
    for entry in entries:
        condition = entry.own_condition
        if condition.severity.needs_attention:
            yield CertificateCase(id=entry.id, has_certificate=True, about=entry.certificate, condition=condition)
    for work in requests:
        if work.condition is not None:
            yield CertificateCase(id=work.id, has_certificate=False, about=work.about, condition=work.condition)


def worst_severity(severities: Iterable[Severity]) -> Severity:
    """Return the worst severity; GOOD if there are none."""
    return min(severities, key=lambda severity: severity.rank, default=Severity.GOOD)


def issuer_wide_cause(condition: CertificateCondition, issuer: str) -> tuple[str, ...]:
    """Return the cause that all certificates of an issuer share; empty if it is not of that kind."""
    return (
        (condition.cause or condition.code, issuer)
        if condition.code is ConditionCode.NO_ISSUER or condition.cause in _EXTERNAL_CAUSES
        else ()
    )


def _get_identifying_sentence(condition: CertificateCondition) -> str:
    """Return a condition's sentence in the wording from which all releases derive the alert's ID."""
    before, summary, reason = condition.sentence.partition(append_error(UNRENEWABLE_SENTENCE, ""))
    return f"{before}The certificate can't be renewed, because {reason}." if summary else condition.sentence


def mask_names_and_numbers(sentence: str, names: Iterable[str]) -> str:
    """Replace names, tokens and numbers, so that sentences are equal if they differ in nothing else."""
    for name in sorted({name.strip().removeprefix("*.") for name in names} - {""}, key=len, reverse=True):
        sentence = sentence.replace(name, "…")
    return _NUMBER.sub("#", _RANDOM_VALUE.sub("#", sentence))
