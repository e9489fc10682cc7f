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

from acme_manager.agent import daemon
from acme_manager.agent.config.ineffective import ineffective_flags
from acme_manager.agent.config.load import load_client
from acme_manager.agent.destinations import broken, unseen
from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.run import INVALID, OK, UNREACHABLE, Runner, is_unreachable
from acme_manager.build import version_block
from acme_manager.cli.agent_commands import AGENT
from acme_manager.cli.commands import read_command_line
from acme_manager.cli.failure import may_be_hidden, report, wants_sentences
from acme_manager.cli.goflags import read_or_exit, refuse, split_arguments
from acme_manager.errors import ConfigInvalid
from acme_manager.observability import logs
from acme_manager.observability.metrics import new_registry
from acme_manager.util.concurrency import leaves

PROGRAM = AGENT.name


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the agent or a command, and return its exit code. Raises SystemExit for wrong flags and after the help."""
    invocation = read_command_line(AGENT, sys.argv[1:] if arguments is None else arguments)
    command = invocation.command
    if command == "setup":
        from acme_manager.cli import setup_host  # imported lazily: needed once per host

        return setup_host.main(invocation.words)
    names, words = split_arguments(ClientFlags, invocation.words)
    flags = read_or_exit(ClientFlags, PROGRAM, words)
    if flags.version or command == "version":
        print(version_block(PROGRAM), end="")
        return OK
    try:
        _ = flags.most_deletions
    except ValueError as error:
        refuse(f"{PROGRAM}: invalid value for flag -client.max-deletions: {error}")
    if command or flags.once or flags.dry_run or flags.config_check or flags.import_from:
        from acme_manager.cli.installed import INSTALLED_CLIENT  # the service passes its paths as flags

        flags = INSTALLED_CLIENT.read(ClientFlags, PROGRAM, words)
    prints_result = bool(command) or flags.dry_run or flags.config_check or bool(flags.import_from)
    stream = sys.stderr.buffer if prints_result else sys.stdout.buffer
    plain_text = wants_sentences(flags.log_format, stream)
    level = "warn" if prints_result else flags.log_level
    logs.configure(level, flags.log_format, stream, sentences=plain_text and (prints_result or flags.once))
    if flags.manager_token:
        structlog.get_logger(__name__).warning(
            "all users of this host can see -client.manager-token in the process list; -client.token-file is safer"
        )
    try:
        return _check(flags, os.environ) if flags.config_check else _run(flags, command, names)
    except (Exception, BaseExceptionGroup, KeyboardInterrupt) as error:  # noqa: BLE001 log the error and exit
        exit_code = report(structlog.get_logger(__name__), error, sentences=plain_text)
        return UNREACHABLE if is_unreachable(leaves(error)) else exit_code


def _run(flags: ClientFlags, command: str, names: Sequence[str]) -> int:
    for warning in ineffective_flags(flags):
        structlog.get_logger(__name__).warning("command line warning", err=warning)
    registry = new_registry("client")
    runner = Runner.of(flags, os.environ, registry)
    if command == "upgrade":
        from acme_manager.cli.upgrade_agent import upgrade  # the service never needs it

        upgrade(runner)
    if command or flags.dry_run or flags.import_from:
        from acme_manager.agent.subcommands import Subcommands  # the service never prints tables

        return trio.run(Subcommands(runner=runner).run, command, names)
    if flags.once:
        return trio.run(daemon.run_once, runner)
    trio.run(daemon.serve, runner, registry)
    return OK


def _check(flags: ClientFlags, environ: Mapping[str, str]) -> int:
    try:
        loaded = load_client(Path(flags.config_path), environ, pull=flags.pull_only, secrets=flags.secret_files)
    except ConfigInvalid as error:
        if flags.config_check_lenient and may_be_hidden(error, environ):
            return OK
        print(error.lines)
        return INVALID
    config_problems = loaded.objections or trio.run(broken, loaded.config.destinations)
    tolerated_problems = config_problems if flags.config_check_lenient else ()
    unverifiable_warnings = trio.run(unseen, loaded.config.destinations) if not config_problems else ()
    for warning in (*ineffective_flags(flags), *loaded.warnings, *tolerated_problems, *unverifiable_warnings):
        print(f"warning: {warning}")
    common = loaded.config.common
    host_certificates = [certificate for certificate in loaded.config.certificates if not certificate.device_key]
    if host_certificates and not (flags.pull_only or common.certificate_deploy or common.certificate_backup):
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
