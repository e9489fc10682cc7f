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

_KILL_DELAY_SECONDS = 5.0  # between SIGTERM and SIGKILL
_POLL_INTERVAL_SECONDS = 0.05
HEARTBEAT_TIMEOUT_SECONDS = 20.0


def main(pipe_fd: int, program: list[str]) -> None:
    """Become the program, and leave a watcher behind."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would put all keys into the data folder
    program_pid = os.getpid()
    if os.fork() == 0:
        _stop_program_when_parent_exits(pipe_fd, program_pid)
        os._exit(0)
    os.close(pipe_fd)
    os.execv(program[0], program)  # noqa: S606 this is the purpose


def _stop_program_when_parent_exits(pipe_fd: int, program_pid: int) -> None:
    timeout = None
    while select.select([pipe_fd], [], [], timeout)[0] and (heartbeat := os.read(pipe_fd, 1)):
        timeout = HEARTBEAT_TIMEOUT_SECONDS if heartbeat == b"1" else None
    for number in (signal.SIGTERM, signal.SIGKILL):
        # Once the program has ended, we have another parent, and its process ID may have been reused.
        if os.getppid() == program_pid:
            os.kill(program_pid, number)
        until = time.monotonic() + _KILL_DELAY_SECONDS
        while os.getppid() == program_pid and time.monotonic() < until:
            time.sleep(_POLL_INTERVAL_SECONDS)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
