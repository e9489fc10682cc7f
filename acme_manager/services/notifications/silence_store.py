"""Stores all silences in one record, and copies them to the shared map.

Every change is applied to the stored record with check-and-set, so a former leader can't bring a silence back.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager

import msgspec
import trio

from acme_manager.domain.alerts.silence import Silence
from acme_manager.domain.cluster import formats
from acme_manager.errors import Conflict
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.runtime.stored_entries import make_json_record_store
from acme_manager.services.state.tables import SharedMapRecords, unavailable_as_outcome_unknown
from acme_manager.storage import keys

MAX_SILENCES_PER_OWNER = 50  # the administrators count as one owner
MAX_SUBJECTS_PER_OWNER = 2000
_MAX_BYTES_OF_ALL_OWNERS = 300_000  # does not apply to administrators, so that owners can't use up their share
SYNC_INTERVAL_SECONDS = 600.0  # finds changes that the leader has not made, such as a restore


class StoredSilences(msgspec.Struct, frozen=True):
    """All silences, by ID."""

    silences: dict[str, Silence]


class SilenceStore:
    """Every node reads silences. Only the leader calls the methods that wait, which raise the errors of storage."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._records = make_json_record_store(deps.storage, deps.certificate_prefix, keys.SILENCES, StoredSilences)
        self._shared = SharedMapRecords(deps.ring, "silence/", Silence)
        self._lock = trio.Lock()
        self._synced_at = -math.inf  # monotonic time; minus infinity if the shared map may differ from storage
        self._synced_in_term: int | None = None

    @property
    def is_supported(self) -> bool:
        """Whether all nodes run a release that respects silences."""
        return self._deps.ring.get_data_format() >= formats.SILENCES

    def list_active(self) -> Sequence[Silence]:
        """Return the silences that have not ended, in the order of their expiry."""
        now = self._deps.clock.now()
        active = (silence for _, silence in self._shared.items() if silence.is_active(now))
        return sorted(active, key=lambda silence: (silence.expires_at, silence.id))

    async def save(self, silence: Silence) -> None:
        """Add a silence, which replaces its owner's silence of the same alert. Raises Conflict."""
        if not self.is_supported:
            raise Conflict(
                "alerts can't be silenced while some nodes run an older release, which would ignore the silence: "
                "upgrade all nodes first"
            )
        async with self._edit_record() as silences:
            for other in list(silences.values()):
                if (other.owner, other.alert_id) == (silence.owner, silence.alert_id):
                    del silences[other.id]
            silences[silence.id] = silence
            _check_limits(silences.values(), silence.owner)

    async def remove(self, silence_id: str) -> None:
        """Remove a silence, if it still exists."""
        async with self._edit_record() as silences:
            silences.pop(silence_id, None)

    async def sync_if_outdated(self) -> None:
        """Make the shared map equal to storage in a new term, after a failed write, and periodically."""
        is_recent = trio.current_time() - self._synced_at < SYNC_INTERVAL_SECONDS
        if self.is_supported and not (is_recent and self._synced_in_term == self._deps.ring.leader_term()):
            async with self._edit_record():
                pass

    async def store_again_after_rollback(self) -> None:
        """Replace the silences of a restored snapshot with the current silences, so that no ended silence returns."""
        if self.is_supported and await self._deps.ring.storage.is_rolled_back():
            async with self._edit_record():
                pass

    @asynccontextmanager
    async def _edit_record(self) -> AsyncIterator[dict[str, Silence]]:
        """Yield the active silences, and then store and publish them."""
        async with self._lock:
            term = self._deps.ring.leader_term()
            record, version = await self._records.get()
            stored = record.silences if record else {}
            now = self._deps.clock.now()
            edited = {silence.id: silence for silence in stored.values() if silence.is_active(now)}
            shared = {silence.id: silence for silence in self.list_active()}
            if shared != edited and await self._deps.ring.storage.is_rolled_back():
                edited = shared
            yield edited
            self._synced_at = -math.inf  # the write may succeed although it raises
            if edited != stored:
                await self._records.put(StoredSilences(edited), expected=version)
            self._publish(edited)
            self._synced_at = trio.current_time()
            self._synced_in_term = term

    def _publish(self, silences: Mapping[str, Silence]) -> None:
        published = dict(self._shared.items())
        with unavailable_as_outcome_unknown():
            for silence_id in sorted(published.keys() - silences.keys()):
                self._shared.remove(silence_id)
            for silence in silences.values():
                if published.get(silence.id) != silence:
                    self._shared.put(silence.id, silence)


def _check_limits(silences: Collection[Silence], owner: str) -> None:
    own = [silence for silence in silences if silence.owner == owner]
    if len(own) > MAX_SILENCES_PER_OWNER:
        raise Conflict(f"you already have {MAX_SILENCES_PER_OWNER} silences: end a silence first")
    if sum(len(silence.levels) for silence in own) > MAX_SUBJECTS_PER_OWNER:
        raise Conflict(
            f"your silences can cover at most {MAX_SUBJECTS_PER_OWNER:,} certificates and hosts: end a silence first, "
            "or set quiet hours for the receiver"
        )
    if owner and len(msgspec.json.encode(list(silences))) > _MAX_BYTES_OF_ALL_OWNERS:
        raise Conflict("the server has too many silences: ask an administrator to silence this alert")
