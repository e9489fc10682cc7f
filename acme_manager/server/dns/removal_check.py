"""Checks at the name servers that removed TXT records are gone. Runs in the background, so that no order waits."""

from __future__ import annotations

import structlog
import trio

from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.propagation import RecordVisibility
from acme_manager.server.dns.record_state import UnconfirmedRemoval
from acme_manager.server.dns.solver_factory import DnsSolverFactory

_log = structlog.get_logger(__name__)

STILL_VISIBLE_REASON = "a name server still returns the record after the request to remove the record"
_MIN_GRACE_SECONDS = 600.0  # name servers of some providers cache their own answers
_MAX_CONCURRENT_CHECKS = 32
_RUN_TIMEOUT_SECONDS = 30.0  # the next run checks the remaining records
_MAX_CHECKS_PER_RUN = 2000
_MAX_LOGGED_NAMES = 10


async def confirm_removals(solvers: DnsSolverFactory) -> None:
    """Check the removals that have had time to propagate, and report each record that remains as a leftover."""
    state = solvers.record_state
    unanswered_names: list[str] = []

    async def confirm_removal(record: TxtRecord) -> None:
        removal = due[record]
        visibility = await solvers.check_removal(record)
        if state.unconfirmed_removals.get(record) is not removal:
            return  # another order has removed the same record meanwhile
        del state.unconfirmed_removals[record]
        if visibility is RecordVisibility.VISIBLE:
            state.report_leftover(record, STILL_VISIBLE_REASON, solvers.metrics, can_retry=removal.can_retry)
        elif visibility is RecordVisibility.UNKNOWN:
            unanswered_names.append(record.name)

    due = _select_due_removals(solvers)
    with trio.move_on_after(_RUN_TIMEOUT_SECONDS):
        await map_concurrently(confirm_removal, list(due), max_concurrency=_MAX_CONCURRENT_CHECKS)
    if unanswered_names:
        _log.warning(
            "the removal of TXT records could not be confirmed, because no name server gave a clear answer; check "
            "that this server can reach the zone's name servers",
            count=len(unanswered_names),
            names=unanswered_names[:_MAX_LOGGED_NAMES],
        )


def _select_due_removals(solvers: DnsSolverFactory) -> dict[TxtRecord, UnconfirmedRemoval]:
    now = trio.current_time()
    due = {}
    for record, removal in solvers.record_state.unconfirmed_removals.items():
        age = now - removal.removed_at
        if age < max(_MIN_GRACE_SECONDS, removal.propagation_timeout):
            continue
        if age >= (solvers.lookup.get_query_settings(record.name).timeout or 0.0):
            due[record] = removal
        if len(due) == _MAX_CHECKS_PER_RUN:
            break
    return due
