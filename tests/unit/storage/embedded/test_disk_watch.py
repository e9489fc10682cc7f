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

from acme_manager.storage.embedded import parent_watchdog
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.supervisor import PROGRAM_COMPONENT, OpenBaoSupervisor

IMPATIENT = (
    "import sys, parent_watchdog as watchdog; watchdog.HEARTBEAT_TIMEOUT_SECONDS = 0.01; "
    "watchdog.main(int(sys.argv[1]), ['/bin/sleep', '60'])"
)


def test_a_program_ends_if_nobody_vouches_for_it_any_more() -> None:
    watched, ours = os.pipe()
    folder = Path(parent_watchdog.__file__).parent
    argv = [sys.executable, "-c", IMPATIENT, str(watched)]
    with subprocess.Popen(argv, pass_fds=[watched], cwd=folder) as program:
        os.write(ours, b"1")
        assert program.wait(timeout=60) < 0
    os.close(watched)
    os.close(ours)


async def test_a_leader_whose_disk_hangs_is_not_vouched_for(autojump_clock: MockClock) -> None:
    said, disk_goes_on = list[bool](), Event()
    standby = iter([True, False])

    async def health() -> Any:
        return SimpleNamespace(standby=next(standby))

    folder = SimpleNamespace(path="storage", write_disk_probe=disk_goes_on.wait)
    node: Any = SimpleNamespace(address=SimpleNamespace(other_members=["10.0.0.2"]), folder=folder, problems={})
    program = SimpleNamespace(send_watchdog_heartbeat=lambda *, is_leader: said.append(is_leader))
    bao: Any = SimpleNamespace(admin_client=SimpleNamespace(fetch_health=health), program=program)
    with trio.move_on_after(60):
        await OpenBaoSupervisor(node, EmbeddedMetrics(CollectorRegistry()))._send_heartbeats(bao)
    disk_goes_on.set()
    assert said == [False]
    assert "writes to the disk of storage hang" in node.problems[PROGRAM_COMPONENT]
