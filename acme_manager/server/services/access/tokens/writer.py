"""Writes tokens to storage, and rolls back writes whose secret never reached the caller.

A secret is shown only once. So a write is rolled back if storage does not confirm it, or if the caller has stopped
waiting: a new token is removed, and a replaced token keeps its old secret.

Only the term that made the write can roll it back. The next leader publishes what is in storage, and from then on
clients rely on that state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.errors import InvalidRequest, OutcomeUnknown, StaleVersion, StorageUnavailable, Unavailable
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token, token_from_json, token_to_storage_record
from acme_manager.server.services.audit.context import get_current_change, store_audit_intent
from acme_manager.server.services.audit.outcomes import DecisiveWrite, digest_stored_value
from acme_manager.server.services.backup.revoked_credentials import RevokedCredentials
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.state import TOKEN_PREFIX

_log = structlog.get_logger(__name__)


class UnconfirmedTokenWrite(msgspec.Struct, frozen=True, kw_only=True):
    """The write of a new secret that may need a rollback. `version` is the version that the write creates."""

    old: Token | None
    old_version: int
    new: Token
    version: int
    term: int | None


@attrs.frozen(eq=False, repr=False)
class TokenWriter:
    """Writes tokens on the leader. Callers must serialize operations on the same token."""

    deps: NodeDeps
    revoked: RevokedCredentials
    unconfirmed_writes: dict[str, UnconfirmedTokenWrite] = attrs.field(factory=dict, init=False)  # by token ID

    def build_storage_path(self, token: Token) -> str:
        """Return the storage path of a token."""
        return keys.build_token_path(self.deps.token_prefix, token.username, token.id)

    async def read_stored_token(self, token: Token) -> tuple[Token | None, int]:
        """Return the stored token (None if missing or damaged) and its version.

        Raises StorageUnavailable, StorageDenied.
        """
        stored = await self.deps.storage.get(self.build_storage_path(token))
        with suppress(ValueError):
            if stored.value:
                return token_from_json(token.id, stored.value), stored.version
        return None, stored.version

    async def update_keeping_secret(self, token: Token, version: int) -> None:
        """Store and publish a token whose secrets stay valid, replacing the record at `version`.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        _announce_decisive_write(token.id, self.build_storage_path(token), version, token_to_storage_record(token))
        async with self._record_change(token):
            await self._store(token, version)
            self.deps.state.tokens.publish(token.id, token)

    async def write_with_new_secret(self, new: Token, old: Token | None = None, old_version: int = 0) -> None:
        """Store and publish a token with a new secret, replacing `old` at `old_version` if given.

        Raises StorageUnavailable, StorageDenied, StaleVersion or InvalidRequest if nothing has changed, and
        OutcomeUnknown otherwise.
        """
        is_moved = old is not None and old.username != new.username
        expected = (await self.read_stored_token(new))[1] if is_moved else old_version
        write = UnconfirmedTokenWrite(
            old=old, old_version=old_version, new=new, version=expected + 1, term=self.deps.ring.leader_term()
        )
        _announce_decisive_write(new.id, self.build_storage_path(new), expected, token_to_storage_record(new))
        if old is not None:
            await self.revoked.record_new_secret(old, new)
        async with self._record_change(new, old):
            self.unconfirmed_writes[new.id] = write
            try:
                await self._store(new, expected)
                await trio.lowlevel.checkpoint()  # cancellation point, in case the caller has stopped waiting
                self.deps.state.tokens.publish(new.id, new)
            except OutcomeUnknown as error:  # this node no longer leads
                raise _build_outcome_unknown_error(error, new, old) from error
            except (StorageUnavailable, InvalidRequest) as error:
                try:
                    await self._undo_in_storage(write)  # noqa: ASYNC120 if cancelled, the write stays unconfirmed
                except (Unavailable, StaleVersion) as rollback_error:
                    raise _build_outcome_unknown_error(rollback_error, new, old) from error
                raise  # the write stays unconfirmed, because it may still arrive in storage
            del self.unconfirmed_writes[new.id]
            if old is not None and is_moved:
                await self._purge_old_path(self.build_storage_path(old))

    async def remove(self, token_id: str, paths: Sequence[str], *, revoked_token: Token | None = None) -> None:
        """Remove and unpublish a token. `paths` has its copies, the newest first. No restore revives `revoked_token`.

        Storage has no conditional deletion, so a former leader's delayed deletion could remove a token after a later
        change. The newest copy is therefore first emptied with check-and-set. Raises StorageUnavailable, StorageDenied,
        StaleVersion, OutcomeUnknown.
        """
        stored = await self.deps.storage.get(paths[0])
        _announce_decisive_write(token_id, paths[0], stored.version, {})
        if revoked_token is not None:
            await self.revoked.record([revoked_token])
        async with self.deps.access_changes.record_change(TOKEN_PREFIX + token_id, *reversed(paths)):
            if stored.value:
                await self.deps.storage.put(paths[0], {}, expected=stored.version)
            self.deps.state.tokens.unpublish(token_id)
        await purge_removed_token(self.deps.storage, paths)

    async def roll_back_unconfirmed_write(self, token_id: str) -> None:
        """Roll back a token's unconfirmed write, if this term has made one. Raises the errors of storage."""
        write = self.unconfirmed_writes.get(token_id)
        if write is None:
            return
        if write.term == self.deps.ring.leader_term():
            with suppress(StaleVersion):  # the token has been changed since, and that change stays
                await self._undo_in_storage(write)
        self.unconfirmed_writes.pop(token_id, None)

    async def _undo_in_storage(self, write: UnconfirmedTokenWrite) -> None:
        """Undo a write if it is the newest version in storage. Raises the errors of storage, and NotLeader."""
        stored, version = await self.read_stored_token(write.new)
        if stored is None or (stored.token_hash, version) != (write.new.token_hash, write.version):
            return
        await self.deps.ring.confirm_leadership()
        await store_audit_intent()  # a rollback is never the decisive write of the current change
        new_path = self.build_storage_path(write.new)
        if write.old is None:
            await self.remove(write.new.id, [new_path])
        else:
            async with self._record_change(write.old, write.new):
                if self.build_storage_path(write.old) == new_path:
                    await self._store(write.old, write.version)
                else:  # the newest copy of a token counts
                    await self._store(write.old, write.old_version)
                    await self.deps.storage.purge(new_path)
        _log.warning(
            "creating or replacing a token was rolled back because its new secret never reached the caller; repeat "
            "the request to create or replace the token",
            id=write.new.id,
            replaced=write.old is not None,
        )

    async def _store(self, token: Token, expected: int) -> None:
        await self.deps.storage.put(self.build_storage_path(token), token_to_storage_record(token), expected=expected)

    def _record_change(self, token: Token, replaced: Token | None = None) -> AbstractAsyncContextManager[None]:
        paths = [self.build_storage_path(version) for version in (replaced, token) if version is not None]
        return self.deps.access_changes.record_change(TOKEN_PREFIX + token.id, *paths)

    async def _purge_old_path(self, key: str) -> None:
        """Remove a token from its old owner's path. If that fails, the next resync removes it."""
        try:
            await self.deps.storage.purge(key)
        except Unavailable as error:
            _log.warning(
                "a token was moved to another owner, but the old copy of the token could not be removed from "
                "storage; the next resync removes the copy. No action is needed",
                key=key,
                error=str(error),
            )


