"""`acme-manager-client setup`: validates the flags, and starts the installation, its undo, or a reload."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs

from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_install import install_certificate
from acme_manager.agent.cli.setup_undo import undo_setups
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import NO_WEB_SERVER, WEB_SERVERS
from acme_manager.common.cli.goflags import exit_with_usage_error, parse_flags_or_exit
from acme_manager.common.cli.prompts import SettingPrompter, run_and_print_errors


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    flags = parse_flags_or_exit(SetupFlags, "acme-manager-client setup", words)
    if flags.reload:
        has_other_flags = attrs.asdict(flags) != attrs.asdict(SetupFlags(reload=flags.reload))
        if has_other_flags or flags.reload not in WEB_SERVERS:
            exit_with_usage_error(
                f"acme-manager-client setup: -reload takes one of {', '.join(WEB_SERVERS)}, and no other flag"
            )
        return run_and_print_errors(lambda: _reload_web_server(WEB_SERVERS[flags.reload]))
    if flags.undo_all and not flags.undo:
        exit_with_usage_error("acme-manager-client setup: -all applies only to -undo: add -undo, or remove -all")
    if flags.force and not flags.undo:
        exit_with_usage_error("acme-manager-client setup: -force applies only to -undo: add -undo, or remove -force")
    if flags.retry and (flags.undo or flags.server or flags.pinned_key):
        exit_with_usage_error(
            "acme-manager-client setup: -retry repeats the most recent setup with its server: run "
            "`acme-manager-client setup -retry` without -undo, -server and -pinned-key"
        )
    if flags.undo and flags.web_server:
        exit_with_usage_error(
            "acme-manager-client setup: -undo reverts the most recent setup, whichever web server it changed: remove "
            "-web-server, and add -dry-run to see the changes"
        )
    if flags.replace and (flags.undo or flags.web_server == NO_WEB_SERVER):
        exit_with_usage_error(
            f"acme-manager-client setup: -replace has no effect with -undo or -web-server={NO_WEB_SERVER}: remove "
            "-replace"
        )
    return run_and_print_errors(lambda: _set_up_host(flags))


def _reload_web_server(server: WebServerDriver) -> int:
    server.require_safe_to_run(())
    server.test_and_reload()
    return 0


def _set_up_host(flags: SetupFlags) -> int:
    dialogue = SettingPrompter(variables=os.environ, is_interactive=_attach_stdin_to_terminal())
    places = AgentInstallation(Path(flags.root))
    places.require_writable()
    if flags.undo:
        return undo_setups(places, dialogue, flags)
    return install_certificate(places, dialogue, flags)


def _attach_stdin_to_terminal() -> bool:
    """Connect stdin to the terminal, and return False if there is none. In `curl … | sh`, stdin is the script."""
    if not sys.stdin.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 stays open for all questions
        except OSError:
            return False
    return True
