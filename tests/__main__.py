"""Runs the tests as several parallel pytest processes, so that some compute while others wait for real servers.

A single run leaves half of a two-core machine idle. pytest-xdist is not an option: tests here kill process groups,
which would include its workers. A selection consists of groups, and the processes of one group share the group's tests
(tests/work_queue.py). The first run's output is shown live, the others' once all have exited. The summary lines are
repeated at the end, those of failed runs last. The first argument may name a selection; other arguments are options for
all runs. `all` is `python` plus `programs`, where some tests run a second time on HashiCorp Vault if that is installed.
"""

from __future__ import annotations

import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import FrameType
from typing import IO, NoReturn

import attrs

from tests.support.priority import COMPUTING_NICENESS, set_session_niceness


@attrs.frozen
class Group:
    """The pytest arguments that select some tests, and the number of processes that share these tests.

    Each of the additional `late_processes` starts only when another run has exited, and so adds no load.
    """

    arguments: tuple[str, ...]
    processes: int = 1
    late_processes: int = 0


def _without(*folders: str) -> tuple[str, ...]:
    return tuple(f"--ignore={folder}" for folder in folders)


# An integration test mostly waits. With more processes, two cores are so overloaded that leases expire, and the extra
# elections and polling make the run longer.
_INTEGRATION = Group(("tests/integration",), processes=4, late_processes=1)
_NODE_INTERFACES = tuple(f"tests/unit/server/{folder}" for folder in ("acme_server", "api", "http_server"))
_NODE_INTERNALS = tuple(f"tests/unit/server/{folder}" for folder in ("issuance", "ring", "services"))
_NODE = (*_NODE_INTERFACES, *_NODE_INTERNALS)
_VIRTUAL = ("tests/property", "tests/simulation")
_AGENT = ("tests/unit/agent",)
_WEB = ("tests/unit/server/web",)
_OTHERS = ("tests", *_without("tests/integration", "tests/browser", *_NODE, *_VIRTUAL, *_AGENT, *_WEB))
_SERVICES = ("tests/unit/domain", *_NODE_INTERNALS)
_SLOW = (  # whole applications, agents and programs, and clusters or fleets in virtual time
    *_without(*_NODE_INTERFACES),
    *_without(
        *(f"tests/unit/{path}" for path in ("server/cli", "server/growth", "common/sandbox", "plugins", "server/web"))
    ),
    *_without(
        *(f"tests/unit/agent/{path}" for path in ("destinations", "files", "test_config_mistakes.py", "test_run.py"))
    ),
    *_without(*(f"tests/unit/server/services/{path}" for path in ("leader", "bulk_operations", "renewal"))),
    *_without("tests/unit/domain/certificates/test_fields.py", "tests/unit/server/workers/test_event_loop.py"),
    "--ignore-glob=tests/unit/server/ring/test_*.py",
)
# These tests try every route, role or form, or long sequences of faults. They run in `all`, and therefore in CI, but
# don't fit into the five minutes of the default selection.
_WITHOUT_EXHAUSTIVE_TESTS = _without(
    "tests/integration/api/test_fuzz.py",
    "tests/unit/server/access/test_credential_model.py",
    "tests/unit/server/access/test_matrix.py",
    "tests/unit/server/access/test_paging.py",
    "tests/unit/agent/destinations/test_distribution.py",
    "tests/unit/agent/test_config_mistakes.py",
    "tests/unit/agent/test_damaged_folder.py",
    "tests/unit/agent/verification/test_against_openssl.py",
    "tests/unit/server/api/certificates/test_pasted_keys.py",
    "tests/unit/server/api/search/test_model.py",
    "tests/unit/server/api/test_addresses.py",
    "tests/unit/server/api/test_destructive_routes.py",
    "tests/unit/server/api/test_query_cost.py",
    "tests/unit/server/api/issuers/test_renewability.py",
    "tests/unit/domain/certificates/test_fields.py",
    "tests/unit/server/growth",
    "tests/unit/server/ring/protocol/test_streams.py",
    "tests/unit/server/ring/storage_guard/test_driver.py",
    "tests/unit/server/services/alerts/test_health_agreement.py",
    "tests/unit/server/services/certificates/test_interrupted_requests.py",
    "tests/unit/server/services/impact/test_predictions.py",
    "tests/unit/server/web/access/test_isolation.py",
    "tests/unit/server/web/access/test_limited_tokens.py",
    "tests/unit/server/web/test_hostile.py",
    "tests/unit/server/web/test_security.py",
    "tests/unit/server/workers/test_event_loop.py",
)
SELECTIONS = {
    "quick": (Group((*_SERVICES, *_SLOW)), Group(("tests/unit", *_without(*_SERVICES), *_SLOW))),
    "usual": (
        Group(("tests/integration/api", *_NODE_INTERFACES, *_WITHOUT_EXHAUSTIVE_TESTS)),
        # The longest group, which would otherwise finish alone.
        Group((*_NODE_INTERNALS, *_WITHOUT_EXHAUSTIVE_TESTS), processes=2),
        Group((*_AGENT, *_WEB, *_WITHOUT_EXHAUSTIVE_TESTS)),
        Group((*_OTHERS, *_WITHOUT_EXHAUSTIVE_TESTS), late_processes=1),
    ),
    # This group needs only Python, so CI starts it while it installs the programs for the other groups. The short unit
    # tests come last, so that its processes finish together.
    "python": (Group((*_VIRTUAL, *_NODE), processes=3),),
    "programs": (
        _INTEGRATION,
        Group(("tests/browser",)),
        Group(("tests", *_without("tests/integration", "tests/browser", *_NODE, *_VIRTUAL)), late_processes=1),
    ),
}
SELECTIONS["all"] = SELECTIONS["programs"] + SELECTIONS["python"]
# Runs that only compute have low priority while they share the machine with waiting runs, whose servers have timeouts.
# Among runs that all compute, such a run would do most of its work alone at the end, while the other core is idle.
_LOW_PRIORITY = {"python": SELECTIONS["python"], "all": SELECTIONS["python"]}
_WITH_VAULT = ("all", "programs")
# The storage contract through a standby, logins, the manual, a fleet of agents, and the PKI engine.
_ON_VAULT = (
    "tests/integration/storage/test_cluster.py",
    "tests/integration/storage/test_docs.py",
    "tests/integration/storage/test_login.py",
    "tests/integration/storage/test_pki_limits.py",
    "tests/integration/agent/test_fleet.py",
    "tests/integration/agent/test_new_key_after_revocation.py",
    "tests/integration/issuance/test_contract.py::test_openbao_or_vault",
    "tests/integration/issuance/test_crl_warnings.py",
    "tests/integration/issuance/test_csr_identities.py",
    "tests/integration/issuance/test_private_ca_faults.py",
    "tests/integration/issuance/test_private_ca_standards.py",
    "tests/integration/issuance/test_revocation_in_own_engine.py",
    "tests/integration/issuance/test_revocation_survives_restore.py",
    # These tests start embedded storage, so they would not use Vault.
    "--deselect=tests/integration/issuance/test_private_ca_standards.py::test_python_curl_go_and_java",
    "--deselect=tests/integration/issuance/test_revocation_survives_restore.py::test_revocations_survive_a_backup",
)
SIGNALS = (signal.SIGINT, signal.SIGTERM)
_SKIPPED = re.compile(r"SKIPPED \[(\d+)\]")
_NOT_INSTALLED_PATTERN = re.compile(r"(\S+) is not installed: ([^;]+)")
_POLL_INTERVAL_SECONDS = 0.2
_SHUTDOWN_GRACE_SECONDS = 20.0  # for runs to stop their child processes after an interrupt


