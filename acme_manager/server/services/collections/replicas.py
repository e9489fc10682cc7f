"""A node's copy of a collection, in each of the three sharing modes."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Generic, TypeVar

import msgspec
from typing_extensions import override

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.domain.limits.sizes import MAX_MAP_KEY_BYTES, MAX_SECRET_BYTES
from acme_manager.server.services.collections.declaration import Declaration
from acme_manager.server.services.collections.layouts import Entries
from acme_manager.server.services.collections.unknown_fields import is_same_json
from acme_manager.server.services.state.tables import ObservableTable

T = TypeVar("T")


class Replica(Generic[T]):
    """The interface of a copy, and the always empty copy of a collection that shares nothing."""

    def __init__(self, table: ObservableTable[T]) -> None:
        self.table = table

    def get(self, _key: str, /) -> bytes | None:
        """Return an encoded entry."""
        return None

    def list_keys(self) -> Iterable[str]:
        """Return the keys of all entries that this node has heard of."""
        return self.table.keys()

    def is_current(self, _key: str, /) -> bool:
        """Return False if this node knows that its version of an entry is outdated."""
        return True

    def can_hold(self, _key: str, _encoded: bytes, /) -> bool:
        """Return whether an entry is small enough to be published."""
        return True

    def prepare(self, _key: str, encoded: bytes, /) -> bytes:
        """Return a changed entry as it is to be stored. Raises InvalidRequest if the entry can't be published."""
        return encoded

    def publish(self, _key: str, _encoded: bytes | None, /) -> None:
        """As the leader, set or remove an entry on all nodes. Raises NotLeader, NoQuorum."""


class ValueReplica(Replica[T]):
    """Entries in the shared map, which the table follows."""

    def __init__(self, table: ObservableTable[T], shared: SharedMap, prefix: str) -> None:
        super().__init__(table)
        self._shared = shared
        self._prefix = prefix

    @override
    def get(self, key: str) -> bytes | None:
        return self._shared.get(self._prefix + key)

    @override
    def can_hold(self, key: str, encoded: bytes) -> bool:
        return len((self._prefix + key).encode()) <= MAX_MAP_KEY_BYTES and len(encoded) <= MAX_SECRET_BYTES

    @override
    def prepare(self, key: str, encoded: bytes) -> bytes:
        if not self.can_hold(key, encoded):
            raise InvalidRequest(f"'{key[:80]}' is too large to share with other nodes: shorten its name or content")
        return encoded

    @override
    def publish(self, key: str, encoded: bytes | None) -> None:
        if encoded is None:
            if self.get(key) is not None:
                self._shared.remove(self._prefix + key)
            self.table.remove(key)  # a preloaded entry is only in the table
        elif not is_same_json(encoded, self.get(key)):
            self._shared.put(self._prefix + key, encoded)


class _Revision(msgspec.Struct, frozen=True):
    revision: str = ""


class RevisionReplica(Replica[T]):
    """Entries in this node's memory. The map has their revisions by key, or just the revision of a single entry."""

    def __init__(self, declaration: Declaration[T], shared: SharedMap, map_key: str) -> None:
        super().__init__(ObservableTable())
        self._declaration = declaration
        self._shared = shared
        self._map_key = map_key
        self._entries: Entries = {}

    @override
    def get(self, key: str) -> bytes | None:
        return self._entries.get(key)

    @override
    def list_keys(self) -> Iterable[str]:
        return {*self._entries, *(self._get_announced() or ())}

    @override
    def is_current(self, key: str) -> bool:
        return self._is_announced(key, self.get(key))

    @override
    def prepare(self, _key: str, encoded: bytes) -> bytes:
        return msgspec.json.encode({**msgspec.json.decode(encoded), "revision": secrets.token_hex(8)})

    @override
    def publish(self, key: str, encoded: bytes | None) -> None:
        revisions = self._get_announced() or {}
        revision = _read_revision(encoded)
        if revisions.pop(key, None) != revision:
            if revision is not None:
                revisions[key] = revision
            announcement = revisions if self._declaration.kind.is_folder else revisions.get("", "")
            self._shared.put(self._map_key, msgspec.json.encode(announcement))
        self._set(key, encoded)

    def adopt(self, stored: Entries, keys: Iterable[str]) -> None:
        """Take over entries from storage. An announced version is never given up: storage may have been rolled back."""
        for key in sorted(keys):
            if self._is_announced(key, stored.get(key)) or not self.is_current(key):
                self._set(key, stored.get(key))

    def _is_announced(self, key: str, encoded: bytes | None) -> bool:
        revisions = self._get_announced()
        return revisions is None or revisions.get(key) == _read_revision(encoded)

    def _get_announced(self) -> dict[str, str] | None:
        announcement = self._shared.get(self._map_key)
        if announcement is None:
            return None
        if self._declaration.kind.is_folder:
            return msgspec.json.decode(announcement, type=dict[str, str])
        revision = msgspec.json.decode(announcement, type=str)
        return {"": revision} if revision else {}

    def _set(self, key: str, encoded: bytes | None) -> None:
        if is_same_json(encoded, self.get(key)):
            return
        entry = self._declaration.decode(key, encoded)
        if encoded is None or entry is None:
            self._entries.pop(key, None)
            self.table.remove(key)
        else:
            self._entries[key] = encoded
            self.table.put(key, entry)


def _read_revision(encoded: bytes | None) -> str | None:
    return None if encoded is None else msgspec.json.decode(encoded, type=_Revision).revision
