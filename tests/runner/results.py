"""Counts the outcomes of a run, and prints the progress, the failures and the summary."""

from __future__ import annotations

import re
import time
from collections import Counter
from itertools import dropwhile
from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

    from tests.runner.worker import Completion

_SLOWEST_FILE_COUNT = 20
_ERROR_START_CHARACTERS = 300
_ERROR_END_CHARACTERS = 500  # a failed command prints its error last
# The summary has a row for each subfolder of these folders. The first match counts.
_SUBDIVIDED_FOLDERS = ("tests/unit/server/", "tests/unit/", "tests/integration/", "tests/", "")
_RUNNER_ROW = "(collection and scheduling)"


@attrs.define(eq=False)
class Results:
    """The outcomes by test ID. A problem outside a test, such as a leaked process, counts as one failure."""

    expected_count: int = 0
    finished_count: int = 0
    failed: set[str] = attrs.field(factory=set)
    _errors: dict[str, str] = attrs.field(factory=dict)
    _passed: set[str] = attrs.field(factory=set)
    _skip_reasons: dict[str, str] = attrs.field(factory=dict)
    _wall_seconds: Counter[str] = attrs.field(factory=Counter)
    _cpu_seconds: Counter[str] = attrs.field(factory=Counter)
    _started_at: float = attrs.field(factory=time.monotonic)

    def add_report(self, name: str, report: pytest.TestReport | pytest.CollectReport) -> None:
        """Record the outcome of one phase of a test, or of collecting a file."""
        if report.failed:
            sections = [f"--- {title}\n{text}" for title, text in report.sections]
            self.add_failure(name, "\n".join([report.longreprtext, *sections]))
            self._errors.setdefault(name, _summarize_error(report.longreprtext))
        elif hasattr(report, "wasxfail"):
            self.add_skip(name, "expected failure")
        elif report.skipped:
            _path, _line, reason = report.longrepr
            self.add_skip(name, reason.removeprefix("Skipped: "))
        elif report.when == "call":
            self._passed.add(name)

    def add_failure(self, name: str, details: str) -> None:
        """Record a failure, and print it at once."""
        self.failed.add(name)
        self._passed.discard(name)
        self._skip_reasons.pop(name, None)
        print(f"\n===== Failure: {name}\n{details}\n", flush=True)

    def add_skip(self, name: str, reason: str) -> None:
        """Record a skipped test."""
        self._skip_reasons[name] = " ".join(reason.split())

    def add_completion(self, name: str, completion: Completion) -> None:
        """Count a test as finished, and add its time to its file."""
        self.finished_count += 1
        file = name.partition("::")[0]
        self._wall_seconds[file] += completion.wall_seconds
        self._cpu_seconds[file] += completion.cpu_seconds

    def print_progress(self, details: str) -> None:
        """Print one line with the elapsed time and the number of finished tests."""
        minutes, seconds = divmod(int(time.monotonic() - self._started_at), 60)
        counts = f"{self.finished_count}/{self.expected_count} tests, failures: {len(self.failed)}"
        print(f"[{minutes:2}:{seconds:02}] {counts}, {details}", flush=True)

    def print_summary(self) -> None:
        """Print the CPU times, the failed tests, the reasons for skips, and last the total."""
        folder_seconds = Counter({_RUNNER_ROW: time.process_time()})
        for file, cpu_seconds in self._cpu_seconds.items():
            folder_seconds[_find_summary_folder(file)] += cpu_seconds
        _print_cpu_table("Slowest files", self._cpu_seconds.most_common(_SLOWEST_FILE_COUNT))
        _print_cpu_table("Folder", folder_seconds.most_common())
        self.print_progress(f"{folder_seconds.total():.0f} CPU seconds")
        for name in sorted(self.failed):
            error = self._errors.get(name)
            print(f"FAILED {name} - {error}" if error else f"FAILED {name}")
        reasons = Counter(self._skip_reasons.values()).most_common()
        if reasons:
            print("Skipped: " + "; ".join(f"{reason} ({count})" for reason, count in reasons))
        print(f"{len(self._passed)} passed, {len(self.failed)} failed, {len(self._skip_reasons)} skipped", flush=True)

    def write_timings(self, path: Path) -> None:
        """Write a tab-separated table of the test files, with the most CPU time first."""
        with path.open("w") as table:
            table.write("wall_seconds\tcpu_seconds\tfile\n")
            for file, cpu_seconds in self._cpu_seconds.most_common():
                table.write(f"{self._wall_seconds[file]:.2f}\t{cpu_seconds:.2f}\t{file}\n")


def _summarize_error(traceback: str) -> str:
    """Return the error of pytest's traceback as one line, without the middle of a long error."""
    error = " ".join(re.findall(r"(?m)^E +(.+)", traceback)) or _describe_last_grouped_error(traceback)
    error = " ".join(error.split())
    if len(error) <= _ERROR_START_CHARACTERS + _ERROR_END_CHARACTERS:
        return error
    return f"{error[:_ERROR_START_CHARACTERS]} ... {error[-_ERROR_END_CHARACTERS:]}"


def _describe_last_grouped_error(traceback: str) -> str:
    """Return the whole message of a group's last exception, after the lines of the test file that led to the exception.

    Every test with a nursery fails with a group, and the lines tell the steps of a long scenario apart.
    """
    last_member = re.split(r"(?m)^ +[+-]+ \d+ -+$", traceback)[-1]
    text = "\n".join(re.findall(r"(?m)^ +\| (.*)", last_member))
    last_traceback = text.rpartition("Traceback (most recent call last):\n")[2]
    message_lines = list(dropwhile(lambda line: line.startswith(" "), last_traceback.splitlines()))
    line_numbers = re.findall(r'(?m)^  File ".*/test_\w+\.py", line (\d+)', last_traceback)
    location = f"line {', '.join(line_numbers)}: " if line_numbers else ""
    return location + "\n".join(message_lines)


def _find_summary_folder(file: str) -> str:
    """Return the folder under which the summary counts a test file."""
    parent = next(folder for folder in _SUBDIVIDED_FOLDERS if file.startswith(folder))
    subfolder, separator, _ = file.removeprefix(parent).partition("/")
    return parent + subfolder if separator else parent.removesuffix("/")


def _print_cpu_table(heading: str, rows: list[tuple[str, float]]) -> None:
    if not rows:
        return
    print(f"CPU seconds  {heading}")
    for name, cpu_seconds in rows:
        print(f"{cpu_seconds:11.1f}  {name}")
    print()
