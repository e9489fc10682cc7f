"""Lets the leader finish a rename, transfer or restoration that was interrupted.

Such a request takes effect when the certificate is written under its new ID. Removing the source takes further writes.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import msgspec

from acme_manager.common.errors import AcmeManagerError, Unavailable
from acme_manager.common.storage import keys
from acme_manager.domain.relations import UNFINISHED_WORK
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import Job


class PendingMove(msgspec.Struct, frozen=True, kw_only=True):
    """The keys of the old and the new ID. With `deletion_id`, the source is that deleted certificate."""

    source: str
    target: str
    deletion_id: str = ""


PENDING_MOVES = Declaration[PendingMove](
    kind=keys.PENDING_MOVE,
    title="Renames, transfers and restorations in progress",
    entry_type=PendingMove,
    layout=RecordPerKey(),
    sharing=ShareValues("pending-move/"),
    retention=Retention("Until finished"),
    references=UNFINISHED_WORK,
)

FinishMove = Callable[[PendingMove], Awaitable[None]]
"""Removes the source of a move if the target has the certificate. Runs in the source's job."""


class PendingMoves:
    """Records moves on the leader."""

    def __init__(self, deps: NodeDeps) -> None:
        self._jobs = deps.jobs
        self._moves = deps.collections.open(PENDING_MOVES)

    async def add(self, move: PendingMove) -> str:
        """Keep a move in storage until it is finished, and return the key of its entry. Raises Unavailable."""
        # Opposite moves share their key, so that the later request replaces the earlier request.
        identity = [*sorted((move.source, move.target)), move.deletion_id]
        key = hashlib.sha256(msgspec.json.encode(identity)).hexdigest()[:32]
        await self._moves.edit(key, lambda _: move)
        return key

    @asynccontextmanager
    async def record(self, move: PendingMove) -> AsyncIterator[None]:
        """Keep a move in storage until the block has succeeded. Raises Unavailable."""
        key = await self.add(move)
        yield
        with suppress(Unavailable):  # left to `finish_all`
            await self._moves.delete(key)

    async def finish_all(self, finish_move: FinishMove, finish_restoration: FinishMove) -> None:
        """Finish the moves that no job works on. Raises the first error after trying all moves."""
        errors = []
        for key, move in tuple(self._moves.table.items()):
            if self._jobs.is_running(move.source) or self._jobs.is_running(move.target):
                continue
            work = partial(self._finish, key, move, finish_restoration if move.deletion_id else finish_move)
            try:
                await self._jobs.run_or_join(move.source, ("finish", key), work)
            except AcmeManagerError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    async def _finish(self, key: str, move: PendingMove, finish: FinishMove, _job: Job[None]) -> None:
        if await self._moves.reread(key) == move:
            await finish(move)
            await self._moves.delete(key)
