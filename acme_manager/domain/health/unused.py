"""Rates the conditions of a certificate that visitors don't get, because its sites have moved or were removed."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, ConditionInputs, ConditionRemedy
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS
from acme_manager.domain.text.name_lists import format_truncated_name_list

_SERVED_ELSEWHERE_KEY = "served elsewhere"
SITE_REMOVED_KEY = "site removed"
UNUSED_KEYS = frozenset({_SERVED_ELSEWHERE_KEY, SITE_REMOVED_KEY})
"""The runbook keys of the conditions that `rate_as_unused` has changed."""
_HOSTS_PLACEHOLDER = "each host with the certificate"
_HELD_SENTENCE = "The renewal is due, but no order is placed while the renewal test fails for all names."
_SERVED_ELSEWHERE_SENTENCE = (
    "The certificate is probably unused: visitors of all its names get another valid certificate."
)
_CODES_OF_EXPIRY = frozenset(
    {ConditionCode.EXPIRED, ConditionCode.LATE, ConditionCode.WAITING, ConditionCode.MANUAL_RENEWAL}
)


def describe_removed_site(hosts: Sequence[str]) -> str:
    """Return the sentence that says why the certificate of these hosts is unused."""
    return f"No visitor gets the certificate, because its site was removed from {format_truncated_name_list(hosts)}."


def build_retirement_steps(hosts: Sequence[str]) -> Steps:
    """Return the advice that removes an unused certificate from these hosts."""
    names = format_truncated_name_list(hosts)
    steps = get_runbook_entry(SITE_REMOVED_KEY).steps
    return tuple(replace(step, text=step.text.replace(_HOSTS_PLACEHOLDER, names)) for step in steps)


def rate_as_unused(condition: CertificateCondition, inputs: ConditionInputs) -> CertificateCondition:
    """Return a warning without an outage in place of a problem that only leads to the certificate's expiry."""
    hosts = inputs.hosts_with_removed_site
    if hosts and condition.code is ConditionCode.DUE:
        return replace(condition, sentence=f"{describe_removed_site(hosts)} {_HELD_SENTENCE}")
    leads_to_expiry = condition.code in _CODES_OF_EXPIRY or CONDITION_TRAITS[condition.code].stops_renewals
    if not (leads_to_expiry and condition.severity.needs_attention):
        return condition
    if hosts:
        reason = describe_removed_site(hosts)
        steps = build_retirement_steps(hosts)
        runbook_key = SITE_REMOVED_KEY
    else:
        reason = _SERVED_ELSEWHERE_SENTENCE
        steps = get_runbook_entry(_SERVED_ELSEWHERE_KEY).steps
        runbook_key = _SERVED_ELSEWHERE_KEY
    return replace(
        condition,
        severity=Severity.WARN,
        sentence=f"{reason} {condition.sentence}",
        remedy=ConditionRemedy.HOSTS,
        steps=steps,
        runbook_key=runbook_key,
        outage_at=None,
        may_be_unused=True,
    )
