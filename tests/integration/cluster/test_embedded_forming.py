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
