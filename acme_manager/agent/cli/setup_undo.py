"""`acme-manager-client setup -undo`: reverts recorded setups in the files of the web server and of the agent."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.cli.setup_dialogue import confirm, describe_comparison, describe_edits, print_lines
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.setup.agent_files import (
    AGENT_SERVICE,
    AgentInstallation,
    UndoableHostSetup,
    compute_reverted_agent_files,
    compute_web_server_undo_edits,
    list_undoable_setups,
)
from acme_manager.agent.setup.transaction.apply import ChangeRolledBack, WebServerTransaction
from acme_manager.agent.setup.transaction.comparison import ComparisonResult, read_configured_leaves
from acme_manager.agent.setup.transaction.interruption import defer_interruption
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
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import find_executable, run_host_command
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.verdict import REJECTION_CODES, VerdictCode
from acme_manager.domain.text.name_lists import format_truncated_name_list

_UNDO_ALL_COMMAND = "acme-manager-client setup -undo -all"
_INSTALLED_MARKER_FILE = "installed"  # created if web/hosts/install.sh installed the package
_PACKAGE_MANAGER_FLAGS = {"apt-get": "-qy", "dnf": "-qy", "zypper": "-nq", "yum": "-qy"}


def undo_setups(places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags) -> int:
    """Revert the most recent setup, or all setups, after the user confirms, and return the exit code.

    Raises AcmeManagerError.
    """
    setups = list_undoable_setups(places.undo_records)
    if not setups:
        raise Conflict(f"there is nothing to undo: no setup is recorded in {places.undo_records}")
    selected_setups = setups if flags.undo_all else setups[:1]
    earlier_setups = setups[len(selected_setups) :]
    agent_files = compute_reverted_agent_files(selected_setups)
    edits_by_server = _plan_web_server_undo(selected_setups)
    edits = [edit for server_edits in edits_by_server.values() for edit in server_edits]
    _require_earlier_certificates(edits, earlier_setups)
    deletes_config = agent_files is not None and agent_files.get(places.config, "") is None
    keeps_config = places.config.exists() and not deletes_config
    uninstalls = not earlier_setups and not keeps_config and (places.undo_records / _INSTALLED_MARKER_FILE).exists()
    names = ", ".join(dict.fromkeys(setup.metadata.name for setup in selected_setups))
    _print_undo_plan(names, edits, agent_files or {}, uninstalls=uninstalls)
    changes = {name: _predict_undo(WEB_SERVERS[name], server_edits) for name, server_edits in edits_by_server.items()}
    outcomes = [outcome for change in changes.values() for outcome in change.outcomes]
    trust = _read_trust_store(places)
    rejections = sorted(set(_list_rejections(outcomes, trust)))
    _print_undo_effects(outcomes, rejections)
    if flags.dry_run:
        print("Nothing was changed.")
        return 0
    if not _confirm_undo(dialogue, flags, has_rejections=bool(rejections)):
        print("Nothing was changed.")
        return 1
    previous_config = _load_valid_config(places)
    with defer_interruption() as interruption:
        comparisons = []
        for name, change in changes.items():
            metadata = [setup.metadata for setup in selected_setups if setup.metadata.web_server == name]
            transaction = WebServerTransaction(
                server=WEB_SERVERS[name],
                change=change,
                trust=trust,
                interruption=interruption,
                accepts_rejection=flags.force or bool(rejections),
                stays_stopped=not WEB_SERVERS[name].is_running,
                unused_modules=[module for setup in metadata for module in setup.modules],
            )
            comparisons.append(_revert_web_server(transaction))
        _revert_agent(places, agent_files or {}, was_enabled=selected_setups[-1].metadata.was_enabled)
        places.unfinished_setup.unlink(missing_ok=True)
        for setup in selected_setups:
            setup.delete_undo_record()
    for comparison in comparisons:
        print_lines(describe_comparison(comparison))
    _print_removed_targets(previous_config, _load_valid_config(places))
    _print_undo_summary(places, earlier_setups, agent_files_restored=agent_files is not None)
    if uninstalls:
        _uninstall_agent_package(places)
    return 0


def _plan_web_server_undo(setups: Sequence[UndoableHostSetup]) -> Mapping[str, Sequence[ConfigFileEdit]]:
    """Return the edits that revert these setups, by the name of each installed web server. Raises Conflict."""
    edits_by_server = {}
    for name, server in WEB_SERVERS.items():
        server_setups = [setup for setup in setups if setup.metadata.web_server == name]
        if server_setups and server.is_installed:
            edits_by_server[name] = compute_web_server_undo_edits(server_setups)
    return edits_by_server


def _require_earlier_certificates(edits: Sequence[ConfigFileEdit], earlier_setups: Sequence[UndoableHostSetup]) -> None:
    """Raise Conflict if the edits would switch a site back to a certificate that was deleted from this host."""
    for setup in earlier_setups:
        for file in setup.metadata.uses:
            if not Path(file).exists() and any(edit.after.count(file) > edit.before.count(file) for edit in edits):
                raise Conflict(
                    f"the most recent setup can't be undone alone, because the web server would need the deleted file "
                    f"{file}. Nothing was changed. To undo every setup on this host, run `{_UNDO_ALL_COMMAND}`. "
                    f"To serve the certificate for {setup.metadata.name} again, restore it, and run its install command"
                )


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


def _print_undo_effects(outcomes: Sequence[NameOutcome], rejections: Sequence[str]) -> None:
    lost = {(outcome.name, outcome.address[1]) for outcome in outcomes if _loses_https(outcome)}
    remaining = {(outcome.name, outcome.address[1]) for outcome in outcomes if outcome.is_covered}
    names = sorted({name for name, _ in lost - remaining})
    if names:
        print(f"\nHTTPS will no longer work for {format_truncated_name_list(names)}.")
    if rejections:
        print("\nClients will reject these sites after the undo:", *rejections, sep="\n  - ")


def _confirm_undo(dialogue: SettingPrompter, flags: SetupFlags, *, has_rejections: bool) -> bool:
    """Return True if the user agrees. Raises Conflict if only `-yes` agrees to certificates that clients reject."""
    if flags.force or not has_rejections:
        return confirm(dialogue, "Undo the setup?", assume_yes=flags.yes)
    if flags.yes or not dialogue.is_interactive:
        raise Conflict(
            "nothing was changed, because clients would reject the listed sites. Give these sites valid "
            "certificates, or add -force. Removing the agent's package needs no undo"
        )
    return dialogue.ask_setting("-force", "Undo the setup anyway?", parse_yes_or_no, default="no")


def _revert_web_server(transaction: WebServerTransaction) -> ComparisonResult:
    if not (transaction.change.edits or transaction.server.is_running):  # manually reverted files still need a reload
        return ComparisonResult()
    try:
        return transaction.run()
    except ChangeRolledBack as error:
        raise Conflict(
            f"{error}\nThe agent's files are unchanged. Fix the cause, or remove the agent's certificates from the "
            "sites manually. Then run this command again. To accept a certificate that clients reject, add -force"
        ) from None


def _revert_agent(places: AgentInstallation, files: Mapping[Path, str | None], *, was_enabled: bool) -> None:
    for path, text in files.items():
        if text is None:
            path.unlink(missing_ok=True)
        else:
            write_config_file_atomically(path, text.encode("utf-8", "surrogateescape"))
    if places.has_systemd_service:  # restart with the restored files, or stop if there are none
        if any(path.parent.name == f"{AGENT_SERVICE}.service.d" for path in files):
            run_host_command(["systemctl", "daemon-reload"])
        if not places.config.exists() and not was_enabled:
            run_host_command(["systemctl", "disable", "--quiet", AGENT_SERVICE])
        run_host_command(["systemctl", "restart" if places.config.exists() else "stop", AGENT_SERVICE])


def _print_undo_plan(
    certificate_names: str, edits: Sequence[ConfigFileEdit], agent_files: Mapping[Path, str | None], *, uninstalls: bool
) -> None:
    print(f"\nThis undoes what the setup changed for {certificate_names}. Your own later edits to the files are kept.")
    print_lines(describe_edits(edits))
    for path, text in agent_files.items():
        if path.exists():
            print(f"{'Delete' if text is None else 'Restore'} {path}")
    if uninstalls:
        print(f"Uninstall the package {AGENT_SERVICE}")


def _load_valid_config(places: AgentInstallation) -> AgentConfig | None:
    """Return the agent's configuration; None if it is invalid, which must not prevent an undo."""
    with suppress(AcmeManagerError):
        return places.load_config(pull_only=True)
    return None


