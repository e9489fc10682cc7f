"""Resources shared between agent runs: one instance at a time, never closed while in use."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing

from acme_manager.agent.resources import ReusableResource


class Doors:
    """Records which resources were opened and closed."""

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


async def test_resource_is_opened_per_use_without_a_nursery() -> None:
    doors, resource = Doors(), ReusableResource[str]()
    for _ in range(2):
        async with resource.open_or_reuse(1, doors.to("a")) as value:
            assert value == "a"
    assert doors.seen == ["a opened", "a closed"] * 2


async def test_resource_stays_open_until_it_is_replaced_and_unused(nursery: trio.Nursery) -> None:
    doors, resource = Doors(), ReusableResource[str]()
    resource.nursery = nursery
    async with resource.open_or_reuse(1, doors.to("a")):
        pass
    async with resource.open_or_reuse(1, doors.to("a")):
        async with resource.open_or_reuse(2, doors.to("b")) as value:
            assert value == "b"
        await trio.testing.wait_all_tasks_blocked()
        assert doors.seen == ["a opened", "b opened"]
    await trio.testing.wait_all_tasks_blocked()
    assert doors.seen == ["a opened", "b opened", "a closed"]


async def test_failed_open_keeps_the_current_resource(nursery: trio.Nursery) -> None:
    doors, resource = Doors(), ReusableResource[str]()
    resource.nursery = nursery
    async with resource.open_or_reuse(1, doors.to("a")):
        pass
    with pytest.raises(OSError, match="broken"):
        async with resource.open_or_reuse(2, doors.to("broken")):
            pass
    async with resource.open_or_reuse(1, doors.to("c")) as value:
        assert value == "a"


async def test_failed_resource_is_reopened(nursery: trio.Nursery) -> None:
    doors, resource, fails = Doors(), ReusableResource[str](), trio.Event()
    resource.nursery = nursery

    @asynccontextmanager
    async def failing() -> AsyncIterator[str]:
        async with trio.open_nursery() as inner:
            inner.start_soon(fail)
            yield "weak"

    async def fail() -> None:
        await fails.wait()
        raise RuntimeError("it has failed")

    async with resource.open_or_reuse(1, failing):
        fails.set()
        await trio.testing.wait_all_tasks_blocked()
    async with resource.open_or_reuse(1, doors.to("a")) as value:
        assert value == "a"
