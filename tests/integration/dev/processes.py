"""Inspects Linux processes by ID."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import trio

from tests.support.program import WAIT_TIMEOUT_SECONDS


def alive(pid: int) -> bool:
    """Return True if the process runs. A zombie does not count."""
    try:
        os.kill(pid, 0)
        return "Z" not in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (ProcessLookupError, FileNotFoundError):
        return False


def children(pid: int) -> list[int]:
    """Return the children that any thread of the process has started."""
    child_pids = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has exited
            child_pids += map(int, file.read_text().split())
    return child_pids


async def until_gone(*pids: int) -> None:
    """Wait until all of the processes have exited."""
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while any(map(alive, pids)):  # noqa: ASYNC110 there is no event to wait for
            await trio.sleep(0.02)


def list_process_tree(pid: int) -> list[int]:
    """Return the IDs of a process and all its descendants."""
    return [pid, *(descendant for child in children(pid) for descendant in list_process_tree(child))]
