"""Measures the CPU time of a process and of all processes that it has started."""

from __future__ import annotations

import os
import resource
import time
from contextlib import suppress
from pathlib import Path

_CLOCK_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_CPU_TIME_FIELDS = slice(11, 15)  # utime, stime, cutime and cstime of proc_pid_stat(5), counted from the state


def read_own_cpu_seconds() -> float:
    """Return the CPU time of this process, and of the child processes that it has waited for."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def read_tree_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its descendants, whether they still run or have exited.

    `os.times` would omit the processes that no parent has waited for yet, such as a reused server or a browser.
    """
    ticks = 0
    pending = [pid]
    while pending:
        process = Path(f"/proc/{pending.pop()}")
        with suppress(FileNotFoundError, ProcessLookupError):  # the time of a reaped process counts for its parent
            fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[_CPU_TIME_FIELDS]))
            pending += _list_children(process)
    return ticks / _CLOCK_TICKS_PER_SECOND


def _list_children(process: Path) -> list[int]:
    children: list[int] = []
    for thread in (process / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            children += map(int, (thread / "children").read_text().split())
    return children
