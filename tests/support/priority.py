"""CPU priorities of test processes, so that work with deadlines comes first on an overloaded machine."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_NODE_NICENESS = -10  # a leader that gets no CPU time for some seconds loses its lease
MIXED_NICENESS = 5  # for tests that mostly compute, but may have timeouts in real time
COMPUTING_NICENESS = 10  # for tests in virtual time


def get_node_niceness() -> int:
    """Return the niceness of a node. Benchmarks measure nodes at the normal priority."""
    return _NODE_NICENESS if "PYTEST_VERSION" in os.environ else 0


def set_session_niceness(pid: int, niceness: int) -> None:
    """Set the priority of a process that leads its own session, if permitted: only root can raise a priority.

    With automatic grouping (see sched(7)), Linux divides the CPU time among sessions first, and a process's niceness
    counts only within its session. So both values are set.
    """
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, niceness)
    with suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(str(niceness))