def _list_export_folders(config: AgentConfig) -> set[Path]:
    return {export.folder for entry in config.certificates for export in entry.exports}


def _print_removed_targets(before: AgentConfig | None, after: AgentConfig | None) -> None:
    if before is None or after is None:
        return
    for folder in sorted(_list_export_folders(before) - _list_export_folders(after)):
        print(f"\nThe files in {folder} remain, but are no longer renewed. Make sure that no service uses them.")
    for name in sorted(before.destinations.keys() - after.destinations.keys()):
        print(
            f"\nThe destination {name} keeps its certificate, but gets no renewals. The server lists the destination "
            "until you click 'Remove from list' on the Hosts page."
        )


def _print_undo_summary(
    places: AgentInstallation, earlier_setups: Sequence[UndoableHostSetup], *, agent_files_restored: bool
) -> None:
    if not agent_files_restored:
        print(f"\nThe agent's files in {places.config.parent} were kept, because they changed after the setup.")
        if places.has_systemd_service and not earlier_setups:
            print(f"To stop the agent, run `systemctl disable --now {AGENT_SERVICE}`.")
    elif places.config.exists():
        print("\nThe agent continues with its previous configuration.")
    else:
        agent_status = "The agent is stopped." if places.has_systemd_service else "Stop the agent or its cron job."
        print(
            f"\n{agent_status} Its certificates and keys remain, but are no longer renewed: remove "
            f"{places.get_certificate_dir()} if nothing uses them.\nRevoke its token on the Hosts page of the web UI."
        )
    if earlier_setups:
        print(
            "Only the most recent setup was undone. This host is still set up for the certificate "
            f"{earlier_setups[0].metadata.name}. To undo that setup too, run this command again. "
            f"To undo every setup, run `{_UNDO_ALL_COMMAND}`."
        )


def _uninstall_agent_package(places: AgentInstallation) -> None:
    """Uninstall the agent with the system's package manager.

    The package manager replaces this process, because it deletes the files that this program runs from.
    """
    shutil.rmtree(places.undo_records)
    package_manager = next((name for name in _PACKAGE_MANAGER_FLAGS if find_executable(name)), None)
    if package_manager:
        sys.stdout.flush()
        arguments = [package_manager, _PACKAGE_MANAGER_FLAGS[package_manager], "remove", AGENT_SERVICE]
        os.execv(str(find_executable(package_manager)), arguments)  # noqa: S606
