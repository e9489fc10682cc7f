"""Finds the cause of a failed HTTP-01 validation, so that a failed order shows the same fix as the preflight check."""

from __future__ import annotations

from contextlib import suppress

import trio

from acme_manager.common.config.http_stores import BUILTIN_RESPONDERS
from acme_manager.common.errors import AcmeManagerError, DomainValidationFailed
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.orders.causes import (
    CHALLENGE,
    classify_issuance_error,
    is_connection_problem,
    is_wrong_response_problem,
)
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.renewal.renewal_tests import HTTP01_CHECK
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.services.preflight.dns import check_challenge_addresses
from acme_manager.server.services.preflight.responders import ChallengeResponders, describe_responder
from acme_manager.server.services.runtime.dependencies import NodeDeps

_DIAGNOSIS_TIMEOUT_SECONDS = 6.0
_MAX_CONCURRENT_PROBES = 16
_ROUTE_WORKS_KEY = "challenge route works"


async def add_http01_diagnosis(
    deps: NodeDeps, responders: ChallengeResponders, ordered: Certificate, error: DomainValidationFailed
) -> None:
    """Add the fault that a probe finds to the error, and who has answered, if the CA's error is of the same kind."""
    cause = classify_issuance_error(error)
    if cause.name != CHALLENGE or cause.runbook_key or ordered.renewer is Renewer.CLIENT:  # a client would not wait
        return
    findings: list[PreflightResult] = []

    async def check_name(identifier: Identifier) -> None:
        probe = deps.probe_http01
        findings.extend(await check_challenge_addresses(deps.solvers.lookup, [identifier], HTTP01_CHECK, None, probe))

    with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS), suppress(AcmeManagerError):
        _, responder = deps.issuers.resolve_challenges(ordered)
        if responder in BUILTIN_RESPONDERS:
            await map_concurrently(check_name, ordered.issued_identifiers, max_concurrency=_MAX_CONCURRENT_PROBES)
    current = deps.state.certificates.get(ordered.key)
    findings.sort(key=lambda finding: finding.names)
    explained = findings if current is None else await responders.explain(current, findings)
    # The CA takes another network path: a port that only this server can't reach does not explain a wrong answer.
    could_ca_connect = not is_connection_problem(error.problem)
    for probed, finding in zip(findings, explained, strict=True):
        is_wrong_answer = probed.ok is False
        # The CA has found an address, so a name without one is a matter of this server's own DNS.
        if finding.runbook_key not in {"", Http01Fault.NO_ADDRESS} and is_wrong_answer == could_ca_connect:
            error.runbook_key = finding.runbook_key
            responder_sentence = describe_responder(finding)
            if responder_sentence:
                error.args = (f"{str(error).removesuffix('.')}. {responder_sentence}",)
            return
    reached_count = sum(bool(finding.ok) for finding in explained)
    if reached_count == len(ordered.issued_identifiers) and is_wrong_response_problem(error.problem):
        error.runbook_key = _ROUTE_WORKS_KEY
