"""Runs a program that exits when its parent does, even if the parent is killed.

Usage: `python -I -S parent_watchdog.py FD PROGRAM ARGUMENT…`, where FD is the read end of a pipe whose write end only
the parent holds open. The program replaces this process, so the parent sees the program's process ID and exit status.
A child stays behind and watches the pipe. (PR_SET_PDEATHSIG exists only on Linux, and is bound to the *thread* that
started the process, which with Trio is a short-lived worker.)

After the parent has written `1`, the program is also stopped if the next heartbeat is late. `0` turns that off.

This is a separate program. It imports nothing from the package, so that it starts in a few milliseconds.
"""

from __future__ import annotations

import os
import resource
import select
import signal
import sys
import time

_PATIENCE = 5.0  # between SIGTERM and SIGKILL
_LOOK = 0.05
SILENCE = 20.0


def main(lifeline: int, program: list[str]) -> None:
    """Become the program, and leave a watcher behind."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would put all keys into the data folder
    program_pid = os.getpid()
    if os.fork() == 0:
        _watch(lifeline, program_pid)
        os._exit(0)
    os.close(lifeline)
    os.execv(program[0], program)  # noqa: S606 this is the purpose


def _watch(lifeline: int, program: int) -> None:
    timeout = None
    while select.select([lifeline], [], [], timeout)[0] and (heartbeat := os.read(lifeline, 1)):
        timeout = SILENCE if heartbeat == b"1" else None
    for number in (signal.SIGTERM, signal.SIGKILL):
        # Once the program has ended, we have another parent, and its process ID may have been reused.
        if os.getppid() == program:
            os.kill(program, number)
        until = time.monotonic() + _PATIENCE
        while os.getppid() == program and time.monotonic() < until:
            time.sleep(_LOOK)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
