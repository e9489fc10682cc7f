"""Finds the paused bulk operations that need a decision."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import BulkOperationState
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_MAX_QUIET_PAUSE = timedelta(days=1)


async def find_paused_operations(state: NodeState) -> Iterable[Problem]:
    """Return the bulk operations that have been paused for a day: the certificates that they hold eventually expire.

    An operation for compromised keys is critical at once, because a restore pauses operations unasked.
    """
    problems = []
    for operation in state.sources.operations.open:
        since = from_unix_milliseconds(operation.since)
        is_critical = operation.reason is RevocationReason.keyCompromise
        if operation.state is BulkOperationState.PAUSED and (is_critical or state.now - since >= _MAX_QUIET_PAUSE):
            problem = Problem(
                key=f"operation {operation.id}",
                code="operation paused",
                severity=Severity.BAD if is_critical else Severity.WARN,
                names=(operation.id,),
                since=since,
                fix=Fix(build_page_url("operation", id=operation.id)),
            )
            problems.append(problem)
    return problems
