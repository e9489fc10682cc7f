"""The pytest plugin that forks the workers after collection, assigns the tests and receives the reports."""

from __future__ import annotations

import math
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, deque
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, Pipe, wait
from typing import IO, TYPE_CHECKING

import attrs
import pytest

from tests.runner.work_queue import WorkQueue
from tests.runner.worker import Completion, PhaseReport, Worker, WorkRequest, isolate_worker
from tests.support import storage_program

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tests.runner.costs import Costs
    from tests.runner.groups import Group
    from tests.runner.results import Results

_POLL_INTERVAL_SECONDS = 0.1
_PROGRESS_INTERVAL_SECONDS = 15.0
_SHUTDOWN_GRACE_SECONDS = 20.0  # for workers to stop their child processes after an interrupt


@attrs.define(eq=False)
class WorkerProcess:
    """One side of a fork. In the worker itself, `pid` is 0."""

    pid: int
    group: Group
    connection: Connection
    log: IO[bytes]
    assigned: deque[pytest.Item] = attrs.field(factory=deque)  # the running test, and the next test
    has_requested_work: bool = False
    test_started_at: float = attrs.field(factory=time.monotonic)

    @property
    def current_test(self) -> str:
        """Return the name of the running test."""
        return _name_test(self.assigned[0], self.group)

    def close(self) -> None:
        """Close the connection and the log."""
        self.connection.close()
        self.log.close()


