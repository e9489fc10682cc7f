"""Adds up the time that a run's tests take, prints the tables of the summary, and reads and writes cost tables."""

from __future__ import annotations

import csv
import statistics
import time
from collections import Counter
from typing import TYPE_CHECKING

import attrs

from tests.bench.machine import REFERENCE_BASELINE_MS, sample_baseline

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

    from tests.runner.worker import Completion

_MAX_TABLE_ROWS = 20
# The summary has a row for each subfolder of these folders. The first match counts.
_SUBDIVIDED_FOLDERS = ("tests/unit/server/", "tests/unit/", "tests/integration/", "tests/", "")
_RUNNER_ROW = "(collection and scheduling)"


@attrs.define(eq=False)
class Costs:
    """The time of each test file and test function, and the speed of the machine while they ran."""

    _wall_seconds: Counter[str] = attrs.field(factory=Counter)  # by file
    _cpu_seconds: Counter[str] = attrs.field(factory=Counter)  # by file
    _function_cpu_seconds: Counter[str] = attrs.field(factory=Counter)  # without the cases marked `guarantee`
    _baseline_samples: list[float] = attrs.field(factory=lambda: [sample_baseline()])

    @property
    def baseline_ms(self) -> float:
        """The median CPU time of the benchmarks' baseline workload during this run."""
        return statistics.median(self._baseline_samples)

    @property
    def total_cpu_seconds(self) -> float:
        """The CPU time of all tests and of the runner."""
        return self._cpu_seconds.total() + time.process_time()

    def add_baseline_sample(self) -> None:
        """Measure the machine's speed again, because it changes with the load on the machine and its neighbors."""
        self._baseline_samples.append(sample_baseline())

    def add_test(self, item: pytest.Item, completion: Completion) -> None:
        """Add the time of a finished test to its file and its function."""
        file = item.nodeid.partition("::")[0]
        self._wall_seconds[file] += completion.wall_seconds
        self._cpu_seconds[file] += completion.file_cpu_seconds
        if not item.get_closest_marker("guarantee"):
            self._function_cpu_seconds[item.nodeid.partition("[")[0]] += completion.cpu_seconds

    def print_tables(self) -> None:
        """Print the CPU time of the slowest files and of each folder."""
        folder_seconds = Counter({_RUNNER_ROW: time.process_time()})
        for file, cpu_seconds in self._cpu_seconds.items():
            folder_seconds[_find_summary_folder(file)] += cpu_seconds
        _print_cpu_table("Slowest files", self._cpu_seconds.most_common(_MAX_TABLE_ROWS))
        _print_cpu_table("Folder", folder_seconds.most_common())

    def print_functions_above(self, reference_cpu_seconds: float) -> None:
        """Print the slowest test functions that exceed a limit, which is given for the reference machine."""
        limit = reference_cpu_seconds * self.baseline_ms / REFERENCE_BASELINE_MS
        rows = [(name, seconds) for name, seconds in self._function_cpu_seconds.most_common() if seconds >= limit]
        heading = f"Tests to mark `exhaustive`, at {limit:.2f} s or more ({len(rows)})"
        _print_cpu_table(heading, rows[:_MAX_TABLE_ROWS])

    def print_baseline(self) -> None:
        """Print the machine's speed, and the total as it would be on the reference machine."""
        reference_seconds = self.total_cpu_seconds * REFERENCE_BASELINE_MS / self.baseline_ms
        print(
            f"Baseline: {self.baseline_ms:.1f} ms. On the reference machine ({REFERENCE_BASELINE_MS} ms), "
            f"this run would take about {reference_seconds:.0f} CPU seconds"
        )

    def write_table(self, path: Path) -> None:
        """Write a tab-separated table of the test files, with the most CPU time first."""
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("w") as table:
            table.write("wall_seconds\tcpu_seconds\tfile\n")
            for file, cpu_seconds in self._cpu_seconds.most_common():
                table.write(f"{self._wall_seconds[file]:.2f}\t{cpu_seconds:.2f}\t{file}\n")


def read_cpu_seconds(path: Path) -> dict[str, float]:
    """Return the CPU seconds by test file, from a table that `Costs.write_table` has written."""
    with path.open() as table:
        return {row["file"]: float(row["cpu_seconds"]) for row in csv.DictReader(table, delimiter="\t")}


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
