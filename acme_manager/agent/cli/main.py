"""`acme-manager-client`: runs the agent, which manages this host's certificates, or runs one command.

Exit codes: 0 success, 1 invalid configuration or another error, 2 invalid command line, 3 no server reachable, 4 a step
failed or a certificate was found not to be served (the other steps were done), 5 a command before or after a change
failed, 130 interrupted. Under systemd, an invalid configuration exits with 78.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import structlog
import trio

from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.config_file.ineffective import find_ineffective_flags, warn_about_temporary_folder
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.destinations.program import find_broken_destination_programs, find_unverifiable_destinations
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run import daemon
from acme_manager.agent.run.runner import INVALID, OK, UNREACHABLE, AgentRunner, is_server_outage
from acme_manager.common.build import version_block
from acme_manager.common.cli.commands import ParsedCommandLine, parse_command_line
from acme_manager.common.cli.failure import is_caused_by_hidden_credentials, report_fatal_error, should_log_plain_text
from acme_manager.common.cli.goflags import (
    exit_with_usage_error,
    parse_flags,
    parse_flags_or_exit,
    split_arguments_and_flags,
)
from acme_manager.common.config.flag_types import list_declared_flags
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.observability import logs
from acme_manager.common.observability.metrics import create_metrics_registry
from acme_manager.common.util.concurrency import flatten_exception_group

PROGRAM = AGENT.name
_COMMANDS_WITH_OWN_FLAGS = frozenset({"setup", "service", "sync", "relay"})


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the agent or a command, and return its exit code. Raises SystemExit for wrong flags and after the help."""
    invocation = parse_command_line(AGENT, sys.argv[1:] if arguments is None else arguments)
    command = invocation.command
    if command in _COMMANDS_WITH_OWN_FLAGS:
        return _run_command_with_own_flags(invocation)
    names, words = split_arguments_and_flags(AgentFlags, invocation.words)
    flags = parse_flags_or_exit(AgentFlags, PROGRAM, words)
    if flags.version or command == "version":
        print(version_block(PROGRAM), end="")
        return OK
    try:
        _ = flags.deletion_limit
    except ValueError as error:
        exit_with_usage_error(f"{PROGRAM}: invalid value for flag --client.max-deletions: {error}")
    _reject_ignored_input(flags, command, names, words)
    is_daemon = not (command or flags.once or flags.dry_run or flags.config_check or flags.import_from)
    if not is_daemon or "client.config-path" not in parse_flags(list_declared_flags(AgentFlags), words):
        from acme_manager.common.cli.installed import INSTALLED_CLIENT  # the service passes its paths as flags

        flags = INSTALLED_CLIENT.parse_flags_with_defaults(AgentFlags, PROGRAM, words)
    prints_result = bool(command) or flags.dry_run or flags.config_check or bool(flags.import_from)
    stream = sys.stderr.buffer if prints_result else sys.stdout.buffer
    plain_text = should_log_plain_text(flags.log_format, stream)
    level = "warn" if prints_result else flags.log_level
    logs.configure_logging(level, flags.log_format, stream, sentences=plain_text and (prints_result or flags.once))
    if flags.manager_token:
        structlog.get_logger(__name__).warning(
            "all users of this host can see --client.manager-token in the process list; --client.token-file is safer"
        )
    try:
        return (
            _check_agent_config(flags, os.environ)
            if flags.config_check
            else _run_agent_or_command(flags, command, names)
        )
    except (Exception, BaseExceptionGroup, KeyboardInterrupt) as error:  # noqa: BLE001 log the error and exit
        exit_code = report_fatal_error(structlog.get_logger(__name__), error, plain_text=plain_text)
        return UNREACHABLE if is_server_outage(flatten_exception_group(error)) else exit_code


def _run_command_with_own_flags(invocation: ParsedCommandLine) -> int:
    """Import and run a command that the agent's service never needs."""
    if invocation.command == "setup":
        from acme_manager.agent.cli import setup_host

        return setup_host.main(invocation.words)
    if invocation.command == "service":
        from acme_manager.agent.cli import service_main

        return service_main.main(invocation)
    if invocation.command == "sync":
        from acme_manager.agent.cli import sync

        return sync.main(invocation)
    from acme_manager.agent.relay import main as relay_main

    if invocation.words:
        exit_with_usage_error(f"{PROGRAM} relay: the command takes no flags, because it uses the agent's settings")
    return relay_main.main()


