"""Checks that this node uses the cluster's storage, and that the storage has not been rolled back.

After changes in storage, the leader writes a new version of the identity record and publishes that version as the
watermark. A node that reads an older version is using a copy. The exception is a node that has already read a version
there that was written after it joined: then the storage is the cluster's, restored from a snapshot.

The record can't reveal the loss of changes that the leader made after its last write of the record. The leader writes
the record within seconds, so a snapshot has either all of those changes, or not even the first. The leader therefore
checks that storage still has the first few changes, however many have followed.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, StorageDenied, StorageUnavailable, Unavailable, WrongStorage
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently, raise_on_timeout
from acme_manager.domain.cluster import formats
from acme_manager.domain.cluster.copy_mode import explain_test_copy_mismatch
from acme_manager.server.ring.cluster_identity import ClusterIdentity
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.interfaces import GossipKeyChecks, MapAccess, QuorumStatus
from acme_manager.server.ring.member_registry import MemberRegistry, build_node_record_key
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.storage_guard.identity import (
    StorageIdentity,
    StorageStatus,
    StorageVerificationState,
    StorageWatermark,
    watermark_from_json,
    watermark_to_json,
)
from acme_manager.server.ring.types import MemberStatus
from acme_manager.server.storage_upgrade.versions import OLDEST_USABLE_FORMAT, needs_conversion

_log = structlog.get_logger(__name__)
T = TypeVar("T")
IsStillStored = Callable[[], Awaitable[bool]]
"""Checks whether storage still has a change."""

_IDLE_CHECK_INTERVAL_SECONDS = 20.0
_MIN_CHECK_INTERVAL_SECONDS = 1.0  # between two reads or writes, however much changes
_STARTUP_READ_TIMEOUT_SECONDS = 1.0  # how long startup waits for the storage identity
_REREAD_DELAY_SECONDS = 0.5  # a Vault standby may lag for a moment
_CONVERSION_TIMEOUT_SECONDS = 15.0  # how long an operation waits for an election and the conversion of old storage
_CONVERSION_POLL_SECONDS = 0.1

AWAITING_CONVERSION = (
    "storage has the format of a release before 0.7.0, and no leader has converted it yet. Stop all nodes of earlier "
    "releases, including 0.7.0. If this persists, see the log of the leader"
)

_WATERMARK_KEY = "ring/identity"
_MAX_TRACKED_CHANGES = 4  # some changes leave no trace, such as the deletion of a missing key


class _RecentStorageWrites:
    """Tracks the leader's changes to storage since it last wrote the identity record, to detect a rollback.

    All changes are counted, but only the first few are remembered: a snapshot has either all, or not even those.
    """

    def __init__(self) -> None:
        self.total_count = 0
        self._recorded_count = 0  # changes made before the identity record was last written
        self._tracked: dict[str, tuple[int, IsStillStored]] = {}  # by key: the change's number and its check

    @property
    def has_unrecorded_changes(self) -> bool:
        """Whether there are changes since the identity record was last written."""
        return self.total_count > self._recorded_count

    def track_change(self, key: str, is_still_stored: IsStillStored) -> None:
        """Count a change, and remember it if it is among the first few."""
        self.total_count += 1
        self._tracked.pop(key, None)
        if len(self._tracked) < _MAX_TRACKED_CHANGES:
            self._tracked[key] = self.total_count, is_still_stored

    def mark_recorded(self, change_count: int) -> None:
        """Record that the first `change_count` changes were made before the identity record was written."""
        self._recorded_count = change_count

    def clear_tracked_changes(self) -> None:
        """Stop checking the remembered changes, because another node may have overwritten them."""
        self._tracked.clear()

    async def are_still_stored(self) -> bool:
        """Return True if storage still has the remembered changes.

        Changes from before the last write of the identity record are checked one more time, because storage may have
        been rolled back before a retry wrote that record.
        """
        changes = dict(self._tracked)

        async def is_lost(key: str) -> bool:
            _, is_still_stored = changes[key]
            try:
                is_stored = await is_still_stored()
            except StorageDenied:  # without permission, the change can't be checked
                return False
            return not is_stored and self._tracked.get(key) is changes[key]  # and not replaced by a newer change

        if changes and any(await map_concurrently(is_lost, changes)):
            return False
        self._tracked = {key: change for key, change in self._tracked.items() if change[0] > self._recorded_count}
        return True


class StorageGuardDriver:
    """Guards access to the fence record, and maintains the identity record. `run` must be running.

    The fence record is withheld while storage is not the cluster's, or has a format that this program can't read. So
    such a node can't become or remain the leader. Each storage operation times out after `storage_timeout`; a write of
    the fence record gets longer.
    """

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        settings: RingSettings,
        record_store: FenceRecordStore,
        *,
        shared_map: MapAccess,
        member_registry: MemberRegistry,
        cluster_identity: ClusterIdentity,
        quorum: QuorumStatus,
        ready: trio.Event,
        get_gossip_keys: Callable[[], GossipKeyChecks],
        on_checked: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._record_store = record_store
        self._shared_map = shared_map
        self._member_registry = member_registry
        self._cluster_identity = cluster_identity
        self._quorum = quorum
        self._ready = ready
        self._get_gossip_keys = get_gossip_keys
        self._on_checked = on_checked  # called after each check of the storage identity
        self._max_readable_format = settings.max_readable_format
        self._lease_config = settings.lease
        self.voters: tuple[str, ...] = ()  # of the fence record that was last read
        self.fence_read_attempted = False
        self.error: WrongStorage | None = None  # why this node must not use its storage
        self._loss_reason = ""  # why this node must not start a new cluster on empty storage
        self._first_check_finished = trio.Event()  # set even if the check failed
        self._unverified_reason = "storage has not been read yet"  # empty once a check has succeeded
        self._has_stored_records = False  # the last check has found an identity record or a fence record
        self._founded_format = formats.FIRST  # of the cluster that this node has founded
        self._verified_fence: tuple[FenceRecord | None, int] | None = None  # last seen in the cluster's storage
        self.view = StorageVerificationState(token_path=record_store.token_path)
        self._rolled_back = trio.Event()  # set during a rollback, then replaced
        self._recent_writes = _RecentStorageWrites()
        self._recorded_peers: frozenset[tuple[str, int]] = frozenset()  # joined at the last identity write
        self._wakeup = WakeupEvent()
        self._identity_lock = trio.Lock()  # held to read or write the identity record

    # --- for the layers above

    @property
    def storage_id(self) -> str:
        """The ID of this node's storage, or an empty string while it is unknown."""
        return self.view.identity.id if self.view.identity and not self._unverified_reason else ""

    @property
    def watermark(self) -> StorageWatermark | None:
        """The watermark that the last leader has published for the cluster's storage."""
        value = self._shared_map.local_map.get(_WATERMARK_KEY)
        with suppress(ValueError):
            return None if value is None else watermark_from_json(json.loads(value))
        return None

    async def read_storage_id_at_startup(self) -> str:
        """Return the storage ID before this node joins, or an empty string if the ID can't be read quickly."""
        with trio.move_on_after(_STARTUP_READ_TIMEOUT_SECONDS), suppress(Unavailable, ValueError):
            identity, _ = await self._record_store.read_identity()
            return identity.id if identity else ""
        return ""

    def get_data_format(self) -> int:
        """Return the format to write: the newest that storage is known to use, if this program can read it.

        While the format is unknown or `awaits_conversion`, this is the oldest format in which services run.
        """
        return min(self._max_readable_format, max(self.get_known_format(), OLDEST_USABLE_FORMAT))

    def get_known_format(self) -> int:
        """Return the newest format that storage is known to use, even if that format needs a conversion."""
        stored_identity = None if self.error else self.view.identity
        if stored_identity is not None and stored_identity.format >= self._max_readable_format:
            return stored_identity.format  # the usual case, in which the watermark need not be parsed
        watermark = self.watermark
        identities = (stored_identity, watermark.identity if watermark else None)
        return max([self._founded_format, *(identity.format for identity in identities if identity is not None)])

    @property
    def awaits_conversion(self) -> bool:
        """Whether the cluster's storage is known to be too old for the services. Unused storage has no format."""
        if self.error is not None or not needs_conversion(self.get_known_format()):
            return False
        return self._has_stored_records or self.watermark is not None

    def list_older_nodes(self) -> list[str]:
        """Return the names of the running nodes that can't read this node's newest format."""
        peers = self._member_registry.iter_election_peers(self._max_readable_format)
        return sorted(peer.name for peer in peers if peer.outdated and peer.is_present)

    async def finish_conversion(self) -> None:
        """As the leader, record that converted storage has the newest format. Raises Unavailable."""
        await self._verify_storage()
        if self.error is not None:
            raise self.error
        async with self._identity_lock:
            if not await self._write_identity(min_format=self._max_readable_format):
                raise StorageUnavailable("another node has changed the storage identity at the same time")
            await self._update_identity_and_watermark()

    def list_hosts_blocking_new_format(self) -> list[str]:
        """Return the absent members of embedded storage, if all other nodes can read a newer format.

        Such a member may come back with any release, however long it has been gone.
        """
        if self.view.identity is None or self._compute_common_readable_format() <= self.get_data_format():
            return []
        records = map(self._member_registry.get_node_record, self.list_recent_nodes())
        recent_hosts = {record.storage_host for record in records if record is not None}
        return sorted(set(self._settings.get_storage_hosts() or ()) - recent_hosts)

    async def require_usable(self) -> None:
        """Wait for the first check of storage, and briefly for its conversion.

        Raises WrongStorage or StorageUnavailable unless storage is the cluster's, in a format that services can use.
        """
        await self._first_check_finished.wait()
        if self.awaits_conversion:
            with raise_on_timeout(_CONVERSION_TIMEOUT_SECONDS, StorageUnavailable(AWAITING_CONVERSION)):
                while self.awaits_conversion:  # noqa: ASYNC110 both storage and gossip can end this state
                    await trio.sleep(_CONVERSION_POLL_SECONDS)
        if self.error is not None:
            raise self.error
        if self._unverified_reason:
            raise StorageUnavailable(self._unverified_reason)

    def record_write(self, key: str, is_still_stored: Callable[[], Awaitable[bool]]) -> None:
        """Record a write by the leader. `is_still_stored` checks whether storage still has the written value."""
        if self._is_leader():
            self._recent_writes.track_change(key, lambda: self._run_with_timeout(is_still_stored))
            self._wakeup.notify()

    async def wait_for_rollback(self) -> None:
        """Wait until storage has been rolled back, and lacks writes of the cluster."""
        await self._rolled_back.wait()

    async def is_rolled_back(self) -> bool:
        """As the leader, check now whether storage has been rolled back. Raises StorageUnavailable."""
        await self._verify_storage()
        return self._rolled_back.is_set()

    def acknowledge_rollback(self) -> None:
        """As the leader, continue from the older state, after the cluster has been reconciled with it."""
        if self._rolled_back.is_set():
            self._set_view(self.view.after_rollback_acknowledged(self.watermark))
            self._recent_writes.clear_tracked_changes()
            self._wakeup.notify()

    async def adopt_storage(self) -> None:
        """Let this node lead with its storage, although that storage is not the cluster's.

        Raises Conflict if there is a leader, and NoQuorum if there may be one.
        """
        await self._verify_storage()
        if self.error is None:
            raise Conflict(
                f"no change is needed: the storage of this node, {self._record_store.location}, is already the "
                "cluster's storage"
            )
        while self._is_leader():  # noqa: ASYNC110 ends at the next read of the fence record
            await trio.sleep(0.1)
        with trio.move_on_after(self._lease_config.storage_timeout):
            while self._quorum.get_leader_name() is None:  # noqa: ASYNC110 a leader's renewal may take a while to arrive
                await trio.sleep(0.1)
        leader = self._quorum.get_leader_name()
        if leader is not None:
            raise Conflict(
                f"'{leader}' still leads the cluster and uses a different storage than this node: first stop all "
                f"nodes that use the same storage as '{leader}'"
            )
        quorum_error = self._quorum.find_quorum_error(MemberStatus.LEFT)
        if quorum_error is not None and not self._settings.force_new_cluster:
            raise quorum_error  # there may be a leader that this node does not know
        watermark = self.watermark
        _log.warning(
            "an administrator switched the cluster to the storage that is configured on this node; no action is needed",
            storage=self._record_store.location,
            instead_of=watermark.place if watermark else "",
        )
        self._set_view(self.view.after_storage_adopted(watermark))
        await self._verify_storage()

    # --- the fence record

    async def read(self) -> tuple[FenceRecord | None, int]:
        """Return the fence record and its version, once this node has joined. Raises WrongStorage."""
        fence_and_version = await self._read_fence()
        if not self._ready.is_set():
            await self._ready.wait()
            fence_and_version = await self._read_fence()
        if fence_and_version != self._verified_fence or not self._is_leader():
            await self._verify_storage()
        if self.error is not None:
            raise self.error
        if not self._is_leader():
            await self._get_gossip_keys().prepare_for_election()
        self._verified_fence = fence_and_version
        return fence_and_version

    async def confirm_unchanged(self, fence: FenceRecord, version: int) -> bool:
        """Return True if a read in a quiet period finds exactly this record and version. Raises Unavailable."""
        if self.error is not None:
            return False
        is_unchanged = await self._run_with_timeout(
            lambda: self._record_store.confirm_unchanged(fence, version), self._lease_config.fence_write_timeout
        )
        if is_unchanged:
            self._wakeup.notify()  # only the identity record reveals the restore of a snapshot from this quiet period
        return is_unchanged

    async def write(self, fence: FenceRecord, expected: int) -> FenceWriteOutcome:
        """Replace the fence record if its version is `expected`, and this storage is the cluster's.

        A new cluster's storage gets its identity record before there is a leader, because storage with only a fence
        record counts as that of the first release.
        """
        if self.error is not None:
            return FenceWriteOutcome.STALE  # the resulting read raises the error
        outcome = await self._run_with_timeout(
            lambda: self._record_store.write(fence, expected), self._lease_config.fence_write_timeout
        )
        if outcome is FenceWriteOutcome.OK:
            self._verified_fence = fence, expected + 1
            if expected == 0 and self.watermark is None and self.view.identity is None:
                self._founded_format = self._max_readable_format
                async with self._identity_lock:
                    with suppress(Unavailable):
                        await self._write_identity()
                self._wakeup.notify()  # `run` publishes the watermark, or retries
        return outcome

    async def _read_fence(self) -> tuple[FenceRecord | None, int]:
        try:
            fence, version = await self._run_with_timeout(self._record_store.read)
        finally:
            self.fence_read_attempted = True
        self.voters = fence.voters if fence is not None else ()
        return fence, version

    # --- the identity record

    def schedule_identity_write_if_due(self) -> None:
        """As the leader, wake the background loop if the identity record must be written."""
        if self._is_leader() and not self.awaits_conversion and self._is_identity_write_due():
            self._wakeup.notify()

    def _on_watermark_changed(self, _key: str, _value: bytes | None) -> None:
        """Join the cluster of a new watermark, and schedule a check if the watermark could change the result."""
        watermark = self.watermark
        if watermark is not None:
            self._cluster_identity.join_cluster_of_watermark(watermark)
        if (
            not self.view.is_proven_original
            or self.error is not None
            or watermark is None
            or watermark.identity != self.view.identity
        ):
            self._wakeup.notify()

    async def run(self) -> None:
        """Check storage periodically, and as the leader keep the identity record up to date. Never returns."""
        failure_log = DeduplicatingErrorLogger(
            _log,
            "can't verify that this node uses the cluster's storage; retrying. If this persists, check that storage "
            "is available",
        )
        with self._shared_map.watch(_WATERMARK_KEY, self._on_watermark_changed):
            await self._ready.wait()
            watermark = self.watermark
            self._set_view(replace(self.view, position_at_join=watermark.position if watermark else (0, 0)))
            while True:
                try:
                    await self._verify_storage()
                    if self._is_leader():
                        async with self._identity_lock:
                            await self._update_identity_and_watermark()
                    failure_log.log_recovery()
                except Unavailable as error:
                    failure_log.log_failure(error)
                    if self._unverified_reason:
                        self._unverified_reason = str(error)
                self._first_check_finished.set()
                await trio.sleep(_MIN_CHECK_INTERVAL_SECONDS)
                with trio.move_on_after(0 if self._unverified_reason else _IDLE_CHECK_INTERVAL_SECONDS):
                    await self._wakeup.wait()

    def _is_leader(self) -> bool:
        return self._quorum.get_leader_name() == self._settings.name

    async def _update_identity_and_watermark(self) -> None:
        if self.error is not None or self._rolled_back.is_set() or self.awaits_conversion:
            return
        if self._is_identity_write_due() and not await self._write_identity():
            self._wakeup.notify()  # another node has written the record: check again
            return
        watermark = self.view.build_watermark(self._record_store.location).with_previous_storage_id(self.watermark)
        if watermark != self.watermark:
            self._shared_map.write(_WATERMARK_KEY, json.dumps(watermark_to_json(watermark)).encode())
        self._set_view(replace(self.view, accepted_watermark=None))

    async def _write_identity(self, min_format: int = formats.FIRST) -> bool:
        desired = self._compute_desired_identity(min_format)
        joined_peers = self._list_joined_peer_processes()
        change_count = self._recent_writes.total_count
        if (
            await self._run_with_timeout(lambda: self._record_store.write_identity(desired, self.view.version))
            is not FenceWriteOutcome.OK
        ):
            return False
        if self.view.identity != desired:
            _log.info(
                "storage identified: saved the cluster's ID and format version",
                id=desired.id,
                format=desired.format,
                storage=self._record_store.location,
            )
        self._set_view(self.view.after_identity_written(desired))
        self._recorded_peers = joined_peers
        self._recent_writes.mark_recorded(change_count)
        return True

    def _is_identity_write_due(self) -> bool:
        has_changes = (
            self._recent_writes.has_unrecorded_changes or not self._list_joined_peer_processes() <= self._recorded_peers
        )
        return (
            has_changes
            or self.view.accepted_watermark is not None
            or self._compute_desired_identity() != self.view.identity
        )

    def _compute_desired_identity(self, min_format: int = formats.FIRST) -> StorageIdentity:
        watermark = self.watermark
        identity = self.view.identity or (watermark.identity if watermark else None)
        if identity is None or self.view.is_switching_storage:  # accepted storage may be a copy, so it needs a new ID
            identity = StorageIdentity(id=secrets.token_hex(8))
        data_format = max(self.get_data_format(), min_format)
        readable_format = self._compute_common_readable_format()
        if readable_format > data_format and not self._must_keep_format():
            data_format = readable_format
        (superseded,) = self.view.accepted_watermark or (None,)
        if superseded is not None:
            identity = replace(identity, generation=max(identity.generation, superseded.identity.generation + 1))
        return replace(identity, format=data_format, test_copy=self._settings.is_test_copy, overwritten=None)

    def _must_keep_format(self) -> bool:
        """Return True if a backup or a member of embedded storage needs the current format."""
        if self._settings.get_storage_hosts() is None or self.list_hosts_blocking_new_format():
            return True
        return self._settings.is_format_switch_delayed()

    def _compute_common_readable_format(self) -> int:
        """Return the newest storage format that every recent node can read, according to its last report."""
        return min(map(self._member_registry.get_max_readable_format, self.list_recent_nodes()))

    def list_recent_nodes(self) -> set[str]:
        """Return the names of the running nodes, the voters and the recently gone nodes.

        Other gone nodes don't count, because a node that was replaced under a new name never comes back.
        """
        cutoff = trio.current_time() - self._lease_config.forget_after
        peers = [
            peer
            for peer in self._member_registry.iter_election_peers()
            if peer.capable and (peer.is_present or peer.since > cutoff)
        ]
        return {self._settings.name, *self._quorum.voters, *(peer.name for peer in peers)}

    def _list_joined_peer_processes(self) -> frozenset[tuple[str, int]]:
        """Return the name and start counter of each peer that reports that it has joined."""
        joined_peers = set[tuple[str, int]]()
        for peer in self._member_registry.list_live_peers():
            record = self._member_registry.get_node_record(peer.name)
            if record is None or record.joining:
                continue
            entry = self._shared_map.local_map.get_entry(build_node_record_key(peer.name))
            if entry is not None:
                joined_peers.add((peer.name, entry.stamp.term))
        return frozenset(joined_peers)

    async def _verify_storage(self) -> None:
        """Check whether storage is the cluster's, a copy, rolled back or foreign, and update the state."""
        async with self._identity_lock:
            view = await self._compare_storage_with_watermark()
            if view.status in {StorageStatus.COPY, StorageStatus.RESTORED}:
                await trio.sleep(_REREAD_DELAY_SECONDS)
                await self._read_fence()  # after this read, all of the leader's writes are visible
                view = await self._compare_storage_with_watermark()
            if view.is_rolled_back and not self.view.is_rolled_back:
                _log.warning(
                    "storage went back to an older state, probably through a snapshot restore. Check the alerts on "
                    "the Overview page for affected certificates",
                    storage=self._record_store.location,
                )
            self._set_view(view)
            self._update_and_log_storage_error()
            self._unverified_reason = ""
            self._cluster_identity.set_storage_id_if_unknown(self.storage_id)
            self._on_checked()

    async def _compare_storage_with_watermark(self) -> StorageVerificationState:
        """Read the identity record, compare it with the watermark, and return the resulting view."""
        fence = None
        try:
            identity, version = await self._run_with_timeout(self._record_store.read_identity)
        except StorageDenied:  # the policy names each record; fall back to the fence record
            identity = None
            version = 0
        except ValueError as error:
            remedy = (
                "delete .acme-manager/identity below certificate_prefix with `vault kv delete`; the leader recreates it"
            )
            raise StorageUnavailable(f"the storage identity record is damaged ({error}); {remedy}") from error
        if identity is None:
            fence, _ = await self._read_fence()
        if version != self.view.version:  # another leader may have overwritten this node's changes
            self._recent_writes.clear_tracked_changes()
        self.view = replace(self.view, identity=identity, version=version)
        self._has_stored_records = identity is not None or fence is not None
        published_state = self.watermark, self._quorum.fence
        view = self.view.after_watermark_check(*published_state, fence, is_leader=self._is_leader())
        if view.status is StorageStatus.SAME and self.view.is_proven_original and self._is_leader():
            writes_lost = not await self._recent_writes.are_still_stored()
            view = self.view.after_watermark_check(
                *published_state, fence, is_leader=self._is_leader(), writes_lost=writes_lost
            )
        would_start_empty = identity is None and fence is None and view.status is StorageStatus.SAME
        self._loss_reason = await self._find_loss_reason() if would_start_empty else ""
        return view

    async def _find_loss_reason(self) -> str:
        """Return why empty storage must have lost its data, although no running node remembers the data."""
        explain = self._record_store.explain_why_not_to_start_empty
        reason = await explain() if explain is not None else ""
        reason = reason or self._get_gossip_keys().explain_why_not_to_start_empty()
        if not reason:
            return ""
        fence, _ = await self._read_fence()  # another node may have just started the cluster, and recorded that
        return reason if fence is None else ""

    def _set_view(self, view: StorageVerificationState) -> None:
        """Replace the view, and wake the tasks that wait for a rollback."""
        if view.is_rolled_back:
            self._rolled_back.set()
        elif self._rolled_back.is_set():
            self._rolled_back = trio.Event()
        self.view = view

    def _update_and_log_storage_error(self) -> None:
        """Set `error`, and log it when it changes. The error is public on `/ready`, so only the log has addresses."""
        watermark = self.watermark
        mismatch = explain_test_copy_mismatch(
            is_node_test_copy=self._settings.is_test_copy,
            is_storage_test_copy=self.view.identity is not None and self.view.identity.test_copy,
        )
        reason = self.view.explain_why_unusable(watermark, self._max_readable_format) or mismatch or self._loss_reason
        if reason and reason != str(self.error):
            _log.error(
                "this node can't become leader or write to storage until its storage problem is fixed. See the error "
                "field for the cause and the fix",
                error=reason,
                storage=self._record_store.location,
                storage_of_cluster=watermark.place if watermark else "",
                alerted_as="wrong storage",
            )
        elif self.error is not None and not reason:
            _log.info("this node can lead the cluster again", storage=self._record_store.location)
        self.error = WrongStorage(reason) if reason else None

    async def _run_with_timeout(self, operation: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        seconds = timeout or self._lease_config.storage_timeout
        with raise_on_timeout(seconds, StorageUnavailable(f"storage did not answer within {seconds:g} s")):
            return await operation()
