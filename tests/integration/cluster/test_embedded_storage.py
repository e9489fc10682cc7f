"""Checks that the nodes form one embedded storage automatically, which survives the loss of any node."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import trio

from tests.integration.cluster.api_requests import tokens_shown_by, until_written
from tests.integration.site import eventually
from tests.support.embedded_cluster import Traffic, open_embedded_cluster


async def test_three_nodes_form_one_storage_and_one_is_replaced_under_writes(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        first, *others = cluster.nodes
        for node in cluster.nodes:
            node.program.start()
        await cluster.until_whole()
        await until_written(first)
        traffic = Traffic(cluster.nodes)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(traffic.run)
            await eventually(partial(has_made, traffic, 10))
            cluster.power_off(first)
            cluster.lose_data(first)
            first.program.start()
            await cluster.until_whole()
            await first.answering()
            await eventually(partial(has_made, traffic, len(traffic.made) + 1))
            nursery.cancel_scope.cancel()
        cluster.power_off(others[0])
        last = await until_written(first)

        async def shows_all() -> bool:
            return traffic.made | {last} <= await tokens_shown_by(first)

        # What a dead leader wrote last comes with the comparison of the next one.
        await eventually(shows_all)


async def has_made(traffic: Traffic, tokens: int) -> bool:
    return len(traffic.made) >= tokens
