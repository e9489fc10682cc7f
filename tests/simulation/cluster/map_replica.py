"""A node's copy of the shared map, which checks that deleted or replaced entries never reappear."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from acme_manager.server.ring.shared_map.entries import SharedMapEntry
from acme_manager.server.ring.shared_map.store import ReplicatedMap
from acme_manager.server.ring.shared_map.sync import DeltaSyncInitiator, SyncReply, SyncRequest, answer_sync_request
from tests.simulation.cluster.external_systems import Storage
from tests.simulation.cluster.harness import Broken

_DELETED = 0.5  # what comes after version n, and before version n + 1


@attrs.define(eq=False)
class Copy:
    """The values are versions of secrets, as text. It lives as long as its node's process."""

    storage: Storage
    map: ReplicatedMap = attrs.field(factory=ReplicatedMap)
    reconciled: int = 0  # the term in which this node has compared the map with storage
    _last_visible_at: dict[str, float] = attrs.field(factory=dict)
    _seen_versions: dict[str, int] = attrs.field(factory=dict)  # versions that this node has read or written itself
    _syncs: dict[object, DeltaSyncInitiator] = attrs.field(factory=dict)

    def knows(self, key: str, version: int, *, deleted: bool) -> bool:
        """Return True if the map already reflects this stored record."""
        if self._seen_versions.get(key, 0) > version:
            return True
        self._seen_versions[key] = version
        value = self.map.get(key)
        return value is None if deleted else value is not None and int(value) >= version

    def write(self, term: int, key: str, version: int, *, deleted: bool, now: float) -> SharedMapEntry:
        """The leader's change. Raises NotLeader when a later leader has written already."""
        self._seen_versions[key] = max(version, self._seen_versions.get(key, 0))
        stamp = self.map.next_leader_stamp(term)
        entry = self.map.put(key, None if deleted else str(version).encode(), stamp, now)
        self._changed([entry])
        return entry

    def merge(self, entries: Iterable[SharedMapEntry], now: float) -> None:
        self._changed(self.map.merge_entries(entries, now))

    def expire(self, now: float, term: int | None) -> None:
        self.map.purge_expired_tombstones(now, is_reconciled_leader=term is not None and self.reconciled == term)

    def visible_versions(self) -> dict[str, int]:
        return {key: int(value) for key, value in self.map.items()}

    # --- delta sync: a conversation that may break off anywhere

    def start_sync(self) -> tuple[object, SyncRequest]:
        """Return the identity of the first request, and the request. A connection delivers each reply once."""
        sync = DeltaSyncInitiator()
        return self._register_request(sync, sync.start(self.map))

    def continue_sync(self, request_id: object, reply: SyncReply, now: float) -> tuple[object, SyncRequest] | None:
        sync = self._syncs.pop(request_id, None)
        if sync is None:
            return None
        request, changes = sync.handle_reply(self.map, reply, now)
        self._changed(changes)
        return None if request is None else self._register_request(sync, request)

    def _register_request(self, sync: DeltaSyncInitiator, request: SyncRequest) -> tuple[object, SyncRequest]:
        request_id = object()  # unique across restarts: a reply to an earlier process never arrives on a new connection
        self._syncs = {request_id: sync}
        return request_id, request

    def answer_sync(self, request: SyncRequest, now: float) -> SyncReply:
        reply, changes = answer_sync_request(self.map, request, now)
        self._changed(changes)
        return reply

    # --- what must hold

    def _changed(self, entries: Iterable[SharedMapEntry]) -> None:
        for entry in entries:
            last_visible = self._last_visible_at.get(entry.key, 0.0)
            if entry.value is None:
                self._last_visible_at[entry.key] = int(last_visible) + _DELETED
                continue
            version = int(entry.value)
            if version < last_visible and not self._is_true(entry.key, version):
                raise Broken(f"6: version {version} of {entry.key} is back, after {last_visible:g} (.5: deleted)")
            self._last_visible_at[entry.key] = version

    def _is_true(self, key: str, version: int) -> bool:
        """Return True if storage has the entry.

        A node that was away too long drops entries that only it had, and resyncs.
        """
        newest, record = self.storage.data.get(key, (0, None))
        return newest == version and record is not None and not getattr(record, "deleted", True)
