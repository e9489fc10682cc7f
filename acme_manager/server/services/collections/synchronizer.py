"""The leader's protocol, which keeps storage and the nodes' copies of a collection equal.

Editing, flushing, loading and repairing a rollback are all the same step, under the lock of one record:

1. Read the record.
2. Where an entry differs from the copy, choose the valid version (version_choice.py), and publish it.
3. Apply the caller's change, if there is one.
4. If the result differs from the record, note the write in the access change log. That fails on a former leader, and
   tells the next leader which records to read first.
5. Write with check-and-set, and publish the change.

A write that fails may still arrive. Its record is *unsettled* until a later step has seen or written a higher version,
after which the check-and-set of the late write must fail. For the same reason, a deletion leaves a tombstone.
A removal has no check-and-set, so a late one can hit a new record. Only unshared records whose loss needs no review are
removed at once, because readers count and page their paths.

An unreadable entry counts as the nodes' copy of that entry, which repairs the record. Without a copy, the entry counts
as missing, and its record is reported as damaged until a change replaces what is unreadable.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Generic, Literal, TypeVar

import attrs
import trio

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.storage.keys import OnRestore
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.server.services.collections.damage import DamagedRecords
from acme_manager.server.services.collections.declaration import Declaration, ShareValues, Writes
from acme_manager.server.services.collections.layouts import (
    Entries,
    RecordPerKey,
    group_by_record,
    select_keys_of_records,
    sort_by_record,
)
from acme_manager.server.services.collections.replicas import Replica
from acme_manager.server.services.collections.stored import (
    Record,
    RecordTooLarge,
    StoredCollection,
    log_unreadable_record,
)
from acme_manager.server.services.collections.unknown_fields import is_same_json
from acme_manager.server.services.collections.version_choice import Choice, Content, Situation, choose_version
from acme_manager.server.services.state.access_changes import AccessChangeLog, PreviousChanges
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import unavailable_as_outcome_unknown

T = TypeVar("T")

_STATUS_PREFIX = "collection/"  # + the folder of the kind; the value is a LoadStatus
_MAX_LOGGED_KEYS_PER_WRITE = 8  # one key is enough to make the next leader read the whole record
_FLUSH_BATCH_KEYS = 2000  # a step blocks the event loop while it encodes its entries
_LEADERSHIP_MAX_AGE_SECONDS = 1.0

Change = Callable[[Entries, Sequence[str]], Mapping[str, bytes | None]]
"""Gets a record's entries and the requested keys in that record. Returns the changed entries, None for a deletion."""

Pace = Callable[[Callable[[str], Awaitable[None]], Collection[str]], Awaitable[None]]
"""Calls a function for each of some record names, slowly enough for background work."""


class LoadStatus(bytes, enum.Enum):
    """What the leader has announced about the shared copy."""

    COMPLETE = b"complete"
    DAMAGED = b"damaged"  # some entries are unreadable
    DENIED = b"denied"


@attrs.frozen
class Difference:
    """An entry that a rollback has changed, and that the nodes have not repaired."""

    title: str
    label: str
    change: Literal["back", "reverted", "lost"]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CollectionDeps:
    """The parts of a node that all its collections use."""

    cluster: ClusterPort
    state: ClusterState
    change_log: AccessChangeLog
    clock: Clock
    report_undestroyed: Callable[[str], Awaitable[None]]  # gets the path of a record whose old secrets remain
    retry_requested: WakeupEvent = attrs.field(factory=WakeupEvent)
    early_flush_requested: WakeupEvent = attrs.field(factory=WakeupEvent)

    async def is_storage_behind(self) -> bool:
        """Return whether storage was rolled back, so that the nodes' copies may be newer."""
        return await self.cluster.storage.is_rolled_back()


@attrs.frozen(repr=False)
class _UnsavedChange:
    term: int | None
    replaced: bytes | None


