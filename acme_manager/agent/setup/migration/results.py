"""Turns what has become of a migration's bindings into the results for the user and for the server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.setup.apply.model import BindingResult, HostResult
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import Candidate, ClientCertificate
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY, RecordedBinding, index_request_bindings
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.migration.session import MigrationSession
from acme_manager.agent.setup.sites.name_results import list_name_results
from acme_manager.agent.setup.sites.old_file_lines import OldFileLines
from acme_manager.agent.setup.sites.switching import describe_displaced_file
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.domain.hosts.migration import SelectedCertificate, SwitchOutcome, SwitchResult


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateOutcome:
    """The state of one selected certificate after a run.

    `old_file_lines` name the web servers' lines that use the old files now. They are not stored, so that a repeated
    command omits the lines that the user has changed.
    """

    candidate: Candidate
    selection: SelectedCertificate
    binding: RecordedBinding
    result: SwitchResult
    old_file_lines: Sequence[str]

    @property
    def name(self) -> str:
        """The primary name."""
        return self.selection.names[0]

    @property
    def is_migrated(self) -> bool:
        """Whether the certificate needs no further work."""
        return self.result.outcome == SwitchOutcome.MIGRATED

    @property
    def detail(self) -> str:
        """What was done, and what the user has to do."""
        return "\n".join(filter(None, [*self.old_file_lines, self.result.detail]))

    def describe_lost_settings(self) -> Iterator[str]:
        """Yield the old client's settings that an installed certificate lacks.

        The CA may lack the profile, the certificate may have existed before, and a server of 0.5.0 ignores both.
        """
        if self.result.outcome == SwitchOutcome.NOT_MIGRATED or not self.selection.entry:
            return
        command = f"acme-manager certificate update {self.binding.identity}"
        if self.candidate.reuses_key and not self.selection.reuse_key:
            yield f"Unlike the old client, each renewal replaces the key. To keep the key, run `{command} --reuse-key`."
        profile = self.candidate.profile
        if profile and self.selection.entry.get("profile") != profile:
            yield (
                f"The certificate lacks the old client's profile '{profile}'. To choose one of the CA's profiles, run "
                f"`{command} --profile PROFILE`."
            )


def list_outcomes(places: AgentInstallation, request: HostRequest, run: HostResult) -> Sequence[CertificateOutcome]:
    """Return the outcome of each selected certificate, also from earlier runs. Raises AcmeManagerError."""
    facts = HostFacts(places)
    bindings = dict(index_request_bindings(facts.changes, request.id))
    entries = facts.config.certificates_by_identity if facts.config else {}
    results = dict(request.results)
    for item in run.bindings:
        bindings.setdefault(item.record.request_key, item.record)
        results[item.record.request_key] = build_switch_result(places, request, item, run.port_80_competitors)
    old_file_lines = OldFileLines(places)
    outcomes = []
    for key, selection in request.selections.items():
        candidate = request.candidates[key]
        binding = bindings.get(key, RecordedBinding(names=selection.names))
        lines = list[str]()
        if binding.identity in entries and results[key].outcome != SwitchOutcome.NOT_MIGRATED:
            old_files = [Path(file) for file in (candidate.file, *(old.file for old in candidate.renewals)) if file]
            for server in candidate.web_servers:
                lines += old_file_lines.describe(server, old_files, identity=binding.identity, names=candidate.names)
        outcomes.append(
            CertificateOutcome(
                candidate=candidate, selection=selection, binding=binding, result=results[key], old_file_lines=lines
            )
        )
    return outcomes


def report_outcomes(session: MigrationSession, outcomes: Sequence[CertificateOutcome]) -> None:
    """Tell the server. Until the server knows an outcome, a retry deploys that certificate again."""
    session.client.report(attrs.evolve(outcome.result, detail=outcome.detail) for outcome in outcomes)
    session.request.results = {outcome.selection.key: outcome.result for outcome in outcomes}
    session.save()


def describe_port_80_conflict(competitors: Sequence[ClientCertificate]) -> str:
    """Return why a certificate that needs the relay on port 80 can't be renewed; empty without competitors."""
    if not competitors:
        return ""
    return (
        f"The certificate can't be renewed yet, because port 80 stays free for {', '.join(map(str, competitors))}. "
        "Migrate or stop those renewals."
    )


def build_switch_result(
    places: AgentInstallation, request: HostRequest, item: BindingResult, competitors: Sequence[ClientCertificate]
) -> SwitchResult:
    """Return what has become of one binding. The relay has left port 80 to the `competitors`."""
    key = item.record.request_key
    if item.failure:
        outcome = SwitchOutcome.MANUAL_STEP if item.is_in_use else SwitchOutcome.NOT_MIGRATED
        return SwitchResult(key=key, outcome=outcome, detail=item.failure)
    if item.record.route_listener != PUBLIC_RELAY:
        competitors = ()
    if not item.is_complete:  # the user must know before the manual step what will remain after all manual steps
        replaced_files = {old.file for other in request.selections for old in request.candidates[other].renewals}
        competitors = [competitor for competitor in competitors if competitor.file not in replaced_files]
    lines = [
        describe_port_80_conflict(competitors),
        *_describe_sites(places, item),
        *(item.services.lines if item.services else ()),
    ]
    outcome = SwitchOutcome.MIGRATED if item.is_complete and not competitors else SwitchOutcome.MANUAL_STEP
    return SwitchResult(key=key, outcome=outcome, detail="\n".join(filter(None, lines)))


def _describe_sites(places: AgentInstallation, item: BindingResult) -> Iterator[str]:
    order = item.binding.order
    if item.confirmed is None or order is None or item.binding.keeps_site_files:
        return
    for switch in item.plan.switches:
        yield from (str(result).strip() for result in list_name_results(switch, item.confirmed) if not result.reason)
        yield from switch.change.warnings
        for file in switch.displaced_files if item.binding.explains_displaced_files else ():
            yield describe_displaced_file(file, get_web_server_name(switch.server), places.load_config(pull_only=True))
    for name in order.candidate.names:
        if name not in item.binding.enrollment.names:
            yield f"{name}: dropped from the certificate. You can remove the name from its site."
