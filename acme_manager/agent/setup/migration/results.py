"""Turns the results of all runs of a migration into one outcome for each selected certificate."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.journal.changes import RecordedBinding, index_request_bindings
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.migration.session import MigrationSession
from acme_manager.agent.setup.obtain.results import RequestResult
from acme_manager.agent.setup.sites.old_file_lines import OldFileLines
from acme_manager.agent.setup.sites.switching import describe_displaced_files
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

        The CA may lack the profile, or the certificate may have existed before.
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


def list_outcomes(places: AgentInstallation, request: HostRequest, run: RequestResult) -> Sequence[CertificateOutcome]:
    """Return the outcome of each selected certificate, also from earlier runs. Raises AcmeManagerError."""
    facts = HostFacts(places)
    bindings = dict(index_request_bindings(facts.changes, request.id))
    entries = facts.config.certificates_by_identity if facts.config else {}
    for key, item in run.progress_by_key.items():
        bindings.setdefault(key, item.record)
    results = {**request.results, **run.build_switch_results(request)}
    for item in run.deployed.bindings:
        if item.confirmed is not None:
            result = results[item.record.request_key]
            lines = [result.detail, *describe_displaced_files(places, item.plan.switches)]
            results[result.key] = attrs.evolve(result, detail="\n".join(filter(None, lines)))
    old_file_lines = OldFileLines(places)
    outcomes = []
    for key, selection in request.selections.items():
        candidate = request.candidates[key]
        binding = bindings.get(key, RecordedBinding(names=selection.names))
        lines = []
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
