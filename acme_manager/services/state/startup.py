"""Delays requests to a starting node until the state that they need is loaded."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import attrs
import trio

from acme_manager.services.state.state import State

T = TypeVar("T")


_START = 10.0  # how long a starting node may take to receive its state
_ASK = 2.0


@attrs.frozen(eq=False, repr=False)
class Start:
    """Holds back requests while a starting node loads its state."""

    _state: State

    async def wait(self, reader: str = "", ask: Callable[[], Awaitable[T | None]] | None = None) -> T | None:
        """Wait until the tables are complete, but only during the first seconds after this node's start.

        `reader_token_id` identifies a token that reads certificates: only its owner's certificates are awaited.
        `forward_to_leader` asks the leader, which has the state first. Return its response if that arrives earlier.
        """
        if self._state.loaded.is_set():
            return None
        response: T | None = None
        deadline = self._state.began + _START

        async def ask_leader(forward: Callable[[], Awaitable[T | None]]) -> None:
            nonlocal response
            response = await forward()
            if response is not None:
                nursery.cancel_scope.cancel(reason="the leader has answered")
            waiting.deadline = deadline

        with trio.move_on_at(deadline if ask is None else max(deadline, trio.current_time() + _ASK)) as waiting:
            async with trio.open_nursery() as nursery:
                if reader:
                    nursery.start_soon(self._wait_for_owner, reader, nursery.cancel_scope)
                if ask is not None:
                    nursery.start_soon(ask_leader, ask)
                await self._state.loaded.wait()
                nursery.cancel_scope.cancel(reason="everything is there")
        return response

    async def _wait_for_owner(self, token_id: str, waiting: trio.CancelScope) -> None:
        arrival = self._state.arrival
        await arrival.tokens.wait()
        if (token := self._state.tokens.get(token_id)) is not None:
            await arrival.wait(token.username)
            waiting.cancel(reason="the owner's certificates are there")