@attrs.define(eq=False)
class Run:
    """A pytest process and the file that receives its output."""

    process: subprocess.Popen[bytes]
    output_file: IO[bytes]
    vault: str = ""  # the program that it uses instead of OpenBao
    _printed_bytes: int = 0

    def show(self) -> None:
        """Print the output that is new since the last call."""
        # A seek would move the writer's position.
        while text := os.pread(self.output_file.fileno(), 1 << 16, self._printed_bytes):
            self._printed_bytes += len(text)
            sys.stdout.buffer.write(text)
        sys.stdout.flush()

    def lacks(self) -> Iterator[tuple[int, str, str]]:
        """Yield the number of skipped tests, the missing program, and how to install the program."""
        self.output_file.seek(0)
        for line in self.output_file.read().decode().splitlines():
            if skipped := _SKIPPED.match(line):
                for program, how in _NOT_INSTALLED_PATTERN.findall(line):
                    yield int(skipped[1]), program, how

    def read_summary_line(self) -> str:
        """Return pytest's final summary line."""
        self.output_file.seek(0)
        return next((line.decode() for line in reversed(self.output_file.readlines()) if b"===" in line), "")


def main() -> int:
    """Run all selected groups of tests. Return 0 if all have passed."""
    for number in SIGNALS:
        signal.signal(number, interrupt)
    runs: list[Run] = []
    selection, *options = sys.argv[1:] or ["usual"]
    vault = shutil.which("vault") if selection in _WITH_VAULT else None
    late_starts = [partial(start, [*_ON_VAULT, *options], vault=vault)] if vault else []
    with tempfile.TemporaryDirectory(prefix="claims-") as claims_folder:
        try:
            for group in SELECTIONS[selection]:
                nice = group in _LOW_PRIORITY.get(selection, ())
                commands = list_process_arguments(group, options, claims_folder)
                runs.extend(start(arguments, nice=nice) for arguments in commands[: group.processes])
                late_starts.extend(partial(start, arguments, nice=nice) for arguments in commands[group.processes :])
            wait_for_runs(runs, late_starts)
            statuses = [run.process.returncode for run in runs]
        except KeyboardInterrupt:
            stop_runs(runs)
            statuses = [signal.SIGINT]
    for run in runs:
        run.show()
    if report_missing(runs) and selection == "python":
        print("They belong to another part (tests/__main__.py), as CI has no programs yet when it runs these.")
        statuses.append(1)
    if selection in _WITH_VAULT and vault is None:
        print("HashiCorp Vault is not installed: the tests on it were skipped.")
    for run in sorted(runs, key=lambda run: run.process.returncode != 0):
        if run.vault:
            print("On HashiCorp ", end="", flush=True)
            subprocess.run([run.vault, "version"], check=False)
        print(run.read_summary_line(), end="")
    return int(any(statuses))


