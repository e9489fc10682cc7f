"""A virtual Trio clock that skips waits, but lets threads and other processes finish their work first."""

from __future__ import annotations

import select
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import trio
from trio._core._run import GLOBAL_RUN_CONTEXT
from trio.testing import MockClock

_START_TIME = 1_000_003.0  # nonzero like the real clock, to expose code that confuses a time with a duration
# Seconds that other processes and threads get to respond before the clock jumps.
_SOCKET_GRACE_SECONDS = 0.0005
_THREAD_GRACE_SECONDS = 0.005
_working: dict[object, int] = {}  # native thread id of each of Trio's thread jobs; 0 until the job starts
_start = trio._threads.start_thread_soon


def _start_noted(work: Callable[[], Any], deliver: Callable[[Any], object], name: str | None = None) -> None:
    job = object()
    _working[job] = 0

    def work_noted() -> Any:
        _working[job] = threading.get_native_id()
        return work()

    def deliver_noted(result: Any) -> None:
        deliver(result)
        del _working[job]

    _start(work_noted, deliver_noted, name)


trio._threads.start_thread_soon = _start_noted


def virtual_clock(*, jumps: bool = True, rate: float = 0.0) -> MockClock:
    """Create a clock that jumps when all tasks wait, or a stopped or running clock that the test advances."""
    clock = MockClock(rate, *((0.0,) if jumps and not rate else ()))
    clock._autojump = partial(_jump, clock)  # type: ignore[method-assign]
    clock.jump(_START_TIME)
    return clock


def _jump(clock: MockClock) -> None:
    """Jump to the next deadline like Trio, after a grace period if threads or other processes may be working."""
    runner = GLOBAL_RUN_CONTEXT.runner  # Trio's statistics would iterate over all sockets and tasks to get this
    sockets = len(runner.io_manager._registered)
    # One socket is Trio's own wakeup socket.
    grace_seconds = _THREAD_GRACE_SECONDS if _working else _SOCKET_GRACE_SECONDS if sockets > 1 else 0.0
    before = _read_thread_cpu_times()
    readable, _, _ = select.select([runner.io_manager._epoll], [], [], grace_seconds)
    if readable or None in (after := _read_thread_cpu_times()) or after != before:
        return  # trio soon calls this again
    if 0 < (pause := runner.deadlines.next_deadline() - clock.current_time()) < float("inf"):
        clock.jump(pause)


def _read_thread_cpu_times() -> list[str | None]:
    """Return each thread's CPU time, or None for a thread that is runnable or waiting for the disk."""
    return [_run_time(Path(f"/proc/self/task/{thread}")) if thread else None for thread in tuple(_working.values())]


def _run_time(thread: Path) -> str | None:
    state = thread.joinpath("stat").read_text().rpartition(") ")[2][0]
    return None if state in "RD" else thread.joinpath("schedstat").read_text()


def elapsed() -> float:
    """Return the seconds since the virtual clock started."""
    return trio.current_time() - _START_TIME
