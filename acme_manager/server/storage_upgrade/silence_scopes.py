"""Keeps the meaning of silences from before format 29, which covered fewer problems than today's alerts have.

Such a silence can't be converted: a silence for the whole alert would hide problems that nobody has silenced.
"""

from __future__ import annotations

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.silence import Silence
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.server.services.hosts.status.faults import HostFault, HostFaultKind
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.notifications.silencer import ScopeRule


def find_earlier_scope_rule(silence: Silence) -> ScopeRule | None:
    """Return the rule by which a silence from before format 29 groups problems, or None for a later silence."""
    return None if silence.includes_consequences is True else _get_earlier_scope


def _get_earlier_scope(problem: Problem) -> tuple[str, str]:
    """Return a value that is equal for the problems that earlier releases silenced together.

    Other problems were silenced one by one, and must not end each other's silence now that they share an alert.
    """
    facts = problem.facts
    if isinstance(facts, CertificateCase):
        return "\0".join(("certificates", *facts.cause)), problem.caused_by
    is_host_group = isinstance(facts, HostFault) and facts.kind is not HostFaultKind.DELETED
    if is_host_group or isinstance(facts, EndpointStatus):
        return problem.group_key, problem.caused_by
    return problem.key, ""
