"""Delays requests to a starting node until the state that they need is loaded."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import attrs
import trio

from acme_manager.server.services.state.state import ClusterState

T = TypeVar("T")


_STARTUP_WAIT_SECONDS = 10.0  # how long a starting node may take to receive its state
_MIN_LEADER_TIMEOUT_SECONDS = 2.0


@attrs.frozen(eq=False, repr=False)
class StartupRequestGate:
    """Holds back requests while a starting node loads its state."""

    _state: ClusterState

    async def wait_for_state(
        self, reader_token_id: str = "", forward_to_leader: Callable[[], Awaitable[T | None]] | None = None
    ) -> T | None:
        """Wait until the tables are complete, but only during the first seconds after this node's start.

        `reader_token_id` identifies a token that reads certificates: only its owner's certificates are awaited.
        `forward_to_leader` asks the leader, which has the state first. Return its response if that arrives earlier.
        """
        if self._state.loaded.is_set():
            return None
        response: T | None = None
        deadline = self._state.load_started_at + _STARTUP_WAIT_SECONDS

        async def ask_leader(forward: Callable[[], Awaitable[T | None]]) -> None:
            nonlocal response
            response = await forward()
            if response is not None:
                nursery.cancel_scope.cancel(reason="the leader has answered")
            waiting.deadline = deadline

        with trio.move_on_at(
            deadline if forward_to_leader is None else max(deadline, trio.current_time() + _MIN_LEADER_TIMEOUT_SECONDS)
        ) as waiting:
            async with trio.open_nursery() as nursery:
                if reader_token_id:
                    nursery.start_soon(self._wait_for_owner_certificates, reader_token_id, nursery.cancel_scope)
                if forward_to_leader is not None:
                    nursery.start_soon(ask_leader, forward_to_leader)
                await self._state.loaded.wait()
                nursery.cancel_scope.cancel(reason="everything is there")
        return response

    async def _wait_for_owner_certificates(self, token_id: str, cancel_scope: trio.CancelScope) -> None:
        arrival = self._state.load_progress
        await arrival.tokens_loaded.wait()
        if (token := self._state.tokens.get(token_id)) is not None:
            await arrival.wait_for_owner(token.username)
            cancel_scope.cancel(reason="the owner's certificates are there")
