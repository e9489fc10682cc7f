"""Reconciles the tokens in the shared map with the tokens in storage."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import attrs
import structlog

from acme_manager.common.errors import (
    InvalidRequest,
    StorageDenied,
)
from acme_manager.common.ports.storage import SERVER_READ_CONNECTIONS, Storage, VersionedValue
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Token, token_from_json
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.tokens.writer import (
    is_same_token,
    purge_removed_token,
    sort_paths_newest_first,
)
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class TokenReconciler:
    """Makes the shared map's tokens equal to those in storage.

    A token must be stored below its username, so that write access to one path can't create other owners' tokens.
    """

    deps: NodeDeps
    tokens: Tokens

    async def reconcile_all_tokens(self, result: StorageResyncResult) -> None:
        """Compare every token once. Raises StorageUnavailable, StorageDenied, OutcomeUnknown."""
        paths_by_id: dict[str, Sequence[str]] = dict.fromkeys(self.deps.state.tokens.keys(), ())
        paths_by_id |= await list_token_secret_paths(self.deps.storage, self.deps.token_prefix)
        await self.reconcile_tokens(result, paths_by_id)

    async def reconcile_tokens(self, result: StorageResyncResult, paths_by_id: Mapping[str, Sequence[str]]) -> None:
        """Compare the tokens that may be stored at these paths. Raises the errors of `reconcile_all_tokens`."""

        async def reconcile_with_lock(token_id: str) -> None:
            async with self.tokens.lock_token(token_id):
                await self._reconcile_token(result, token_id, paths_by_id[token_id])

        await map_concurrently(reconcile_with_lock, list(paths_by_id), max_concurrency=SERVER_READ_CONNECTIONS)

    async def _reconcile_token(self, result: StorageResyncResult, token_id: str, paths: Sequence[str]) -> None:
        current = self.deps.state.tokens.get(token_id)
        if current is not None:  # the token may have been created or moved since its paths were listed
            current_path = keys.build_token_path(self.deps.token_prefix, current.username, token_id)
            paths = list(dict.fromkeys((*paths, current_path)))
        if not paths:
            return
        (key, *older_paths), secret, stored = await read_latest_token_secret(
            self.deps.storage, self.deps.token_prefix, token_id, paths
        )
        if not secret.value:
            self._unpublish_token(result, current, key)
            if secret.value is not None:  # a revocation was interrupted after it had emptied the record
                await purge_removed_token(self.deps.storage, [key, *older_paths])
                return
        else:
            result.tokens += 1
            if stored is None or not self._publish_token_if_changed(result, current, stored):
                return
        await self._delete_older_token_secrets(older_paths)

    def _publish_token_if_changed(self, result: StorageResyncResult, current: Token | None, token: Token) -> bool:
        """Publish a token if it has changed. Return False if the token can't be shared."""
        if not is_same_token(current, token) or not self.deps.state.tokens.is_shared(token.id):
            try:
                self.deps.state.tokens.publish(token.id, token)
            except InvalidRequest as error:
                _log.warning(
                    "ignoring a stored token whose ID is too long; the token can't be used. Create a new token for "
                    "its client",
                    id=token.id,
                    error=str(error),
                )
                return False
            result.tokens_changed.append(token.id)
        return True

    async def _delete_older_token_secrets(self, older_paths: Sequence[str]) -> None:
        """Delete older secrets of a token, which would be valid again once the latest one is no longer in Vault."""
        for key in older_paths:
            if not (await self.deps.storage.get(key)).value:
                continue
            try:
                await self.deps.storage.delete(key)
            except StorageDenied as error:  # the latest secret takes precedence anyway
                _log.warning(
                    "storage denied deleting a token's previous secret; check the Vault policy, which must allow the "
                    "server to delete token secrets",
                    key=key,
                    error=str(error),
                )
            else:
                _log.info("deleted a token's previous secret from storage", key=key)

    def _unpublish_token(self, result: StorageResyncResult, token: Token | None, key: str) -> None:
        if token is not None:
            self.deps.state.tokens.unpublish(token.id)
            result.tokens_gone.append(token.id)
            _log.info(
                "token is no longer in storage, so it is refused from now on. If a client still uses it, give that "
                "client a new token",
                id=token.id,
                key=key,
            )


async def list_token_secret_paths(storage: Storage, prefix: str) -> Mapping[str, Sequence[str]]:
    """Return the paths of all secrets of each token, by its ID."""
    paths_by_id = defaultdict[str, list[str]](list)
    for key in await storage.list(prefix):
        paths_by_id[key.rpartition("/")[2]].append(key)
    return paths_by_id


async def read_latest_token_secret(
    storage: Storage, prefix: str, id: str, paths: Sequence[str]
) -> tuple[Sequence[str], VersionedValue, Token | None]:
    """Return a token's paths (latest first), its latest secret, and the token, or None if the secret is invalid."""
    paths = await sort_paths_newest_first(storage, paths)
    secret = await storage.get(paths[0])
    token = None
    try:
        if secret.value:
            token = token_from_json(id, secret.value)
            expected_path = keys.build_token_path(prefix, token.username, id)
            if paths[0] != expected_path:
                raise ValueError(f"the token should be stored at {expected_path}")
    except (ValueError, InvalidRequest) as error:
        _log.warning(
            "ignoring a secret in storage that is not a valid token record. Correct the secret, or move it out of the "
            "storage path for tokens",
            key=paths[0],
            error=str(error),
        )
        return paths, secret, None
    return paths, secret, token
