"""Ends the server's alert about a failed request once the agent's configuration no longer asks for the change."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from acme_manager.agent.run.apply.executor import ORDERING_ACTIONS, PlannedStepResult
from acme_manager.agent.run.plan.model import FailedServerQuery
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import AcmeManagerError


async def track_failed_requests(prepared: PreparedRun, results: Sequence[PlannedStepResult]) -> None:
    """Record this run's failed requests, and dismiss earlier requests whose entry was reverted or removed."""
    if prepared.context.config.installs_all or isinstance(prepared.plan_input.server, FailedServerQuery):
        return
    state_file = prepared.context.state_file
    listed = {identity for listing in state_file.state.configurations.values() for identity in listing.certificates}
    unwanted = state_file.state.failed_requests.keys() - listed
    changes: dict[str, CertificateStateEntry | None] = {}
    for result in results:
        entry = result.step.configured
        if entry is None or result.order_pending:
            continue
        if result.step.action in ORDERING_ACTIONS:
            request = CertificateStateEntry(issuer=entry.issuer, domain=entry.domain, name=entry.name)
            changes[entry.identity] = request if result.problem else None
        elif not result.problem:
            unwanted.add(entry.identity)
    for identity, request in state_file.state.failed_requests.items():
        if identity in unwanted and identity not in changes:
            with suppress(AcmeManagerError):  # the next run retries
                await prepared.context.server_client.dismiss_failed_request(request)
                changes[identity] = None
    with suppress(OSError):  # without the record, the alert only lasts until it expires
        await state_file.apply_change(lambda state: state.with_failed_requests(changes))
