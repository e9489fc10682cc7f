"""The supervisor kills an OpenBao that is stuck, and never a healthy OpenBao."""

from __future__ import annotations

import math
from functools import partial
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from acme_manager.common.storage.errors import VaultNoResponseError
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.embedded_storage.program import OpenBaoProcess
from acme_manager.server.embedded_storage.step_down import kill_if_stuck_after_step_down, step_down
from acme_manager.server.embedded_storage.supervisor import OpenBaoSupervisor


@pytest.fixture
def process():
    return MagicMock(wait=AsyncMock())


@pytest.fixture
def bao(process):
    return MagicMock(program=OpenBaoProcess(process, -1), admin_client=AsyncMock())


@pytest.mark.parametrize("frozen_at", [0.5, 2], ids=["during a health check", "between health checks"])
async def test_frozen_server_keeps_its_healthy_openbao(autojump_clock, bao, process, frozen_at):
    async def fetch_health():
        started_at = trio.current_time()
        await trio.sleep(1)
        if trio.current_time() > started_at + 3:
            raise VaultNoResponseError("timed out")
        return MagicMock(standby=False, sealed=False)

    bao.admin_client.fetch_health = fetch_health
    async with run_in_background(partial(OpenBaoSupervisor(MagicMock(), MagicMock())._monitor_openbao, bao)):
        await trio.sleep(frozen_at)
        autojump_clock.jump(300)
        await trio.sleep(60)
    assert not process.kill.called


@pytest.mark.parametrize("request_seconds", [0, 3])
async def test_silent_openbao_is_killed(autojump_clock, bao, process, request_seconds):
    async def fetch_health():
        await trio.sleep(request_seconds)
        raise VaultNoResponseError("does not respond")

    bao.admin_client.fetch_health = fetch_health
    start = trio.current_time()
    with trio.fail_after(60):
        await OpenBaoSupervisor(MagicMock(), MagicMock())._monitor_openbao(bao)
    assert process.kill.called
    assert trio.current_time() - start == pytest.approx(30)


@pytest.mark.parametrize(
    ("outage_start", "outage_end", "is_killed"),
    [
        pytest.param(0, 2, False, id="slow transfer"),
        pytest.param(0, 10, True, id="failed transfer"),
        pytest.param(4, 10, True, id="leadership returns"),
        pytest.param(9, math.inf, False, id="outage after the sleep"),
    ],
)
async def test_openbao_is_killed_only_if_its_sleep_blocks_storage(
    autojump_clock, bao, process, outage_start, outage_end, is_killed
):
    start = trio.current_time()

    def send_request(method, _path):
        if method == "GET" and outage_start <= trio.current_time() - start < outage_end:
            raise VaultNoResponseError("has no active node")

    node = MagicMock()
    bao.admin_client.send_request.side_effect = send_request
    async with run_in_background(partial(kill_if_stuck_after_step_down, node, bao)):
        await trio.sleep(0.1)
        await step_down(node, bao.admin_client)
        await trio.sleep(outage_start + 4)
    assert process.kill.called == is_killed


@pytest.mark.parametrize(("stops_after", "is_graceful"), [(1, False), (11, True)])
async def test_stop_does_not_wait_for_a_sleeping_openbao(autojump_clock, bao, process, stops_after, is_graceful):
    node = MagicMock()
    async with run_in_background(partial(kill_if_stuck_after_step_down, node, bao)):
        await trio.sleep(0.1)
        await step_down(node, bao.admin_client)
        await trio.sleep(stops_after)
    await bao.program.stop()
    assert (process.terminate.called, process.kill.called) == (is_graceful, not is_graceful)
