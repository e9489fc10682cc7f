"""Reverts what setups have changed in the files of web servers, for `setup --undo` and `service remove`."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import attrs

from acme_manager.agent.cli.setup_dialogue import confirm, describe_comparison, describe_edits
from acme_manager.agent.setup.agent_files import AgentInstallation, UndoableHostSetup
from acme_manager.agent.setup.challenges.routes import restore_routes
from acme_manager.agent.setup.inventory.renewals import describe_planned_resumption, resume_renewals
from acme_manager.agent.setup.sites.facts import read_originals, read_site_facts
from acme_manager.agent.setup.sites.restore import plan_site_restoration
from acme_manager.agent.setup.transaction.apply import ChangeRolledBack, WebServerTransaction
from acme_manager.agent.setup.transaction.comparison import ComparisonResult, read_configured_leaves
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
)
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.verdict import REJECTION_CODES, VerdictCode
from acme_manager.domain.text.name_lists import format_truncated_name_list


@attrs.frozen(kw_only=True, eq=False, repr=False)
class WebServerUndo:
    """The `changes` that revert some setups, by web server, and the sites that clients would then reject."""

    setups: Sequence[UndoableHostSetup]
    changes: Mapping[str, WebServerConfigChange]
    trust: TrustStore
    rejections: Sequence[str]
    refusals: Sequence[str]  # of the sites that `--force` leaves as they are

    @property
    def edits(self) -> Sequence[ConfigFileEdit]:
        """The edits in the files of all web servers."""
        return [edit for change in self.changes.values() for edit in change.edits]

    @property
    def renewal_files(self) -> Sequence[str]:
        """The files of the other ACME clients' certificates that these setups have replaced."""
        return sorted({file for setup in self.setups for file in setup.metadata.renewal_files})

    @property
    def summary(self) -> Sequence[str]:
        """The edits, and their effects on clients."""
        lines = list(describe_edits(self.edits))
        outcomes = [outcome for change in self.changes.values() for outcome in change.outcomes]
        lost = {(outcome.name, outcome.address[1]) for outcome in outcomes if _loses_https(outcome)}
        remaining = {(outcome.name, outcome.address[1]) for outcome in outcomes if outcome.is_covered}
        names = sorted({name for name, _ in lost - remaining})
        if names:
            lines.append(f"\nHTTPS will no longer work for {format_truncated_name_list(names)}.")
        if self.refusals:
            lines.append("\n  ".join(["\nWarning: these sites stay as they are:", *self.refusals]))
        if self.rejections:
            lines.append("\n  - ".join(["\nClients will reject these sites after the undo:", *self.rejections]))
        return [*lines, *describe_planned_resumption(self.renewal_files)]

    def confirm(self, prompter: SettingPrompter, action: str, *, yes: bool, force: bool) -> bool:
        """Return True if the user agrees. Raises Conflict if only `--yes` accepts certificates that clients reject."""
        if force or not self.rejections:
            return confirm(prompter, f"{action}?", assume_yes=yes)
        if yes or not prompter.is_interactive:
            raise Conflict(
                "nothing was changed, because clients would reject the listed sites. Give these sites valid "
                "certificates, or add --force. Removing the agent's package needs no undo"
            )
        return prompter.ask_setting("--force", f"{action} anyway?", parse_yes_or_no, default="no")

    def apply(self, interruption: Interruption, *, force: bool, disables_modules: bool) -> Sequence[str]:
        """Revert and reload the web servers, and return what differs from the plan. Raises AcmeManagerError."""
        notes: list[str] = []
        for name, change in self.changes.items():
            metadata = [setup.metadata for setup in self.setups if setup.metadata.web_server == name]
            transaction = WebServerTransaction(
                server=WEB_SERVERS[name],
                change=change,
                trust=self.trust,
                interruption=interruption,
                accepts_rejection=force or bool(self.rejections),
                stays_stopped=not WEB_SERVERS[name].is_running,
                unused_modules=[module for setup in metadata for module in setup.modules] if disables_modules else [],
            )
            notes += describe_comparison(_revert_web_server(transaction))
        return [*notes, *resume_renewals(self.renewal_files)]


