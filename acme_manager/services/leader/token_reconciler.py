"""Reconciles the tokens in the shared map with the tokens in storage."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

import attrs
import structlog

from acme_manager.domain.token import Token, token_from_json, token_to_secret
from acme_manager.errors import (
    InvalidRequest,
    StaleVersion,
    StorageDenied,
)
from acme_manager.ports.storage import Versioned
from acme_manager.services.access.token_writer import latest_first
from acme_manager.services.leader.differences import Resync
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class TokenReconciler:
    """Makes the shared map's tokens equal to those in storage.

    A token must be stored below its username, so that write access to one path can't create other owners' tokens.
    """

    base: Base

    async def compare(self, done: Resync, *, at_once: int) -> None:
        """Compare every token once. Raises StorageUnavailable, StorageDenied, OutcomeUnknown."""
        paths_by_id = await places_of_tokens(self.base)
        await together(partial(self._compare_token, done), list(paths_by_id.items()), at_once=at_once)
        orphans = [token for id, token in self.base.state.tokens.items() if id not in paths_by_id]
        await together(partial(self._withdraw_if_gone, done), orphans, at_once=at_once)

    async def _compare_token(self, done: Resync, places: tuple[str, Sequence[str]]) -> None:
        current = self.base.state.tokens.get(places[0])
        (key, *older_paths), secret, stored = await read_token(self.base, *places)
        if self.base.state.tokens.get(places[0]) is not current:
            return  # the token has just been replaced or revoked
        if not secret.value:
            self._withdraw(done, current, key)
        else:
            done.tokens += 1
            if stored is None:
                return
            token = self._publish(done, current, stored)
            if token is None:
                return
            if token.limits_reading and not secret.value.get("limits_reading"):
                await self._restore_limit(key, token, secret.version)
        await self._delete(older_paths)

    async def _restore_limit(self, key: str, token: Token, version: int) -> None:
        """Restore a token's read limit, which a leader of the first release dropped during a rolling upgrade."""
        with suppress(StaleVersion):  # the next comparison does it
            await self.base.storage.put(key, token_to_secret(token), expected=version)
            _log.info(
                "a node with an older release had removed the limit on which certificates this token may read; the "
                "limit is restored. In between, the token may have had wider read access",
                id=token.id,
            )

    def _publish(self, done: Resync, known: Token | None, stored: Token) -> Token | None:
        """Publish a token if it has changed. Return the resulting token, or None if it can't be shared."""
        token = self.base.state.still_limited(stored)
        # Older records don't say when a token was made.
        is_unchanged = (
            known is not None and attrs.evolve(known, updated_at=token.updated_at and known.updated_at) == token
        )
        if not is_unchanged or not self.base.state.tokens.is_shared(token.id):
            try:
                self.base.state.tokens.publish(token.id, token)
            except InvalidRequest as error:
                _log.warning(
                    "ignoring a stored token whose ID is too long; the token can't be used. Create a new token for "
                    "its client",
                    id=token.id,
                    error=str(error),
                )
                return None
            done.tokens_changed.append(token.id)
        return token

    async def _delete(self, older: Sequence[str]) -> None:
        """Delete older secrets of a token, which would be valid again once the latest one is no longer in Vault."""
        for key in older:
            if not (await self.base.storage.get(key)).value:
                continue
            try:
                await self.base.storage.delete(key)
            except StorageDenied as error:  # the latest secret takes precedence anyway
                _log.warning(
                    "storage denied deleting a token's previous secret; check the Vault policy, which must allow the "
                    "server to delete token secrets",
                    key=key,
                    error=str(error),
                )
            else:
                _log.info("deleted a token's previous secret from storage", key=key)

    async def _withdraw_if_gone(self, done: Resync, token: Token) -> None:
        key = keys.token_key(self.base.token_prefix, token.username, token.id)
        if not (await self.base.storage.get(key)).value:  # else it was created after the list was read
            self._withdraw(done, token, key)

    def _withdraw(self, done: Resync, known: Token | None, key: str) -> None:
        if known is not None and self.base.state.tokens.get(known.id) is known:
            self.base.state.tokens.withdraw(known.id)
            done.tokens_gone.append(known.id)
            _log.info(
                "token is no longer in storage, so it is refused from now on. If a client still uses it, give that "
                "client a new token",
                id=known.id,
                key=key,
            )


async def places_of_tokens(base: Base) -> Mapping[str, Sequence[str]]:
    """Return the paths of all secrets of each token, by its ID."""
    paths_by_id = defaultdict[str, list[str]](list)
    for key in await base.storage.list(base.token_prefix):
        paths_by_id[key.rpartition("/")[2]].append(key)
    return paths_by_id


async def read_token(base: Base, id: str, places: Sequence[str]) -> tuple[Sequence[str], Versioned, Token | None]:
    """Return a token's paths (latest first), its latest secret, and the token, or None if the secret is invalid."""
    places = await latest_first(base.storage, places)
    secret = await base.storage.get(places[0])
    token = None
    try:
        if secret.value:
            token = token_from_json(id, secret.value)
            expected_path = keys.token_key(base.token_prefix, token.username, id)
            if places[0] != expected_path:
                raise ValueError(f"the token should be stored at {expected_path}")
    except (ValueError, InvalidRequest) as error:
        _log.warning(
            "ignoring a secret in storage that is not a valid token record. Correct the secret, or move it out of the "
            "storage path for tokens",
            key=places[0],
            error=str(error),
        )
        return places, secret, None
    return places, secret, token
