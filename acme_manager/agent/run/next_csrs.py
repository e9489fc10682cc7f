"""Sends the CSRs with which the server's next renewals rotate the keys, even if this host is offline by then."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from acme_manager.agent.context import RunContext
from acme_manager.agent.run.apply.executor import PlannedStepResult
from acme_manager.agent.run.csr_answers import CsrSender, get_csr_request
from acme_manager.domain.certificates.certificate import Certificate


async def send_next_csrs(
    context: RunContext, results: Iterable[PlannedStepResult], received: Mapping[str, Certificate]
) -> bool:
    """Answer the requests for the installed versions. Return True if any needed an answer. Never raises.

    `received` has the versions that the run has got from the server, which may be newer than the requests.
    """
    sender = CsrSender(context.server_client, context.common)
    certificates = {}
    for result in results:
        identity = result.step.identity
        listed = result.step.server_certificate
        request = get_csr_request(listed)
        if listed is None or request is None or request.is_awaited or result.problem or result.order_pending:
            continue
        is_current = context.config.only_installs(identity) and received.get(identity, listed).serial == listed.serial
        if is_current and not await sender.has_answered(listed, request):
            certificates[identity] = listed
    if certificates:
        await sender.answer_all(certificates)
    return bool(certificates)
