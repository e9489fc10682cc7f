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

from acme_manager.domain.token import Token, token_from_json, token_to_storage_record
from acme_manager.errors import InvalidRequest, OutcomeUnknown, StaleVersion, StorageUnavailable, Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.services.state.state import ClusterState
from acme_manager.storage import keys

_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class TokenWriter:
    """Writes tokens on the leader. Callers must serialize operations on the same token."""

    storage: Storage
    state: ClusterState
    prefix: str
    can_store_timestamps: Callable[[], bool]  # whether records include the creation time (domain/formats.py)
    unconfirmed_writes: dict[str, tuple[Token | None, Token]] = attrs.field(factory=dict, init=False)
    """Writes that may need a rollback, by token ID: the old token, if any, and the new token."""

    def build_storage_path(self, token: Token) -> str:
        """Return the storage path of a token."""
        return keys.build_token_path(self.prefix, token.username, token.id)

    async def read_stored_token(self, token: Token) -> tuple[Token | None, int]:
        """Return the stored token (None if missing or damaged) and its version.

        Raises StorageUnavailable, StorageDenied.
        """
        stored = await self.storage.get(self.build_storage_path(token))
        with suppress(ValueError):
            return token_from_json(token.id, stored.value) if stored.value else None, stored.version
        return None, stored.version

    async def update_keeping_secret(self, token: Token, version: int) -> None:
        """Store and publish a token whose secrets stay valid, replacing the record at `version`.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        await self.storage.put(self.build_storage_path(token), self._serialize_token(token), expected=version)
        self.state.tokens.publish(token.id, token)

    def _serialize_token(self, token: Token) -> dict[str, Any]:
        return token_to_storage_record(token, include_updated_at=self.can_store_timestamps())

    async def write_with_new_secret(self, new: Token, old: Token | None = None) -> None:
        """Store and publish a token with a new secret, replacing `old` if given.

        Raises StorageUnavailable, StorageDenied or InvalidRequest if nothing has changed, and OutcomeUnknown otherwise.
        """
        stored = await self.storage.get(self.build_storage_path(new))
        self.unconfirmed_writes[new.id] = old, new
        try:
            await self.storage.put(self.build_storage_path(new), self._serialize_token(new), expected=stored.version)
            await trio.lowlevel.checkpoint()  # cancellation point, in case the caller has stopped waiting
            self.state.tokens.publish(new.id, new)
        except OutcomeUnknown as error:  # this node no longer leads
            raise _build_outcome_unknown_error(error, new, old) from error
        except (StorageUnavailable, InvalidRequest) as error:
            try:
                await self.roll_back_write(new.id)  # noqa: ASYNC120 if cancelled, the write stays unconfirmed
            except (Unavailable, StaleVersion) as rollback_error:
                raise _build_outcome_unknown_error(rollback_error, new, old) from error
            raise
        del self.unconfirmed_writes[new.id]
        if old is not None and self.build_storage_path(old) != self.build_storage_path(new):
            await self._purge_old_path(self.build_storage_path(old))

    async def roll_back_write(self, token_id: str) -> None:
        """Roll back an unconfirmed write if it reached storage.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        old, new = self.unconfirmed_writes[token_id]
        if not _has_same_secret((await self.storage.get(self.build_storage_path(new))).value, new):
            return
        if old is not None:
            stored_old = await self.storage.get(self.build_storage_path(old))
            if not _has_same_secret(stored_old.value, old):
                await self.storage.put(
                    self.build_storage_path(old), self._serialize_token(old), expected=stored_old.version
                )
        if old is None or self.build_storage_path(old) != self.build_storage_path(new):
            await self.storage.purge(self.build_storage_path(new))
        published = self.state.tokens.get(token_id)
        if published is not None and published.token_hash == new.token_hash:  # a resync has published the new token
            if old is None:
                self.state.tokens.unpublish(token_id)
            else:
                self.state.tokens.publish(old.id, old)
        _log.warning(
            "creating or replacing a token was rolled back because its new secret never reached the caller; repeat "
            "the request to create or replace the token",
            id=token_id,
            replaced=old is not None,
        )

    async def _purge_old_path(self, key: str) -> None:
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


def _has_same_secret(record: Mapping[str, Any] | None, token: Token) -> bool:
    return record is not None and record.get("tokenHash") == token.token_hash


def _build_outcome_unknown_error(error: Exception, new: Token, old: Token | None) -> OutcomeUnknown:
    if old is None:
        outcome = (
            "was created. Its secret was never shown: if the token is listed on the Tokens page, revoke it, then "
            "create a new token"
        )
    else:
        outcome = "was replaced. Its new secret was never shown: repeat the request to get a working secret"
    return OutcomeUnknown(f"{error}. It is not known whether token '{new.id}' {outcome}")


async def find_token_paths(storage: Storage, prefix: str, token_id: str) -> Sequence[str]:
    """Return every storage path that holds a token, newest first. Raises StorageUnavailable, StorageDenied."""
    paths = await storage.list(prefix)
    return await sort_paths_newest_first(
        storage, [key for key in paths if (keys.parse_token_path(prefix, key) or ("", ""))[1] == token_id]
    )


async def sort_paths_newest_first(storage: Storage, paths: Sequence[str]) -> Sequence[str]:
    """Sort the paths of one token by when they were last written. Raises StorageUnavailable, StorageDenied."""
    if len(paths) < 2:
        return paths
    write_times = {key: [version.created for version in await storage.list_versions(key)] for key in paths}
    return sorted(paths, key=lambda key: (write_times[key][-1:], key), reverse=True)
