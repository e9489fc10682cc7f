"""Counts the outcomes of a run, and prints the progress, the failures and the summary."""

from __future__ import annotations

import re
import time
from collections import Counter
from itertools import dropwhile
from typing import TYPE_CHECKING

import attrs

if TYPE_CHECKING:
    import pytest

_ERROR_START_CHARACTERS = 300
_ERROR_END_CHARACTERS = 500  # a failed command prints its error last


@attrs.define(eq=False)
class Results:
    """The outcomes by test ID. A problem outside a test, such as a leaked process, counts as one failure."""

    expected_count: int = 0
    finished_count: int = 0
    failed: set[str] = attrs.field(factory=set)
    _errors: dict[str, str] = attrs.field(factory=dict)
    _passed: set[str] = attrs.field(factory=set)
    _skip_reasons: dict[str, str] = attrs.field(factory=dict)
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

    def print_progress(self, details: str) -> None:
        """Print one line with the elapsed time and the number of finished tests."""
        minutes, seconds = divmod(int(time.monotonic() - self._started_at), 60)
        counts = f"{self.finished_count}/{self.expected_count} tests, failures: {len(self.failed)}"
        print(f"[{minutes:2}:{seconds:02}] {counts}, {details}", flush=True)

    def print_summary(self) -> None:
        """Print the failed tests, the reasons for skips, and last the total."""
        for name in sorted(self.failed):
            error = self._errors.get(name)
            print(f"FAILED {name} - {error}" if error else f"FAILED {name}")
        reasons = Counter(self._skip_reasons.values()).most_common()
        if reasons:
            print("Skipped: " + "; ".join(f"{reason} ({count})" for reason, count in reasons))
        print(f"{len(self._passed)} passed, {len(self.failed)} failed, {len(self._skip_reasons)} skipped", flush=True)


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
