"""`acme-manager-server`: reads the command line and the configuration, then runs a node or a command.

Exit codes: 0 after a graceful shutdown, 1 after an error, 2 for an invalid command line, 130 if interrupted before the
node handles signals. Under systemd, an invalid configuration file and FIPS mode exit with 78.
"""

from __future__ import annotations

import gc
import os
import resource
import sys
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path

import structlog
import trio

from acme_manager.common.build import version_block
from acme_manager.common.cli.commands import parse_command_line
from acme_manager.common.cli.failure import (
    EXIT_CONFIG_INVALID,
    is_caused_by_hidden_credentials,
    report_fatal_error,
    should_log_plain_text,
)
from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.installed import INSTALLED_SERVER
from acme_manager.common.cli.output_file import parse_output_path
from acme_manager.common.cli.server_user import switch_to_server_user
from acme_manager.common.config import dotenv
from acme_manager.common.config.document import read_yaml_document
from acme_manager.common.config.load import ConfigSources, load_config, read_env_file
from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ConfigInvalid, EmbeddedStorageUnusable, ValidationError
from acme_manager.common.observability import logs
from acme_manager.common.util.files import describe_read_error
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.server.cli.commands import SERVER
from acme_manager.server.cli.data.copy_mode import require_isolated_test_copy
from acme_manager.server.cli.data.storage_flags import DryRunFlags, RestoreFlags, reject_flags_without_effect
from acme_manager.server.cli.fips import FIPS_MODE_MESSAGE, is_blake2_available
from acme_manager.server.cli.health import check_server_health

PROGRAM = SERVER.name
_MAX_OPEN_FILES = 65_536  # as in the systemd unit: each agent has a connection, and shells allow 1,024
_NETWORK_WAIT_TIMEOUT_SECONDS = 120
_GC_THRESHOLDS = 10_000, 3
"""Garbage collector thresholds: allocations per generation 0 collection, and those per generation 1 collection.

Python's default of 700 is too low for a busy server. With the default of 10, one pass could scan 100,000 objects while
everything else waits.
"""
_MODULE_COMMANDS = {
    "init": "installation.init",
    "invite": "installation.invite",
    "join": "installation.join",
    "api-key": "installation.api_key",
    "backup-schedule": "installation.backup_schedule",
    "kubernetes-secret": "installation.kubernetes_secret",
    "backup-key": "data.backup_keys",
    "storage": "data.storage",
}
"""The commands that parse their flags themselves, and their modules below this package."""
_BACKUP_COMMANDS: Mapping[str, type[Flags]] = {"backup": DryRunFlags, "restore": RestoreFlags}
_NODE_SETUP_COMMANDS = frozenset({"init", "join", "restore"})
_ROLLOVER_FLAG = "account_rollover"
_ONE_SHOT_HANDLERS = {
    _ROLLOVER_FLAG: ("offline", "roll_over"),
    "dns_check": ("dns_commands", "check_provider"),
    "notifications_test": ("offline", "send_test"),
    "cleanup_dry_run": ("offline", "show_cleanup"),
}
"""The module and function that handle each flag that runs a one-shot command with the configuration."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the server and return its exit code. Raises SystemExit if the command line is invalid or asks for help."""
    invocation = parse_command_line(SERVER, sys.argv[1:] if arguments is None else arguments)
    command = invocation.command
    if command in {*_BACKUP_COMMANDS, "storage"}:
        reject_flags_without_effect(invocation)
    if command in _NODE_SETUP_COMMANDS and not is_blake2_available():
        return _refuse_fips_mode()
    if command in _MODULE_COMMANDS:
        subcommands = [subcommand.name for subcommand in invocation.path[2:]]
        module = import_module(f"acme_manager.server.cli.{_MODULE_COMMANDS[command]}")
        return int(module.main([*subcommands, *invocation.words]))
    flags_class = _BACKUP_COMMANDS.get(command, Flags)
    files, words = split_arguments_and_flags(flags_class, invocation.words)
    flags = parse_flags_or_exit(flags_class, PROGRAM, words)
    if flags.version or command == "version":
        print(version_block(PROGRAM), end="")
        return 0
    prints_result = bool(command) or flags.config_check or _prints_result_to_stdout(flags)
    is_service = not (prints_result or flags.health or flags.account_rollover)
    if is_service and not is_blake2_available():
        return _refuse_fips_mode()
    if not is_service:
        flags = INSTALLED_SERVER.parse_flags_with_defaults(flags_class, PROGRAM, words)
    if flags.health:
        return check_server_health(flags)
    stream = sys.stderr.buffer if prints_result else sys.stdout.buffer
    plain_text = should_log_plain_text(flags.log_format, stream)
    logs.configure_logging(flags.log_level, flags.log_format, stream, sentences=plain_text and not is_service)
    try:
        return _run_server_or_command(flags, *files)
    except (Exception, BaseExceptionGroup, KeyboardInterrupt) as error:  # noqa: BLE001 log the error and exit
        return report_fatal_error(structlog.get_logger(__name__), error, plain_text=plain_text)


