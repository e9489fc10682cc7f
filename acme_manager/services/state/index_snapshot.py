"""A picture of all certificates in the shared map, kept in storage: a first node need not read every secret.

It consists of layers, the newest last: each has what had changed since the one before it, the first has everything.
`head` names them. What has changed since then has been noted, and is read from its secrets.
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


GONE, LEFT_OUT = b"", b"-"
"""In the place of an entry that no longer exists, and of one that is not in the picture."""
_LAYOUT = 1
_MUCH = 64 * 1024  # letters of a part: unpacking more takes a millisecond, and a thread

_decoder = msgspec.msgpack.Decoder(dict[str, bytes])


class Layer(msgspec.Struct, frozen=True, kw_only=True):
    """So many entries of the shared map, by the certificate's key."""

    id: str
    parts: int
    entries: int


class PictureHead(msgspec.Struct, frozen=True, kw_only=True):
    """The record that makes layers a picture of the certificates in the storage with that identity."""

    owner: str = RECORD_OWNER
    layout: int = _LAYOUT
    storage: str
    layers: tuple[Layer, ...]


@attrs.frozen(kw_only=True)
class StorageContent:
    """What storage has: certificates as in the shared map, by key, and the paths of secrets that must be read.

    From a picture, also its layers, the keys in all but the first of them, and the keys that were noted since.
    """

    entries: Mapping[str, bytes] = attrs.field(factory=dict)
    unread: Collection[str]
    layers: Sequence[Layer] = ()
    keys_in: Mapping[str, Collection[str]] = attrs.field(factory=dict)  # by the layer's ID
    noted: Collection[str] = ()


SNAPSHOT_INTERVAL_SECONDS = 60.0  # a run with few changes does nothing
_PART, _LONG = 256 * 1024, 64 * 1024  # bytes of a part and of an entry in it: even if nothing is compressed, it fits
_NONE = {"owner": RECORD_OWNER, "layers": []}  # the head without a picture
_FACTOR = 4  # how much more than the newer ones a layer has at least
_FEW, _MANY = 200, 1000  # changes: a few are read in no time; many are written even if orders are under way
_SHORT = 50  # entries: packing them takes a millisecond, and no thread


