"""Runs both phases of a migration or `sync` as one command: obtain the certificates, then plan and change the host."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.agent.setup.apply.failed_entries import remove_empty_enrollment, remove_unused_entries
from acme_manager.agent.setup.apply.model import Output, ServerSession
from acme_manager.agent.setup.apply.runner import HostCommand
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import RecordedBinding
from acme_manager.agent.setup.obtain.model import Attempt, RequestSession, WantedCertificate
from acme_manager.agent.setup.obtain.phase import obtain
from acme_manager.agent.setup.obtain.results import RequestResult
from acme_manager.agent.setup.plan.planner import HostPlan, plan_host


def obtain_and_deploy(
    facts: HostFacts, preview: HostPlan, wanted: Sequence[WantedCertificate], session: RequestSession, output: Output
) -> RequestResult:
    """Give the host the wanted certificates, while holding the journal's lock. Raises AcmeManagerError and OSError.

    `preview` is the plan for `facts` with the expected certificates. A certificate that it refuses is not ordered.
    """
    host = session.host
    attempts = [
        Attempt(
            wanted=certificate,
            record=RecordedBinding(names=tuple(certificate.expected.names), request_key=certificate.key),
            failure=str(item.refusal or ""),
        )
        for certificate, item in zip(wanted, preview.bindings.items, strict=True)
    ]
    command = HostCommand(facts, preview, output)
    with command.running() as recorder:
        assert recorder is not None
        bindings = obtain(facts, session, attempts, recorder, output)
        failed = [attempt for attempt in attempts if attempt.failure]
        if failed:
            remove_unused_entries(HostFacts(host.places), session.request.id, failed)
        if not bindings:
            remove_empty_enrollment(HostFacts(host.places), session.request.id)
        facts = HostFacts(host.places, host.tls)
        plan = plan_host(facts, attrs.evolve(preview.desired, bindings=bindings), finds_lost_routes=False)
        if plan.routes.addition:  # nobody has seen this plan
            output(plan.routes.addition.change.warnings)
        deployed = command.apply(facts, plan, ServerSession(host))
    has_waiting_names = any(attempt.record.waiting_names for attempt in attempts)
    return RequestResult(unobtained=failed, deployed=deployed, has_waiting_names=has_waiting_names)
