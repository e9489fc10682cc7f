"""Writes tokens to storage, and rolls back writes whose secret never reached the caller.

A secret is shown only once. So a write is rolled back if storage does not confirm it, or if the caller has stopped
waiting: a new token is removed, and a replaced token keeps its old secret.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs
import structlog
import trio

from acme_manager.domain.token import Token, token_from_json, token_to_secret
from acme_manager.errors import InvalidRequest, OutcomeUnknown, StaleVersion, StorageUnavailable, Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.services.state.state import State
from acme_manager.storage import keys

_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class TokenWriter:
    """Writes tokens on the leader. Callers must serialize operations on the same token."""

    storage: Storage
    state: State
    prefix: str
    dated: Callable[[], bool]  # whether records include the creation time (domain/formats.py)
    doubtful: dict[str, tuple[Token | None, Token]] = attrs.field(factory=dict, init=False)
    """Writes that may need a rollback, by token ID: the old token, if any, and the new token."""

    def key(self, token: Token) -> str:
        """Return the storage path of a token."""
        return keys.token_key(self.prefix, token.username, token.id)

    async def stored(self, token: Token) -> tuple[Token | None, int]:
        """Return the stored token (None if missing or damaged) and its version.

        Raises StorageUnavailable, StorageDenied.
        """
        stored = await self.storage.get(self.key(token))
        with suppress(ValueError):
            return token_from_json(token.id, stored.value) if stored.value else None, stored.version
        return None, stored.version

    async def change(self, token: Token, version: int) -> None:
        """Store and publish a token whose secrets stay valid, replacing the record at `version`.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        await self.storage.put(self.key(token), self._record(token), expected=version)
        self.state.tokens.publish(token.id, token)

    def _record(self, token: Token) -> dict[str, Any]:
        return token_to_secret(token, dated=self.dated())

    async def write(self, new: Token, old: Token | None = None) -> None:
        """Store and publish a token with a new secret, replacing `old` if given.

        Raises StorageUnavailable, StorageDenied or InvalidRequest if nothing has changed, and OutcomeUnknown otherwise.
        """
        stored = await self.storage.get(self.key(new))
        self.doubtful[new.id] = old, new
        try:
            await self.storage.put(self.key(new), self._record(new), expected=stored.version)
            await trio.lowlevel.checkpoint()  # cancellation point, in case the caller has stopped waiting
            self.state.tokens.publish(new.id, new)
        except OutcomeUnknown as error:  # this node no longer leads
            raise _unknown(error, new, old) from error
        except (StorageUnavailable, InvalidRequest) as error:
            try:
                await self.undo(new.id)  # noqa: ASYNC120 if cancelled, the write stays unconfirmed
            except (Unavailable, StaleVersion) as rollback_error:
                raise _unknown(rollback_error, new, old) from error
            raise
        del self.doubtful[new.id]
        if old is not None and self.key(old) != self.key(new):
            await self._clear(self.key(old))

    async def undo(self, id: str) -> None:
        """Roll back an unconfirmed write if it reached storage.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        old, new = self.doubtful[id]
        if not _has((await self.storage.get(self.key(new))).value, new):
            return
        if old is not None:
            stored_old = await self.storage.get(self.key(old))
            if not _has(stored_old.value, old):
                await self.storage.put(self.key(old), self._record(old), expected=stored_old.version)
        if old is None or self.key(old) != self.key(new):
            await self.storage.purge(self.key(new))
        published = self.state.tokens.get(id)
        if published is not None and published.token_hash == new.token_hash:  # a resync has published the new token
            if old is None:
                self.state.tokens.withdraw(id)
            else:
                self.state.tokens.publish(old.id, old)
        _log.warning(
            "creating or replacing a token was rolled back because its new secret never reached the caller; repeat "
            "the request to create or replace the token",
            id=id,
            replaced=old is not None,
        )

    async def _clear(self, key: str) -> None:
        """Remove a token from its old owner's path. If that fails, the next resync removes it."""
        try:
            await self.storage.purge(key)
        except Unavailable as error:
            _log.warning(
                "a token was moved to another owner, but the old copy of the token could not be removed from "
                "storage; the next resync removes the copy. No action is needed",
                key=key,
                error=str(error),
            )


def _has(record: Mapping[str, Any] | None, token: Token) -> bool:
    return record is not None and record.get("tokenHash") == token.token_hash


def _unknown(error: Exception, new: Token, old: Token | None) -> OutcomeUnknown:
    if old is None:
        outcome = (
            "was created. Its secret was never shown: if the token is listed on the Tokens page, revoke it, then "
            "create a new token"
        )
    else:
        outcome = "was replaced. Its new secret was never shown: repeat the request to get a working secret"
    return OutcomeUnknown(f"{error}. It is not known whether token '{new.id}' {outcome}")


async def places_of(storage: Storage, prefix: str, token_id: str) -> Sequence[str]:
    """Return every storage path that holds a token, newest first. Raises StorageUnavailable, StorageDenied."""
    paths = await storage.list(prefix)
    return await latest_first(
        storage, [key for key in paths if (keys.token_id_from_key(prefix, key) or ("", ""))[1] == token_id]
    )


async def latest_first(storage: Storage, places: Sequence[str]) -> Sequence[str]:
    """Sort the paths of one token by when they were last written. Raises StorageUnavailable, StorageDenied."""
    if len(places) < 2:
        return places
    write_times = {key: [version.created for version in await storage.versions(key)] for key in places}
    return sorted(places, key=lambda key: (write_times[key][-1:], key), reverse=True)
