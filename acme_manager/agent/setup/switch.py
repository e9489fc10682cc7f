"""Switches the sites of one or more plans to their certificates, with one transaction for each web server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.sites.switching import HostSetupPlan
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerDriver, merge_edits
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.domain.certificates.client_validation import TrustStore


@contextmanager
def switch_sites(
    plans: Sequence[HostSetupPlan], places: AgentInstallation, interruption: Interruption
) -> Iterator[ComparisonResult]:
    """Apply consecutive plans. Any error, also in the block, rolls back all web servers. Raises AcmeManagerError."""
    trust = TrustStore(read_trusted_roots(places.get_certificate_dir()))
    results = []
    with ExitStack() as transactions:
        for server in WEB_SERVERS.values():
            server_plans = [plan for plan in plans if plan.server is server]
            if not server_plans:
                continue
            transaction = WebServerTransaction(
                server=server,
                change=_combine_changes(server, server_plans),
                trust=trust,
                interruption=interruption,
                new_files=[plan.certificate.file for plan in server_plans],
            )
            results.append(transactions.enter_context(transaction.begin()))
        key_types_by_place = {
            (outcome.name, outcome.address): key_type
            for result in results
            for outcome, key_type in result.confirmed.items()
        }
        confirmed = {}
        for outcome in (outcome for plan in plans for outcome in plan.change.outcomes):
            place = (outcome.name, outcome.address)
            if place in key_types_by_place:
                confirmed[outcome] = key_types_by_place[place]
        yield ComparisonResult(
            differences=[text for result in results for text in result.differences],
            not_compared=[text for result in results for text in result.not_compared],
            confirmed=confirmed,
        )


def _combine_changes(server: WebServerDriver, plans: Sequence[HostSetupPlan]) -> WebServerConfigChange:
    if len(plans) == 1:
        return plans[0].change
    edits = merge_edits(edit for plan in plans for edit in plan.change.edits)
    return WebServerConfigChange(
        edits=edits,
        modules=sorted({module for plan in plans for module in plan.change.modules}),
        outcomes=server.predict_outcomes(edits, plans[-1].certificate),
    )