def _refuse_fips_mode() -> int:
    """Print why no node can run on this host, and return the exit code, after which systemd tries no restart."""
    print(f"Error: {FIPS_MODE_MESSAGE}", file=sys.stderr)
    return EXIT_CONFIG_INVALID if SystemdNotifier() else 1


def _raise_open_file_limit() -> None:
    """Raise the soft limit of open files to `_MAX_OPEN_FILES`, or to the hard limit if that is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    new_limit = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < new_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))


def _run_backup_command(flags: DryRunFlags, file: str) -> None:
    from acme_manager.server.cli.data import backup, restore

    if isinstance(flags, RestoreFlags) and not Path(flags.config_path).exists():
        from acme_manager.server.cli.data.restore_server import restore_server

        trio.run(restore_server, flags, Path(file))
        return
    config = load_config(flags.config_path, _load_environment(flags, os.environ), allow_unverified_plugins=True)
    switch_to_server_user(config)
    if isinstance(flags, RestoreFlags):
        trio.run(restore.restore_backup, config, flags, Path(file))
    else:
        trio.run(backup.write_backup, config, flags, parse_output_path(file))


def _run_server_or_command(flags: Flags, backup_file: str = "") -> int:
    # Each branch imports what it needs: checking a file should not have to load the whole server.
    if isinstance(flags, DryRunFlags):
        _run_backup_command(flags, backup_file)
        return 0
    if flags.dev and not flags.config_check:
        from acme_manager.server.dev.run import run_dev_server

        _raise_open_file_limit()
        trio.run(run_dev_server, flags)
        return 0
    if flags.dns_list or flags.dns_show:
        from acme_manager.server.cli import dns_commands

        dns_commands.print_dns_providers(flags.dns_show)
        return 0
    if flags.config_check:
        return _check_server_config(flags, os.environ)
    environ = _load_environment(flags, os.environ)
    config = load_config(flags.config_path, environ, allow_unverified_plugins=flags.allow_unverified_plugins)
    require_isolated_test_copy(config, flags)
    for plugin in config.common.plugins:
        if not plugin.checksum:
            structlog.get_logger(__name__).warning(
                "plugin has no checksum and runs unverified; add its checksum to common.plugins", plugin=plugin.name
            )
    switch_to_server_user(config, permanently=not (flags.account_rollover or _prints_result_to_stdout(flags)))
    one_shot_flag = next((name for name in _ONE_SHOT_HANDLERS if getattr(flags, name)), "")
    if one_shot_flag:
        module, function = _ONE_SHOT_HANDLERS[one_shot_flag]
        handler = getattr(import_module(f"acme_manager.server.cli.{module}"), function)
        trio.run(handler, config, flags, getattr(flags, one_shot_flag))
        return 0
    _raise_open_file_limit()
    gc.disable()  # garbage collection during imports would take a tenth of the startup time
    from acme_manager.server.app import run_server_until_signal
    from acme_manager.server.services.runtime.node_name import use_persistent_node_name

    flags = _wait_for_network_addresses(flags, config.common.ring_members)
    gc.freeze()  # exclude the imported modules from all later collections
    gc.set_threshold(*_GC_THRESHOLDS)
    gc.enable()
    with use_persistent_node_name(config, flags) as named_flags:
        trio.run(run_server_until_signal, config, named_flags)
    return 0


def _wait_for_network_addresses(flags: Flags, members: Sequence[str]) -> Flags:
    """Wait until this host has an IP address, and return the flags with its address and the other nodes' addresses.

    A node keeps the address that it starts with, and systemd may start the server before the network is up.
    """
    from acme_manager.server.ring.settings import apply_ring_members_to_flags, lacks_routable_address

    resolved_flags = apply_ring_members_to_flags(flags, members)
    for second in range(_NETWORK_WAIT_TIMEOUT_SECONDS):
        if not lacks_routable_address(resolved_flags):
            break
        if not second:
            structlog.get_logger(__name__).warning(
                "waiting for the network: this host has no IP address yet; startup continues automatically",
                most=f"{_NETWORK_WAIT_TIMEOUT_SECONDS} s",
            )
        SystemdNotifier().notify_starting("waiting for the network: this host has no address yet")
        time.sleep(1)
        resolved_flags = apply_ring_members_to_flags(flags, members)
    return resolved_flags


def _prints_result_to_stdout(flags: Flags) -> bool:
    """Return whether standard output is for a command's result, so that the log must go elsewhere."""
    return bool(
        flags.dns_list
        or flags.dns_show
        or any(getattr(flags, name) for name in _ONE_SHOT_HANDLERS if name != _ROLLOVER_FLAG)
    )


