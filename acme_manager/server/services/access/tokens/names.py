"""Keeps the name of a token unique among the tokens of its owner."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs

from acme_manager.common.errors import Conflict
from acme_manager.common.util.concurrency import KeyedLocks
from acme_manager.domain.access.token import Token
from acme_manager.server.services.access.tokens.writer import TokenWriter
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(eq=False, repr=False)
class TokenNameGuard:
    """Lets the leader give a name to only one token of an owner at a time."""

    deps: NodeDeps
    writer: TokenWriter
    _locks: KeyedLocks = attrs.field(factory=KeyedLocks, init=False)

    @asynccontextmanager
    async def reserve_name(self, token: Token, old: Token | None) -> AsyncIterator[None]:
        """Keep other tokens from getting a token's name while the block writes the token.

        Raises Conflict if the name is in use, StorageUnavailable and StorageDenied.
        """
        if not token.token_name or (old is not None and _has_same_name(old, token)):
            yield
            return
        async with self._locks.hold(f"{token.username}/{token.token_name}"):
            await self._roll_back_failed_creations(token)
            holder_id = await self._find_name_holder(token)
            if holder_id:
                raise Conflict(
                    f"there is already a token named '{token.token_name}' (ID {holder_id}): update or "
                    "rotate that token, or choose another name"
                )
            yield

    async def _roll_back_failed_creations(self, token: Token) -> None:
        """Free the name if a token that never reached its caller has it, so that the caller can repeat the request."""
        for token_id, write in tuple(self.writer.unconfirmed_writes.items()):
            if write.old is None and _has_same_name(write.new, token):
                await self.writer.roll_back_unconfirmed_write(token_id)

    async def _find_name_holder(self, token: Token) -> str:
        """Return the ID of another token with the name, or an empty string.

        Storage is searched too, because a previous leader may have stored a token without publishing it.
        """
        published = self.deps.state.tokens
        for token_id, other in published.items():
            if token_id != token.id and _has_same_name(other, token):
                return token_id
        owner_folder = self.writer.build_storage_path(token).rpartition("/")[0]
        for path in await self.deps.storage.list(owner_folder):
            token_id = path.rpartition("/")[2]
            if token_id != token.id and published.get(token_id) is None:
                record = (await self.deps.storage.get(path)).value or {}
                if record.get("token_name") == token.token_name:
                    return token_id
        return ""


def _has_same_name(token: Token, other: Token) -> bool:
    return (token.username, token.token_name) == (other.username, other.token_name)
