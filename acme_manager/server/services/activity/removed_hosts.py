"""Remembers the tokens of removed hosts. Their keys get no orders, and their refused agents are no problem."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timedelta

from acme_manager.common.errors import Conflict
from acme_manager.common.storage import keys
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

# After that time, a refused agent is reported again, and a token that is still valid counts as that of an offline host.
_RETENTION = timedelta(days=730)


def _is_expired(removed_at: int, now: datetime) -> bool:
    return removed_at <= to_unix_milliseconds(now - _RETENTION)


# The time of the removal in Unix milliseconds, by token ID.
REMOVED_HOST_TOKENS = Declaration[int](
    kind=keys.REMOVED_HOST_TOKENS,
    title="Tokens of removed hosts",
    entry_type=int,
    layout=GrowingShards(),
    sharing=ShareValues("removed-host-token/"),
    retention=Retention("2 years", _is_expired),
    references=HISTORY,
    merge=max,
)


class RemovedHostTokens:
    """The leader records the tokens, and every node reads them."""

    def __init__(self, deps: NodeDeps) -> None:
        self._clock = deps.clock
        self._tokens = deps.state.tokens
        self._collection = deps.collections.open(REMOVED_HOST_TOKENS)

    async def record(self, token_ids: Collection[str]) -> None:
        """Record the tokens of a host that is about to be removed. Raises Unavailable."""
        if token_ids:
            now = to_unix_milliseconds(self._clock.now())
            with suppress(Conflict):  # a damaged record must not prevent a revocation
                await self._collection.edit_many(token_ids, lambda _token_id, _stored: now)

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the ID of each token whose entry changes, while the block runs."""
        return self._collection.table.watch_changes(listener)

    def get_removal_time(self, token_id: str) -> int | None:
        """Return when a token's host was last removed, in Unix milliseconds. The host may have reported since."""
        return self._collection.table.get(token_id)

    def is_refusal_intended(self, token_id: str) -> bool:
        """Return True for a removed host's token that has been revoked, whether before, at or after the removal."""
        return self._collection.table.get(token_id) is not None and self._tokens.get(token_id) is None
