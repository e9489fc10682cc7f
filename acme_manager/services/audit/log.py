"""The audit log: the leader writes entries to the shared map immediately, and to storage within seconds.

Every node shows the newest thousand entries from its copy of the map, even while storage is unavailable. Older entries
are read from storage. A new leader stores the entries that its predecessor has not, and a node that was killed recovers
the entries on its disk.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.domain.audit import (
    SYSTEM_ACTOR,
    AuditChainHead,
    AuditRecord,
    AuditRepeatThrottle,
    AuditSearchCriteria,
    audit_entry_from_json,
    audit_entry_to_json,
    take_entries_fitting_segment,
)
from acme_manager.domain.cluster import formats
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.errors import AcmeManagerError, RecordTooLarge, Unavailable
from acme_manager.observability.metrics import METRIC_PREFIX
from acme_manager.services.audit.outbox import (
    AuditInbox,
    AuditInboxBatch,
    AuditJournal,
    AuditOutbox,
    open_outbox_journal,
)
from acme_manager.services.audit.segments import AuditChainVerification, AuditPage, AuditSegmentStore, search_audit_log
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.state import ClusterState
from acme_manager.util.backoff import Backoff
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import WakeupEvent, run_in_background

_log = structlog.get_logger(__name__)

_PREFIX = "audit/"  # followed by a slot: the entry's number modulo the number of slots
_LAST_STORED_KEY = _PREFIX + "stored"  # the number of the newest entry in storage
_SLOT_COUNT = 1000
_MAX_REFILL_SEGMENTS = 100  # segments read to fill the map when a cluster first starts
_STORE_BACKOFF = Backoff(3.0, 30.0)  # between writes to storage; they grow with consecutive failures
_POLL_INTERVAL_SECONDS = 15.0  # between checks whether a minute of counted refusals is over
_FORMER_LEADER_GRACE_SECONDS = 60.0  # a former leader keeps unwritten entries, since it may lead again
_STORE_TIMEOUT_SECONDS = 30.0  # for one run
_SHUTDOWN_STORE_TIMEOUT_SECONDS = 3.0
_MAX_SEGMENTS_PER_VERIFICATION = 10_000
_FAR_FUTURE_MS = 2**62
# Inbox entries to add at a time, and the leader's own entries that may be pending meanwhile.
_INBOX_BATCH_ENTRIES = 500
_MAX_PENDING_FOR_INBOX_READ = 200


_MAX_REMOVED_OBJECTS = 1000


class AuditObjectOwnerResolver:
    """Resolves the owner of an entry's object, so that owners can see what others do with their objects.

    Recently removed objects are remembered, because the entry about a removal is written afterwards.
    """

    def __init__(self, state: ClusterState, owner_of_account: Callable[[str], str]) -> None:
        self._state = state
        self._tokens: dict[str, str] = {}  # the owners of tokens, by ID
        self._removed = ExpiringCache[str](math.inf, _MAX_REMOVED_OBJECTS)  # the owners of certificates and tokens
        self._resolvers: dict[str, Callable[[str], str]] = {
            "certificate": self._owner_of_certificate,
            "key": self._owner_of_certificate,
            "acme_order": self._owner_of_certificate,
            "acme_account": owner_of_account,
            "token": self._owner_of_token,
            "operation": self._owner_of_bulk_operation,
            "host": _owner_prefix_of_key,
            "problem": _owner_prefix_of_key,
            "team": lambda key: key.partition("/")[0],
        }
        state.certificates.add_listener(self._remember_removed_certificate)
        state.tokens.add_listener(self._track_token_owner)

    def owner_of(self, action: str, object: str) -> str:
        """Return the owner of an entry's object; empty if it has none."""
        resolver = self._resolvers.get(action.partition(".")[0])
        return resolver(object) if resolver else ""

    # An object name may come from an unauthenticated URL, so only existing objects have an owner.

    def _owner_of_certificate(self, key: str) -> str:
        return (
            (self._removed.get(key) or "") if self._state.certificates.get(key) is None else _owner_prefix_of_key(key)
        )

    def _owner_of_token(self, id: str) -> str:
        return self._tokens.get(id) or self._removed.get(id) or ""

    def _owner_of_bulk_operation(self, id: str) -> str:
        """Return the only owner whose certificates an operation selects."""
        operation = self._state.operations.get(id)
        owners = operation.selector.owners if operation else ()
        return owners[0] if len(owners) == 1 else ""

    def _remember_removed_certificate(self, key: str) -> None:
        if self._state.certificates.get(key) is None:
            self._removed.put(key, _owner_prefix_of_key(key))

    def _track_token_owner(self, id: str) -> None:
        token = self._state.tokens.get(id)
        if token is not None:
            self._tokens[id] = token.username
        elif owner := self._tokens.pop(id, ""):
            self._removed.put(id, owner)


