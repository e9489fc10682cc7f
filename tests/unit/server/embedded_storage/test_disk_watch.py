"""A node whose disk hangs must not keep the others from electing another leader."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.server.embedded_storage import parent_watchdog
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.supervisor import PROGRAM_COMPONENT, OpenBaoSupervisor

WATCHDOG_WITH_SHORT_TIMEOUT = (
    "import sys, parent_watchdog as watchdog; watchdog.HEARTBEAT_TIMEOUT_SECONDS = 0.01; "
    "watchdog.main(int(sys.argv[1]), ['/bin/sleep', '60'])"
)


def test_watchdog_stops_program_without_heartbeats() -> None:
    read_fd, write_fd = os.pipe()
    folder = Path(parent_watchdog.__file__).parent
    argv = [sys.executable, "-c", WATCHDOG_WITH_SHORT_TIMEOUT, str(read_fd)]
    with subprocess.Popen(argv, pass_fds=[read_fd], cwd=folder) as program:
        os.write(write_fd, b"1")
        assert program.wait(timeout=60) < 0
    os.close(read_fd)
    os.close(write_fd)


async def test_leader_with_hanging_disk_sends_no_heartbeat(autojump_clock: MockClock) -> None:
    heartbeats = list[bool]()
    disk_goes_on = Event()
    standby = iter([True, False])

    async def health() -> Any:
        return SimpleNamespace(standby=next(standby))

    folder = SimpleNamespace(path="storage", write_disk_probe=disk_goes_on.wait)
    address = SimpleNamespace(other_members=["10.0.0.2"])
    node: Any = SimpleNamespace(address=address, may_have_peers=True, folder=folder, problems={})
    program = SimpleNamespace(send_watchdog_heartbeat=lambda *, is_leader: heartbeats.append(is_leader))
    bao: Any = SimpleNamespace(admin_client=SimpleNamespace(fetch_health=health), program=program)
    with trio.move_on_after(60):
        await OpenBaoSupervisor(node, EmbeddedMetrics(CollectorRegistry()))._send_heartbeats(bao)
    disk_goes_on.set()
    assert heartbeats == [False]
    assert "writes to the disk of storage hang" in node.problems[PROGRAM_COMPONENT]