def plan_web_server_undo(
    setups: Sequence[UndoableHostSetup], places: AgentInstallation, retired_files: Collection[Path], *, force: bool
) -> WebServerUndo:
    """Plan to revert these setups, most recent first, in each installed web server. Raises AcmeManagerError.

    `retired_files` lose their renewals. With `force`, the sites that can't be restored stay as they are.
    """
    restorations = {}
    for name, server in WEB_SERVERS.items():
        commands = [read_originals(setup) for setup in setups if setup.metadata.web_server == name]
        if commands and server.is_installed:
            restorations[name] = plan_site_restoration(read_site_facts(name, commands, retired_files), commands)
    refusals = [refusal for restoration in restorations.values() for refusal in restoration.refusals]
    if refusals and not force:
        heading = "nothing was changed, because these sites can't get their original settings back automatically:"
        advice = (
            f"Give each site another certificate, or remove the site. {places.undo_records}/NUMBER/before has the "
            "original files. Then run this command again. To leave these sites as they are, add --force"
        )
        raise Conflict("\n".join([heading, *(f"  {refusal}" for refusal in refusals), advice]))
    changes = {
        name: _predict_undo(WEB_SERVERS[name], restore_routes(WEB_SERVERS[name], restoration.edits))
        for name, restoration in restorations.items()
    }
    outcomes = [outcome for change in changes.values() for outcome in change.outcomes]
    trust = _read_trust_store(places)
    rejections = sorted(set(_list_rejections(outcomes, trust)))
    return WebServerUndo(setups=setups, changes=changes, trust=trust, rejections=rejections, refusals=refusals)


def _predict_undo(server: WebServerDriver, edits: Sequence[ConfigFileEdit]) -> WebServerConfigChange:
    server.require_safe_to_run(edits)
    no_certificate = NewCertificate(names=(), paths=[os.devnull])
    try:
        return WebServerConfigChange(edits=edits, outcomes=server.predict_outcomes(edits, no_certificate))
    except (WebServerRefused, WebConfigUnreadable) as error:
        print(f"\nThe sites of {server.kind.name} can't be compared before and after the undo: {error}")
        return WebServerConfigChange(edits=edits)


def _read_trust_store(places: AgentInstallation) -> TrustStore:
    with suppress(AcmeManagerError):  # the undo must also work with an invalid configuration of the agent
        return TrustStore(read_trusted_roots(places.get_certificate_dir()))
    return TrustStore(read_trusted_roots(None))


def _list_rejections(outcomes: Sequence[NameOutcome], trust: TrustStore) -> Iterator[str]:
    """Yield the names that would go back to no certificate or to one that clients reject, each with the reason."""
    leaves = read_configured_leaves(outcomes)
    judge = CertificateJudge(trust, SystemClock().now())
    codes = REJECTION_CODES - {VerdictCode.CHAIN_INCOMPLETE}  # the chain may be in another file
    for outcome in outcomes:
        if not outcome.was_covered or _loses_https(outcome):
            continue
        if outcome.strict_sni and not outcome.after:
            yield f"{outcome.name} would get no certificate, so its TLS handshakes would fail"
        for file in set(outcome.after).difference(outcome.before):
            reason = judge.judge(leaves[file.path], outcome.name).describe(codes) if file.path in leaves else ""
            if reason:
                yield f"{outcome.name} would get {file.path}: {reason}"


def _loses_https(outcome: NameOutcome) -> bool:
    """Return True if the undo removes the TLS site that the setup has added for a name."""
    return outcome.was_covered and outcome.loses_site and not outcome.is_covered


def _revert_web_server(transaction: WebServerTransaction) -> ComparisonResult:
    if not (transaction.change.edits or transaction.server.is_running):  # manually reverted files still need a reload
        return ComparisonResult()
    try:
        return transaction.run()
    except ChangeRolledBack as error:
        raise Conflict(
            f"{error}\nThe agent's files are unchanged. Fix the cause, or remove the agent's certificates from the "
            "sites manually. Then run this command again. To accept a certificate that clients reject, add --force"
        ) from None