def _reject_ignored_input(flags: AgentFlags, command: str, names: Sequence[str], words: Sequence[str]) -> None:
    """Exit if the command would ignore a typed flag or argument. The service's flags limit only the service's runs."""
    if command and flags.import_from:
        exit_with_usage_error(f"{PROGRAM} {command}: --import can't be combined with a command: remove one of them")
    if flags.remove_entry and command != "delete":
        exit_with_usage_error(f"{PROGRAM}: --remove-entry applies only to the delete command: remove the flag")
    if command == "upgrade" and names:
        exit_with_usage_error(
            f"{PROGRAM} upgrade: unexpected argument '{names[0]}': the server's version is the only choice. To show "
            "that version, run the command with --dry-run"
        )
    if command == "revoke" and flags.pull_only:
        exit_with_usage_error(
            f"{PROGRAM} revoke: --client.pull-only forbids changes on the server: remove the flag to revoke"
        )
    has_limit = "client.max-deletions" in parse_flags(list_declared_flags(AgentFlags), words)
    limit = flags.deletion_limit if has_limit else None
    if command in {"revoke", "delete"} and limit is not None and len(set(names)) > limit:
        exit_with_usage_error(
            f"{PROGRAM} {command}: more certificates are named than --client.max-deletions={limit} allows: raise or "
            "remove that limit"
        )


def _run_agent_or_command(flags: AgentFlags, command: str, names: Sequence[str]) -> int:
    for warning in find_ineffective_flags(flags):
        structlog.get_logger(__name__).warning("command line warning", err=warning)
    registry = create_metrics_registry("client")
    runner = AgentRunner.from_flags(flags, os.environ, registry)
    if command == "upgrade":
        from acme_manager.agent.cli.upgrade_agent import exec_upgrade_script  # the service never needs it

        exec_upgrade_script(runner)
    if command == "delete":
        from acme_manager.agent.cli.certificate_delete import delete_certificates  # the service never needs setup

        return delete_certificates(runner, names)
    if command or flags.dry_run or flags.import_from:
        from acme_manager.agent.cli.subcommands import AgentSubcommands  # the service never prints tables

        return trio.run(AgentSubcommands(runner=runner).run, command, names)
    if flags.once:
        return trio.run(daemon.run_agent_once, runner)
    trio.run(daemon.run_agent_service, runner, registry)
    return OK


def _check_agent_config(flags: AgentFlags, environ: Mapping[str, str]) -> int:
    try:
        loaded = load_agent_config(
            Path(flags.config_path), environ, pull=flags.pull_only, secret_files=flags.secret_files
        )
    except ConfigInvalid as error:
        if flags.config_check_lenient and is_caused_by_hidden_credentials(error, environ):
            return OK
        print(error.error_lines)
        return INVALID
    config_problems = loaded.invalid_settings or trio.run(find_broken_destination_programs, loaded.config.destinations)
    tolerated_problems = config_problems if flags.config_check_lenient else ()
    unverifiable_warnings = (
        trio.run(find_unverifiable_destinations, loaded.config.destinations) if not config_problems else ()
    )
    for warning in (*find_ineffective_flags(flags), *loaded.warnings, *tolerated_problems, *unverifiable_warnings):
        print(f"warning: {warning}")
    common = loaded.config.common
    for warning in warn_about_temporary_folder(common, Path(flags.config_path)):
        print(f"warning: {warning}")
    host_certificates = [
        certificate for certificate in loaded.config.certificates if not (certificate.device_key or certificate.install)
    ]
    if host_certificates and not (common.certificate_deploy or common.certificate_backup):
        print(
            "warning: common: no certificates will be ordered, because certificate_deploy (install on this host) and "
            "certificate_backup (store in Vault) are both off. To order and install the listed certificates, set "
            "'certificate_deploy: true' in the 'common' section"
        )
    if config_problems and not tolerated_problems:
        print("\n".join(map(str, config_problems)))
        return INVALID
    print("config file is valid")
    return OK
