"""Tests as several runs of pytest at once: real parts make a test wait, and the others compute meanwhile.

One run of everything leaves half of a machine with two cores idle. pytest-xdist would split finer, but tests here end
processes by the group, its workers among them. The first run is shown as it goes, the others once all have ended. Their
closing lines stand together at the end, those of failed runs last. The first argument may be the name of a selection;
others are options for all runs. `all` is `python` and `programs`, where some tests run a second time on HashiCorp Vault
if that is installed.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from types import FrameType
from typing import IO, NoReturn

import attrs


def _without(*folders: str) -> tuple[str, ...]:
    return tuple(f"--ignore={folder}" for folder in folders)


# Five that mostly wait, and three that never do. Two of these need nothing but Python: CI runs them while it installs
# programs for the others. So they have a lead, and take what the others leave of the processor: all end together.
_CLUSTERS = ("tests/integration/cluster",)
_HOSTS = tuple(f"tests/integration/{one}" for one in ("agent", "client"))
_SERVERS = tuple(f"tests/integration/{one}" for one in ("api", "dev", "dns", "issuance", "storage"))
_NODE = tuple(f"tests/unit/{one}" for one in ("acme_server", "api", "issuance", "ring", "services"))
_VIRTUAL = ("tests/laws", "tests/simulation")
_OTHERS = ("tests", *_without("tests/integration", "tests/browser", *_NODE, *_VIRTUAL))
_SERVICES = tuple(f"tests/unit/{one}" for one in ("domain", "issuance", "ring", "services"))
_SLOW = (  # whole applications, agents and programs, and clusters or fleets in virtual time
    *_without(*(f"tests/unit/{one}" for one in ("acme_server", "api", "cli", "sandbox", "plugins", "web"))),
    *_without(*(f"tests/unit/agent/{one}" for one in ("destinations", "files", "test_accidents.py", "test_run.py"))),
    *_without(*(f"tests/unit/services/{one}" for one in ("leader", "bulk_operations", "renewal"))),
    *_without("tests/unit/domain/test_fields.py", "tests/unit/workers/test_event_loop.py"),
    "--ignore-glob=tests/unit/ring/test_*.py",
)
SELECTIONS = {
    "quick": ((*_SERVICES, *_SLOW), ("tests/unit", *_without(*_SERVICES), *_SLOW)),
    "usual": (tuple(f"tests/integration/{one}" for one in ("api", "dns", "issuance")), _NODE, _VIRTUAL, _OTHERS),
    "python": (_NODE, _VIRTUAL),
    "programs": (
        ("tests/integration", *_without(*_CLUSTERS, *_HOSTS, *_SERVERS)),
        _HOSTS,
        _SERVERS,
        _CLUSTERS,
        ("tests/browser",),
        _OTHERS,
    ),
}
SELECTIONS["all"] = SELECTIONS["programs"] + SELECTIONS["python"]
_COMPUTING = (_NODE, _VIRTUAL)
_WITH_VAULT = ("all", "programs")
# The contract of storage, through a standby; log-ins; the manual. All that nodes want of it goes through that contract:
# a cluster with agents is for long runs.
_ON_VAULT = tuple(f"tests/integration/storage/test_{one}.py" for one in ("cluster", "docs", "login"))
_ON_VAULT_TOO = (
    "tests/integration/agent/test_fleet.py",
    "tests/integration/agent/test_new_key_after_revocation.py",
    "tests/integration/issuance/test_crl_warnings.py",
    "tests/integration/issuance/test_csr_identities.py",
    "tests/integration/issuance/test_private_ca_faults.py",
    "tests/integration/issuance/test_private_ca_standards.py",
    "tests/integration/issuance/test_revocation_in_own_engine.py",
    "tests/integration/issuance/test_revocation_survives_restore.py",
)
SIGNALS = (signal.SIGINT, signal.SIGTERM)
_SKIPPED = re.compile(r"SKIPPED \[(\d+)\]")
_LACKS = re.compile(r"(\S+) is not installed: ([^;]+)")
_GRACE = 20.0  # seconds that runs may take to end what they have started once we were interrupted


@attrs.define(eq=False)
class Run:
    """One pytest, and the file that it writes to."""

    process: subprocess.Popen[bytes]
    said: IO[bytes]
    vault: str = ""  # the program that it uses instead of OpenBao
    _shown: int = 0  # bytes

    def follow(self) -> None:
        """Show what it says until it ends."""
        while self.process.poll() is None:
            self.show()
            time.sleep(0.2)

    def show(self) -> None:
        """Print what it has said since the last time."""
        while text := os.pread(self.said.fileno(), 1 << 16, self._shown):  # it writes where a seek would lead
            self._shown += len(text)
            sys.stdout.buffer.write(text)
        sys.stdout.flush()

    def lacks(self) -> Iterator[tuple[int, str, str]]:
        """How many tests were skipped for want of which program, and how to get that."""
        self.said.seek(0)
        for line in self.said.read().decode().splitlines():
            if skipped := _SKIPPED.match(line):
                for program, how in _LACKS.findall(line):
                    yield int(skipped[1]), program, how

    def closing(self) -> str:
        """The line in which pytest sums up."""
        self.said.seek(0)
        return next((line.decode() for line in reversed(self.said.readlines()) if b"===" in line), "")


def main() -> int:
    """Run all parts; 0 if all have passed."""
    for number in SIGNALS:
        signal.signal(number, interrupt)
    runs: list[Run] = []
    selection, *options = sys.argv[1:] or ["usual"]
    vault = shutil.which("vault") if selection in _WITH_VAULT else None
    try:
        runs.extend(start([*part, *options], nice=part in _COMPUTING) for part in SELECTIONS[selection])
        if vault:
            more = _ON_VAULT_TOO if "--long" in options else ()
            runs.append(start([*_ON_VAULT, *more, *options], vault=vault))
        runs[0].follow()
        statuses = [run.process.wait() for run in runs]
    except KeyboardInterrupt:
        end(runs)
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
        print(run.closing(), end="")
    return int(any(statuses))


def report_missing(runs: list[Run]) -> bool:
    """Say what was left out for want of programs, if anything."""
    wanted: Counter[tuple[str, str]] = Counter()
    for run in runs:
        for count, program, how in run.lacks():
            wanted[program, how] += count
    if wanted:
        print("Tests were skipped for want of programs:")
    for (program, how), count in sorted(wanted.items()):
        print(f"  {count:3} for {program}: {how}")
    return bool(wanted)


def start(arguments: list[str], *, nice: bool = False, vault: str = "") -> Run:
    """Start pytest on a part, with another Vault than OpenBao if you name one."""
    said = tempfile.TemporaryFile()  # noqa: SIM115 it lives as long as the run
    color = f"--color={'yes' if sys.stdout.isatty() else 'no'}"
    tied = "setpriv", "--pdeathsig", "TERM", "--"  # it ends with us, even if we are killed
    command = [*tied, *(("nice", "-n", "10") if nice else ()), sys.executable, "-m", "pytest", color, *arguments]
    environ = os.environ | ({"ACME_MANAGER_TEST_VAULT": vault} if vault else {})
    return Run(subprocess.Popen(command, stdout=said, stderr=said, process_group=0, env=environ), said, vault)


def interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Stop what is being done, once: `timeout` sends its signal to us and then to all of us."""
    for one in SIGNALS:
        signal.signal(one, signal.SIG_IGN)
    raise KeyboardInterrupt


def end(runs: list[Run]) -> None:
    """Interrupt each run once: in groups of their own, they don't get what a terminal or `timeout` sends to ours."""
    for run in runs:
        run.process.send_signal(signal.SIGINT)
    until = time.monotonic() + _GRACE
    for run in runs:
        try:
            run.process.wait(max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            os.killpg(run.process.pid, signal.SIGKILL)
            run.process.wait()


if __name__ == "__main__":
    sys.exit(main())
