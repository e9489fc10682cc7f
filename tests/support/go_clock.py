"""Sets the wall clock of a running Go program on x86-64, without changing this machine's clock.

`time.Now` adds a constant, the distance between two of Go's epochs, in one instruction. Patching that constant in a
process's memory shifts the time that the process sees. Timers are unaffected, because they use the monotonic clock.
"""

from __future__ import annotations

import platform
import shutil
import struct
from functools import cache
from pathlib import Path

import pytest

_EPOCHS = 62_135_596_800 - 59_453_308_800  # seconds from the years 1 and 1885 to 1970 (Go's `unixToInternal - minWall`)
_OPCODES = (b"\xbe", b"\xba")  # `mov esi, constant` in OpenBao, and `mov edx, constant` in Debian's Pebble


@cache
def _place_in(program: Path) -> int:
    """Return the constant's offset in the binary. Skips the test if the binary was built differently."""
    code = program.read_bytes()
    if platform.machine() == "x86_64":
        for opcode in _OPCODES:
            instruction = opcode + struct.pack("<I", _EPOCHS)
            if code.count(instruction) == 1:
                return code.index(instruction) + len(opcode)
    pytest.skip(f"the clock of {program.name} can't be set")


def _address(pid: int, program: Path) -> int:
    """Return the constant's address in memory."""
    place = _place_in(program)
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        span, _, offset, _, inode, *_ = line.split()
        start, end = (int(edge, 16) for edge in span.split("-"))
        if inode != "0" and int(offset, 16) <= place < int(offset, 16) + end - start:
            return start + place - int(offset, 16)
    raise ProcessLookupError(f"process {pid} has not mapped its program: it is starting or exiting")


def set_clock(pid: int, ahead: int, original: Path | None = None) -> None:
    """Offset a process's clock by the given seconds, which may be negative.

    If the process runs a copy from `copy_with_clock`, pass the `original` of that copy.
    Raises ProcessLookupError or FileNotFoundError if the process is starting or exiting.
    """
    address = _address(pid, original or Path(f"/proc/{pid}/exe").readlink())
    with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
        memory.seek(address)
        memory.write(struct.pack("<I", _EPOCHS + ahead))


def copy_with_clock(original: Path, copy: Path, ahead: int) -> None:
    """Create or atomically replace a copy of a program, whose clock is offset by the given seconds from its start."""
    place = _place_in(original)
    unfinished = copy.with_suffix(".new")
    shutil.copy(original, unfinished)
    with unfinished.open("r+b") as binary:
        binary.seek(place)
        binary.write(struct.pack("<I", _EPOCHS + ahead))
    unfinished.replace(copy)