class Synchronizer(Generic[T]):
    """Runs the protocol for one collection. Methods that wait raise Unavailable and Conflict."""

    def __init__(
        self, declaration: Declaration[T], stored: StoredCollection[T], replica: Replica[T], deps: CollectionDeps
    ) -> None:
        self.differences: dict[str, Difference] = {}  # by key, until the review has them
        self._declaration = declaration
        self._stored = stored
        self._replica = replica
        self._deps = deps
        self._cluster = deps.cluster
        folder = declaration.kind.path.partition("/{")[0]
        self._status_key = _STATUS_PREFIX + folder
        self._unsaved: dict[str, _UnsavedChange] = {}  # by key
        self._unsettled: dict[str, int] = {}  # by record name: the version that a late write expects
        self._doubtful_keys: set[str] = set()  # in the log of earlier leaders, or in an unsettled deletion
        self._damaged = DamagedRecords(deps.cluster, folder)
        self._old_tombstones: dict[str, int] = {}  # versions by record name
        self._compared_in_term: int | None = None
        self._comparison_lock = trio.Lock()
        self._check_rollback = CoalescedCall(deps.is_storage_behind)

    @property
    def status(self) -> bytes | None:
        """The announced `LoadStatus`."""
        return self._cluster.get(self._status_key)

    @property
    def needs_comparison(self) -> bool:
        """Whether this leader has yet to read all records of a shared collection."""
        return self._declaration.sharing is not None and self._compared_in_term != self._cluster.leader_term()

    def announce(self, status: LoadStatus) -> None:
        """Tell all nodes how far they can trust their copies."""
        if self.status != status:
            self._cluster.put(self._status_key, status.value)

    def mark_unsaved(self, key: str, replaced: bytes | None) -> None:
        """Note that the copy of an entry is ahead of storage, which has the version `replaced`."""
        earlier = self._unsaved.get(key)
        self._unsaved[key] = _UnsavedChange(self._cluster.leader_term(), earlier.replaced if earlier else replaced)

    def may_be_unsaved(self, key: str) -> bool:
        """Return False if storage has all changes that this node has made to an entry."""
        return key in self._unsaved

    def list_unsaved_keys(self) -> list[str]:
        """Return the keys of the entries whose copies may be ahead of storage."""
        return list(self._unsaved)

    def begin_term(self, previous: PreviousChanges) -> set[str]:
        """Take over the logged writes of earlier leaders, and return the names of their records."""
        self._compared_in_term = None
        self._doubtful_keys = set()
        sharing = self._declaration.sharing
        names = set()
        for map_key, change in previous.changes.items():
            name = self._stored.parse_path(change.paths[-1]) if change.paths else None
            if name is None:
                continue
            names.add(name)
            if isinstance(sharing, ShareValues) and map_key.startswith(sharing.prefix):
                self._doubtful_keys.add(map_key.removeprefix(sharing.prefix))
            if change.in_progress:  # claiming the log has settled the records that exist
                self._unsettled[name] = 0
        return names

    async def sync_keys(self, keys: Iterable[str], change: Change | None = None) -> None:
        """Run the step for some entries."""
        step = partial(self._run_step, self._require_term(), change, is_whole_record=False)
        await self._stored.visit(group_by_record(self._declaration.layout, keys), step)

    async def sync_records(self, names: Iterable[str], change: Change | None = None, pace: Pace | None = None) -> None:
        """Run the step for all entries of some records."""
        groups = select_keys_of_records(self._declaration.layout, names, self._list_keys())
        step = partial(self._run_step, self._require_term(), change, is_whole_record=True)
        if pace is None:
            await self._stored.visit(groups, step, all_shards=True)
        else:
            await pace(lambda name: self._stored.visit({name: groups[name]}, step, all_shards=True), sorted(groups))

    async def sync_all(self, pace: Pace | None = None) -> None:
        """Run the step for all entries in storage and in the copy, and announce the result."""
        term = self._require_term()
        names = set(await self._stored.list_names())
        async for key in CooperativeIterator(self._list_keys()):
            with suppress(InvalidRequest):  # earlier releases share some entries that have no valid path
                self._stored.validate_key(key)
                names.add(self._declaration.layout.locate(key))
        with self._damaged.rebuilding():
            await self.sync_records(names, pace=pace)
        self.announce(LoadStatus.DAMAGED if self._damaged else LoadStatus.COMPLETE)
        self._compared_in_term = term

    async def compare_once(self) -> None:
        """Run `sync_all`, unless this leader has already read all records."""
        async with self._comparison_lock:
            if self.needs_comparison:
                await self.sync_all()

    async def settle(self) -> None:
        """Find out what has become of failed writes, and keep them from arriving later."""
        unsettled = dict(self._unsettled)
        if unsettled:
            await self.sync_records(unsettled)
        for name, version in unsettled.items():
            if self._unsettled.get(name) == version:  # a shard that has been split is not visited
                del self._unsettled[name]

    async def flush(self) -> None:
        """Store the unsaved changes."""
        if not self._unsaved:
            return
        keys = sort_by_record(self._declaration.layout, self._unsaved)
        conflicts: list[Conflict] = []
        for start in range(0, len(keys), _FLUSH_BATCH_KEYS):
            try:
                await self.sync_keys(keys[start : start + _FLUSH_BATCH_KEYS])
            except Conflict as error:  # concerns only one record
                conflicts.append(error)
        if conflicts:
            raise conflicts[0]

    async def purge_tombstones(self) -> None:
        """Remove the tombstones that are unchanged since the previous call, so that no write is still under way."""

        async def purge(record: Record, _keys: Sequence[str]) -> None:
            if not record.value and record.version == self._old_tombstones[record.name]:
                await self._cluster.confirm_leadership()
                await self._stored.purge(record)

        await self._stored.visit(dict.fromkeys(self._old_tombstones, ()), purge)
        self._old_tombstones = self._stored.take_tombstones()

    async def _run_step(
        self, term: int, change: Change | None, record: Record, requested: Sequence[str], *, is_whole_record: bool
    ) -> None:
        keys, unreadable = self._select_keys(record, {*requested, *(record.entries if is_whole_record else ())})
        is_rolled_back = self._may_be_rolled_back(record, keys) and await self._check_rollback()

        # Nothing waits from here to the write, so no other change can come in between.
        self._require_term(term)
        valid = {key: self._resolve_entry(record, key, is_rolled_back=is_rolled_back) for key in sorted(keys)}
        for key, encoded in valid.items():
            self._replica.publish(key, encoded)
        valid |= {key: self._replica.get(key) for key in sorted(unreadable) if self._has_copy(key)}
        lost_keys = (unreadable & record.entries.keys()) - valid.keys()
        is_record_lost = not record.is_readable and not self._has_complete_copy(record, unreadable)
        if lost_keys or is_record_lost:
            self._announce_damage(record, is_damaged=True)
        edits = change(_apply(record.entries, valid), requested) if change else {}
        edits = {key: edit for key, edit in edits.items() if edit is not None or valid.get(key) or key in unreadable}
        touches_loss = is_record_lost or not lost_keys.isdisjoint({*requested, *edits})
        is_refused = touches_loss and not self._declaration.is_replaceable
        if is_refused and (edits or not is_whole_record):
            raise record.build_unreadable_error()
        is_changed = bool(edits) or any(key in self._unsaved for key in unreadable)
        if is_record_lost and (is_refused or not is_changed):
            return
        try:
            await self._commit(term, record, valid, edits)
            if record.path in self._damaged and lost_keys <= edits.keys():
                self._announce_damage(record, is_damaged=False)
        except RecordTooLarge:
            if change is not None or not is_whole_record:
                raise
            for key in keys:  # loading must go on; `flush` reports the error
                self.mark_unsaved(key, record.entries.get(key))
        finally:
            if edits and record.name in self._unsettled:
                self._deps.retry_requested.notify()

    def _select_keys(self, record: Record, keys: set[str]) -> tuple[set[str], set[str]]:
        """Return the readable and the unreadable keys of a step. Damage extends the step to the whole record."""
        if record.path not in self._damaged:
            if record.is_readable and not self._find_unreadable(record, keys):
                return keys, set()
            log_unreadable_record(record.path, self._stored.describe_damage(record))
        groups = select_keys_of_records(self._declaration.layout, [record.name], self._list_keys())
        keys = {*keys, *record.entries, *groups[record.name]}
        unreadable = self._find_unreadable(record, keys)
        return keys - unreadable, unreadable

    async def _commit(
        self, term: int, record: Record, valid: Mapping[str, bytes | None], edits: Mapping[str, bytes | None]
    ) -> None:
        """Store the edits and the valid versions that the record lacks, then publish the edits."""
        unsaved = {key: self._unsaved.get(key) for key in (*valid, *edits)}
        repairs = {
            key: encoded
            for key, encoded in valid.items()
            if self._declaration.differs_significantly(key, record.entries.get(key), encoded)
        }
        if edits or repairs or not record.is_readable or self._unsettled.get(record.name) == record.version:
            await self._write(record, {**repairs, **edits}, is_edit=bool(edits))
        elif record.version and not record.value:
            self._stored.note_tombstone(record.name, record.version)
        with unavailable_as_outcome_unknown():
            self._require_term(term)
            self._publish_stored_edits(edits, unsaved)
            if record.name in self._unsettled:
                await self._stored.destroy_replaced_secrets(record, self._deps.report_undestroyed)
                self._unsettled.pop(record.name, None)

    def _resolve_entry(self, record: Record, key: str, *, is_rolled_back: bool) -> bytes | None:
        """Return the valid version of an entry, and note what the review of a restore has to list."""
        declaration = self._declaration
        stored = record.entries.get(key)
        copy = self._replica.get(key)
        is_current = self._replica.is_current(key)
        if is_current and is_same_json(stored, copy):
            return stored
        is_complete = self._deps.state.loaded.is_set() and self.status == LoadStatus.COMPLETE
        choice = choose_version(
            self._classify_content(key, copy),
            self._classify_situation(record, key, is_rolled_back=is_rolled_back),
            declaration.kind.on_restore,
            is_copy_reliable=is_current and (copy is not None or is_complete),
        )
        match choice:
            case Choice.STORED:
                return stored
            case Choice.REVIEWED:
                self._note_difference(key, stored, copy)
                return stored
            case Choice.COPY:
                return copy
            case Choice.MERGED:
                return declaration.merge_encoded(key, stored, copy) if declaration.merge else stored

    def _classify_content(self, key: str, copy: bytes | None) -> Content:
        declaration = self._declaration
        if declaration.holds_facts:
            now = self._deps.clock.certainly_passed_time()
            return Content.EXPIRED_FACT if declaration.is_expired(declaration.decode(key, copy), now) else Content.FACT
        if declaration.writes is Writes.PERIODIC:
            return Content.OBSERVATION
        return Content.PUBLISHED_DECISION if declaration.allows_batches else Content.DECISION

    def _classify_situation(self, record: Record, key: str, *, is_rolled_back: bool) -> Situation:
        stored = record.entries.get(key)
        if self._has_valid_unsaved_change(key, stored):
            return Situation.UNSAVED
        if is_rolled_back:
            return Situation.ROLLED_BACK
        if stored is None:
            return Situation.DELETED if self._may_have_been_deleted(record, key) else Situation.NEVER_STORED
        return Situation.DIVERGED

    def _has_valid_unsaved_change(self, key: str, stored: bytes | None) -> bool:
        """Return whether an entry has an unsaved change that no other leader has superseded."""
        unsaved = self._unsaved.get(key)
        if unsaved is None:
            return False
        return unsaved.term == self._cluster.leader_term() or is_same_json(unsaved.replaced, stored)

    def _note_difference(self, key: str, stored: bytes | None, copy: bytes | None) -> None:
        declaration = self._declaration
        entry = declaration.decode(key, stored or copy)
        label = key if entry is None else declaration.label(key, entry)
        if stored is None:
            self.differences[key] = Difference(declaration.title, label, "lost")
        else:
            self.differences[key] = Difference(declaration.title, label, "back" if copy is None else "reverted")

    def _may_have_been_deleted(self, record: Record, key: str) -> bool:
        """Return whether an entry that only the copy has may be a deleted entry, rather than an unsaved entry."""
        if self._declaration.writes is Writes.PERIODIC and not isinstance(self._declaration.layout, RecordPerKey):
            return key in self._doubtful_keys
        is_purged = isinstance(self._declaration.layout, RecordPerKey) and key in self._doubtful_keys
        return record.version > 0 or is_purged

    def _may_be_rolled_back(self, record: Record, keys: Iterable[str]) -> bool:
        is_first_load = self.status is None and self._deps.state.is_cold_start
        if self._declaration.sharing is None or self._declaration.holds_facts or is_first_load:
            return False
        return any(
            self._declaration.differs_significantly(key, record.entries.get(key), self._replica.get(key))
            or not self._replica.is_current(key)
            for key in keys
            if key not in self._unsaved
        )

    async def _write(self, record: Record, changes: Mapping[str, bytes | None], *, is_edit: bool) -> None:
        entries = _apply(record.entries, changes)
        values = self._stored.pack(record.discard_unreadable_value(), entries)
        fence: AbstractAsyncContextManager[None]
        if self._declaration.sharing is None:
            await self._cluster.confirm_leadership()
            fence = nullcontext()  # the next leader has no copy that the log could correct
            is_removable = isinstance(self._declaration.layout, RecordPerKey) and record.name not in self._unsettled
            is_loss_reviewed = self._declaration.kind.on_restore is OnRestore.REVIEW
            if not entries and is_removable and not is_loss_reviewed and await self._stored.purge(record):
                return
        elif self._declaration.writes is Writes.PERIODIC and not is_edit and None not in changes.values():
            await self._cluster.confirm_leadership(max_age=_LEADERSHIP_MAX_AGE_SECONDS)
            fence = nullcontext()  # observations would crowd decisions out of the log
        else:
            fence = self._deps.change_log.record_changes(self._build_log_keys(record, changes), record.path)
        async with fence:
            self._unsettled[record.name] = record.version
            self._doubtful_keys.update(changes.keys() - entries.keys())
            await self._stored.write(record, values)
        if not entries:
            self._stored.note_tombstone(record.name, record.version + 1)

    def _build_log_keys(self, record: Record, changes: Mapping[str, bytes | None]) -> list[str]:
        sharing = self._declaration.sharing
        if not isinstance(sharing, ShareValues) or not changes:
            return ["record/" + hashlib.sha256(record.path.encode()).hexdigest()[:32]]
        deletions_first = sorted(changes, key=lambda key: changes[key] is not None)
        return [sharing.prefix + key for key in deletions_first[:_MAX_LOGGED_KEYS_PER_WRITE]]

    def _publish_stored_edits(
        self, edits: Mapping[str, bytes | None], unsaved_before_write: Mapping[str, _UnsavedChange | None]
    ) -> None:
        for key, unsaved in unsaved_before_write.items():
            self._doubtful_keys.discard(key)
            copy = self._replica.get(key)
            if self._unsaved.get(key) is unsaved:
                self._unsaved.pop(key, None)
                if key in edits:
                    self._replica.publish(key, edits[key])
            elif key in edits and copy is not None:  # a `put` came during the write, and stays unsaved
                self._replica.publish(key, self._declaration.merge_encoded(key, edits[key], copy))

    def _find_unreadable(self, record: Record, keys: set[str]) -> set[str]:
        if not record.is_readable:
            return set(keys)
        changed = (key for key in keys & record.entries.keys() if record.entries[key] != self._replica.get(key))
        return {key for key in changed if not self._is_usable(key, record.entries[key])}

    def _is_usable(self, key: str, encoded: bytes) -> bool:
        return self._replica.can_hold(key, encoded) and self._declaration.decode(key, encoded) is not None

    def _has_copy(self, key: str) -> bool:
        return key in self._unsaved or (self._replica.get(key) is not None and self._replica.is_current(key))

    def _has_complete_copy(self, record: Record, keys: Iterable[str]) -> bool:
        if record.path in self._damaged:
            return False
        return self._was_loaded and self._deps.state.loaded.is_set() and all(map(self._replica.is_current, keys))

    @property
    def _was_loaded(self) -> bool:
        return self.status in {LoadStatus.COMPLETE, LoadStatus.DAMAGED}

    def _announce_damage(self, record: Record, *, is_damaged: bool) -> None:
        if self._declaration.sharing is None:  # each reader of such a record notices the damage
            return
        if is_damaged:
            self._damaged.add(record.path)
        else:
            self._damaged.discard(record.path)
        if self._was_loaded:
            self.announce(LoadStatus.DAMAGED if self._damaged else LoadStatus.COMPLETE)

    def _list_keys(self) -> list[str]:
        return [*self._replica.list_keys(), *self._unsaved]

    def _require_term(self, expected: int | None = None) -> int:
        term = self._cluster.leader_term()
        if term is None or expected not in {None, term}:
            raise self._cluster.explain_why_not_writable()
        return term


def _apply(entries: Entries, changes: Mapping[str, bytes | None]) -> Entries:
    return {key: encoded for key, encoded in {**entries, **changes}.items() if encoded is not None}
