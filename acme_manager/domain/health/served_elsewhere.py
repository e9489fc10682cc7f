"""Rates the conditions of a certificate that visitors don't get, because its names have moved to other certificates."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, ConditionRemedy
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS

SERVED_ELSEWHERE_KEY = "served elsewhere"
_SENTENCE = "The certificate is probably unused: visitors of all its names get another valid certificate."
_CODES_OF_EXPIRY = frozenset(
    {ConditionCode.EXPIRED, ConditionCode.LATE, ConditionCode.WAITING, ConditionCode.MANUAL_RENEWAL}
)


def rate_as_unused(condition: CertificateCondition) -> CertificateCondition:
    """Return a warning without an outage in place of a problem that only leads to the certificate's expiry."""
    leads_to_expiry = condition.code in _CODES_OF_EXPIRY or CONDITION_TRAITS[condition.code].stops_renewals
    if not (leads_to_expiry and condition.severity.needs_attention):
        return condition
    return replace(
        condition,
        severity=Severity.WARN,
        sentence=f"{_SENTENCE} {condition.sentence}",
        remedy=ConditionRemedy.HOSTS,
        steps=get_runbook_entry(SERVED_ELSEWHERE_KEY).steps,
        runbook_key=SERVED_ELSEWHERE_KEY,
        outage_at=None,
        may_be_unused=True,
    )
