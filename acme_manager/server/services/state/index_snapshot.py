"""The index snapshot: a stored copy of the shared map's certificates, so that a cold start need not read every secret.

A snapshot consists of layers, the newest last. The first has all entries, and each later layer has the changes since
its predecessor. The `head` record lists the layers. Later changes are in the dirty log, and are read from their
secrets.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.errors import AcmeManagerError, StaleVersion, StorageDenied
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently, run_in_thread_if
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.server.ring.storage_guard.identity import identity_from_json
from acme_manager.server.services.state.dirty_log import DirtyLog, filter_records_up_to_term, make_unique_record_name
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)
_MAX_CONCURRENT_REQUESTS = 4


DELETED_MARKER = b""
OMITTED_MARKER = b"-"
"""Placeholders for an entry that no longer exists, and for an entry that is left out of the snapshot."""
_LAYOUT_VERSION = 1
_MAX_INLINE_UNPACK_CHARS = 64 * 1024  # a larger part takes over a millisecond, so a thread unpacks it

_decoder = msgspec.msgpack.Decoder(dict[str, bytes])


class SnapshotLayer(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one layer of the snapshot: its ID, and its numbers of parts and entries."""

    id: str
    parts: int
    entries: int


class SnapshotHead(msgspec.Struct, frozen=True, kw_only=True):
    """The record that lists a snapshot's layers, and the identity of the storage that the snapshot describes."""

    owner: str = RECORD_OWNER
    layout: int = _LAYOUT_VERSION
    storage: str
    layers: tuple[SnapshotLayer, ...]


@attrs.frozen(kw_only=True)
class StorageContent:
    """The certificates in storage: shared map entries by key, and the paths of secrets that must still be read.

    If read from a snapshot, also its layers, the keys in all layers but the first, and the keys in the dirty log.
    """

    entries: Mapping[str, bytes] = attrs.field(factory=dict)
    unread_paths: Collection[str]
    layers: Sequence[SnapshotLayer] = ()
    keys_by_layer: Mapping[str, Collection[str]] = attrs.field(factory=dict)  # by the layer's ID
    dirty_keys: Collection[str] = ()


SNAPSHOT_INTERVAL_SECONDS = 60.0  # a run with few changes does nothing
# With these limits, a part fits into a secret even if nothing can be compressed.
_MAX_PART_BYTES = 256 * 1024
_MAX_ENTRY_BYTES = 64 * 1024
_EMPTY_HEAD = {"owner": RECORD_OWNER, "layers": []}
_MIN_LAYER_SIZE_RATIO = 4  # of a layer to the newer layers
# A few changes are quick to read from their secrets. Many are written even while orders are in progress.
_MIN_CHANGES_WHEN_IDLE = 200
_MIN_CHANGES_WHEN_BUSY = 1000
_MAX_INLINE_PACK_ENTRIES = 50  # more take over a millisecond, so a thread packs them


