"""Switches and restores sites, with one transaction for each web server."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext

from msgspec.structs import replace

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.agent.setup.sites.switching import SiteSwitch
from acme_manager.agent.setup.transaction.apply import ChangeRolledBack, WebServerTransaction
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerDriver, merge_edits
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.agent.verification.evidence import NO_EVIDENCE
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.client_validation import TrustStore


@contextmanager
def switch_sites(
    plans: Sequence[SiteSwitch], places: AgentInstallation, interruption: Interruption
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
                compares_all_sites=False,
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


def record_left_out_names(places: AgentInstallation, left_out: Sequence[tuple[SiteSwitch, Collection[str]]]) -> None:
    """Have verification report some names of each switch's certificate until they are served. Raises OSError.

    A misrouted name already gets the certificate from another site, and so needs a site that lists the name.
    """
    common = places.load_config(pull_only=True).common
    store = EvidenceStore()
    stored = store.load(common)
    updated = {}
    for switch, names in left_out:
        receiving = {outcome.name for outcome in switch.change.outcomes if outcome.gets_file(switch.certificate.file)}
        misrouted = receiving.intersection(switch.change.left_out, names)
        identity = switch.entry.identity
        known = stored.get(identity, NO_EVIDENCE)
        updated[identity] = replace(known, left_out_names=frozenset(names), misrouted_names=frozenset(misrouted))
    changes = {identity: known for identity, known in updated.items() if known != stored.get(identity, NO_EVIDENCE)}
    if changes:
        store.save(common, changes)


def restore_sites(
    facts: HostFacts, plan: HostPlan, recorder: CommandRecorder | None, interruption: Interruption
) -> Sequence[str]:
    """Restore and reload the web servers, and return what differs from the plan. Raises AcmeManagerError."""
    desired = plan.desired
    notes = list[str]()
    for name, change in plan.restoration.changes.items():
        server = WEB_SERVERS[name]
        if not (change.edits or server.is_running):  # manually reverted files still need a reload
            continue
        undone = [record.metadata for record in desired.undone if record.metadata.web_server == name]
        transaction = WebServerTransaction(
            server=server,
            change=change,
            trust=facts.trust_store,
            interruption=interruption,
            accepts_rejection=desired.force or bool(plan.restoration.rejections),
            stays_stopped=not server.is_running,
            unused_modules=[module for metadata in undone for module in metadata.modules],
        )
        try:
            with recorder.recording_site_edits(name, change.edits) if recorder else nullcontext():
                notes += transaction.run().describe()
        except ChangeRolledBack as error:
            raise Conflict(
                f"{error}\nThe agent's files are unchanged. Fix the cause, or remove the agent's certificates from the "
                "sites manually. Then run this command again. To accept a certificate that clients reject, add --force"
            ) from None
    return notes


def _combine_changes(server: WebServerDriver, plans: Sequence[SiteSwitch]) -> WebServerConfigChange:
    if len(plans) == 1 and not plans[0].narrow_planner:
        return plans[0].change
    edits = merge_edits(edit for plan in plans for edit in plan.change.edits)
    return WebServerConfigChange(
        edits=edits,
        modules=sorted({module for plan in plans for module in plan.change.modules}),
        outcomes=server.predict_outcomes(edits, plans[-1].certificate),
    )
