"""What the agent keeps between its runs: one of a kind, and nothing is closed that somebody uses."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing

from acme_manager.agent.resources import ReusableResource


class Doors:
    """Notes which have been opened and closed."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def to(self, name: str) -> Callable[[], AbstractAsyncContextManager[str]]:
        return partial(self._open, name)

    @asynccontextmanager
    async def _open(self, name: str) -> AsyncIterator[str]:
        if name == "broken":
            raise OSError("broken")
        self.seen.append(f"{name} opened")
        try:
            yield name
        finally:
            self.seen.append(f"{name} closed")


async def test_without_a_nursery_each_use_opens_it_anew() -> None:
    doors, kept = Doors(), ReusableResource[str]()
    for _ in range(2):
        async with kept.open_or_reuse(1, doors.to("a")) as value:
            assert value == "a"
    assert doors.seen == ["a opened", "a closed"] * 2


async def test_it_stays_open_until_another_is_wanted_and_nobody_uses_it(nursery: trio.Nursery) -> None:
    doors, kept = Doors(), ReusableResource[str]()
    kept.nursery = nursery
    async with kept.open_or_reuse(1, doors.to("a")):
        pass
    async with kept.open_or_reuse(1, doors.to("a")):
        async with kept.open_or_reuse(2, doors.to("b")) as value:
            assert value == "b"
        await trio.testing.wait_all_tasks_blocked()
        assert doors.seen == ["a opened", "b opened"]
    await trio.testing.wait_all_tasks_blocked()
    assert doors.seen == ["a opened", "b opened", "a closed"]


async def test_what_can_not_be_opened_replaces_nothing(nursery: trio.Nursery) -> None:
    doors, kept = Doors(), ReusableResource[str]()
    kept.nursery = nursery
    async with kept.open_or_reuse(1, doors.to("a")):
        pass
    with pytest.raises(OSError, match="broken"):
        async with kept.open_or_reuse(2, doors.to("broken")):
            pass
    async with kept.open_or_reuse(1, doors.to("c")) as value:
        assert value == "a"


async def test_one_that_fails_meanwhile_is_opened_again(nursery: trio.Nursery) -> None:
    doors, kept, fails = Doors(), ReusableResource[str](), trio.Event()
    kept.nursery = nursery

    @asynccontextmanager
    async def failing() -> AsyncIterator[str]:
        async with trio.open_nursery() as inner:
            inner.start_soon(fail)
            yield "weak"

    async def fail() -> None:
        await fails.wait()
        raise RuntimeError("it has failed")

    async with kept.open_or_reuse(1, failing):
        fails.set()
        await trio.testing.wait_all_tasks_blocked()
    async with kept.open_or_reuse(1, doors.to("a")) as value:
        assert value == "a"
