"""Derives the keys that silences and the notification history store, in the form that all releases share.

Changing a result here makes an upgrade repeat notifications or end silences. The keys are also more stable than
alerts: a certificate can fail for another reason in each attempt, and hosts join and leave a group one by one.
"""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.identity import has_derived_uid
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS
from acme_manager.server.services.hosts.status.faults import AUTOMATIC_SYNC_CODES, HostFault, HostFaultKind
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase, issuer_wide_cause

_RENEWAL_KIND = "renewal"
_REPLACEMENT_KIND = "replacement"
_KINDS_FROM_LEAST_TO_WORST = (
    ConditionCode.MANUAL_RENEWAL,
    _RENEWAL_KIND,
    _REPLACEMENT_KIND,
    ConditionCode.KEY_DISCLOSED,
    ConditionCode.UNTRUSTED,
    ConditionCode.REVOKED,
)

_SEPARATELY_NOTIFIED_KINDS = frozenset(
    {
        HostFaultKind.UNCOVERED_NAMES,
        HostFaultKind.DELETED,
        HostFaultKind.DUPLICATED,
        HostFaultKind.CLONED,
        HostFaultKind.MANUAL_STEPS,
        HostFaultKind.CRL,
        *AUTOMATIC_SYNC_CODES,
    }
)


def list_certificate_problem_keys(case: CertificateCase) -> Sequence[str]:
    """Return the key of a certificate's problem, followed by the keys of the lesser problems that it supersedes.

    The keys survive a rename, but no transfer or deletion.
    """
    identity = case.id.key
    if case.has_certificate and not has_derived_uid(case.about):
        identity = f"{case.id.owner} {case.about.ref.uid}"
    kinds = [_get_problem_kind(case.condition)]
    if kinds[0] in _KINDS_FROM_LEAST_TO_WORST:
        kinds += _KINDS_FROM_LEAST_TO_WORST[: _KINDS_FROM_LEAST_TO_WORST.index(kinds[0])]
    return [f"certificate problem {kind} {identity}" for kind in kinds]


def build_certificate_notification_key(case: CertificateCase) -> str:
    """Return a key for each CA, or zone at a CA. Each imported certificate has its own key, for its own reminder."""
    kind = _get_problem_kind(case.condition)
    if case.about.renewer is Renewer.PERSON:
        if kind == ConditionCode.MANUAL_RENEWAL:
            return build_reminder_key(case)
        return f"certificates {kind} {case.issuer} {case.about.key}"
    cause = issuer_wide_cause(case.condition, case.issuer)
    if cause and case.condition.code not in URGENT_REPLACEMENT_CODES:  # a failed replacement resolves nothing
        return " ".join(("certificates", *cause))
    return f"certificates {kind} {case.issuer} {guess_dns_zone(case.about.domain)}"


def build_reminder_key(case: CertificateCase) -> str:
    """Return the notification key of the reminder to renew an imported certificate."""
    return f"certificates {_RENEWAL_KIND} {case.issuer} {case.about.key}"


def _get_problem_kind(condition: CertificateCondition) -> str:
    """Return the kind of a problem, which stays the same from the first failed renewal to the expiry."""
    if condition.needs_replacement:
        return _REPLACEMENT_KIND
    return _RENEWAL_KIND if CONDITION_TRAITS[condition.code].has_renewal_key else condition.code


def build_host_problem_key(facts: HostFault) -> str:
    """Return the key of a host's problem."""
    detail = " ".join(facts.details)
    if facts.kind in {HostFaultKind.OUTDATED, HostFaultKind.MISSING_CHAIN, HostFaultKind.UNCOVERED_NAMES}:
        detail = facts.certificate_key
    elif facts.kind is HostFaultKind.DUPLICATED:
        detail = facts.host.alert_key
    elif facts.kind is HostFaultKind.DELETED:
        detail = f"{facts.host.alert_key} {facts.certificate_key}"
    elif facts.kind is HostFaultKind.REFUSED:
        detail = ""
    return f"{facts.host.alert_key} {_get_stored_kind(facts).name} {detail}"


def _get_stored_kind(facts: HostFault) -> HostFaultKind:
    """Return the kind in a problem's keys. Earlier releases reported a refused agent as disconnected or offline."""
    if facts.kind is HostFaultKind.UNREPORTED:  # earlier releases reported the whole host as offline
        return HostFaultKind.OFFLINE
    if facts.kind is not HostFaultKind.REFUSED:
        return facts.kind
    return HostFaultKind.DISCONNECTED if facts.host.runs_as_service else HostFaultKind.OFFLINE


def get_host_notification_key(facts: HostFault, alert_key: str) -> str:
    """Return the notification key of a host's problem, given the key of the alert about this host alone."""
    if facts.kind is HostFaultKind.MISSING_CHAIN:  # earlier releases sent this problem as a manual step
        return f"{facts.host.alert_key} undone"
    return alert_key if facts.kind in _SEPARATELY_NOTIFIED_KINDS else facts.host.alert_key


def list_notification_parts(problem: Problem) -> Sequence[str]:
    """Return the names by which the notification history recognizes a new problem of an alert."""
    facts = problem.facts
    if not isinstance(facts, HostFault):
        return [problem.key]
    if facts.kind in {HostFaultKind.OUTDATED, HostFaultKind.UNCOVERED_NAMES}:
        return [facts.certificate_key]
    if facts.kind is HostFaultKind.MANUAL_STEPS:  # the reason after a step's subject can change with each run
        return [step.subject for step in facts.host.manual_steps[: len(facts.details)]]
    if facts.kind is HostFaultKind.MISSING_CHAIN:  # the subject of the agent's manual step
        return [facts.certificate_key.partition("/")[2]]
    if facts.kind in AUTOMATIC_SYNC_CODES and facts.names:
        return facts.names
    return [_get_stored_kind(facts).name]