class Controller:
    """Replaces pytest's test loop. `is_worker` tells a fork from the original process once pytest has returned."""

    def __init__(self, groups: Sequence[Group], results: Results, costs: Costs) -> None:
        self.is_worker = False
        self._groups = groups
        self._results = results
        self._costs = costs
        self._vault = shutil.which("vault")
        self._queues: dict[Group, WorkQueue] = {}
        self._item_indexes: dict[pytest.Item, int] = {}
        self._workers: list[WorkerProcess] = []
        self._is_stopping = False
        self._kill_at = math.inf
        self._next_progress_at = 0.0

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Record a file that is skipped or can't be collected."""
        self._results.add_report(report.nodeid, report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str]:
        """Turn off pytest's progress dots."""
        return report.outcome, "", ""

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run all tests in workers. This hook also returns in each worker."""
        if session.config.getoption("collectonly"):
            return True
        if session.config.getoption("basetemp") or session.config.getoption("usepdb"):
            raise pytest.UsageError("--basetemp and --pdb need a single process: run `scripts/test PATH`")
        self._fill_queues(session)
        with self._forward_interrupts():
            fork = self._supervise(session)
        if fork:
            self._run_as_worker(session, fork)
        return True

    def _fill_queues(self, session: pytest.Session) -> None:
        self._item_indexes = {item: index for index, item in enumerate(session.items)}
        self._results.expected_count = len(session.items)
        remaining = session.items
        for group in self._groups:
            if group.repeats_on_vault:
                self._queues[group] = WorkQueue(self._select_for_vault(session, group))
                self._results.expected_count += len(self._queues[group])
            else:
                prefixes = tuple(f"{folder}/" for folder in group.folders)
                self._queues[group] = WorkQueue(item for item in remaining if item.nodeid.startswith(prefixes))
                remaining = [item for item in remaining if not item.nodeid.startswith(prefixes)]

    def _select_for_vault(self, session: pytest.Session, group: Group) -> list[pytest.Item]:
        items = [item for item in session.items if item.get_closest_marker("vault")]
        if self._vault:
            return items
        for item in items:
            self._results.add_skip(_name_test(item, group), "HashiCorp Vault is not installed")
        return []

    @contextmanager
    def _forward_interrupts(self) -> Iterator[None]:
        """Pass signals on to the workers, which a terminal's signals don't reach."""
        handlers = {number: signal.signal(number, self._interrupt) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _interrupt(self, _number: int, _frame: object) -> None:
        """Interrupt each worker only once: `timeout` signals this process, and then its whole group."""
        if self._kill_at == math.inf:
            self._is_stopping = True
            self._kill_at = time.monotonic() + _SHUTDOWN_GRACE_SECONDS
            self._signal_workers(signal.SIGINT)

    def _signal_workers(self, number: signal.Signals) -> None:
        send = os.killpg if number is signal.SIGKILL else os.kill
        for worker in self._workers:
            with suppress(ProcessLookupError):
                send(worker.pid, number)

    def _supervise(self, session: pytest.Session) -> WorkerProcess | None:
        """Start and serve workers until all have exited. In a new worker, return that worker at once."""
        while True:
            while group := self._find_group_for_new_worker():
                worker = _fork(group)
                if worker.pid == 0:
                    self.is_worker = True
                    return worker
                self._workers.append(worker)
            if not self._workers:
                return None
            self._serve_until_a_worker_exits(session)

    def _find_group_for_new_worker(self) -> Group | None:
        if self._is_stopping or len(self._workers) >= sum(group.workers for group in self._groups):
            return None
        running = Counter(worker.group for worker in self._workers)
        waiting = [group for group, queue in self._queues.items() if queue]
        below_minimum = [group for group in waiting if running[group] < group.workers]
        below_maximum = [group for group in waiting if running[group] < group.max_workers]
        return next(iter(below_minimum + below_maximum), None)

    def _serve_until_a_worker_exits(self, session: pytest.Session) -> None:
        while True:
            connections = [worker.connection for worker in self._workers if not worker.connection.closed]
            readable = wait(connections, _POLL_INTERVAL_SECONDS)
            for worker in self._workers:
                # A leaked child process can keep the connection open, so the end of the stream proves nothing.
                exited_pid, status = os.waitpid(worker.pid, os.WNOHANG)
                if exited_pid or worker.connection in readable:
                    for message in _receive_messages(worker.connection):
                        self._handle_message(session, worker, message)
                if exited_pid:
                    self._remove_worker(worker, os.waitstatus_to_exitcode(status))
                    return
            if time.monotonic() > self._kill_at:
                self._signal_workers(signal.SIGKILL)
            self._print_progress_if_due()

    def _handle_message(self, session: pytest.Session, worker: WorkerProcess, message: object) -> None:
        match message:
            case WorkRequest():
                self._assign_test(worker)
            case PhaseReport(data):
                report = session.config.hook.pytest_report_from_serializable(config=session.config, data=data)
                self._results.add_report(worker.current_test, report)
                session.config.hook.pytest_runtest_logreport(report=report)  # for -x, --last-failed and --durations
                if session.shouldfail:
                    self._is_stopping = True
            case Completion():
                self._results.finished_count += 1
                self._costs.add_test(worker.assigned.popleft(), message)
                worker.test_started_at = time.monotonic()

    def _assign_test(self, worker: WorkerProcess) -> None:
        worker.has_requested_work = True
        previous = worker.assigned[-1] if worker.assigned else None
        item = None if self._is_stopping else self._queues[worker.group].take(previous)
        if item:
            worker.assigned.append(item)
        with suppress(ConnectionError):  # the exit status reports a dead worker
            worker.connection.send(self._item_indexes[item] if item else None)

    def _remove_worker(self, worker: WorkerProcess, exit_code: int) -> None:
        """Report an abnormal exit, and put back the test that the worker has not started."""
        self._workers.remove(worker)
        worker.log.seek(0)
        details = f"The worker exited with status {exit_code}.\n{worker.log.read().decode(errors='replace')}"
        worker.close()
        if worker.assigned and (exit_code or not self._is_stopping):
            self._results.add_failure(worker.current_test, details)
            self._results.finished_count += 1
            worker.assigned.popleft()
        elif exit_code:
            self._results.add_failure(f"worker {worker.pid} of the group '{worker.group.name}'", details)
        for item in worker.assigned:
            self._queues[worker.group].put_back(item)
        if not worker.has_requested_work:  # each replacement would fail in the same way
            self._is_stopping = True

    def _print_progress_if_due(self) -> None:
        now = time.monotonic()
        busy_workers = [worker for worker in self._workers if worker.assigned]
        if busy_workers and now >= self._next_progress_at:
            self._next_progress_at = now + _PROGRESS_INTERVAL_SECONDS
            self._costs.add_baseline_sample()
            slowest = min(busy_workers, key=lambda worker: worker.test_started_at)
            self._results.print_progress(f"running for {now - slowest.test_started_at:.0f} s: {slowest.current_test}")

    def _run_as_worker(self, session: pytest.Session, fork: WorkerProcess) -> None:
        for other_worker in self._workers:
            other_worker.close()
        with fork.connection, fork.log:
            isolate_worker(session.config, fork.group, fork.log)
            if fork.group.repeats_on_vault:
                storage_program.selected_path = self._vault
            Worker(session, fork.connection).run_tests()


def _fork(group: Group) -> WorkerProcess:
    controller_end, worker_end = Pipe()
    log = tempfile.TemporaryFile()  # noqa: SIM115 it lives as long as the worker
    sys.stdout.flush()  # or both processes would write the buffered text
    pid = os.fork()
    if pid == 0:
        controller_end.close()
        return WorkerProcess(pid, group, worker_end, log)
    worker_end.close()
    return WorkerProcess(pid, group, controller_end, log)


def _receive_messages(connection: Connection) -> Iterator[object]:
    """Yield the messages that have arrived, and close the connection at its end."""
    try:
        while connection.poll():
            yield connection.recv()
    except (EOFError, OSError):
        connection.close()


def _name_test(item: pytest.Item, group: Group) -> str:
    return f"{item.nodeid} (on Vault)" if group.repeats_on_vault else item.nodeid
