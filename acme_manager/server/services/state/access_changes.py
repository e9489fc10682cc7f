"""The access change log: tells a new leader which tokens, teams, approvals and ACME accounts it may have missed.

A leader acknowledges a change once storage has it, which can be before gossip has delivered it to any other node.
Reading every token would delay the next leader's first write for too long. So the leader keeps one record in storage
with the records that it has changed recently, and a digest of all other tokens. If the next leader's tokens have that
digest, only the listed records have to be read.

The log also fences former leaders. Each change starts with a check-and-set write of the log, which fails once a later
leader has claimed the log. That leader rewrites the records whose change was in progress, so that a delayed
check-and-set write of such a record fails too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from hashlib import blake2b

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import StaleVersion, StateNotCurrent, StorageDenied, Unavailable
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.ports.storage import Storage, VersionedValue
from acme_manager.common.storage import keys
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.server.services.state.state import TOKEN_PREFIX, ClusterState
from acme_manager.server.services.state.tables import unavailable_as_outcome_unknown

_log = structlog.get_logger(__name__)

# A finished change stays in the log within these limits. A new leader that has missed an older change reads all tokens.
_RETENTION_SECONDS = 30.0
_MAX_FINISHED_CHANGES = 256
_MAX_CONCURRENT_REWRITES = 8
_SAVE_INTERVAL_SECONDS = 1.0
_DIGEST_MODULUS = 2**128


class LoggedChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The storage paths of a changed record, the current path last. Only a token can have several paths."""

    paths: tuple[str, ...] = ()
    in_progress: bool = False


class _LogContent(msgspec.Struct, frozen=True, kw_only=True):
    """The changes by shared map key, and the digest of the tokens that are not among them."""

    changes: dict[str, LoggedChange] = {}
    token_digest: str = ""


class PreviousChanges(msgspec.Struct, frozen=True, kw_only=True):
    """What a new leader has found in the log. With `other_tokens_match`, its copy of all other tokens is current."""

    changes: Mapping[str, LoggedChange] = {}  # by shared map key
    other_tokens_match: bool = False

    @property
    def is_full(self) -> bool:
        """Whether recent changes may have been crowded out of the log."""
        return len(self.changes) >= _MAX_FINISHED_CHANGES

    def get_paths(self, prefix: str) -> Mapping[str, Sequence[str]]:
        """Return the paths of the records below a prefix of the shared map, by the rest of their keys."""
        return {
            key.removeprefix(prefix): change.paths for key, change in self.changes.items() if key.startswith(prefix)
        }


