"""Identifies the current boot of this host, or the start of the container that stands for the host."""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec

_START_TIME_FIELD = 19  # in /proc/PID/stat, counted from the field after the program's name


class Boot(msgspec.Struct, frozen=True, kw_only=True):
    """One boot. The defaults mean that the boot is unknown."""

    id: str = ""
    age_seconds: float = math.inf


def read_current_boot() -> Boot:
    """Return the current boot. A container shares the kernel's boot, so the start of process 1 counts too. Blocks."""
    try:
        kernel_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return Boot()
    start_ticks = 0
    with suppress(OSError):  # other users' processes may be hidden
        start_ticks = int(Path("/proc/1/stat").read_bytes().rpartition(b")")[2].split()[_START_TIME_FIELD])
    age_seconds = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    return Boot(id=f"{kernel_id}/{start_ticks}", age_seconds=age_seconds)
