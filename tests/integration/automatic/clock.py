"""A shifted clock that also applies to the CA, and to the times of the hosts' files."""

from __future__ import annotations

import struct
import time
from collections.abc import Collection
from datetime import timedelta
from pathlib import Path

from tests.integration.automatic import shifted_file_times
from tests.integration.automatic.shifted_file_times import STEP_FORMAT, STEPS_FILE
from tests.integration.machines import Machine
from tests.integration.unattended.shifted_clock import ShiftedClock
from tests.support import go_clock
from tests.support.servers.pebble import Pebble

_MODULE_FOLDER = "/usr/lib/shifted-file-times"


class LabClock(ShiftedClock):
    """The clock of Pebble, and of all programs that start on the machines after this object is created."""

    def __init__(self, hosts: Collection[Machine], server: Machine, ca: Pebble) -> None:
        super().__init__([server, *hosts], server)
        self._hosts = hosts
        self._ca = ca
        for host in hosts:
            host.file(STEPS_FILE).touch()
            host.file(_MODULE_FOLDER).mkdir()
            host.file(f"{_MODULE_FOLDER}/sitecustomize.py").write_text(Path(shifted_file_times.__file__).read_text())
            host.set_environment({"PYTHONPATH": _MODULE_FOLDER})

    def advance(self, step: timedelta) -> None:
        """Move the clock forward."""
        super().advance(step)
        go_clock.set_clock(self._ca.program.pid, self._offset_seconds)
        record = struct.pack(STEP_FORMAT, time.time_ns(), self._offset_seconds * 10**9)
        for host in self._hosts:
            with host.file(STEPS_FILE).open("ab") as steps:
                steps.write(record)
