"""Finds the cause of a failed HTTP-01 validation, so that a failed order shows the same fix as the preflight check."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import trio

from acme_manager.common.config.http_stores import BUILTIN_RESPONDERS
from acme_manager.common.errors import AcmeManagerError, DomainValidationFailed
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.orders.causes import CHALLENGE, classify_issuance_error, is_connection_problem
from acme_manager.server.http01.reachability import ReachabilityResult
from acme_manager.server.services.preflight.dns import check_challenge_addresses
from acme_manager.server.services.runtime.dependencies import NodeDeps

_DIAGNOSIS_TIMEOUT_SECONDS = 6.0


async def add_http01_diagnosis(deps: NodeDeps, ordered: Certificate, error: DomainValidationFailed) -> None:
    """Set the error's runbook key to the fault that a probe finds, if the CA's error is of the same kind."""
    cause = classify_issuance_error(error)
    if cause.name != CHALLENGE or cause.runbook_key or ordered.renewer is Renewer.CLIENT:  # a client would not wait
        return
    results: dict[str, ReachabilityResult] = {}

    async def probe_and_record(name: str, addresses: Sequence[str]) -> ReachabilityResult:
        results[name] = await deps.context.probe_http01(name, addresses)
        return results[name]

    with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS), suppress(AcmeManagerError):
        _, responder = deps.issuers.resolve_challenges(ordered)
        if responder in BUILTIN_RESPONDERS:
            await check_challenge_addresses(deps.solvers.lookup, ordered.identifiers, "http-01", None, probe_and_record)
    # The CA takes another network path: a port that only this server can't reach does not explain a wrong answer.
    matching_verdict = None if is_connection_problem(error.problem) else False
    for _name, result in sorted(results.items()):
        if result.fault and result.ok is matching_verdict:
            error.runbook_key = result.fault.value
            return