def _announce_decisive_write(token_id: str, path: str, expected_version: int, value: Mapping[str, Any]) -> None:
    """Tell the audit log which write decides whether the current change takes effect."""
    change = get_current_change()
    if change is not None:
        write = DecisiveWrite(path=path, expected_version=expected_version, digest=digest_stored_value(value))
        change.expect_token_write(token_id, write)


def is_same_token(published: Token | None, stored: Token | None) -> bool:
    """Return True if a published token equals a stored token. A record may not say when its token was made."""
    if published is None or stored is None:
        return published is stored
    return attrs.evolve(published, updated_at=stored.updated_at and published.updated_at) == stored


def _build_outcome_unknown_error(error: Exception, new: Token, old: Token | None) -> OutcomeUnknown:
    if old is None:
        outcome = (
            "was created. Its secret was never shown: if the token is listed on the Tokens page "
            "(`acme-manager token list`), revoke it, then "
            "create a new token"
        )
    else:
        outcome = "was replaced. Its new secret was never shown: repeat the request to get a working secret"
    return OutcomeUnknown(f"{error}. It is not known whether token '{new.id}' {outcome}")


async def purge_removed_token(storage: Storage, paths: Sequence[str]) -> None:
    """Destroy all copies of a token whose newest copy is empty. If that fails, the next resync tries again.

    `paths` has the newest copy first. That copy goes last, or an older copy could become valid again.
    """
    try:
        for path in reversed(paths):
            await storage.purge(path)
    except Unavailable as error:
        _log.warning(
            "a token was revoked, but its history could not be removed from storage; the next resync removes the "
            "history. If this recurs, fix the cause in the error field",
            key=paths[0],
            error=str(error),
        )


class TokenPathListing:
    """Finds the storage paths of tokens. Share one listing among the removals of a batch, to list storage only once."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._lock = trio.Lock()
        self._paths_by_id: dict[str, list[str]] = {}
        self._tokens_before_listing: dict[str, Token] = {}

    async def find_paths(self, token: Token) -> Sequence[str]:
        """Return every path that holds a published token, newest first. Raises StorageUnavailable, StorageDenied."""
        async with self._lock:
            if self._tokens_before_listing.get(token.id) is not token:  # a change may have moved the token
                await self._list_storage()
        return await sort_paths_newest_first(self._deps.storage, self._paths_by_id.get(token.id, ()))

    async def _list_storage(self) -> None:
        tokens = dict(self._deps.state.tokens.items())
        paths_by_id = defaultdict[str, list[str]](list)
        async for path in CooperativeIterator(await self._deps.storage.list(self._deps.token_prefix)):
            _, token_id = keys.parse_token_path(self._deps.token_prefix, path) or ("", "")
            paths_by_id[token_id].append(path)
        self._paths_by_id = paths_by_id
        self._tokens_before_listing = tokens


async def sort_paths_newest_first(storage: Storage, paths: Sequence[str]) -> Sequence[str]:
    """Sort the paths of one token by when they were last written. Raises StorageUnavailable, StorageDenied."""
    if len(paths) < 2:
        return paths
    write_times = {key: [version.created for version in await storage.list_versions(key)] for key in paths}
    return sorted(paths, key=lambda key: (write_times[key][-1:], key), reverse=True)