@attrs.define(kw_only=True, eq=False, repr=False)
class IndexSnapshot:
    """Reads the index snapshot on any node, and writes it on the leader. All methods raise the errors of Storage.

    A new layer absorbs the layers that are less than four times its size, so layers are few and small changes are
    cheap. The head is written after its layers, with check-and-set, and obsolete layers are removed last. A leader that
    stops between any two steps therefore leaves a complete snapshot.
    """

    storage: Storage
    prefix: str
    state: ClusterState
    cluster: Cluster
    has_active_jobs: Callable[[], bool]
    dirty_log: DirtyLog
    _layers: Sequence[SnapshotLayer] = attrs.field(default=(), init=False)
    _keys_by_layer: dict[str, Collection[str]] = attrs.field(factory=dict, init=False)  # by ID, without the first
    _denied: bool = attrs.field(default=False, init=False)  # whether a policy denies access to the snapshot
    _version: int = attrs.field(default=0, init=False)  # of the head
    _changed: set[str] = attrs.field(factory=set, init=False)  # keys that may differ from the snapshot
    _head_lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    async def list_all_secrets(self) -> StorageContent:
        """Return the paths of all secrets, without using the snapshot."""
        prefix = self.prefix
        return StorageContent(
            unread_paths=await self.storage.list(prefix, skip=keys.build_internal_records_prefix(prefix))
        )

    async def read(self) -> StorageContent | None:
        """Return the snapshot's content and the paths to read in addition, or None without a trustworthy snapshot."""
        while True:
            try:
                head = await self.storage.get_consistent(self.head_path)  # from here on, nothing older is read
            except StorageDenied:
                return None  # a policy that names each record
            if head.value is None or not head.value.get("layers"):
                return None
            content = None
            rejection_reason = ""
            try:
                content = await self._read_layers(head.value)
            except ValueError as error:
                rejection_reason = str(error)
            if (await self.storage.get(self.head_path)).version == head.version:
                break
            # A leader has just replaced the head and removed obsolete layers, so read again.
        if rejection_reason:
            _log.warning(
                "index snapshot not used (a cache of the certificate list). Every certificate is read from storage "
                "instead, so this start takes longer. No action is needed unless this recurs",
                reason=rejection_reason,
            )
        return content

    async def _read_layers(self, head_record: Mapping[str, Any]) -> StorageContent:
        """Return the content of the snapshot with this head. Raises ValueError if it can't be trusted."""
        if head_record.get("layout") != _LAYOUT_VERSION:
            raise ValueError("the snapshot was written by another release")
        head = msgspec.convert(head_record, SnapshotHead)
        if head.storage != await self.read_storage_identity():
            raise ValueError("the snapshot belongs to different storage")
        dirty_keys = {
            path.removeprefix(self.certificate_path(""))
            for paths in await self.dirty_log.read_logged_paths()
            for path in paths
        }
        texts = dict[str, bytes]()
        keys_by_layer = dict[str, Collection[str]]()
        for layer in head.layers:
            parts = await map_concurrently(
                partial(self._read_part, layer.id), range(layer.parts), max_concurrency=_MAX_CONCURRENT_REQUESTS
            )
            for part in parts:
                texts.update(part)
            if layer is not head.layers[0]:
                keys_by_layer[layer.id] = [key for part in parts for key in part]
        unread = dirty_keys | {key for key, text in texts.items() if text == OMITTED_MARKER}
        for key in [*unread, *(key for key, text in texts.items() if text == DELETED_MARKER)]:
            texts.pop(key, None)
        paths = [self.certificate_path(key) for key in unread]
        return StorageContent(
            entries=texts, unread_paths=paths, layers=head.layers, keys_by_layer=keys_by_layer, dirty_keys=dirty_keys
        )

    async def read_storage_identity(self) -> str:
        """Return the identity of storage; empty if storage has none."""
        record = (await self.storage.get(keys.IDENTITY.build_path(self.prefix))).value
        identity = None if record is None else identity_from_json(record)
        return identity.id if identity is not None else ""

    async def _read_part(self, layer_id: str, number: int) -> Mapping[str, bytes]:
        record = (await self.storage.get(self.part_path(layer_id, number))).value
        if record is None:
            raise ValueError(f"part {number} of layer {layer_id} is missing")
        text = str(record.get("entries"))
        return await run_in_thread_if(len(text) > _MAX_INLINE_UNPACK_CHARS, _unpack_snapshot_part, text)

    def certificate_path(self, key: str) -> str:
        """Return the path of the certificate with that key."""
        return f"{keys.strip_slashes(self.prefix)}/{key}"

    @property
    def head_path(self) -> str:
        """The path of the head."""
        return keys.INDEX_SNAPSHOT_HEAD.build_path(self.prefix)

    def part_path(self, layer: str, number: int) -> str:
        """Return the path of a part of a layer."""
        return keys.INDEX_SNAPSHOT_PART.build_path(self.prefix, layer, str(number))

    @contextmanager
    def track_changes(self, term: int) -> Iterator[None]:
        """Track changes of the shared map while the block runs, which spans one leadership term of this node."""
        self._changed = set()
        self.dirty_log.term = term
        with self.state.certificates.watch_changes(self._mark_changed):
            yield

    def _mark_changed(self, key: str) -> None:
        self._changed.add(key)

    def mark_unchanged(self, keys: Iterable[str]) -> None:
        """Record that the entries of these certificates match the snapshot."""
        self._changed.difference_update(keys)

    async def begin_term(self) -> None:
        """Claim the snapshot before any secret changes in this term, so that no earlier leader can replace it."""
        await self.dirty_log.reset(enabled=False)
        self._denied = False
        try:
            head = await self.storage.get_consistent(self.head_path)
            if head.version or self.dirty_log.term > 1:
                record = head.value or _EMPTY_HEAD
                await self._claim_head(record, head.version)
        except StorageDenied as error:
            _log.warning(
                "storage denied access to the index snapshot (a cache of the certificate list), so every start reads "
                "all certificates and takes longer; check the Vault policy",
                error=str(error),
            )
            self._denied = True

    async def discard(self) -> None:
        """Discard the snapshot, because it is unreadable or storage was rolled back.

        After a rollback, storage may contain an old snapshot that this leader does not know.
        """
        if self._denied:
            return
        async with self._head_lock:
            head = await self.storage.get_consistent(self.head_path)
            if self.dirty_log.enabled or (head.value or {}).get("layers"):
                await self._claim_head(_EMPTY_HEAD, head.version)

    async def _claim_head(self, record: Mapping[str, Any], version: int) -> None:
        self._version = await self.storage.put(self.head_path, record, expected=version)
        self._layers = ()
        await self.dirty_log.reset(enabled=bool(record.get("layers")))

    async def read_and_resume(self) -> StorageContent | None:
        """Read the snapshot like `read`, and use it as the base for further layers."""
        content = await self.read()
        if content is not None:
            self._layers, self._keys_by_layer = content.layers, dict(content.keys_by_layer)
            self._changed.update(content.dirty_keys)
        return content

    async def update_if_worthwhile(self) -> Mapping[str, int]:
        """Write a new layer if enough has changed, and return statistics for display."""
        changes = max(len(self._changed), self.dirty_log.count) if self._layers else len(self.state.certificates)
        busy = self.has_active_jobs()
        if (
            not self._denied
            and changes >= (_MIN_CHANGES_WHEN_BUSY if busy else _MIN_CHANGES_WHEN_IDLE)
            and (identity := await self.read_storage_identity())
        ):
            async with self._head_lock:
                await self._write_snapshot(identity)
        elif self.dirty_log.enabled:
            for key in self._changed:  # includes changes without a write, such as a manual deletion
                self.dirty_log.log_path_soon(self.certificate_path(key))
        return {
            "certificates": self._layers[0].entries if self._layers else 0,
            "changes since the snapshot": len(self._changed),
        }

    async def _write_snapshot(self, identity: str) -> None:
        if not self.dirty_log.enabled:
            await self.dirty_log.reset(enabled=True)
        obsolete_log_paths = await self.dirty_log.rotate()
        # Every later change is in the new dirty log record.
        changed = self._changed
        self._changed = set()
        layers = list(self._layers)
        merged = set(changed)
        while layers and layers[-1].entries < _MIN_LAYER_SIZE_RATIO * len(merged):
            merged.update(self._keys_by_layer.get(layers.pop().id, ()))
        try:
            if merged or not layers:
                layers.append(await self._write_layer(merged if layers else None))
            head = SnapshotHead(storage=identity, layers=tuple(layers))
            record = msgspec.to_builtins(head)
            self._version = await self.storage.put(self.head_path, record, expected=self._version)
        except StaleVersion:
            _log.warning(
                "the index snapshot (a cache of the certificate list) was overwritten by another process, and will be "
                "written again. If this recurs, check that no other cluster uses the same storage paths"
            )
            self._layers, self._version = (), (await self.storage.get_consistent(self.head_path)).version
            return
        except AcmeManagerError:
            self._changed |= changed
            raise
        self._layers = head.layers
        before = self._keys_by_layer
        self._keys_by_layer = {layer.id: before.get(layer.id, merged) for layer in layers[1:]}
        await self._purge_obsolete_records(obsolete_log_paths)

    async def _write_layer(self, changed: Collection[str] | None) -> SnapshotLayer:
        """Write a layer with the map entries of the changed certificates, or of all if `changed` is None."""
        id = make_unique_record_name(self.dirty_log.term)
        parts = 0
        entries = 0
        for batch in self._split_into_parts(changed):
            text = await run_in_thread_if(len(batch) > _MAX_INLINE_PACK_ENTRIES, pack_snapshot_part, batch)
            await self.storage.put(self.part_path(id, parts), {"owner": RECORD_OWNER, "entries": text}, expected=0)
            parts += 1
            entries += len(batch)
        return SnapshotLayer(id=id, parts=parts, entries=entries)

    def _split_into_parts(self, changed: Collection[str] | None) -> Iterator[dict[str, bytes]]:
        batch = dict[str, bytes]()
        size = 0
        for key in tuple(self.state.certificates.keys()) if changed is None else changed:
            text = self.state.certificates.entries.get_raw(key) or DELETED_MARKER
            if len(text) > _MAX_ENTRY_BYTES or key in self.state.keys_with_pasted_private_key:
                text = OMITTED_MARKER
            if text != DELETED_MARKER or changed is not None:
                batch[key] = text
                size += len(key) + len(text)
            if size > _MAX_PART_BYTES:
                yield batch
                batch = {}
                size = 0
        if batch:
            yield batch

    async def _purge_obsolete_records(self, dirty_log_paths: Collection[str]) -> None:
        """Remove the dirty log records and parts that the new snapshot has made obsolete."""
        needed = {self.part_path(layer.id, number) for layer in self._layers for number in range(layer.parts)}
        parts = await self.storage.list(keys.INDEX_SNAPSHOT_PART.build_path(self.prefix))
        unneeded = filter_records_up_to_term((part for part in parts if part not in needed), self.dirty_log.term)
        await map_concurrently(
            self.storage.purge, [*dirty_log_paths, *unneeded], max_concurrency=_MAX_CONCURRENT_REQUESTS
        )


def pack_snapshot_part(entries: Mapping[str, bytes]) -> str:
    """Encode entries as the compressed Base64 text of a part."""
    return base64.b64encode(zlib.compress(msgspec.msgpack.encode(entries), level=1)).decode()


def _unpack_snapshot_part(text: str) -> dict[str, bytes]:
    """Return the entries of a part. Raises ValueError."""
    try:
        return _decoder.decode(zlib.decompress(base64.b64decode(text, validate=True)))
    except zlib.error as error:
        raise ValueError(f"a part of the snapshot is damaged: {error}") from error
