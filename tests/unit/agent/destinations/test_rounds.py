"""Deliveries beside the runs of a service."""

from __future__ import annotations

import trio

from acme_manager.agent.destinations import Round, Rounds


async def test_a_round_that_fails_altogether_is_a_problem_and_the_next_one_begins() -> None:
    rounds, made = Rounds(), Round(unseen=("nas",))

    async def fail() -> Round:
        raise OSError("the disk is full")

    async def succeed() -> Round:
        return made

    async with trio.open_nursery() as rounds.nursery:
        assert (await rounds.make(fail)).problems == ("deliveries failed: the disk is full",)
        assert await rounds.make(succeed) is made