class AccessChangeLog:
    """Writes the log on the leader. Methods that wait raise the errors of storage, and NotLeader."""

    def __init__(self, storage: Storage, cluster: ClusterPort, state: ClusterState, prefix: str) -> None:
        self._storage = storage
        self._cluster = cluster
        self._tokens = state.tokens
        self._path = keys.ACCESS_CHANGES.build_path(prefix)
        self._changes: dict[str, LoggedChange] = {}  # by shared map key
        self._claimed_term: int | None = None
        self._finished_at: dict[str, float] = {}  # by key, the oldest first
        self._in_progress = Counter[str]()  # by key
        self._unknown_outcomes: set[str] = set()  # keys whose failed write may still arrive in storage
        self._version = 0
        self._saved_digest = ""
        self._is_denied = False
        self._token_hashes: dict[str, int] = {}  # by shared map key
        self._token_hash_sum = 0
        self._changed = WakeupEvent()
        self._save = CoalescedCall(self._write_log)
        state.tokens.add_listener(self._on_token_changed)

    async def claim(self) -> PreviousChanges:
        """As a new leader, take over the log, stop the writes of former leaders, and return the logged changes."""
        term = self._cluster.leader_term()
        self._claimed_term = None
        self._is_denied = False
        self._version = 0
        content = _LogContent()
        self._reset(content)
        try:
            content = await self._claim_log_record()
        except StorageDenied as error:
            self._disable(error)
        self._reset(content)
        self._claimed_term = term
        unfinished_records = sorted({change.paths for change in content.changes.values() if change.in_progress})
        await map_concurrently(self._rewrite_unchanged, unfinished_records, max_concurrency=_MAX_CONCURRENT_REWRITES)
        tokens_match = content.token_digest == self._compute_digest()
        return PreviousChanges(changes=content.changes, other_tokens_match=tokens_match)

    async def restore(self, previous: PreviousChanges) -> None:
        """Publish the logged records and entries again, once the tokens, teams and approvals are loaded.

        Another node may have an intermediate state that this node has never received, such as a token that was revoked
        right after its creation. Without an entry of the new term, gossip would spread that state.
        """
        with unavailable_as_outcome_unknown():
            for key in previous.changes:
                value = self._cluster.get(key)
                if value is None:
                    self._cluster.remove(key)
                else:
                    self._cluster.put(key, value)

    def record_change(self, key: str, *paths: str) -> AbstractAsyncContextManager[None]:
        """Log a record's shared map key and storage paths, before the block stores and publishes the record."""
        return self.record_changes([key], *paths)

    @asynccontextmanager
    async def record_changes(self, map_keys: Sequence[str], *paths: str) -> AsyncIterator[None]:
        """Log several entries of one record with a single write, like `record_change`."""
        for key in map_keys:
            earlier_paths = [path for path in self._changes.get(key, LoggedChange()).paths if path not in paths]
            self._changes[key] = LoggedChange(paths=tuple(dict.fromkeys((*earlier_paths, *paths))))
            self._finished_at.pop(key, None)
        self._in_progress.update(map_keys)
        try:
            await self._save()
            self._unknown_outcomes.update(map_keys)
            yield
            self._unknown_outcomes.difference_update(map_keys)
        finally:
            self._in_progress -= Counter(map_keys)
            for key in map_keys:
                if key in self._changes and key not in self._in_progress:
                    self._finished_at[key] = trio.current_time()

    async def save_continuously(self) -> None:
        """As the leader, save the changes that no request waits for, such as a new digest. Never returns."""
        while True:
            with suppress(Unavailable):  # retried
                if self._saved_digest != self._compute_digest() and not self._is_denied:
                    await self._save()
                else:
                    await self._changed.wait()
            await trio.sleep(_SAVE_INTERVAL_SECONDS)

    def _reset(self, content: _LogContent) -> None:
        self._changes = dict(content.changes)
        self._finished_at = dict.fromkeys(content.changes, trio.current_time())
        self._unknown_outcomes.clear()
        self._saved_digest = content.token_digest

    async def _claim_log_record(self) -> _LogContent:
        while True:
            stored = await self._storage.get_consistent(self._path)
            content = _decode_log(stored)
            with suppress(StaleVersion):  # the last write of the former leader has just arrived
                self._version = await self._storage.put(self._path, _encode_log(content), expected=stored.version)
                return content

    async def _rewrite_unchanged(self, paths: Sequence[str]) -> None:
        for path in paths:  # in order, because the most recently written secret of a token is the valid secret
            stored = await self._storage.get(path)
            if stored.value is not None:
                with suppress(StaleVersion):  # the delayed write has arrived, and is read next
                    await self._storage.put(path, stored.value, expected=stored.version)

    async def _write_log(self) -> None:
        self._forget_old_changes()
        claimed_term = self._claimed_term
        while not self._is_denied:
            unfinished_keys = self._in_progress.keys() | self._unknown_outcomes
            changes = {
                key: replace(change, in_progress=key in unfinished_keys) for key, change in self._changes.items()
            }
            content = _LogContent(changes=changes, token_digest=self._compute_digest())
            try:
                self._version = await self._storage.put(self._path, _encode_log(content), expected=self._version)
            except StaleVersion:  # another leader, a write whose response was lost, or restored storage
                version = (await self._storage.get_consistent(self._path)).version  # noqa: ASYNC120
                await self._cluster.confirm_leadership()  # noqa: ASYNC120
                if claimed_term != self._cluster.leader_term():  # only `claim` may replace another leader's log
                    raise StateNotCurrent("the new leader is still taking over: try again in a few seconds") from None
                self._version = version
            except StorageDenied as error:
                if self._version:  # the next leader would trust the outdated record
                    raise
                self._disable(error)
            else:
                self._saved_digest = content.token_digest
                return

    def _forget_old_changes(self) -> None:
        cutoff = trio.current_time() - _RETENTION_SECONDS
        for key, finished_at in tuple(self._finished_at.items()):
            is_retained = finished_at > cutoff or key in self._unknown_outcomes
            if not is_retained or len(self._finished_at) > _MAX_FINISHED_CHANGES:
                del self._finished_at[key]
                del self._changes[key]
                self._unknown_outcomes.discard(key)

    def _disable(self, error: StorageDenied) -> None:
        self._is_denied = True
        _log.warning(
            "storage denied access to the list of recent token changes, so each new leader reads all tokens before it "
            "accepts writes. In the Vault policy, allow 'create', 'read' and 'update' on the path in the error field",
            error=str(error),
        )

    def _compute_digest(self) -> str:
        logged_sum = sum(self._token_hashes.get(key, 0) for key in self._changes)
        return f"{(self._token_hash_sum - logged_sum) % _DIGEST_MODULUS:032x}"

    def _on_token_changed(self, token_id: str) -> None:
        key = TOKEN_PREFIX + token_id
        self._token_hash_sum -= self._token_hashes.pop(key, 0)
        value = self._tokens.entries.get_raw(token_id)
        if value is not None:
            self._token_hashes[key] = int.from_bytes(blake2b(key.encode() + b"\0" + value, digest_size=16).digest())
            self._token_hash_sum += self._token_hashes[key]
        self._changed.notify()


def _encode_log(content: _LogContent) -> Mapping[str, str]:
    return {"owner": RECORD_OWNER, "record": msgspec.json.encode(content).decode()}


def _decode_log(stored: VersionedValue) -> _LogContent:
    """Return the content of the log. A missing or damaged log matches no tokens."""
    try:
        content = msgspec.json.decode(str((stored.value or {}).get("record")), type=_LogContent)
    except ValueError:
        return _LogContent()
    return replace(content, changes={key: change for key, change in content.changes.items() if change.paths})