def _owner_prefix_of_key(key: str) -> str:
    owner, slash, _ = key.partition("/")
    return owner if slash else ""


class AuditMetrics:
    """Metrics of the audit log, updated where the events happen."""

    def __init__(self, registry: CollectorRegistry) -> None:
        name = f"{METRIC_PREFIX}_audit"
        counter = partial(Counter, registry=registry)
        self.recorded = counter(f"{name}_entries", "Number of audit log entries recorded, by action", ["action"])
        self.lost = counter(
            f"{name}_entries_lost",
            "Audit log entries dropped before they were stored. If above 0, the audit log is incomplete; the server "
            "log has the dropped entries",
        )
        self.failures = counter(
            f"{name}_store_failures",
            "Failed attempts to store audit log entries. If the number keeps rising, check that storage is reachable "
            "and unsealed",
        )
        help_text = "Audit log entries that are not in storage yet"
        self.waiting = Gauge(f"{name}_entries_waiting", help_text, registry=registry)


class AuditLog:
    """The audit log, written by the leader and read by all nodes.

    Enter `subscribed` before use. The leader must also run `__call__`.
    """

    def __init__(self, deps: NodeDeps, metrics: AuditMetrics, owners: AuditObjectOwnerResolver) -> None:
        """Create the log. Entries that storage can't accept yet are buffered in the local certificate directory."""
        buffer_dir = deps.context.settings.common.rootpath_certificate
        node = deps.ring.name
        self._ring = deps.ring
        self._clock = deps.clock
        self._metrics = metrics
        self.owners = owners
        self._segments = AuditSegmentStore(deps.storage, deps.certificate_prefix)
        self._inbox = AuditInbox(deps.storage, deps.certificate_prefix)
        self._journal = AuditJournal(buffer_dir, node)
        self.outbox = AuditOutbox(self._inbox, open_outbox_journal(buffer_dir, node), metrics.failures)
        self._repeats = AuditRepeatThrottle()
        self._recovered_from_disk: Sequence[AuditRecord] = ()  # left by an earlier process
        self._queue: deque[AuditRecord] = deque()  # not in the map yet
        self._slots: dict[str, AuditRecord] = {}  # by key in the map
        self._newest: int | None = None  # the number of the newest entry; None until it is known
        self._last_stored_number = 0
        self._wakeup = WakeupEvent()
        self._write_lock = trio.Lock()
        self._stopped_leading_at = -math.inf  # monotonic
        self._next_inbox_read_at = -math.inf  # monotonic
        self._may_have_duplicates = True  # whether inbox entries may be in the log already
        metrics.waiting.set_function(lambda: len(self._queue) + len(self._unstored_entries_in_map()) + len(self.outbox))

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Follow the shared map while the block runs."""
        self._recovered_from_disk = self._journal.read_entries()
        with self._ring.watch(_PREFIX, self._on_map_change):
            yield

    def record_action(self, *, is_unauthenticated: bool = False, **fields: Any) -> None:
        """Record an action that has just happened. `fields` are those of an AuditRecord. Never raises.

        Without an `owner`, the entry belongs to its object's owner. Repeated failures are counted, and recorded once a
        minute (domain/audit.py). So are `is_unauthenticated` actions, which anyone can repeat at will.
        """
        if not fields.get("owner"):
            fields["owner"] = self.owners.owner_of(fields["action"], fields.get("object", ""))
        entry = AuditRecord(at=to_unix_milliseconds(self._clock.now()), node=self._ring.name, **fields)
        if self._repeats.admit_or_count(entry, is_public_action=is_unauthenticated):
            self._enqueue_entry(entry)

    def record_system_action(self, action: str, object: str, *, detail: str = "") -> None:
        """As the leader, record an action that the server took automatically."""
        if self._ring.is_leader():
            self.record_action(actor=SYSTEM_ACTOR, action=action, object=object, detail=detail)

    async def run_outbox_and_throttle(self) -> None:
        """Deliver this node's entries to the leader, and record throttled entries.

        Runs on every node; never returns.
        """
        async with run_in_background(self.outbox.deliver_forever):
            try:
                while True:
                    await trio.sleep(_POLL_INTERVAL_SECONDS)
                    if not self._ring.is_leader():  # the leader does that before it stores
                        self._flush_throttled_entries()
            finally:
                self._flush_throttled_entries(stopping=True)

    def _flush_throttled_entries(self, *, stopping: bool = False) -> None:
        """Record the counted repetitions whose period is over, or all of them if the node stops."""
        for entry in self._repeats.pop_due_summaries(
            _FAR_FUTURE_MS if stopping else to_unix_milliseconds(self._clock.now())
        ):
            self._enqueue_entry(entry)

    def recent_entries_for_action(self, action: str) -> Sequence[AuditRecord]:
        """Return the entries with this action among the newest entries in the shared map."""
        return [entry for entry in self._slots.values() if entry.action == action]

    async def search(self, query: AuditSearchCriteria, *, limit: int, before: str = "") -> AuditPage:
        """Return a page of matches, newest first; `before` is the cursor of the last page. Raises InvalidRequest.

        Each call searches a limited part of storage, so a page may be short or empty without being the last.
        """
        recent = sorted(self._slots.values(), key=lambda entry: (entry.number, entry.at), reverse=True)
        return await search_audit_log(recent, self._segments, query, limit=limit, before=before)

    async def verify_hash_chain(
        self, first_segment: int = 1, max_segments: int = _MAX_SEGMENTS_PER_VERIFICATION
    ) -> AuditChainVerification:
        """Check that storage still holds what was written to it. Raises StorageUnavailable, StorageDenied."""
        return await self._segments.verify_hash_chain(first_segment, max_segments)

    async def purge_expired_entries(self, retention_seconds: float) -> None:
        """As the leader, delete stored entries that are older than `retention_seconds`.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        if self._ring.is_leader():
            cutoff = to_unix_milliseconds(self._clock.certainly_passed_time() - timedelta(seconds=retention_seconds))
            async with self._write_lock:
                purged_count = await self._segments.purge_segments_before(cutoff)
            if purged_count:
                _log.info("old audit log entries removed", segments=purged_count)

    async def __call__(self, _term: int) -> None:
        """As the leader, store pending entries for as long as this node leads. Never returns."""
        delays = iter(_STORE_BACKOFF)
        self._may_have_duplicates = True
        try:
            while True:
                stored = await self._try_store_pending()
                if stored is not None:
                    delays = iter(_STORE_BACKOFF)
                if stored != 0:  # after its first entry, a burst is stored together
                    await trio.sleep(next(delays))
                if stored is not None:
                    with trio.move_on_after(_POLL_INTERVAL_SECONDS):
                        await self._wakeup.wait()
        finally:
            self._stopped_leading_at = trio.current_time()
            with trio.move_on_after(_SHUTDOWN_STORE_TIMEOUT_SECONDS, shield=True):
                if self._ring.is_leader():  # still the leader, so the node is stopping
                    self._flush_throttled_entries(stopping=True)
                    await self._try_store_pending()

    def _log_and_count_entry(self, entry: AuditRecord) -> None:
        _log.info("audit", **audit_entry_to_json(entry))
        self._metrics.recorded.labels(entry.action).inc(entry.count)

    def _enqueue_entry(self, entry: AuditRecord) -> None:
        self._log_and_count_entry(entry)
        if self._ring.is_leader() or trio.current_time() < self._stopped_leading_at + _FORMER_LEADER_GRACE_SECONDS:
            self._queue.append(entry)
            if len(self._queue) > _SLOT_COUNT:
                self._report_dropped_entry(self._queue.popleft())
            self._journal.append_entry(entry)
            self._publish_queued_entries()
            self._wakeup.notify()
        elif not entry.refused and not self.outbox.try_enqueue(entry):
            self._report_dropped_entry(entry)

    def _publish_queued_entries(self) -> None:
        """Put queued entries into the map, as far as that is possible now."""
        with suppress(Unavailable):
            while self._queue and self._newest is not None:
                entry = attrs.evolve(self._queue[0], number=self._newest + 1)
                overwritten = self._slots.get(_slot_key_for_entry(entry))
                self._put_entry_in_map(entry)
                self._queue.popleft()
                if overwritten is not None and overwritten.number > self._last_stored_number:
                    self._report_dropped_entry(overwritten)

    def _report_dropped_entry(self, entry: AuditRecord) -> None:
        """Log and count an entry that is lost because too many are waiting."""
        self._metrics.lost.inc()
        _log.error(
            "audit log entry dropped before it was stored: too many entries are waiting for storage. This log line "
            "contains the dropped entry. Check that storage is reachable and unsealed",
            **audit_entry_to_json(entry),
        )

    async def _try_store_pending(self) -> int | None:
        """Store the pending entries, and return their number, or None on failure."""
        try:
            async with self._write_lock:
                return await self._store_pending_entries()
        except (AcmeManagerError, trio.TooSlowError) as error:
            self._metrics.failures.inc()
            self._may_have_duplicates = True
            waiting = len(self._queue) + len(self._unstored_entries_in_map())
            on_disk = self._journal.entry_count  # the others are lost if all nodes are killed
            _log.error(
                "audit log not stored; saving the waiting entries will be retried. Check that storage is reachable "
                "and unsealed",
                error=error,
                waiting=waiting,
                on_disk=on_disk,
            )
            return None
        finally:
            self._journal.replace_entries([*self._recovered_from_disk, *self._queue, *self._unstored_entries_in_map()])

    async def _store_pending_entries(self) -> int:
        self._flush_throttled_entries()
        inbox_batches = await self._read_inbox_if_due()
        if self._newest is not None and not (
            inbox_batches or self._recovered_from_disk or self._queue or self._unstored_entries_in_map()
        ):
            return 0
        stored_count = 0
        with trio.fail_after(_STORE_TIMEOUT_SECONDS):
            await self._ring.confirm_leadership()
            head = await self._segments.read_head()
            await self._sync_with_stored_head(head)
            self._last_stored_number = min(self._last_stored_number, head.entry)  # storage may have gone back in time
            if self._recovered_from_disk:
                recovered = await self._requeue_missing_entries(head, self._recovered_from_disk)
                self._recovered_from_disk = ()
                if recovered:
                    message = "found unsaved audit log entries from before the restart on disk, storing them now"
                    _log.warning(message, entries=len(recovered))
            for batch in reversed(inbox_batches):  # each goes before the others
                for entry in await self._requeue_missing_entries(
                    head, batch.entries, check_duplicates=self._may_have_duplicates or batch.redelivered
                ):
                    if not entry.node:  # a command's entry, which no node has logged
                        self._log_and_count_entry(entry)
            self._publish_queued_entries()
            packed = self._ring.get_data_format() >= formats.COMPACT
            while waiting := take_entries_fitting_segment(self._unstored_entries_in_map(), packed=packed):
                if head.entry >= waiting[0].number:  # an earlier leader stored some, but did not mark them
                    stored = await self._segments.read_newest_entries(head, waiting[0].number)
                else:
                    try:
                        head, stored = await self._append_segment_that_fits(head, waiting)
                    except RecordTooLarge as error:
                        self._skip_oversized_entry(waiting[0], error)
                        continue
                self._mark_stored_and_renumber_conflicts(waiting, stored, head.entry)
                stored_count += len(stored)
            await self._inbox.delete_batches(inbox_batches)
        self._may_have_duplicates = False
        return stored_count

    async def _read_inbox_if_due(self) -> Sequence[AuditInboxBatch]:
        """Return batches from the inbox, if a read is due and few of the leader's own entries are pending."""
        if (
            trio.current_time() < self._next_inbox_read_at
            or len(self._queue) + len(self._unstored_entries_in_map()) > _MAX_PENDING_FOR_INBOX_READ
        ):
            return ()
        batches: Sequence[AuditInboxBatch] = ()
        with trio.move_on_after(_STORE_TIMEOUT_SECONDS):
            batches = await self._inbox.read_oldest_batches(_INBOX_BATCH_ENTRIES)
        self._next_inbox_read_at = trio.current_time() + _POLL_INTERVAL_SECONDS
        if sum(len(batch.entries) for batch in batches) >= _INBOX_BATCH_ENTRIES:  # there are more
            self._next_inbox_read_at = trio.current_time()
            self._wakeup.notify()
        return batches

    def _skip_oversized_entry(self, entry: AuditRecord, error: RecordTooLarge) -> None:
        """Leave out an entry that storage will never accept, so that it does not hold up the others."""
        self._metrics.lost.inc()
        _log.error(
            "audit log entry can't be stored because it is too large, and was dropped. This log line contains the "
            "entry; keep the line if you need a complete audit trail",
            reason=str(error),
            **audit_entry_to_json(entry),
        )
        self._publish_last_stored_number(entry.number)

    async def _append_segment_that_fits(
        self, head: AuditChainHead, entries: Sequence[AuditRecord]
    ) -> tuple[AuditChainHead, Sequence[AuditRecord]]:
        """Store entries as a segment; if that is too large for storage, the first half, down to a single one."""
        while True:
            try:
                return await self._segments.append_segment(head, entries)
            except RecordTooLarge as error:
                if len(entries) == 1:
                    raise
                _log.warning(
                    "a batch of audit log entries is too large for storage, and is split into smaller batches. No "
                    "action is needed",
                    error=str(error),
                )
                entries = entries[: len(entries) // 2]

    async def _sync_with_stored_head(self, head: AuditChainHead) -> None:
        """Update the newest entry number from storage. After a cold start, fill the map with the newest entries."""
        if not self._slots and head.entry:
            for entry in (
                await self._segments.read_newest_entries(head, head.entry - _SLOT_COUNT, _MAX_REFILL_SEGMENTS)
            )[-_SLOT_COUNT:]:
                self._put_entry_in_map(entry)
            self._publish_last_stored_number(head.entry)
        self._newest = max(self._newest or 0, head.entry)

    async def _requeue_missing_entries(
        self, head: AuditChainHead, entries: Sequence[AuditRecord], *, check_duplicates: bool = True
    ) -> Sequence[AuditRecord]:
        """Queue and return the entries that are not yet in storage, in the map or in the queue."""
        if check_duplicates and entries:
            times = [entry.at for entry in entries]
            stored = await self._segments.read_entries_around_time_range(head, min(times), max(times))
            existing = {attrs.evolve(entry, number=0) for entry in (*stored, *self._slots.values(), *self._queue)}
            entries = [entry for entry in entries if attrs.evolve(entry, number=0) not in existing]
        self._queue.extendleft(reversed(entries))
        return entries

    def _mark_stored_and_renumber_conflicts(
        self, waiting: Sequence[AuditRecord], stored: Sequence[AuditRecord], upto: int
    ) -> None:
        """Mark numbers up to `upto` as stored; an entry that has one of them but is not in storage gets a new one."""
        stored_by_number = {entry.number: entry for entry in stored}
        for entry in waiting:
            if entry.number <= upto and stored_by_number.get(entry.number) != entry:
                self._queue.append(attrs.evolve(entry, number=0))
                if entry.number in stored_by_number:
                    self._put_entry_in_map(stored_by_number[entry.number])
                else:
                    self._ring.remove(_slot_key_for_entry(entry))
        self._publish_last_stored_number(upto)
        self._publish_queued_entries()

    def _unstored_entries_in_map(self) -> list[AuditRecord]:
        if self._newest is None or self._newest <= self._last_stored_number:
            return []
        return sorted(
            (entry for entry in self._slots.values() if entry.number > self._last_stored_number),
            key=lambda entry: entry.number,
        )

    def _put_entry_in_map(self, entry: AuditRecord) -> None:
        self._ring.put(_slot_key_for_entry(entry), msgspec.json.encode(audit_entry_to_json(entry)))

    def _publish_last_stored_number(self, number: int) -> None:
        self._ring.put(_LAST_STORED_KEY, str(number).encode())

    def _on_map_change(self, key: str, value: bytes | None) -> None:
        if key == _LAST_STORED_KEY:
            self._last_stored_number = max(self._last_stored_number, int(value or b"0"))
            return
        if value is None:
            self._slots.pop(key, None)
            return
        try:
            entry = audit_entry_from_json(json.loads(value))
        except (ValueError, TypeError) as error:  # written by a node of another version
            _log.warning(
                "an audit log entry from another node can't be read and was skipped. Check that all nodes run the "
                "same release",
                key=key,
                error=str(error),
            )
            return
        self._slots[key] = entry
        self._newest = max(self._newest or 0, entry.number)


def _slot_key_for_entry(entry: AuditRecord) -> str:
    return f"{_PREFIX}{entry.number % _SLOT_COUNT:03d}"
