"""Checks that embedded storage is created exactly once, even if nodes fail meanwhile."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import trio

from tests.integration.cluster.api_requests import until_written
from tests.support.embedded_cluster import open_embedded_cluster


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))])
async def test_nodes_killed_during_formation_still_form_one_cluster(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with open_embedded_cluster(tmp_path) as cluster:
        for node in chance.sample(cluster.nodes, 3):
            node.program.start()
            await trio.sleep(chance.choice([0, 0, 3, 6]))
        for _ in range(chance.randint(2, 5)):
            await trio.sleep(chance.uniform(0.2, 4))
            node = chance.choice(cluster.nodes)
            cluster.power_off(node)
            await trio.sleep(chance.random())
            node.program.start()
        await cluster.until_whole(within=180)
        assert len({await cluster.identity(node) for node in cluster.nodes}) == 1
        await until_written(cluster.nodes[0])


@pytest.mark.parametrize("absence_seconds", [10, pytest.param(45, marks=pytest.mark.long)])
async def test_a_member_that_is_absent_is_waited_for_by_name(tmp_path: Path, absence_seconds: int) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        *present, absent = cluster.nodes
        for node in present:
            node.program.start()
        await cluster.until_said("waiting for 127.0.0.3")
        await trio.sleep(absence_seconds)
        assert not any((cluster.path(node) / "data" / "complete").exists() for node in present)
        absent.program.start()
        await cluster.until_whole()
