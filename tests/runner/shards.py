"""Divides the test files among several runs, so that each run needs about the same CPU time."""

from __future__ import annotations

import argparse
import re
import zlib
from collections.abc import Mapping
from pathlib import Path

import attrs
import pytest

from tests.runner.costs import read_cpu_seconds

RECORDED_COSTS = Path(__file__).with_name("recorded_costs.tsv")


@attrs.frozen
class Shard:
    """A pytest plugin that keeps only the files of shard `number`, counted from 1.

    A file's shard depends only on the file's path and on the recorded costs. So the shards run each test exactly once,
    even on machines that collect different tests.
    """

    number: int
    count: int

    @classmethod
    def parse(cls, text: str) -> Shard:
        """Read `I/N`. Raises argparse.ArgumentTypeError."""
        match = re.fullmatch(r"(\d+)/(\d+)", text)
        if match is None or not 1 <= int(match[1]) <= int(match[2]):
            raise argparse.ArgumentTypeError(f"'{text}' is no shard: write I/N with I from 1 to N, such as 2/3")
        return cls(int(match[1]), int(match[2]))

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Deselect the tests of the other shards."""
        recorded_shards = assign_shards(read_cpu_seconds(RECORDED_COSTS), self.count)
        selected = []
        deselected = []
        for item in items:
            file = item.nodeid.partition("::")[0]
            number = recorded_shards.get(file) or zlib.crc32(file.encode()) % self.count + 1
            if number == self.number:
                selected.append(item)
            else:
                deselected.append(item)
        config.hook.pytest_deselected(items=deselected)
        items[:] = selected


def assign_shards(cpu_seconds: Mapping[str, float], count: int) -> dict[str, int]:
    """Return the shard of each file. The most expensive file goes first, each to the shard that has the least work."""
    totals = dict.fromkeys(range(1, count + 1), 0.0)
    shards = {}
    for file in sorted(cpu_seconds, key=cpu_seconds.__getitem__, reverse=True):
        number = min(totals, key=totals.__getitem__)
        shards[file] = number
        totals[number] += cpu_seconds[file]
    return shards
