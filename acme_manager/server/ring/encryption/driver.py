"""Gives the transport its keys, and keeps the generated key the same in storage and on all nodes.

The key travels only through storage. A node starts with its own copy, and follows storage only after the storage guard
has accepted that storage. So a node with the wrong storage still reaches its cluster, and learns of the mistake there.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress

import structlog
import trio

from acme_manager.common.config.model import GENERATED
from acme_manager.common.errors import StorageDenied, StorageLoginRefused, StorageUnavailable, Unavailable, WrongStorage
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.util.concurrency import WakeupEvent, raise_on_timeout
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from acme_manager.server.ring.encryption.keys import (
    DISCARDED_KEY,
    GeneratedKey,
    KeyStep,
    build_keyring,
    choose_generated_key,
)
from acme_manager.server.ring.encryption.local_copy import LocalKeyCopy
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.member_registry import MemberRegistry
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.storage_guard.driver import StorageGuardDriver
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, StorageStatus, StorageVerificationState
from acme_manager.server.ring.transport import GossipMessageTransport
from acme_manager.server.storage_upgrade.versions import needs_conversion

_log = structlog.get_logger(__name__)

_BUSY_INTERVAL_SECONDS = 1.0  # while the key is unknown or being introduced, and after a failure
_IDLE_INTERVAL_SECONDS = 60.0  # only to repair the record and the copy


class GossipKeyDriver:
    """Applies `common.ring_keys` to the transport, and maintains the generated key. `run` must be running.

    `on_step_changed` must publish `step` in this node's record. `on_new_key` is called when this node may have become
    able to read other nodes.
    """

    def __init__(
        self,
        settings: RingSettings,
        record_store: FenceRecordStore,
        *,
        transport: GossipMessageTransport,
        guard: StorageGuardDriver,
        member_registry: MemberRegistry,
        is_leader: Callable[[], bool],
        on_step_changed: Callable[[], None],
        on_new_key: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._record_store = record_store
        self._transport = transport
        self._guard = guard
        self._member_registry = member_registry
        self._is_leader = is_leader
        self._on_step_changed = on_step_changed
        self._on_new_key = on_new_key
        self._ring_keys = settings.ring_keys
        self._copy = LocalKeyCopy(settings.data_folder)
        self._generated = self._copy.read() if self._uses_generated_key else None
        self._has_started_with_copy = self._generated is not None
        self._is_verified = False  # the key has been compared with storage that the guard has accepted
        self._stored_version = 0  # of the record at the last such comparison
        self._may_have_unused_key = True  # in storage
        self._lock = trio.Lock()  # held to read or write the record
        self._wakeup = WakeupEvent()
        if not self._may_have_missed_steps:
            self._apply_keys()

    @property
    def step(self) -> KeyStep:
        """How far this node uses the generated key."""
        if not self._uses_generated_key:
            return KeyStep.UNUSED
        return self._generated.step if self._generated is not None else KeyStep.AWAITED

    @property
    def _uses_generated_key(self) -> bool:
        return GENERATED in self._ring_keys

    @property
    def _may_have_missed_steps(self) -> bool:
        return self._generated is not None and self._generated.step is not KeyStep.REQUIRED

    def set_ring_keys(self, ring_keys: Sequence[str]) -> None:
        """Use these entries of `common.ring_keys`. Add a key on all nodes before making it the first key on any."""
        if tuple(ring_keys) == self._ring_keys:
            return
        self._ring_keys = tuple(ring_keys)
        if not self._uses_generated_key:
            self._is_verified = False
            self._may_have_unused_key = True
        self._use_generated_key(self._generated)
        self._wakeup.notify()

    def schedule_update_if_due(self) -> None:
        """As the leader, wake the background loop if the generated key must be discarded."""
        if self._is_discard_due():
            self._wakeup.notify()

    async def prepare_for_election(self) -> None:
        """Compare the key with storage once, after the guard has accepted storage. Raises Unavailable.

        A new cluster thus stores its key before its fence record, and is never taken for a cluster of an older release.
        """
        if self._uses_generated_key and not self._is_verified:
            await self._sync_with_verified_storage()

    def explain_why_not_to_start_empty(self) -> str:
        """Return why this node must not found a cluster, or an empty string.

        A node that has its key from the wrong storage can't join its cluster, and so can't learn of the mistake there.
        """
        if self._ring_keys[0] != GENERATED or self._has_started_with_copy or not self._transport.unreadable_peers:
            return ""
        return (
            "the storage of this node is empty, but a node that it should join is running with another gossip key; "
            "check that all nodes have the same storage settings and the same common.ring_keys"
        )

    async def run(self) -> None:
        """Load the generated key, and keep the key, its record and its copy up to date. Never returns."""
        failure_log = DeduplicatingErrorLogger(
            _log,
            "can't load or store the cluster's gossip key; retrying. If this persists, check that storage is available",
        )
        if self._may_have_missed_steps:
            with suppress(Unavailable):
                await self._catch_up_with_storage()
            self._apply_keys()
        while True:
            is_idle = False
            try:
                await self._update()
            except (WrongStorage, ValueError):
                pass  # the guard and the election report unusable storage and damaged records
            except Unavailable as error:
                failure_log.log_failure(error)
            else:
                failure_log.log_recovery()
                is_idle = self.step in {KeyStep.UNUSED, KeyStep.REQUIRED}
            with trio.move_on_after(_IDLE_INTERVAL_SECONDS if is_idle else _BUSY_INTERVAL_SECONDS):
                await self._wakeup.wait()

    async def _update(self) -> None:
        if not self._uses_generated_key:
            await self._copy.update(None)
            if self._is_discard_due():
                await self._discard_stored_key()
            return
        if self._generated is None:
            await self._load_first_key()
        await self._guard.require_usable()
        await self._sync_with_verified_storage()

    # --- before the guard has accepted storage

    async def _catch_up_with_storage(self) -> None:
        """Take the steps that the cluster has taken while this node was down."""
        async with self._lock:
            with self._storage_timeout():
                stored, _ = await self._record_store.read_gossip_key()
            local = self._generated
            if local is not None and stored is not None and local.key in {"", stored.key} and stored.step > local.step:
                self._use_generated_key(stored)

    async def _load_first_key(self) -> None:
        """Read or create the key, without which this node can't join. Raises WrongStorage instead of writing there."""
        async with self._lock:
            if self._generated is None:
                with self._storage_timeout():
                    generated, _ = await self._read_or_create_key(is_verified=False)
                self._use_generated_key(generated)

    async def _require_writable(self, identity: StorageIdentity | None, *, is_empty: bool) -> None:
        """Raise WrongStorage if storage is being restored, has a newer format, or has lost its data."""
        view = StorageVerificationState(identity=identity)
        reason = view.explain_why_unusable(None, self._settings.max_readable_format)
        if is_empty and self._record_store.explain_why_not_to_start_empty is not None:
            reason = await self._record_store.explain_why_not_to_start_empty()
        if reason:
            raise WrongStorage(reason)

    # --- the record in storage

    async def _sync_with_verified_storage(self) -> None:
        """Make this node's key and the record equal. As the leader, take the next step if all nodes are ready."""
        async with self._lock:
            with self._storage_timeout():
                generated, version = await self._read_or_create_key(is_verified=True)
                is_switching = generated.step in {KeyStep.ACCEPTED, KeyStep.SENT}
                if is_switching and self._is_leader() and self._collect_steps_of_nodes() == {generated.step}:
                    advanced = generated.at_next_step()
                    if await self._record_store.write_gossip_key(advanced, version) is FenceWriteOutcome.OK:
                        generated = advanced
                        version += 1
            await self._copy.update(generated)
            self._stored_version = version
            self._is_verified = self._uses_generated_key  # the configuration may have changed meanwhile
            self._use_generated_key(generated)

    async def _read_or_create_key(self, *, is_verified: bool) -> tuple[GeneratedKey, int]:
        """Return the cluster's key and the version of its record, which is written if needed. Raises Unavailable."""
        local = self._generated
        with suppress(StorageDenied):
            stored, version = await self._record_store.read_gossip_key()
            if stored is not None and stored.key and local in {None, stored}:
                return stored, version
        while True:
            # The key is read last, because a new cluster writes it first.
            identity = await self._read_identity()
            is_empty = identity is None and (await self._record_store.read())[0] is None
            data_format = max(self._guard.get_known_format(), identity.format if identity else formats.FIRST)
            awaits_conversion = not is_empty and needs_conversion(data_format)
            try:
                stored, version = await self._record_store.read_gossip_key()
            except StorageDenied:
                if not awaits_conversion:
                    raise
                stored = None  # a policy that names each record must not stop an upgrade
                version = 0
            generated = choose_generated_key(
                local,
                None if self._supersedes(stored, version) else stored,
                awaits_conversion=awaits_conversion and not (self._is_verified and self.step > KeyStep.AWAITED),
                continues_plaintext=not is_empty and self._transport.sends_plaintext,
            )
            if generated == stored or not generated.key:
                return generated, version
            if not is_verified:
                await self._require_writable(identity, is_empty=is_empty)
            if await self._record_store.write_gossip_key(generated, version) is FenceWriteOutcome.OK:
                return generated, version + 1

    def _supersedes(self, stored: GeneratedKey | None, version: int) -> bool:
        """Return True if the running cluster keeps its key, although restored or adopted storage has another key."""
        local = self._generated
        if local is None or stored is None or local.key in {"", stored.key}:
            return False
        return version < self._stored_version or self._guard.view.status is StorageStatus.ACCEPTED

    async def _read_identity(self) -> StorageIdentity | None:
        """Return the identity record, or None if it is missing or the policy hides it. Raises Unavailable."""
        try:
            identity, _ = await self._record_store.read_identity()
        except StorageLoginRefused:
            raise
        except StorageDenied:
            return None
        return identity

    def _is_discard_due(self) -> bool:
        """Return True if this node leads a cluster that has configured keys, and may still store a generated key."""
        if self._uses_generated_key or not self._is_leader() or self._collect_steps_of_nodes() != {KeyStep.UNUSED}:
            self._may_have_unused_key = True
            return False
        return self._may_have_unused_key and not self._guard.awaits_conversion

    async def _discard_stored_key(self) -> None:
        """Overwrite the generated key, which may have leaked, so that the cluster never returns to that key."""
        async with self._lock:
            self._may_have_unused_key = False
            try:
                with self._storage_timeout():
                    stored, version = await self._record_store.read_gossip_key()
                    if stored is None or not stored.key:
                        return
                    if await self._record_store.write_gossip_key(DISCARDED_KEY, version) is not FenceWriteOutcome.OK:
                        raise StorageUnavailable("another node has changed the gossip key at the same time")
            except Unavailable:
                self._may_have_unused_key = True
                raise
        _log.info("generated gossip key discarded, because no node uses it")

    def _collect_steps_of_nodes(self) -> set[int | None]:
        """Return the steps that the running and the recently gone nodes have reported; None stands for no report."""
        records = map(self._member_registry.get_node_record, self._guard.list_recent_nodes())
        return {record.gossip_key_step if record is not None else None for record in records}

    def _storage_timeout(self) -> AbstractContextManager[object]:
        seconds = self._settings.lease.storage_timeout
        return raise_on_timeout(seconds, StorageUnavailable(f"storage did not answer within {seconds:g} s"))

    # --- the transport

    def _use_generated_key(self, generated: GeneratedKey | None) -> None:
        previous = self._generated
        self._generated = generated if self._uses_generated_key else None
        self._apply_keys()
        self._on_step_changed()
        if self._generated == previous:
            return
        self._on_new_key()
        if self.step is KeyStep.REQUIRED and not self._transport.accepts_plaintext:
            _log.info("gossip is encrypted with the cluster's generated key")
        elif self.step is KeyStep.AWAITED:
            _log.info("gossip will be encrypted when the leader has converted storage")

    def _apply_keys(self) -> None:
        keyring = build_keyring(self._ring_keys, self._generated)
        if keyring is not None:
            self._transport.set_keyring(keyring)
