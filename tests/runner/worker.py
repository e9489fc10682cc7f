"""The code that runs in a worker: a fork of the pytest process that has collected the tests.

A worker exits like any pytest process, so it tears down its fixtures and checks for leaked processes.
"""

from __future__ import annotations

import os
import signal
import time
from typing import IO, TYPE_CHECKING, Any

import attrs

from tests.runner.cpu_time import read_own_cpu_seconds, read_tree_cpu_seconds
from tests.support.network_location import call_libc
from tests.support.priority import set_session_niceness
from tests.support.private_network import enter_private_network

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

    import pytest

    from tests.runner.groups import Group

_SET_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG of prctl(2)


@attrs.frozen
class WorkRequest:
    """Asks the controller for a test. The response is an index into the session's items, or None."""


@attrs.frozen
class PhaseReport:
    """The serialized pytest report of a test's setup, call or teardown."""

    data: dict[str, Any]


@attrs.frozen
class Completion:
    """Says that the current test has finished.

    `cpu_seconds` omits the servers that outlive the test. Measuring those servers takes longer than many tests, so only
    a worker's last test of a file has `file_cpu_seconds`, which covers all processes since the file's first test.
    """

    wall_seconds: float
    cpu_seconds: float
    file_cpu_seconds: float


def isolate_worker(config: pytest.Config, group: Group, log: IO[bytes]) -> None:
    """Give this process its own session, network and output, and make it exit with the controller."""
    # In a common session, all workers together would get as much CPU time as one test server.
    os.setsid()
    call_libc("prctl", _SET_DEATH_SIGNAL, signal.SIGTERM)
    enter_private_network()
    if group.niceness:
        set_session_niceness(os.getpid(), group.niceness)
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()  # all workers have inherited the same capture files
    if config.getoption("capture") != "no":
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    capture.start_global_capturing()
    capture.suspend_global_capture()


@attrs.define(eq=False)
class Worker:
    """A pytest plugin that runs the tests which the controller assigns, and sends the reports back."""

    _session: pytest.Session
    _connection: Connection
    _reported_cpu_seconds: float = 0.0

    def run_tests(self) -> None:
        """Run tests until the controller has none left."""
        session = self._session
        session.config.pluginmanager.register(self)
        item = self._request_test()
        is_first_test = True  # which also sets up the session's fixtures
        while item is not None and not session.shouldfail:
            next_item = self._request_test()  # pytest keeps the fixtures that the next test shares
            started_at = time.monotonic()
            cpu_seconds_before = read_own_cpu_seconds()
            session.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
            cpu_seconds = 0.0 if is_first_test else read_own_cpu_seconds() - cpu_seconds_before
            is_last_of_file = next_item is None or next_item.path != item.path
            file_cpu_seconds = self._take_unreported_cpu_seconds() if is_last_of_file else 0.0
            self._connection.send(Completion(time.monotonic() - started_at, cpu_seconds, file_cpu_seconds))
            if session.shouldstop:
                raise session.Interrupted(session.shouldstop)
            item = next_item
            is_first_test = False
        session.testsfailed = 0  # the controller counts failed tests; the exit status reports all other problems

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Send a report to the controller, without the output of a test that has not failed."""
        config = self._session.config
        data = config.hook.pytest_report_to_serializable(config=config, report=report)
        if not report.failed:
            data["sections"] = []
        self._connection.send(PhaseReport(data))

    def _request_test(self) -> pytest.Item | None:
        self._connection.send(WorkRequest())
        index = self._connection.recv()
        return None if index is None else self._session.items[index]

    def _take_unreported_cpu_seconds(self) -> float:
        unreported = read_tree_cpu_seconds(os.getpid()) - self._reported_cpu_seconds
        self._reported_cpu_seconds += unreported
        return unreported
