"""Rolling restarts and scaling of nodes with embedded storage that behave like the pods of a StatefulSet."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from acme_manager.util.concurrency import run_in_background
from tests.parts.mounts import MOUNTS
from tests.parts.stateful_set import Pods, open_pods

pytestmark = [pytest.mark.long, MOUNTS]


async def test_rolling_restart_with_stale_dns_loses_no_request(tmp_path: Path) -> None:
    async with open_pods(tmp_path) as pods:
        await pods.scale(3)
        async with run_in_background(pods.send_traffic):
            for ordinal in (2, 1, 0):
                await pods.terminate(ordinal)
                pods.start(ordinal, update_dns=False)
                await pods.nodes[ordinal].answering(ready=False)
                await trio.sleep(5)
                assert "is not reachable yet from" in await pods.get_rollout_status(ordinal)
                pods.update_dns()
                await pods.wait_until_ready(ordinal)
                assert "will be restarted" not in pods.nodes[ordinal].program.log()
        assert pods.failed_requests == []
        assert len(pods.confirmed_writes) > 20
        assert any("handed storage leadership" in node.program.log() for node in pods.storage.nodes)

        pods.api.is_down = True  # pods with data need no API server
        await pods.terminate(0, 1, 2)
        pods.start(0, 1, 2)
        await pods.wait_until_ready(0, 1, 2)
        await pods.storage.until_whole(3)


async def test_scaling_with_old_and_deleted_volumes_loses_no_request(tmp_path: Path) -> None:
    async with open_pods(tmp_path) as pods:
        await pods.scale(3)
        cluster_id = await pods.storage.identity(pods.nodes[0])
        async with run_in_background(pods.send_traffic):
            await scale_and_verify(pods, 5)
            await scale_and_verify(pods, 3)
            pods.delete_volume(4)
            await scale_and_verify(pods, 5)
            await scale_and_verify(pods, 1)
            await scale_and_verify(pods, 3)
        assert pods.failed_requests == []
        assert {await pods.storage.identity(node) for node in pods.nodes.values()} == {cluster_id}


async def scale_and_verify(pods: Pods, replicas: int) -> None:
    await pods.scale(replicas)
    await pods.storage.until_whole(replicas)
