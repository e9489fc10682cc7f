"""Run a program that ends when its parent does, even if the parent is killed.

`python -I -S parent_watchdog.py FD PROGRAM ARGUMENT…`, where FD is the read end of a pipe whose write end only the
parent holds open. The program replaces this process, so the parent sees its process ID and exit status; a child stays
behind and watches the pipe. (PR_SET_PDEATHSIG is bound to the *thread* that started the process, which with Trio is a
short-lived worker, and exists on Linux only.)

Once the parent has written `1`, the program also ends if the next letter does not come in time; `0` ends that.

This is a separate program. It imports nothing from the package, so that it starts in a few milliseconds.
"""

from __future__ import annotations

import os
import resource
import select
import signal
import sys
import time

_PATIENCE = 5.0  # seconds between SIGTERM and SIGKILL
_LOOK = 0.05
SILENCE = 20.0  # seconds between two letters


def main(lifeline: int, program: list[str]) -> None:
    """Become the program, and leave a watcher behind."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # it would have all keys, and lie in the folder of the data
    us = os.getpid()
    if os.fork() == 0:
        _watch(lifeline, us)
        os._exit(0)
    os.close(lifeline)
    os.execv(program[0], program)  # noqa: S606 this is the purpose


def _watch(lifeline: int, program: int) -> None:
    silence = None
    while select.select([lifeline], [], [], silence)[0] and (letter := os.read(lifeline, 1)):
        silence = SILENCE if letter == b"1" else None
    for number in (signal.SIGTERM, signal.SIGKILL):
        # Once the program has ended, we have another parent, and its process ID may have been reused.
        if os.getppid() == program:
            os.kill(program, number)
        until = time.monotonic() + _PATIENCE
        while os.getppid() == program and time.monotonic() < until:
            time.sleep(_LOOK)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