def report_missing(runs: list[Run]) -> bool:
    """Print the programs whose absence caused skips. Return True if there are any."""
    skip_counts: Counter[tuple[str, str]] = Counter()
    for run in runs:
        for count, program, how in run.lacks():
            skip_counts[program, how] += count
    if skip_counts:
        print("Tests were skipped for want of programs:")
    for (program, how), count in sorted(skip_counts.items()):
        print(f"  {count:3} for {program}: {how}")
    return bool(skip_counts)


def list_process_arguments(group: Group, options: list[str], claims_folder: str) -> list[list[str]]:
    """Return the pytest arguments of each process of a group, with the late processes last.

    Several processes claim their tests in a new subfolder of `claims_folder`.
    """
    arguments = [*group.arguments, *options]
    count = group.processes + group.late_processes
    if count == 1:
        return [arguments]
    arguments += ["-p", "tests.work_queue", f"--claims={tempfile.mkdtemp(dir=claims_folder)}"]
    second_half = range(math.ceil(group.processes / 2), group.processes)
    return [[*arguments, "--clusters-last"] if number in second_half else arguments for number in range(count)]


def wait_for_runs(runs: list[Run], late_starts: Sequence[Callable[[], Run]]) -> None:
    """Show the first run's output until all runs have exited. For each run that exits, add a late run to `runs`."""
    waiting_starts = deque(late_starts)
    max_running = len(runs)
    while True:
        runs[0].show()
        running = sum(run.process.poll() is None for run in runs)
        if waiting_starts and running < max_running:
            runs.append(waiting_starts.popleft()())
        elif running:
            time.sleep(_POLL_INTERVAL_SECONDS)
        else:
            return


def start(arguments: list[str], *, nice: bool = False, vault: str = "") -> Run:
    """Start pytest with these arguments. `vault` is the path of a program to use instead of OpenBao."""
    output = tempfile.TemporaryFile()  # noqa: SIM115 it lives as long as the run
    color = f"--color={'yes' if sys.stdout.isatty() else 'no'}"
    tied = "setpriv", "--pdeathsig", "TERM", "--"  # the run exits with this process, even after SIGKILL
    command = [*tied, sys.executable, "-m", "pytest", color, *arguments]
    environ = os.environ | ({"ACME_MANAGER_TEST_VAULT": vault} if vault else {})
    # In a common session, all runs together would get as much CPU time as one test server, although they host proxies.
    process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, env=environ)
    if nice:
        set_session_niceness(process.pid, COMPUTING_NICENESS)
    return Run(process, output, vault)


def interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Raise KeyboardInterrupt only once: `timeout` signals this process, and then its whole group."""
    for ignored_signal in SIGNALS:
        signal.signal(ignored_signal, signal.SIG_IGN)
    raise KeyboardInterrupt


def stop_runs(runs: list[Run]) -> None:
    """Interrupt each run once: runs have their own sessions, so a terminal's signals don't reach them."""
    for run in runs:
        run.process.send_signal(signal.SIGINT)
    until = time.monotonic() + _SHUTDOWN_GRACE_SECONDS
    for run in runs:
        try:
            run.process.wait(max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            os.killpg(run.process.pid, signal.SIGKILL)
            run.process.wait()


if __name__ == "__main__":
    sys.exit(main())
