"""Records that are kept in storage and copied to the shared map, where every node can read them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

from acme_manager.ports.storage import Storage
from acme_manager.storage.keys import RecordKind
from acme_manager.storage.records import RecordStore

T = TypeVar("T")


def make_json_record_store(storage: Storage, prefix: str, kind: RecordKind, record_type: type[T]) -> RecordStore[T]:
    """Return a store in which each record is one JSON string."""

    def decode(secret: Mapping[str, Any]) -> T:
        return msgspec.json.decode(str(secret.get("record")), type=record_type)

    def encode(record: T) -> Mapping[str, Any]:
        return {"record": msgspec.json.encode(record).decode()}

    return RecordStore(storage, prefix, kind, decode, encode)
