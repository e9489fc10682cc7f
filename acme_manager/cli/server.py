"""`acme-manager-server`: reads the command line and the configuration, then runs a node or a command.

Exit codes: 0 after a graceful shutdown, 1 after an error, 2 for an invalid command line, 130 if interrupted before the
node handles signals. Under systemd, an invalid configuration file exits with 78.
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

from acme_manager.build import version_block
from acme_manager.cli.commands import read_command_line
from acme_manager.cli.failure import may_be_hidden, report, wants_sentences
from acme_manager.cli.goflags import read_or_exit, split_arguments
from acme_manager.cli.health import check_health
from acme_manager.cli.installed import INSTALLED_SERVER
from acme_manager.cli.server_commands import SERVER
from acme_manager.cli.server_user import act_as_server
from acme_manager.config import dotenv
from acme_manager.config.document import read_document
from acme_manager.config.load import Sources, load
from acme_manager.config.model import Flags
from acme_manager.errors import Complaint, ConfigInvalid, EmbeddedStorageUnusable
from acme_manager.observability import logs
from acme_manager.util.files import unreadable
from acme_manager.util.systemd import Systemd

PROGRAM = SERVER.name
_FILES = 65_536  # as in the systemd unit: each agent has a connection, and shells allow 1,024
_LONGEST_BOOT = 120
_THRESHOLDS = 10_000, 3
"""Garbage collector thresholds: allocations per generation 0 collection, and those per generation 1 collection.

Python's default of 700 is too low for a busy server. With the default of 10, one pass could scan 100,000 objects while
everything else waits.
"""
_MODULE_COMMANDS = frozenset({"init", "invite", "join", "api-key", "storage"})
"""Commands that parse their flags themselves, each in a module of that name, with `_` for `-`."""
_ROLL_OVER = "account_rollover"
_ASKED = {
    _ROLL_OVER: ("offline", "roll_over"),
    "dns_check": ("dns_commands", "check_provider"),
    "notifications_test": ("offline", "send_test"),
    "cleanup_dry_run": ("offline", "show_cleanup"),
}
"""The module and function that handle each flag that runs a one-shot command with the configuration."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the server and return its exit code. Raises SystemExit if the command line is invalid or asks for help."""
    invocation = read_command_line(SERVER, sys.argv[1:] if arguments is None else arguments)
    command = invocation.command
    if command in _MODULE_COMMANDS:
        subcommands = [subcommand.name for subcommand in invocation.path[2:]]
        module = import_module(f"acme_manager.cli.{command.replace('-', '_')}")
        return int(module.main([*subcommands, *invocation.words]))
    files, words = split_arguments(Flags, invocation.words)
    flags = read_or_exit(Flags, PROGRAM, words)
    if flags.version or command == "version":
        print(version_block(PROGRAM), end="")
        return 0
    prints_result = bool(command) or flags.config_check or _prints(flags)
    is_service = not (prints_result or flags.health or flags.account_rollover)
    if not is_service:
        flags = INSTALLED_SERVER.read(Flags, PROGRAM, words)
    if flags.health:
        return check_health(flags)
    stream = sys.stderr.buffer if prints_result else sys.stdout.buffer
    plain_text = wants_sentences(flags.log_format, stream)
    logs.configure(flags.log_level, flags.log_format, stream, sentences=plain_text and not is_service)
    try:
        return _run(flags, command, *files)
    except (Exception, BaseExceptionGroup, KeyboardInterrupt) as error:  # noqa: BLE001 log the error and exit
        return report(structlog.get_logger(__name__), error, sentences=plain_text)


