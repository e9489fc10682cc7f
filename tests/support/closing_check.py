"""The check that ends each test with a real agent and a real server: all deployments are current, without an alert.

The helpers that run an agent make the check due, and the helpers that start a server run the check before they stop the
server. tests/integration/conftest.py fails a test that ends while the check is still due.
"""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from urllib.parse import unquote_plus

import attrs
import httpx
import trio

from tests.support.program import WAIT_TIMEOUT_SECONDS

ApiReader = Callable[[str], Any]
"""Returns the JSON that an administrator gets for a path below /api/v1, such as `/hosts`."""

_CURRENT_STATUSES = {"current", "installed"}  # `installed`: the current version, which no known service uses
_AGENT_COMMAND = re.compile("acme-manager-client|/install/")
_UNDO_COMMAND = re.compile(r"\s--?undo\b|\bservice remove\b")
_POLL_INTERVAL_SECONDS = 0.5


@attrs.frozen
class Problem:
    """A reason to fail. `code` is a deployment's status, `wrong_serial`, `alert` or `no_response`."""

    code: str
    description: str


@attrs.frozen
class _AllowedProblem:
    code: str
    about: str
    reason: str

    def matches(self, problem: Problem) -> bool:
        return problem.code == self.code and self.about in problem.description


@attrs.define
class _TestState:
    is_enforced: bool = False
    is_due: bool = False
    servers: list[ApiReader] = attrs.field(factory=list)
    allowed: list[_AllowedProblem] = attrs.field(factory=list)


_state = _TestState()


@contextmanager
def enforce() -> Iterator[None]:
    """Enable the check for one test. Unit tests and benchmarks use the same helpers without the check."""
    global _state  # noqa: PLW0603 the helpers of a test share no other object
    _state = _TestState(is_enforced=True)
    try:
        yield
        assert not _state.is_due, (
            "The test ran an agent, but no closing check followed. Put the test inside "
            "`async with closing_check.at_exit(node.read_api)`."
        )
    finally:
        _state = _TestState()


def allow(*codes: str, about: str, reason: str) -> None:
    """For the rest of the test, accept the problems with these codes whose description contains `about`."""
    assert all((codes, about, reason)), "An exception needs a code, a subject and a reason."
    _state.allowed += (_AllowedProblem(code, about, reason) for code in codes)


def make_due() -> None:
    """Record that an agent may report a deployment."""
    _state.is_due = _state.is_enforced


def before_command(script: str) -> None:
    """Make the check due if a shell script runs the agent. Before an undo, run the check, which blocks the thread."""
    if not _AGENT_COMMAND.search(script):
        return
    if _UNDO_COMMAND.search(script):
        _check_servers()
    make_due()


async def run_now() -> None:
    """Run the check early, before the test stops an agent that may still have to send a report."""
    await trio.to_thread.run_sync(_check_servers)


@asynccontextmanager
async def at_exit(server: ApiReader) -> AsyncIterator[None]:
    """Run the check at the end of a successful block, if the check is due."""
    with _register(server):
        yield
        if _state.is_due:
            await run_now()


@contextmanager
def at_exit_sync(server: ApiReader) -> Iterator[None]:
    """Like `at_exit`, for a test without an event loop."""
    with _register(server):
        yield
        if _state.is_due:
            _check_servers()


@contextmanager
def _register(server: ApiReader) -> Iterator[None]:
    servers = _state.servers  # a shared server outlives this test's state
    servers.append(server)
    try:
        yield
    finally:
        servers.remove(server)


def _check_servers() -> None:
    """Wait until the servers show only allowed problems. Raises AssertionError after the timeout."""
    assert _state.servers, "The closing check needs a running server."
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while problems := _find_unexpected_problems():
        if time.monotonic() > deadline:
            lines = [f"{problem.code}: {problem.description}" for problem in problems]
            lines += (f"(allowed: {allowed.code} of {allowed.about}: {allowed.reason})" for allowed in _state.allowed)
            raise AssertionError("\n  ".join(["The closing check failed (see tests/README.md):", *lines]))
        time.sleep(_POLL_INTERVAL_SECONDS)
    _state.is_due = False


def _find_unexpected_problems() -> list[Problem]:
    problems = (problem for server in _state.servers for problem in find_problems(server))
    return [problem for problem in problems if not any(allowed.matches(problem) for allowed in _state.allowed)]


def find_problems(read_api: ApiReader) -> Iterator[Problem]:
    """Yield the deployments that are not current, and the alerts about hosts and their certificates.

    Alerts alone would not do, because a deployment that never becomes current has no alert during its grace period.
    """
    try:
        deployments = [deployment for host in read_api("/hosts") for deployment in host["deployments"]]
        serials = {certificate["id"]: certificate["serial"] for certificate in read_api("/certificates")}
        alerts = read_api("/alerts")
    except httpx.HTTPError as error:
        yield Problem("no_response", f"the server does not respond: {error!r}")
        return
    for deployment in deployments:
        yield from _check_deployment(deployment, serials)
    deployed_ids = {deployment["certificate"]["id"] for deployment in deployments}
    for alert in alerts:
        pages = [part["page"] for part in (alert, *alert["consequences"])]
        is_about_host = any(page.startswith("/ui/host") for page in pages)
        if is_about_host or any(certificate["id"] in deployed_ids for certificate in alert["certificates"]):
            links = unquote_plus(f"{alert['page']}, {alert['runbook']}")
            yield Problem("alert", f"{alert['title']} ({links}): {alert['detail']} {alert['remedy']}")


def _check_deployment(deployment: Mapping[str, Any], serials: Mapping[str, str]) -> Iterator[Problem]:
    certificate_id = deployment["certificate"]["id"]
    current = serials.get(certificate_id, "")
    installed = deployment["installed_serial"]
    description = (
        f"{certificate_id} on {deployment['host']} is '{deployment['status_label']}' with the serial number "
        f"'{installed}', and the server has '{current}'. {deployment['error']}"
    )
    if deployment["status"] not in _CURRENT_STATUSES:
        yield Problem(deployment["status"], description)
    elif installed.lstrip("0") != current.lstrip("0"):
        yield Problem("wrong_serial", description)
