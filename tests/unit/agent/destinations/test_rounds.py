"""Background deployments to destinations while the agent runs as a service."""

from __future__ import annotations

import trio

from acme_manager.agent.destinations.results import DeliveryPassResult
from acme_manager.agent.destinations.scheduling import DeliveryPassScheduler


async def test_failed_round_is_reported_and_the_next_round_starts() -> None:
    rounds, made = DeliveryPassScheduler(), DeliveryPassResult(unverified=("nas",))

    async def fail() -> DeliveryPassResult:
        raise OSError("the disk is full")

    async def succeed() -> DeliveryPassResult:
        return made

    async with trio.open_nursery() as rounds.nursery:
        assert (await rounds.run_delivery_pass(fail)).problems == ("deliveries failed: the disk is full",)
        assert await rounds.run_delivery_pass(succeed) is made