def _allow_files() -> None:
    """Raise the soft limit of open files to `_MAX_OPEN_FILES`, or to the hard limit if that is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    new_limit = _FILES if hard == resource.RLIM_INFINITY else min(hard, _FILES)
    if soft != resource.RLIM_INFINITY and soft < new_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))


def _run(flags: Flags, command: str, file: str = "") -> int:
    # Each branch imports what it needs: checking a file should not have to load the whole server.
    if command:
        from acme_manager.cli import backup

        config = load(flags.config_path, _environ(flags, os.environ), allow_unverified_plugins=True)
        act_as_server(config)
        trio.run(backup.back_up if command == "backup" else backup.restore, config, flags, Path(file))
        return 0
    if flags.dev and not flags.config_check:
        from acme_manager.dev.run import serve_dev

        _allow_files()
        trio.run(serve_dev, flags)
        return 0
    if flags.dns_list or flags.dns_show:
        from acme_manager.cli import dns_commands

        dns_commands.show(flags.dns_show)
        return 0
    if flags.config_check:
        return _check(flags, os.environ)
    environ = _environ(flags, os.environ)
    config = load(flags.config_path, environ, allow_unverified_plugins=flags.allow_unverified_plugins)
    for plugin in config.common.plugins:
        if not plugin.checksum:
            structlog.get_logger(__name__).warning(
                "plugin has no checksum and runs unverified; add its checksum to common.plugins", plugin=plugin.name
            )
    act_as_server(config, for_good=not (flags.account_rollover or _prints(flags)))
    one_shot_flag = next((name for name in _ASKED if getattr(flags, name)), "")
    if one_shot_flag:
        module, function = _ASKED[one_shot_flag]
        handler = getattr(import_module(f"acme_manager.cli.{module}"), function)
        trio.run(handler, config, flags, getattr(flags, one_shot_flag))
        return 0
    _allow_files()
    gc.disable()  # garbage collection during imports would take a tenth of the startup time
    from acme_manager.app import serve

    flags = _with_network(flags, config.common.ring_members)
    gc.freeze()  # exclude the imported modules from all later collections
    gc.set_threshold(*_THRESHOLDS)
    gc.enable()
    trio.run(serve, config, flags)
    return 0


def _with_network(flags: Flags, members: Sequence[str]) -> Flags:
    """Wait until this host has an IP address, and return the flags with its address and the other nodes' addresses.

    A node keeps the address that it starts with, and systemd may start the server before the network is up.
    """
    from acme_manager.ring.settings import lacks_network, with_members

    resolved_flags = with_members(flags, members)
    for second in range(_LONGEST_BOOT):
        if not lacks_network(resolved_flags):
            break
        if not second:
            structlog.get_logger(__name__).warning(
                "waiting for the network: this host has no IP address yet; startup continues automatically",
                most=f"{_LONGEST_BOOT} s",
            )
        Systemd().starting("waiting for the network: this host has no address yet")
        time.sleep(1)
        resolved_flags = with_members(flags, members)
    return resolved_flags


def _prints(flags: Flags) -> bool:
    """Return whether standard output is for a command's result, so that the log must go elsewhere."""
    return bool(flags.dns_list or flags.dns_show or any(getattr(flags, name) for name in _ASKED if name != _ROLL_OVER))


def _environ(flags: Flags, process: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of `.env`, overridden by the process environment. An unreadable file is ignored."""
    log = structlog.get_logger(__name__)
    path = flags.env_config_path
    try:
        return dotenv.overlay(process, dotenv.read(Path(path)))
    except FileNotFoundError:
        log.debug("environment file not found", path=path)
    except (OSError, dotenv.DotenvInvalid) as error:
        reason = unreadable(error) if isinstance(error, OSError) else str(error)
        log.error(
            "environment file ignored, none of its variables are set; fix the file and restart the server",
            path=path,
            err=reason,
        )
    return dotenv.overlay(process, None)


def _say_warning(complaint: Complaint) -> None:
    print(f"warning: {complaint}", file=sys.stderr)


def _check(flags: Flags, process: Mapping[str, str]) -> int:
    """Run `-config-check`: print all errors and configuration warnings, one per line, and return the exit code.

    An unknown DNS provider is only a configuration warning, because other issuers may work without it.
    """
    try:
        config = Sources.of(flags, process).read()
        from acme_manager.api.server import ring_settings
        from acme_manager.api.tls import Tls
        from acme_manager.api.tls_order import EXPOSED, REMEDY, is_exposed
        from acme_manager.cli.dns_commands import broken, unavailable
        from acme_manager.ring.settings import with_members
        from acme_manager.services.runtime.storage_node import place_of
        from acme_manager.storage.embedded.program import find_binary

        resolved_flags = with_members(flags, config.common.ring_members)
        ring_settings(config, resolved_flags)
        if config.embedded and not flags.config_check_lenient:  # a reload changes neither address nor binary
            trio.run(place_of, config.embedded, resolved_flags)
            try:
                find_binary()
            except EmbeddedStorageUnusable as error:  # the file may be for another host
                _say_warning(Complaint("storage.embedded", str(error)))
        Tls(flags, config.tls)
        document = read_document(Path(flags.config_path), "config-path")
        missing_providers = [*unavailable(config, _say_warning)]
        act_as_server(config)  # plugins must not run as root
        plugin_problems = (*missing_providers, *trio.run(broken, config))
        problems = (*config.objections, *(document.complaint(*problem) for problem in plugin_problems))
    except ConfigInvalid as error:
        if flags.config_check_lenient and may_be_hidden(error, process):
            return 0
        print(error.lines)
        return 1
    for warning in filter(None, (*config.exposed, config.locked_out)):
        _say_warning(warning)
    if flags.config_check_lenient:
        for problem in problems:
            _say_warning(problem)
    elif problems:
        print("\n".join(map(str, problems)))
        return 1
    if is_exposed(config.tls, flags):
        _say_warning(Complaint("tls", f"is missing: {EXPOSED}. To enable TLS: {REMEDY}"))
    print("config file is valid")
    return 0
