"""A wall clock that the programs of several machines share, and that a test moves forward.

libfaketime shifts the clock of Python, nginx and curl. OpenBao doesn't use the C library, so the server's machine gets
a patched copy. Monotonic clocks stay unchanged, so no timer fires because of a step.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from acme_manager.common.util.clock import SystemClock
from acme_manager.server.embedded_storage.program import find_openbao_binary
from tests.integration.machines import Machine
from tests.support import go_clock

_OFFSET_FILE = "/etc/faketimerc"
_LIBRARY_FILE = "/usr/lib/shifted-clock.so"
_FAKETIME_VARIABLES = {
    "LD_PRELOAD": _LIBRARY_FILE,
    "FAKETIME_TIMESTAMP_FILE": _OFFSET_FILE,
    "FAKETIME_NO_CACHE": "1",
    "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    "NO_FAKE_STAT": "1",  # otherwise every file would look modified after each step
}


class ShiftedClock:
    """The clock of all programs that start on the machines after this object is created."""

    def __init__(self, machines: Collection[Machine], server: Machine) -> None:
        self._machines = machines
        self._server = server
        self._openbao = Path(find_openbao_binary())
        self._offset_seconds = 0
        self.start = self.now()
        server.run(f"mount -t tmpfs -o mode=755 tmpfs {self._openbao.parent}")
        self._apply_offset()
        library = _read_libfaketime(server)
        for machine in machines:
            machine.file(_LIBRARY_FILE).write_bytes(library)
            machine.set_environment(_FAKETIME_VARIABLES)

    def now(self) -> datetime:
        """Return the time that the machines see."""
        return SystemClock().now() + timedelta(seconds=self._offset_seconds)

    @property
    def day(self) -> int:
        """The number of whole days since the start."""
        return (self.now() - self.start).days

    def advance(self, step: timedelta) -> None:
        """Move the clock forward."""
        assert step > timedelta(), step
        self._offset_seconds += int(step.total_seconds())
        self._apply_offset()

    def _apply_offset(self) -> None:
        go_clock.copy_with_clock(self._openbao, self._server.file(self._openbao), self._offset_seconds)
        for pid in self._server.find_processes(self._openbao.name):
            with suppress(FileNotFoundError, ProcessLookupError):  # the next process starts from the new copy
                go_clock.set_clock(pid, self._offset_seconds, self._openbao)
        for machine in self._machines:
            unfinished = machine.file(f"{_OFFSET_FILE}.new")
            unfinished.write_text(f"+{self._offset_seconds}\n")
            unfinished.replace(machine.file(_OFFSET_FILE))


def _read_libfaketime(machine: Machine) -> bytes:
    """Return libfaketime without its `clock_nanosleep`, which in version 0.9.10 makes Python's `time.sleep` fail.

    The name first occurs in the symbol table. With that symbol renamed, programs use the C library's function.
    """
    mapping = machine.run("faketime -m now grep -m1 libfaketime /proc/self/maps")
    library = machine.file(mapping.split()[-1]).read_bytes()
    return library.replace(b"clock_nanosleep\0", b"other_nanosleep\0", 1)
