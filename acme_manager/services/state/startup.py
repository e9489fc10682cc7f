"""Delays requests to a starting node until the state that they need is loaded."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import attrs
import trio

from acme_manager.services.state.state import State

T = TypeVar("T")


_START = 10.0  # seconds in which a node that has just started may still receive its state
_ASK = 2.0  # seconds that the leader has in any case to answer


@attrs.frozen(eq=False, repr=False)
class Start:
    """What is asked before a request is served."""

    _state: State

    async def wait(self, reader: str = "", ask: Callable[[], Awaitable[T | None]] | None = None) -> T | None:
        """In the first seconds of this node, wait until the tables are complete. Later, return at once.

        `reader` is the ID of a token with which somebody reads certificates: those of its owner are enough. `ask` has
        the leader answer, who is the first to have them: return its answer if that comes before.
        """
        if self._state.loaded.is_set():
            return None
        answer: T | None = None
        limit = self._state.began + _START

        async def ask_leader(ask: Callable[[], Awaitable[T | None]]) -> None:
            nonlocal answer
            if (answer := await ask()) is not None:
                nursery.cancel_scope.cancel(reason="the leader has answered")
            waiting.deadline = limit

        with trio.move_on_at(limit if ask is None else max(limit, trio.current_time() + _ASK)) as waiting:
            async with trio.open_nursery() as nursery:
                if reader:
                    nursery.start_soon(self._wait_for_owner, reader, nursery.cancel_scope)
                if ask is not None:
                    nursery.start_soon(ask_leader, ask)
                await self._state.loaded.wait()
                nursery.cancel_scope.cancel(reason="everything is there")
        return answer

    async def _wait_for_owner(self, token_id: str, waiting: trio.CancelScope) -> None:
        arrival = self._state.arrival
        await arrival.tokens.wait()
        if (token := self._state.tokens.get(token_id)) is not None:
            await arrival.wait(token.username)
            waiting.cancel(reason="the owner's certificates are there")
