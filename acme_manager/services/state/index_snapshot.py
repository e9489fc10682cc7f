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

from acme_manager.domain import formats
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.errors import AcmeManagerError, StaleVersion, StorageDenied
from acme_manager.ports.cluster import Cluster
from acme_manager.ports.storage import Storage
from acme_manager.ring.storage_guard.identity import identity_from_json
from acme_manager.services.state.dirty_log import ChangeNotes, new_name, removable
from acme_manager.services.state.state import State
from acme_manager.storage import keys
from acme_manager.util.concurrency import aside, together

_log = structlog.get_logger(__name__)
_AT_ONCE = 4


GONE = b""
LEFT_OUT = b"-"
"""Placeholders for an entry that no longer exists, and for an entry that is left out of the snapshot."""
_LAYOUT = 1
_MUCH = 64 * 1024  # a larger part takes over a millisecond, so a thread unpacks it

_decoder = msgspec.msgpack.Decoder(dict[str, bytes])


class Layer(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one layer of the snapshot: its ID, and its numbers of parts and entries."""

    id: str
    parts: int
    entries: int


class PictureHead(msgspec.Struct, frozen=True, kw_only=True):
    """The record that lists a snapshot's layers, and the identity of the storage that the snapshot describes."""

    owner: str = RECORD_OWNER
    layout: int = _LAYOUT
    storage: str
    layers: tuple[Layer, ...]


@attrs.frozen(kw_only=True)
class StorageContent:
    """The certificates in storage: shared map entries by key, and the paths of secrets that must still be read.

    If read from a snapshot, also its layers, the keys in all layers but the first, and the keys in the dirty log.
    """

    entries: Mapping[str, bytes] = attrs.field(factory=dict)
    unread: Collection[str]
    layers: Sequence[Layer] = ()
    keys_in: Mapping[str, Collection[str]] = attrs.field(factory=dict)  # by the layer's ID
    noted: Collection[str] = ()


SNAPSHOT_INTERVAL_SECONDS = 60.0  # a run with few changes does nothing
# With these limits, a part fits into a secret even if nothing can be compressed.
_PART = 256 * 1024
_LONG = 64 * 1024
_NONE = {"owner": RECORD_OWNER, "layers": []}
_FACTOR = 4  # of a layer to the newer layers
# A few changes are quick to read from their secrets. Many are written even while orders are in progress.
_FEW = 200
_MANY = 1000
_SHORT = 50  # more take over a millisecond, so a thread packs them


@attrs.define(kw_only=True, eq=False, repr=False)
class Picture:
    """Reads the index snapshot on any node, and writes it on the leader. All methods raise the errors of Storage.

    A new layer absorbs the layers that are less than four times its size, so layers are few and small changes are
    cheap. The head is written after its layers, with check-and-set, and obsolete layers are removed last. A leader that
    stops between any two steps therefore leaves a complete snapshot.
    """

    storage: Storage
    prefix: str
    state: State
    cluster: Cluster
    has_active_jobs: Callable[[], bool]
    notes: ChangeNotes
    _layers: Sequence[Layer] = attrs.field(default=(), init=False)
    _keys_in: dict[str, Collection[str]] = attrs.field(factory=dict, init=False)  # by ID, without the first
    _denied: bool = attrs.field(default=False, init=False)  # whether a policy denies access to the snapshot
    _version: int = attrs.field(default=0, init=False)  # of the head
    _changed: set[str] = attrs.field(factory=set, init=False)  # keys that may differ from the snapshot
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    async def everything(self) -> StorageContent:
        """Return the paths of all secrets, without using the snapshot."""
        prefix = self.prefix
        return StorageContent(unread=await self.storage.list(prefix, skip=keys.ours_prefix(prefix)))

    async def read(self) -> StorageContent | None:
        """Return the snapshot's content and the paths to read in addition, or None without a trustworthy snapshot."""
        while True:
            try:
                head = await self.storage.get_current(self.head_path)  # from here on, nothing older is read
            except StorageDenied:
                return None  # a policy that names each record
            if head.value is None or not head.value.get("layers"):
                return None
            content = None
            rejection_reason = ""
            try:
                content = await self._read(head.value)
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

    async def _read(self, record: Mapping[str, Any]) -> StorageContent:
        """Return the content of the snapshot with this head. Raises ValueError if it can't be trusted."""
        if record.get("layout") != _LAYOUT:
            raise ValueError("the snapshot was written by another release")
        head = msgspec.convert(record, PictureHead)
        if head.storage != await self.identity():
            raise ValueError(
                "the snapshot belongs to different storage, or an older release may have been the leader since it "
                "was written"
            )
        dirty_keys = {path.removeprefix(self.path_of("")) for paths in await self.notes.read() for path in paths}
        texts = dict[str, bytes]()
        keys_by_layer = dict[str, Collection[str]]()
        for layer in head.layers:
            parts = await together(partial(self._part, layer.id), range(layer.parts), at_once=_AT_ONCE)
            for part in parts:
                texts.update(part)
            if layer is not head.layers[0]:
                keys_by_layer[layer.id] = [key for part in parts for key in part]
        unread = dirty_keys | {key for key, text in texts.items() if text == LEFT_OUT}
        for key in [*unread, *(key for key, text in texts.items() if text == GONE)]:
            texts.pop(key, None)
        paths = [self.path_of(key) for key in unread]
        return StorageContent(entries=texts, unread=paths, layers=head.layers, keys_in=keys_by_layer, noted=dirty_keys)

    async def identity(self) -> str:
        """Return the identity of storage; empty if older releases can still lead the cluster."""
        record = (await self.storage.get(keys.IDENTITY.at(self.prefix))).value
        identity = None if record is None else identity_from_json(record)
        return identity.id if identity is not None and identity.format >= formats.PICTURE else ""

    async def _part(self, layer: str, number: int) -> Mapping[str, bytes]:
        record = (await self.storage.get(self.part_path(layer, number))).value
        if record is None:
            raise ValueError(f"part {number} of layer {layer} is missing")
        text = str(record.get("entries"))
        return await aside(len(text) > _MUCH, _unpack, text)

    def path_of(self, key: str) -> str:
        """Return the path of the certificate with that key."""
        return f"{keys.clean_prefix(self.prefix)}/{key}"

    @property
    def head_path(self) -> str:
        """The path of the head."""
        return keys.PICTURE_HEAD.at(self.prefix)

    def part_path(self, layer: str, number: int) -> str:
        """Return the path of a part of a layer."""
        return keys.PICTURE_PART.at(self.prefix, layer, str(number))

    @contextmanager
    def following(self, term: int) -> Iterator[None]:
        """Track changes of the shared map while the block runs, which spans one leadership term of this node."""
        self._changed = set()
        self.notes.term = term
        with self.state.certificates.watched_by(self._note):
            yield

    def _note(self, key: str) -> None:
        self._changed.add(key)

    def has(self, keys: Iterable[str]) -> None:
        """Record that the entries of these certificates match the snapshot."""
        self._changed.difference_update(keys)

    async def begin(self) -> None:
        """Claim the snapshot before any secret changes in this term, so that no earlier leader can replace it.

        While older releases may lead, an existing snapshot is discarded, because they keep no dirty log.
        """
        await self.notes.begin(on=False)
        self._denied = False
        is_supported = self.cluster.format() >= formats.PICTURE
        try:
            head = await self.storage.get_current(self.head_path)
            if head.version or (is_supported and self.notes.term > 1):
                record = head.value if is_supported and head.value else _NONE
                await self._claim(record, head.version)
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
        async with self._one_at_a_time:
            head = await self.storage.get_current(self.head_path)
            if self.notes.on or (head.value or {}).get("layers"):
                await self._claim(_NONE, head.version)

    async def _claim(self, record: Mapping[str, Any], version: int) -> None:
        self._version = await self.storage.put(self.head_path, record, expected=version)
        self._layers = ()
        await self.notes.begin(on=bool(record.get("layers")))

    async def resume(self) -> StorageContent | None:
        """Read the snapshot like `read`, and use it as the base for further layers."""
        content = await self.read()
        if content is not None:
            self._layers, self._keys_in = content.layers, dict(content.keys_in)
            self._changed.update(content.noted)
        return content

    async def update(self) -> Mapping[str, int]:
        """Write a new layer if enough has changed, and return statistics for display."""
        changes = max(len(self._changed), self.notes.count) if self._layers else len(self.state.certificates)
        busy = self.has_active_jobs()
        is_supported = not self._denied and self.cluster.format() >= formats.PICTURE
        if is_supported and changes >= (_MANY if busy else _FEW) and (identity := await self.identity()):
            async with self._one_at_a_time:
                await self._write(identity)
        elif self.notes.on:
            for key in self._changed:  # includes changes without a write, such as a manual deletion
                self.notes.expect(self.path_of(key))
        return {
            "certificates": self._layers[0].entries if self._layers else 0,
            "changes since the snapshot": len(self._changed),
        }

    async def _write(self, identity: str) -> None:
        if not self.notes.on:
            await self.notes.begin(on=True)
        obsolete_log_paths = await self.notes.cut()
        # Every later change is in the new dirty log record.
        changed = self._changed
        self._changed = set()
        layers = list(self._layers)
        merged = set(changed)
        while layers and layers[-1].entries < _FACTOR * len(merged):
            merged.update(self._keys_in.get(layers.pop().id, ()))
        try:
            if merged or not layers:
                layers.append(await self._new_layer(merged if layers else None))
            head = PictureHead(storage=identity, layers=tuple(layers))
            record = msgspec.to_builtins(head)
            self._version = await self.storage.put(self.head_path, record, expected=self._version)
        except StaleVersion:
            _log.warning(
                "the index snapshot (a cache of the certificate list) was overwritten by another process, and will be "
                "written again. If this recurs, check that no other cluster uses the same storage paths"
            )
            self._layers, self._version = (), (await self.storage.get_current(self.head_path)).version
            return
        except AcmeManagerError:
            self._changed |= changed
            raise
        self._layers = head.layers
        before = self._keys_in
        self._keys_in = {layer.id: before.get(layer.id, merged) for layer in layers[1:]}
        await self._forget(obsolete_log_paths)

    async def _new_layer(self, changed: Collection[str] | None) -> Layer:
        """Write a layer with the map entries of the changed certificates, or of all if `changed` is None."""
        id = new_name(self.notes.term)
        parts = 0
        entries = 0
        for batch in self._batches(changed):
            text = await aside(len(batch) > _SHORT, pack, batch)
            await self.storage.put(self.part_path(id, parts), {"owner": RECORD_OWNER, "entries": text}, expected=0)
            parts += 1
            entries += len(batch)
        return Layer(id=id, parts=parts, entries=entries)

    def _batches(self, changed: Collection[str] | None) -> Iterator[dict[str, bytes]]:
        batch = dict[str, bytes]()
        size = 0
        for key in tuple(self.state.certificates.keys()) if changed is None else changed:
            text = self.state.certificates.entries.text(key) or GONE
            if len(text) > _LONG or key in self.state.unclean:
                text = LEFT_OUT
            if text != GONE or changed is not None:
                batch[key] = text
                size += len(key) + len(text)
            if size > _PART:
                yield batch
                batch = {}
                size = 0
        if batch:
            yield batch

    async def _forget(self, notes: Collection[str]) -> None:
        """Remove the dirty log records and parts that the new snapshot has made obsolete."""
        needed = {self.part_path(layer.id, number) for layer in self._layers for number in range(layer.parts)}
        parts = await self.storage.list(keys.PICTURE_PART.at(self.prefix))
        unneeded = removable((part for part in parts if part not in needed), self.notes.term)
        await together(self.storage.purge, [*notes, *unneeded], at_once=_AT_ONCE)


def pack(entries: Mapping[str, bytes]) -> str:
    """Encode entries as the compressed Base64 text of a part."""
    return base64.b64encode(zlib.compress(msgspec.msgpack.encode(entries), level=1)).decode()


def _unpack(text: str) -> dict[str, bytes]:
    """Return the entries of a part. Raises ValueError."""
    try:
        return _decoder.decode(zlib.decompress(base64.b64decode(text, validate=True)))
    except zlib.error as error:
        raise ValueError(f"a part of the snapshot is damaged: {error}") from error