@attrs.define(kw_only=True, eq=False, repr=False)
class Picture:
    """The picture in storage: any node reads it, and the leader writes it. Everything raises as Storage does.

    A layer grows out of those that have less than four times as much, so there are few, and a few changes cost little.
    The head is written after the layers that it names, with check-and-set, and what it no longer names is removed after
    that: a leader that ends between any two steps leaves a picture that is whole.
    """

    storage: Storage
    prefix: str
    state: State
    cluster: Cluster
    has_active_jobs: Callable[[], bool]
    notes: ChangeNotes
    _layers: Sequence[Layer] = attrs.field(default=(), init=False)
    _keys_in: dict[str, Collection[str]] = attrs.field(factory=dict, init=False)  # keys in all but the first, by ID
    _denied: bool = attrs.field(default=False, init=False)  # whether a policy keeps this leader from making one
    _version: int = attrs.field(default=0, init=False)  # of the head
    _changed: set[str] = attrs.field(factory=set, init=False)  # keys whose entries may differ from the picture
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)  # who writes the head

    async def everything(self) -> StorageContent:
        """Return the paths of all secrets, without using the picture."""
        prefix = self.prefix
        return StorageContent(unread=await self.storage.list(prefix, skip=keys.ours_prefix(prefix)))

    async def read(self) -> StorageContent | None:
        """Return the picture, and what has to be read besides; None if there is none that can be trusted."""
        while True:
            try:
                head = await self.storage.get_current(self.head_path)  # from here on, nothing older is read
            except StorageDenied:
                return None  # a policy that names each record
            if head.value is None or not head.value.get("layers"):
                return None
            found, trouble = None, ""
            try:
                found = await self._read(head.value)
            except ValueError as error:
                trouble = str(error)
            if (await self.storage.get(self.head_path)).version == head.version:
                break
            # A leader has just replaced it, and removed what it no longer needs.
        if trouble:
            _log.warning(
                "index snapshot not used (a cache of the certificate list). Every certificate is read from storage "
                "instead, so this start takes longer. No action is needed unless this recurs",
                reason=trouble,
            )
        return found

    async def _read(self, record: Mapping[str, Any]) -> StorageContent:
        """Return the picture with that head. Raises ValueError with the reason if it can't be trusted."""
        if record.get("layout") != _LAYOUT:
            raise ValueError("the snapshot was written by another release")
        head = msgspec.convert(record, PictureHead)
        if head.storage != await self.identity():
            raise ValueError(
                "the snapshot belongs to different storage, or an older release may have been the leader since it "
                "was written"
            )
        noted = {path.removeprefix(self.path_of("")) for paths in await self.notes.read() for path in paths}
        texts, keys_in = dict[str, bytes](), dict[str, Collection[str]]()
        for layer in head.layers:
            parts = await together(partial(self._part, layer.id), range(layer.parts), at_once=_AT_ONCE)
            for part in parts:
                texts.update(part)
            if layer is not head.layers[0]:
                keys_in[layer.id] = [key for part in parts for key in part]
        unread = noted | {key for key, text in texts.items() if text == LEFT_OUT}
        for key in [*unread, *(key for key, text in texts.items() if text == GONE)]:
            texts.pop(key, None)
        paths = [self.path_of(key) for key in unread]
        return StorageContent(entries=texts, unread=paths, layers=head.layers, keys_in=keys_in, noted=noted)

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
        """Take note of what changes in the shared map while the block runs, which is that term of this node."""
        self._changed, self.notes.term = set(), term
        with self.state.certificates.watched_by(self._note):
            yield

    def _note(self, key: str) -> None:
        self._changed.add(key)

    def has(self, keys: Iterable[str]) -> None:
        """Take note that the entries of these certificates are those in the picture."""
        self._changed.difference_update(keys)

    async def begin(self) -> None:
        """Begin a term, before any secret changes: from here on, no earlier leader can replace the picture.

        While older releases may lead, one from before they did is given up: they have noted no changes.
        """
        await self.notes.begin(on=False)
        self._denied, possible = False, self.cluster.format() >= formats.PICTURE
        try:
            head = await self.storage.get_current(self.head_path)
            if head.version or (possible and self.notes.term > 1):
                await self._claim((possible and head.value) or _NONE, head.version)
        except StorageDenied as error:
            _log.warning(
                "storage denied access to the index snapshot (a cache of the certificate list), so every start reads "
                "all certificates and takes longer; check the Vault policy",
                error=str(error),
            )
            self._denied = True

    async def discard(self) -> None:
        """Give up the picture: it can't be read, or storage has gone back to a time that it may not be of.

        Storage can have one of which this leader does not know: from then.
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
        """Read the picture as `read` does, and go on from it."""
        found = await self.read()
        if found is not None:
            self._layers, self._keys_in = found.layers, dict(found.keys_in)
            self._changed.update(found.noted)
        return found

    async def update(self) -> Mapping[str, int]:
        """Bring it up to date, if that is worth it. Return figures for people."""
        changes = max(len(self._changed), self.notes.count) if self._layers else len(self.state.certificates)
        busy = self.has_active_jobs()
        possible = not self._denied and self.cluster.format() >= formats.PICTURE
        if possible and changes >= (_MANY if busy else _FEW) and (identity := await self.identity()):
            async with self._one_at_a_time:
                await self._write(identity)
        elif self.notes.on:
            for key in self._changed:  # also without a write, such as what somebody has removed by hand
                self.notes.expect(self.path_of(key))
        return {
            "certificates": self._layers[0].entries if self._layers else 0,
            "changes since the snapshot": len(self._changed),
        }

    async def _write(self, identity: str) -> None:
        if not self.notes.on:
            await self.notes.begin(on=True)
        earlier = await self.notes.cut()
        changed, self._changed = self._changed, set()  # whatever changes from here on has been noted
        layers, merged = list(self._layers), set(changed)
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
        await self._forget(earlier)

    async def _new_layer(self, changed: Collection[str] | None) -> Layer:
        """Write what the map has of these certificates, or of all."""
        id, parts, entries = new_name(self.notes.term), 0, 0
        for batch in self._batches(changed):
            text = await aside(len(batch) > _SHORT, pack, batch)
            await self.storage.put(self.part_path(id, parts), {"owner": RECORD_OWNER, "entries": text}, expected=0)
            parts, entries = parts + 1, entries + len(batch)
        return Layer(id=id, parts=parts, entries=entries)

    def _batches(self, changed: Collection[str] | None) -> Iterator[dict[str, bytes]]:
        batch, size = dict[str, bytes](), 0
        for key in tuple(self.state.certificates.keys()) if changed is None else changed:
            text = self.state.certificates.entries.text(key) or GONE
            if len(text) > _LONG or key in self.state.unclean:
                text = LEFT_OUT
            if text != GONE or changed is not None:
                batch[key] = text
                size += len(key) + len(text)
            if size > _PART:
                yield batch
                batch, size = {}, 0
        if batch:
            yield batch

    async def _forget(self, notes: Collection[str]) -> None:
        """Remove what the picture has made superfluous."""
        needed = {self.part_path(layer.id, number) for layer in self._layers for number in range(layer.parts)}
        parts = await self.storage.list(keys.PICTURE_PART.at(self.prefix))
        unneeded = removable((part for part in parts if part not in needed), self.notes.term)
        await together(self.storage.purge, [*notes, *unneeded], at_once=_AT_ONCE)


def pack(entries: Mapping[str, bytes]) -> str:
    """Return the text of a part."""
    return base64.b64encode(zlib.compress(msgspec.msgpack.encode(entries), level=1)).decode()


def _unpack(text: str) -> dict[str, bytes]:
    """Return the entries of a part. Raises ValueError."""
    try:
        return _decoder.decode(zlib.decompress(base64.b64decode(text, validate=True)))
    except zlib.error as error:
        raise ValueError(f"a part of the snapshot is damaged: {error}") from error
