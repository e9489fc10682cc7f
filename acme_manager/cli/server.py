"""`acme-manager-server`: reads the command line and the configuration, then runs a node, or a command.

Exit codes: 0 after a graceful shutdown, 1 if something went wrong, 2 if the command line can't be used, 130 if
interrupted before the node handles signals; for systemd, 78 if a file of the configuration can't be used.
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
_FILES = 65_536  # that may be open, as in our systemd unit: each agent has a connection, and shells allow 1,024
_LONGEST_BOOT = 120  # seconds until the network is there
_THRESHOLDS = 10_000, 3
"""So many unfreed objects have the youngest generation collected, and so many of those collections the next one.

Python's 700 are too few for a busy server. With its 10, one pass could go through 100,000 objects while all else waits.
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
"""Flags that ask for one thing, which needs the configuration: the module and the function that does it."""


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
    prints = bool(command) or flags.config_check or _prints(flags)
    is_service = not (prints or flags.health or flags.account_rollover)
    if not is_service:
        flags = INSTALLED_SERVER.read(Flags, PROGRAM, words)
    if flags.health:
        return check_health(flags)
    stream = sys.stderr.buffer if prints else sys.stdout.buffer
    sentences = wants_sentences(flags.log_format, stream)
    logs.configure(flags.log_level, flags.log_format, stream, sentences=sentences and not is_service)
    try:
        return _run(flags, command, *files)
    except (Exception, BaseExceptionGroup, KeyboardInterrupt) as error:  # noqa: BLE001 log the error and exit
        return report(structlog.get_logger(__name__), error, sentences=sentences)


def _allow_files() -> None:
    """Raise the limit of open files to `_FILES`, or as far as we may."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = _FILES if hard == resource.RLIM_INFINITY else min(hard, _FILES)
    if soft != resource.RLIM_INFINITY and soft < most:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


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
    if asked := next((one for one in _ASKED if getattr(flags, one)), ""):
        module, function = _ASKED[asked]
        work = getattr(import_module(f"acme_manager.cli.{module}"), function)
        trio.run(work, config, flags, getattr(flags, asked))
        return 0
    _allow_files()
    gc.disable()  # scanning modules for garbage would take a tenth of the time until we listen
    from acme_manager.app import serve

    flags = _with_network(flags, config.common.ring_members)
    gc.freeze()  # the modules, or the collector would scan them all again and again
    gc.set_threshold(*_THRESHOLDS)
    gc.enable()
    trio.run(serve, config, flags)
    return 0


def _with_network(flags: Flags, members: Sequence[str]) -> Flags:
    """Return the flags with the addresses of this host and the others, once it has one.

    The ring keeps the address that it begins with, and systemd may start us before the network is there.
    """
    from acme_manager.ring.settings import lacks_network, with_members

    found = with_members(flags, members)
    for second in range(_LONGEST_BOOT):
        if not lacks_network(found):
            break
        if not second:
            structlog.get_logger(__name__).warning(
                "waiting for the network: this host has no IP address yet; startup continues automatically",
                most=f"{_LONGEST_BOOT} s",
            )
        Systemd().starting("waiting for the network: this host has no address yet")
        time.sleep(1)
        found = with_members(flags, members)
    return found


def _prints(flags: Flags) -> bool:
    """Return whether standard output is for a command's result, so that the log must go elsewhere."""
    return bool(flags.dns_list or flags.dns_show or any(getattr(flags, one) for one in _ASKED if one != _ROLL_OVER))


def _environ(flags: Flags, process: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of `.env`, overridden by the process's own; none from a file that can't be read."""
    log, path = structlog.get_logger(__name__), flags.env_config_path
    try:
        return dotenv.overlay(process, dotenv.read(Path(path)))
    except FileNotFoundError:
        log.debug("environment file not found", path=path)
    except (OSError, dotenv.DotenvInvalid) as error:
        why = unreadable(error) if isinstance(error, OSError) else str(error)
        log.error(
            "environment file ignored, none of its variables are set; fix the file and restart the server",
            path=path,
            err=why,
        )
    return dotenv.overlay(process, None)


def _say_warning(complaint: Complaint) -> None:
    print(f"warning: {complaint}", file=sys.stderr)


def _check(flags: Flags, process: Mapping[str, str]) -> int:
    """`-config-check`: print all errors and objections, one per line, for people and for scripts.

    A DNS provider that does not exist is an objection: other issuers may work without it.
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

        networked = with_members(flags, config.common.ring_members)
        ring_settings(config, networked)
        if config.embedded and not flags.config_check_lenient:  # a reload changes neither place nor program
            trio.run(place_of, config.embedded, networked)
            try:
                find_binary()
            except EmbeddedStorageUnusable as error:  # the file may be for another host
                _say_warning(Complaint("storage.embedded", str(error)))
        Tls(flags, config.tls)
        document = read_document(Path(flags.config_path), "config-path")
        missing = [*unavailable(config, _say_warning)]
        act_as_server(config)  # programs must not get root's rights
        complaints = (*config.objections, *(document.complaint(*one) for one in (*missing, *trio.run(broken, config))))
    except ConfigInvalid as error:
        if flags.config_check_lenient and may_be_hidden(error, process):
            return 0
        print(error.lines)
        return 1
    for warning in filter(None, (*config.exposed, config.locked_out)):
        _say_warning(warning)
    if flags.config_check_lenient:
        for complaint in complaints:
            _say_warning(complaint)
    elif complaints:
        print("\n".join(map(str, complaints)))
        return 1
    if is_exposed(config.tls, flags):
        _say_warning(Complaint("tls", f"is missing: {EXPOSED}. To enable TLS: {REMEDY}"))
    print("config file is valid")
    return 0
