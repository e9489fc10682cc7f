"""`acme-manager-client setup`: validates the flags, and starts the installation, its undo, or a reload."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import ask_for_server, build_agent_tls_flags, lock_setup
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_install import run_install_command
from acme_manager.agent.cli.setup_migration import migrate_host
from acme_manager.agent.cli.setup_old_clients import stop_old_clients
from acme_manager.agent.cli.setup_option_copies import copy_tls_options
from acme_manager.agent.cli.setup_pending import discard_pending, require_finished_changes
from acme_manager.agent.cli.setup_undo import finish_undo, has_unfinished_undo, undo_setups
from acme_manager.agent.cli.setup_undo_site import undo_site
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.install_session import InstallSession
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.service_lookup import SERVICE_COMMAND
from acme_manager.agent.setup.journal.requests import HostRequest, InstallRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.targets.dialogue import list_setup_targets
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import NO_WEB_SERVER, WEB_SERVERS
from acme_manager.common.cli.goflags import exit_with_usage_error, parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import SettingPrompter, run_and_print_errors
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.hosts.automatic_sync import AUTOMATIC_SYNC_COMMAND
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID
from acme_manager.domain.targets.model import Target, TargetGroup

# The commands that take only --yes and --dry-run, by their attribute of SetupFlags.
_SEPARATE_COMMANDS: Mapping[str, Callable[[AgentInstallation, SettingPrompter, SetupFlags], int]] = {
    "copy_tls_options": copy_tls_options,
    "discard_pending": discard_pending,
    "stop_old_client": stop_old_clients,
}


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    names, words = split_arguments_and_flags(SetupFlags, words)
    flags = parse_flags_or_exit(SetupFlags, "acme-manager-client setup", words)
    if names and not (flags.undo and not flags.undo_all and len(names) == 1):
        exit_with_usage_error(
            f"acme-manager-client setup: unexpected argument '{names[-1]}': only --undo takes one name, without --all"
        )
    if flags.reload:
        has_other_flags = attrs.asdict(flags) != attrs.asdict(SetupFlags(reload=flags.reload))
        if has_other_flags or flags.reload not in WEB_SERVERS:
            exit_with_usage_error(
                f"acme-manager-client setup: --reload takes one of {', '.join(WEB_SERVERS)}, and no other flag"
            )
        return run_and_print_errors(lambda: _reload_web_server(WEB_SERVERS[flags.reload]))
    _reject_flags_beside_separate_commands(flags)
    if flags.undo_all and not flags.undo:
        exit_with_usage_error("acme-manager-client setup: --all applies only to --undo: add --undo, or remove --all")
    if flags.force and not flags.undo:
        exit_with_usage_error(
            "acme-manager-client setup: --force applies only to --undo: add --undo, or remove --force"
        )
    if flags.retry and (flags.undo or flags.server or flags.pinned_key):
        exit_with_usage_error(
            "acme-manager-client setup: --retry repeats the most recent setup with its server: run "
            "`acme-manager-client setup --retry` without --undo, --server and --client.tls-pinned-key"
        )
    _reject_misplaced_migration_flags(flags)
    if flags.undo and flags.web_server:
        exit_with_usage_error(
            "acme-manager-client setup: --undo reverts the most recent setup, whichever web server it changed: remove "
            "--web-server, and add --dry-run to see the changes"
        )
    if flags.replace and (flags.undo or flags.web_server == NO_WEB_SERVER):
        exit_with_usage_error(
            f"acme-manager-client setup: --replace has no effect with --undo or --web-server={NO_WEB_SERVER}: remove "
            "--replace"
        )
    if flags.undo and (flags.target or any(flags.answers.values())):
        exit_with_usage_error(
            "acme-manager-client setup: --undo reverts the most recent setup, whichever target it had: remove --target "
            "and the target's flags, and add --dry-run to see the changes"
        )
    return run_and_print_errors(lambda: _set_up_host(flags, names))


def _reject_misplaced_migration_flags(flags: SetupFlags) -> None:
    if flags.migrate and (flags.undo or flags.retry):
        exit_with_usage_error(
            "acme-manager-client setup: --undo and --retry find a migration themselves: remove --migrate"
        )
    if flags.automatic_sync and not flags.migrate:
        exit_with_usage_error(
            "acme-manager-client setup: --automatic-sync applies only to --migrate: remove --automatic-sync, and run "
            f"`{AUTOMATIC_SYNC_COMMAND}` afterwards"
        )
    if flags.no_wait and not flags.migrate:
        exit_with_usage_error("acme-manager-client setup: --no-wait applies only to --migrate: remove --no-wait")


def _reject_flags_beside_separate_commands(flags: SetupFlags) -> None:
    shared = SetupFlags(yes=flags.yes, dry_run=flags.dry_run, root=flags.root)
    for attribute in _SEPARATE_COMMANDS:
        if getattr(flags, attribute) and attrs.asdict(flags) != {**attrs.asdict(shared), attribute: True}:
            name = attribute.replace("_", "-")
            exit_with_usage_error(
                f"acme-manager-client setup: --{name} takes only --yes and --dry-run: remove the other flags"
            )


def _reload_web_server(server: WebServerDriver) -> int:
    server.require_safe_to_run(())
    if server.is_running:  # the reload commands of Apache and HAProxy would start a stopped web server
        server.test_and_reload("reload")
    else:
        print(f"{server.kind.name} is not running, and will read the certificate when it starts.")
    return 0


def _set_up_host(flags: SetupFlags, names: Sequence[str]) -> int:
    dialogue = SettingPrompter(variables=os.environ, is_interactive=_attach_stdin_to_terminal())
    places = AgentInstallation(Path(flags.root))
    places.require_writable()
    with lock_setup(places, is_dry_run=flags.dry_run) as unlock:
        if names:
            return undo_site(places, dialogue, flags, normalize_name(names[0]))
        if flags.undo:
            return undo_setups(places, dialogue, flags)
        for attribute, run_command in _SEPARATE_COMMANDS.items():
            if getattr(flags, attribute):
                return run_command(places, dialogue, flags)
        if flags.retry and has_unfinished_undo(places):
            return finish_undo(places, is_dry_run=flags.dry_run)
        had_pending_changes = require_finished_changes(places, is_dry_run=flags.dry_run)
        if flags.retry and had_pending_changes and (flags.dry_run or Journal(places).find_open_request() is None):
            return 0
        retried = _find_request_to_retry(places) if flags.retry else None
        if isinstance(retried, InstallRequest):
            return _install(places, dialogue, flags, retried)
        if retried or flags.migrate:
            _reject_flags_of_single_certificates(flags)
            return migrate_host(places, dialogue, flags, retried, unlock)
        return _install(places, dialogue, flags, None)


def _find_request_to_retry(places: AgentInstallation) -> InstallRequest | HostRequest:
    request = Journal(places).find_open_request()
    if request is None:
        raise Conflict(
            "this host has no unfinished setup to retry. To verify or correct an existing service, run "
            f"`{SERVICE_COMMAND} update NAME`. To add a service, run a new install command"
        )
    return request


def _install(
    places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags, retried: InstallRequest | None
) -> int:
    target = _select_target(flags, retried)
    _reject_flags_of_other_targets(flags, target)
    if retried:
        tls = build_agent_tls_flags(attrs.evolve(flags, pinned_key=retried.pinned_key), places)
        session = InstallSession.resume(places, retried, tls)
    else:
        url, enrollment_token = ask_for_server(dialogue, flags)
        host = HostEnroller(places=places, url=url, tls=build_agent_tls_flags(flags, places))
        session = InstallSession.start(host, enrollment_token)
    request = session.request
    session.request = replace(
        request, web_server=flags.web_server or request.web_server, replace=flags.replace or request.replace
    )
    is_for_trust = bool(request.enrollment.trusted_issuer)
    if is_for_trust != (target.group is TargetGroup.TRUST):
        content = "roots and CRLs" if is_for_trust else "a certificate"
        raise Conflict(
            f"this install command is for {content}, which --target={target.id} does not install: run the command "
            "with its original --target, or create an install command for this target"
        )
    return run_install_command(session, target, dialogue, flags)


def _reject_flags_of_single_certificates(flags: SetupFlags) -> None:
    values = {**flags.answers, "target": flags.target, "web-server": flags.web_server, "replace": flags.replace}
    for name, value in values.items():
        if value:
            exit_with_usage_error(
                f"acme-manager-client setup: --{name} does not apply to a migration, which finds the services itself: "
                f"remove --{name}. To change a service afterwards, use `{SERVICE_COMMAND} update SERVICE`"
            )


def _select_target(flags: SetupFlags, retried: InstallRequest | None) -> Target:
    """Return the target of `--target`, or of the setup that is retried."""
    target_id = flags.target or DEFAULT_TARGET_ID
    if retried:
        target_id = retried.target
        if flags.target not in {"", target_id}:
            exit_with_usage_error(
                f"acme-manager-client setup: --retry repeats the setup for --target={target_id}: for another target, "
                "run a new install command"
            )
    targets = {target.id: target for target in list_setup_targets()}
    if target_id not in targets:
        exit_with_usage_error(
            f"acme-manager-client setup: this agent has no target '{target_id}': upgrade the agent, or choose one of "
            f"{', '.join(targets)}"
        )
    return targets[target_id]


def _reject_flags_of_other_targets(flags: SetupFlags, target: Target) -> None:
    web_server_values = {"web-server": flags.web_server}
    own_flags = [question.flag for question in target.questions]
    if target.id == DEFAULT_TARGET_ID:
        own_flags += web_server_values
    for name, value in {**flags.answers, **web_server_values}.items():
        if value and name not in own_flags:
            exit_with_usage_error(
                f"acme-manager-client setup: --{name} does not apply to --target={target.id}, whose flags are "
                f"{', '.join(f'--{flag}' for flag in own_flags)}: remove --{name}, or choose another --target"
            )


def _attach_stdin_to_terminal() -> bool:
    """Connect stdin to the terminal, and return False if there is none. In `curl … | sh`, stdin is the script."""
    if not sys.stdin.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 stays open for all questions
        except OSError:
            return False
    return True