def _load_environment(flags: Flags, process_environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of `.env`, overridden by the process environment. Raises ConfigInvalid.

    A file that this user can't read is only logged, because systemd may pass its variables with `EnvironmentFile=`.
    """
    log = structlog.get_logger(__name__)
    path = flags.env_config_path
    try:
        return dotenv.merge_environment(process_environ, read_env_file(Path(path)))
    except FileNotFoundError:
        log.debug("environment file not found", path=path)
    except OSError as error:
        log.error(
            "environment file ignored, none of its variables are set; fix the file and restart the server",
            path=path,
            err=describe_read_error(error),
        )
    return dotenv.merge_environment(process_environ, None)


def _print_config_warning(warning: ValidationError) -> None:
    print(f"warning: {warning}", file=sys.stderr)


def _check_server_config(flags: Flags, process_environ: Mapping[str, str]) -> int:
    """Run `--config-check`: print all errors and configuration warnings, one per line, and return the exit code.

    An unknown DNS provider is only a configuration warning, because other issuers may work without it.
    """
    try:
        config = ConfigSources.from_flags(flags, process_environ).load_config()
        require_isolated_test_copy(config, flags)
        from acme_manager.server.cli.dns_commands import find_broken_plugins, find_unavailable_dns_providers
        from acme_manager.server.embedded_storage.program import find_openbao_binary
        from acme_manager.server.http_server.listener.server import build_ring_settings
        from acme_manager.server.http_server.tls.certificate_order import is_api_exposed_without_tls
        from acme_manager.server.http_server.tls.contexts import ServerTlsManager
        from acme_manager.server.ring.settings import apply_ring_members_to_flags
        from acme_manager.server.services.runtime.storage_node import resolve_storage_node_address

        resolved_flags = apply_ring_members_to_flags(flags, config.common.ring_members)
        build_ring_settings(config, resolved_flags)
        if config.embedded and not flags.config_check_lenient:  # a reload changes neither address nor binary
            trio.run(resolve_storage_node_address, config.embedded, resolved_flags)
            try:
                find_openbao_binary()
            except EmbeddedStorageUnusable as error:  # the file may be for another host
                _print_config_warning(ValidationError("storage.embedded", str(error)))
        ServerTlsManager(flags, config.tls)
        document = read_yaml_document(Path(flags.config_path), "config-path")
        missing_providers = [*find_unavailable_dns_providers(config, _print_config_warning)]
        switch_to_server_user(config)  # plugins must not run as root
        plugin_problems = (*missing_providers, *trio.run(find_broken_plugins, config))
        problems = (*config.warnings, *(document.make_validation_error(*problem) for problem in plugin_problems))
    except ConfigInvalid as error:
        if flags.config_check_lenient and is_caused_by_hidden_credentials(error, process_environ):
            return 0
        print(error.error_lines)
        return 1
    for warning in filter(None, (*config.exposed_files, config.admin_lockout_error)):
        _print_config_warning(warning)
    if flags.config_check_lenient:
        for problem in problems:
            _print_config_warning(problem)
    elif problems:
        print("\n".join(map(str, problems)))
        return 1
    if is_api_exposed_without_tls(config.tls, flags):
        message = (
            "is missing: anyone on the network path can read tokens and API keys, and other machines get private keys "
            "only through a proxy that sends 'X-Forwarded-Proto: https'. To enable TLS, run "
            "'acme-manager-server init --tls'"
        )
        _print_config_warning(ValidationError("tls", message))
    print("config file is valid")
    return 0
