"""Tracks the web UI sessions that were logged out before their expiry."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from urllib.parse import quote

import msgspec
import structlog
import trio

from acme_manager.common.errors import (
    OutcomeUnknown,
    StaleVersion,
    StorageDenied,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.common.util.files import write_text_atomically
from acme_manager.domain.access.session import LoginSession, compute_truncated_sha256
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import NodeAttribute, SharedMapRecords

_log = structlog.get_logger(__name__)

_MAX_GOSSIPED_LOGOUTS = 1000  # per node: a gossiped value holds at most 64 KiB
_LOGOUT_SAVE_TIMEOUT_SECONDS = 2.0
_MAX_CONCURRENT_WRITES = 8
_SESSION_DIGEST_PATTERN = re.compile(r"[0-9a-f]{32}")  # a digest of a session's ID


class RevokedSessions:
    """Tracks sessions that were logged out before their expiry, on all nodes and across restarts.

    The browser may not have the only copy of its cookie, so a logout must outlive all nodes. Storage has an empty
    record for each logout, named after the session's expiry time and digest. A node lists these records before it opens
    its first session.

    Any node can revoke a session, even without a leader or storage: that is when users need the UI. The node notifies
    its peers, and keeps unsaved logouts on disk.

    Enter `watch_peer_logouts` before use, and call `load_from_storage` before the first session is opened.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._storage = deps.storage
        self._ring = deps.ring
        self._clock = deps.clock
        ring = deps.ring
        root = deps.settings.common.rootpath_certificate
        # The records have the same form as `_revoked`.
        self._shared = SharedMapRecords(
            ring, "session-ended/", _parse_session_expiry, lambda expires_at: b"%d" % expires_at
        )
        self._gossip = NodeAttribute(ring, "ended-sessions")  # the sessions that a node has revoked without a leader
        self._folder = keys.ENDED_SESSION.build_path(deps.certificate_prefix)
        name = f"ended-sessions-{quote(ring.name, safe='')}.json"
        self._file = None if root is None else root / ".acme-manager" / name
        self._is_file_unreadable = False  # the file is then left as it is, and read again before each save
        self._revoked: dict[str, int] = {}  # expiry times in Unix milliseconds, by session digest
        self._stored: dict[str, int] = {}  # the logouts that `load_from_storage` found
        self._unsaved: set[str] = set()
        self._error_log = DeduplicatingErrorLogger(
            _log,
            "logouts could not be saved to storage; they are in effect, and saving will be retried. Check that "
            "storage is reachable and unsealed",
        )
        self._gossiped: list[str] = []  # digests that this node has announced without a leader
        self.save_needed = WakeupEvent()  # rings when there are logouts to store

    @contextmanager
    def watch_peer_logouts(self) -> Iterator[None]:
        """Load unsaved logouts from disk, and receive logouts from other nodes while the block runs."""
        self._load_unsaved_from_disk()
        with self._gossip.watch_changes(self._on_peer_revocations):
            yield

    def __contains__(self, session: LoginSession) -> bool:
        digest = compute_truncated_sha256(session.id)
        return digest in self._revoked or self._shared.get(digest) is not None

    @property
    def unsaved_count(self) -> int:
        """The number of logouts that are not in storage yet."""
        return len(self._unsaved)

    async def revoke_session(self, session: LoginSession) -> None:
        """Revoke a session on all nodes.

        Returns once storage or a majority of the nodes has the logout. Otherwise raises OutcomeUnknown after a short
        timeout. `sync_with_storage` stores the logout later.
        """
        digest = compute_truncated_sha256(session.id)
        self._merge_revocations({digest: to_unix_milliseconds(session.expires_at)})
        self._broadcast_revocation(digest)
        with trio.move_on_after(_LOGOUT_SAVE_TIMEOUT_SECONDS), suppress(StorageUnavailable, StorageDenied):
            await self._save_pending_revocations()
        if self._unsaved:
            self.save_needed.notify()
        if digest in self._unsaved and not await self._try_sync_with_majority():
            raise OutcomeUnknown(
                "you are logged out only on this node, because it reaches neither storage nor the other nodes. Until "
                "this node is back, the session works on the other nodes: log out again on another node"
            )

    async def _try_sync_with_majority(self) -> bool:
        with trio.move_on_after(_LOGOUT_SAVE_TIMEOUT_SECONDS):
            return await self._ring.sync_with_majority()
        return False

    async def read_revocation(self, session: LoginSession) -> None:
        """Look for a session's logout in storage, because gossip can be lost. Raises the errors of storage."""
        digest = compute_truncated_sha256(session.id)
        expires_at = to_unix_milliseconds(session.expires_at)
        if (await self._storage.get(self._build_storage_path(digest, expires_at))).value is not None:
            self._revoked[digest] = expires_at

    async def load_from_storage(self) -> None:
        """Read the revoked sessions from storage. Raises StorageUnavailable, StorageDenied."""
        self._stored = dict(map(_parse_revocation_path, await self._storage.list(self._folder)))
        self._revoked |= self._stored
        self._unsaved -= self._stored.keys()

    async def sync_with_storage(self) -> None:
        """Store unsaved logouts and remove expired ones. Storage errors are only logged."""
        try:
            await self._save_and_purge_expired()
            self._error_log.log_recovery()
        except (StorageUnavailable, StorageDenied) as error:
            self._error_log.log_failure(error, waiting=len(self._unsaved))

    async def _save_and_purge_expired(self) -> None:
        cutoff = self._get_expiry_cutoff_ms()
        is_leader = self._ring.is_leader()
        if is_leader:  # include logouts that restored storage lacks
            self._merge_revocations(dict(self._shared.items()))
            self._unsaved |= self._revoked.keys() - self._stored.keys()
        expired = {digest: expires_at for digest, expires_at in self._revoked.items() if expires_at <= cutoff}
        self._revoked = {digest: expires_at for digest, expires_at in self._revoked.items() if digest not in expired}
        self._unsaved -= expired.keys()
        await self._save_pending_revocations()
        if is_leader:
            expired_paths = [
                self._build_storage_path(digest, expires_at)
                for digest, expires_at in expired.items()
                if digest in self._stored
            ]
            await map_concurrently(self._storage.purge, expired_paths, max_concurrency=_MAX_CONCURRENT_WRITES)

    async def prune_shared_map(self) -> None:
        """As the leader, remove expired logouts from the shared map. Raises NotLeader, NoQuorum."""
        cutoff = self._get_expiry_cutoff_ms()
        await self._shared.tidy(lambda _, expires_at: expires_at <= cutoff)

    def _get_expiry_cutoff_ms(self) -> int:
        return to_unix_milliseconds(self._clock.certainly_passed_time())

    def _merge_revocations(self, revocations: Mapping[str, int]) -> None:
        self._unsaved |= revocations.keys() - self._revoked.keys()
        self._revoked |= revocations

    def _broadcast_revocation(self, digest: str) -> None:
        """Send a logout to the other nodes: through the shared map on the leader, otherwise by gossip."""
        try:
            self._shared.put(digest, self._revoked[digest])
        except Unavailable:  # only the leader can write to the shared map
            self._gossiped = [*self._gossiped, digest][-_MAX_GOSSIPED_LOGOUTS:]
            self._gossip.publish(self._encode_revocations(self._gossiped))

    def _on_peer_revocations(self, node: str, payload: bytes | None) -> None:
        if payload is not None:
            self._merge_revocations(_decode_revocations(payload, node))
            self.save_needed.notify()

    async def _save_pending_revocations(self) -> None:
        """Write unsaved logouts to storage, and keep any that fail on disk."""
        if self._is_file_unreadable:
            self._load_unsaved_from_disk()
        try:
            await map_concurrently(
                self._store_revocation,
                [(digest, self._revoked[digest]) for digest in self._unsaved],
                max_concurrency=_MAX_CONCURRENT_WRITES,
            )
        finally:
            self._write_unsaved_to_disk()

    async def _store_revocation(self, revocation: tuple[str, int]) -> None:
        digest, expires_at = revocation
        with suppress(StaleVersion):  # already stored
            await self._storage.put(self._build_storage_path(digest, expires_at), {"owner": RECORD_OWNER}, expected=0)
        self._unsaved.discard(digest)

    def _build_storage_path(self, digest: str, expires_at: int) -> str:
        return f"{self._folder}/{expires_at}-{digest}"

    def _write_unsaved_to_disk(self) -> None:
        if self._file is None or self._is_file_unreadable:
            return
        try:
            if self._unsaved:
                self._file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
                write_text_atomically(self._file, self._encode_revocations(self._unsaved).decode())
            else:
                self._file.unlink(missing_ok=True)
        except OSError as error:
            _log.warning(
                "logouts could not be saved to the local disk, where they are kept until they are written to "
                "storage. If all nodes restart before then, the logged-out web UI sessions become valid again. "
                "Check the free space and permissions of the directory",
                path=str(self._file),
                error=str(error),
            )

    def _load_unsaved_from_disk(self) -> None:
        self._is_file_unreadable = False
        try:
            if self._file is not None:
                self._merge_revocations(_decode_revocations(self._file.read_bytes(), str(self._file)))
        except FileNotFoundError:
            pass
        except OSError as error:
            self._is_file_unreadable = True
            _log.error(
                "can't read the local file of logouts that are not yet in storage; the logged-out web UI sessions "
                "may be valid again until they expire. Check the file's owner and permissions",
                path=str(self._file),
                error=str(error),
            )

    def _encode_revocations(self, digests: Iterable[str]) -> bytes:
        return msgspec.json.encode({digest: self._revoked[digest] for digest in digests if digest in self._revoked})


def _parse_session_expiry(digest: str, value: bytes) -> int:
    if not _SESSION_DIGEST_PATTERN.fullmatch(digest):
        raise ValueError("not a digest")
    return int(value)


def _parse_revocation_path(path: str) -> tuple[str, int]:
    expires_at, _, digest = path.rpartition("/")[2].partition("-")
    return digest, int(expires_at) if expires_at.isdecimal() else 0


def _decode_revocations(text: bytes, source: str) -> Mapping[str, int]:
    try:
        revocations = msgspec.json.decode(text, type=dict[str, int])
    except ValueError as error:  # written by a node of another version, or damaged
        _log.warning(
            "a stored list of logouts is damaged and was skipped, so web UI sessions that were logged out may be "
            "valid again until they expire. To end the sessions that were opened with a token or API key, rotate "
            "that token or key",
            where=source,
            error=str(error),
        )
        return {}
    return {
        digest: expires_at for digest, expires_at in revocations.items() if _SESSION_DIGEST_PATTERN.fullmatch(digest)
    }
