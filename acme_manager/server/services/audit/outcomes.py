"""Finds out from storage whether a change took effect before its leader failed.

A change of a token takes effect with a single check-and-set write, which the change's provisional entry describes.
A new leader blocks a write that is still on its way, by storing the old value again (services/state/access_changes.py).
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any

import attrs
import msgspec
import trio

from acme_manager.common.errors import InvalidRequest, StorageDenied
from acme_manager.common.ports.storage import Storage
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.server.services.runtime.dependencies import NodeDeps

_TAKEOVER_TIMEOUT_SECONDS = 5.0
_TAKEOVER_POLL_INTERVAL_SECONDS = 0.05


class DecisiveWrite(msgspec.Struct, frozen=True, kw_only=True):
    """The write of a value with this `digest`, which replaces the `expected_version` at a path."""

    path: str
    expected_version: int
    digest: str

    def encode(self) -> str:
        """Return the text for `AuditRecord.decisive_write`."""
        return msgspec.json.encode(self).decode()


def digest_stored_value(value: Mapping[str, Any] | None) -> str:
    """Return the digest of a value in storage. An emptied record and a removed record have the same digest."""
    return hashlib.sha256(json.dumps(value or {}, sort_keys=True).encode()).hexdigest()


async def resolve_outcomes(deps: NodeDeps, entries: Sequence[AuditRecord]) -> Sequence[AuditRecord]:
    """Return the entries with the outcomes that storage shows, and without `decisive_write`. Raises Unavailable."""
    if not any(entry.decisive_write for entry in entries):
        return entries
    with trio.move_on_after(_TAKEOVER_TIMEOUT_SECONDS):
        while deps.state.get_access_loaded_stamp(deps.ring.leader_term() or 0) is None:  # noqa: ASYNC110 has no event
            await trio.sleep(_TAKEOVER_POLL_INTERVAL_SECONDS)
    return [attrs.evolve(await _resolve_outcome(deps.raw_storage, entry), decisive_write="") for entry in entries]


async def _resolve_outcome(storage: Storage, entry: AuditRecord) -> AuditRecord:
    if not entry.decisive_write:
        return entry
    with suppress(ValueError, InvalidRequest, StorageDenied):  # the outcome stays unknown
        write = msgspec.json.decode(entry.decisive_write, type=DecisiveWrite)
        if digest_stored_value((await storage.get_consistent(write.path)).value) == write.digest:
            detail = "; ".join(filter(None, (entry.detail, "the leader failed after it had stored this change")))
            return attrs.evolve(entry, status=HTTPStatus.OK.value, error="", detail=detail)
        if await _is_write_blocked(storage, write):
            return attrs.evolve(entry, error="the leader failed before it stored this change, so nothing was changed")
    return entry


async def _is_write_blocked(storage: Storage, write: DecisiveWrite) -> bool:
    """Return True if the version that the write would create has the old value. A new record has no such version."""
    if not write.expected_version:
        return False
    before = await storage.get(write.path, write.expected_version)
    after = await storage.get(write.path, write.expected_version + 1)
    return after.value is not None and after.value == before.value
