"""Runs inside the agent's preloaded process: kills a command at an exact point, and prints the host's plan."""

from __future__ import annotations

import os
import signal
import sys
from itertools import count
from pathlib import Path
from typing import Any

from acme_manager.agent.cli import main as agent
from acme_manager.agent.cli import service_main  # noqa: F401 preloaded
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.plan.description import describe_plan
from acme_manager.agent.setup.plan.planner import plan_host

KILL_POINT_VARIABLE = "TESTS_KILL_POINT"
"""The command gets SIGKILL before its effect with this number. The first effect has the number 0."""
SERVER_PORT_VARIABLE = "TESTS_SERVER_PORT"
PLAN_COMMAND = "print-plan"
"""Prints the plan for an unchanged desired state, and exits with 0 if that plan is empty."""
PRELOAD = f"import {__name__}; {__name__}.instrument()"

_CERTIFICATE_FOLDER = "/var/lib/acme-manager-client/certificates/"  # agent/test_install_kill.py covers its writes
_TEMPORARY_SUFFIX = ".new"


def instrument() -> None:
    """Wrap the agent's main function."""
    run_agent = agent.main

    def main() -> int:
        if sys.argv[1:] == [PLAN_COMMAND]:
            return _print_plan()
        kill_point = os.environ.pop(KILL_POINT_VARIABLE, "")  # a deploy hook must not inherit the variable
        if kill_point:
            _kill_before_effect(int(kill_point), int(os.environ[SERVER_PORT_VARIABLE]))
        return run_agent()

    agent.main = main


def _kill_before_effect(kill_point: int, server_port: int) -> None:
    numbers = count()

    def watch(event: str, arguments: tuple[Any, ...]) -> None:
        if _is_effect(event, arguments, server_port) and next(numbers) == kill_point:
            sys.stdout.flush()
            print(f"Killed before {event} {arguments[:2]}", file=sys.stderr, flush=True)  # noqa: T201 for the transcript
            os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(watch)


def _is_effect(event: str, arguments: tuple[Any, ...], server_port: int) -> bool:
    """Return True if an audit event replaces or deletes a file, runs a host command, or connects to the server.

    Handshakes with the sites don't count, because their number depends on the speed of a reload.
    """
    match event:
        case "os.rename":
            return not str(arguments[1]).startswith(_CERTIFICATE_FOLDER)
        case "os.remove":
            path = Path(arguments[0])  # relative while a whole folder is deleted
            return path.is_relative_to("/etc") and path.suffix != _TEMPORARY_SUFFIX
        case "subprocess.Popen":
            return arguments[0] != "git"  # only a checkout asks Git for its version
        case "socket.connect":
            return arguments[1][1] == server_port
    return False


def _print_plan() -> int:
    plan = plan_host(HostFacts(AgentInstallation(Path("/"))), DesiredState())
    print(*describe_plan(plan), sep="\n")  # noqa: T201 the command's output
    return 0 if plan.is_empty else 1
