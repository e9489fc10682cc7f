"""The audit log: the leader writes entries to the shared map immediately, and to the hash chain within seconds.

Every node shows the newest thousand entries from its copy of the map, even while storage is unavailable. Older entries
are read from storage. Until an entry is in the chain, `commit` makes it durable. A new leader stores the entries that
its predecessor has not. Entries can reach a leader on several paths, so copies are recognized by their IDs.
"""

from __future__ import annotations

import math
import secrets
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.common.errors import AcmeManagerError, RecordTooLarge, Unavailable
from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, run_in_background
from acme_manager.domain.audit.access_events import extract_access_events
from acme_manager.domain.audit.actions import GAP_ACTION, KEY_READ_ACTION
from acme_manager.domain.audit.certificates import describe_move
from acme_manager.domain.audit.chain import MAX_SEGMENT_ENTRIES, AuditChainHead
from acme_manager.domain.audit.entries import (
    SYSTEM_ACTOR,
    SYSTEM_ORIGIN,
    AuditRecord,
    audit_entry_to_json,
    audit_entry_to_public_json,
    build_gap_entry,
    collect_key_read_ids,
    exclude_known_entries,
    find_missing_entries,
)
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.audit.subjects import AuditSubject, build_identity_fields, describe_subject, get_subject_ref
from acme_manager.domain.audit.throttle import AuditRepeatThrottle
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.audit.access_index import AccessEventScan, AccessIndex
from acme_manager.server.services.audit.context import acting_for, get_current_change
from acme_manager.server.services.audit.key_reads import KeyReadIndex
from acme_manager.server.services.audit.outbox import (
    AuditInbox,
    AuditInboxBatch,
    AuditJournal,
    AuditOutbox,
    open_outbox_journal,
)
from acme_manager.server.services.audit.outcomes import resolve_outcomes
from acme_manager.server.services.audit.segments import (
    AuditChainVerification,
    AuditPage,
    AuditSegmentStore,
    search_audit_log,
)
from acme_manager.server.services.audit.stored_entries import decode_entry
from acme_manager.server.services.audit.subjects import AuditSubjects
from acme_manager.server.services.audit.write_ahead import WriteAheadRecord
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_PREFIX = "audit/"  # followed by a slot: the entry's number modulo the number of slots
_LAST_STORED_KEY = _PREFIX + "stored"  # the number of the newest entry in storage
_SLOT_COUNT = 1000
_MAX_REFILL_SEGMENTS = 100  # segments read to fill the map when a cluster first starts
_STORE_BACKOFF = Backoff(3.0, 30.0)  # between writes to storage; they grow with consecutive failures
_POLL_INTERVAL_SECONDS = 15.0  # between checks whether a minute of counted refusals is over
_MAX_WRITE_AHEAD_ENTRIES = 40  # each commit writes all of them
_STORE_TIMEOUT_SECONDS = 30.0  # for one run
_SHUTDOWN_STORE_TIMEOUT_SECONDS = 3.0
_MAX_SEGMENTS_PER_VERIFICATION = 10_000
_FAR_FUTURE_MS = 2**62
_MAX_SCANNED_INBOX_ENTRIES = 2000
# Inbox entries to add at a time, and the leader's own entries that may be pending meanwhile.
_INBOX_BATCH_ENTRIES = 500
_MAX_PENDING_FOR_INBOX_READ = 200


def generate_entry_id() -> str:
    """Return a new ID for an entry."""
    return secrets.token_hex(12)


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
        self.last_gap = Gauge(
            f"{name}_last_gap_timestamp_seconds",
            "End of the latest period in which audit log entries may be missing, or 0 if this node has seen no gap. "
            "'acme-manager audit verify' lists all periods",
            registry=registry,
        )


class AuditLog:
    """The audit log, written by the leader and read by all nodes.

    Enter `subscribed` before use. The leader must also run `__call__`.
    """

    def __init__(self, deps: NodeDeps, metrics: AuditMetrics, subjects: AuditSubjects) -> None:
        """Create the log. Entries that storage can't accept yet are buffered in the local certificate directory."""
        buffer_dir = deps.settings.common.rootpath_certificate
        node = deps.ring.name
        self._deps = deps
        self._ring = deps.ring
        self._clock = deps.clock
        self._metrics = metrics
        self._log_message = "test copy event" if deps.is_test_copy else "audit"  # log shippers forward "audit"
        self.subjects = subjects
        self._segments = AuditSegmentStore(deps.storage, deps.certificate_prefix)
        self.access_index = AccessIndex(deps, self._segments)
        self._inbox = AuditInbox(deps.storage, deps.certificate_prefix)
        self._journal = AuditJournal(buffer_dir, node)
        self.outbox = AuditOutbox(self._inbox, open_outbox_journal(buffer_dir, node), metrics.failures)
        self._key_reads = KeyReadIndex(deps)
        self._repeats = AuditRepeatThrottle()
        self.write_ahead = WriteAheadRecord(deps, self._list_unstored_entries, self.adopt_entries)
        self._commit = CoalescedCall(self._save_write_ahead_record)
        self._adopted: list[AuditRecord] = []  # from an earlier term or process; the log may have them already
        self._dropped_period: tuple[int, int] | None = None  # not reported yet; in Unix milliseconds
        self._queue: deque[AuditRecord] = deque()  # not in the map yet
        self._slots: dict[str, AuditRecord] = {}  # by key in the map
        self._newest: int | None = None  # the number of the newest entry; None until it is known
        self._last_stored_number = 0
        self._wakeup = WakeupEvent()
        self._write_lock = trio.Lock()
        self._numbering_term: int | None = None  # in which this node has last given an entry a number
        self._synced_term: int | None = None  # in which the map was last compared with storage
        self._next_idle_commit_at = -math.inf  # monotonic
        self._next_inbox_read_at = -math.inf  # monotonic
        self._may_have_duplicates = True  # whether inbox entries may be in the log already
        metrics.waiting.set_function(lambda: len(self._queue) + len(self._unstored_entries_in_map()) + len(self.outbox))

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Follow the shared map while the block runs."""
        self._adopted = list(self._journal.read_entries())
        with self._ring.watch(_PREFIX, self._on_map_change):
            yield

    def resolve_subject(self, subject: AuditSubject) -> AuditSubject:
        """Return the current record of a subject, or the subject itself if there is no record."""
        return self.subjects.find(subject) or subject

    def build_entry(
        self, *, action: str, subject: AuditSubject | None = None, redact: Callable[[str], str] = str, **fields: Any
    ) -> AuditRecord:
        """Return an entry for this moment and node. Without an `owner`, the entry belongs to its subject's owner.

        `fields` are those of an AuditRecord, except for the identity of the subject. `redact` removes secrets from the
        subject's name.
        """
        if "object" in fields:
            raise TypeError("an audit entry takes a subject, from which its object follows")
        fields = {"id": generate_entry_id(), **self.subjects.describe_actor(fields.get("actor", "")), **fields}
        if subject is not None:
            subject = self.resolve_subject(subject)
            ref = get_subject_ref(subject)
            ref = msgspec.structs.replace(ref, name=redact(ref.name), owner=redact(ref.owner))
            fields |= build_identity_fields(action, ref)
            fields["owner"] = fields.get("owner") or ref.owner
            if fields["owner"] == ref.owner and not fields.get("names"):
                fields |= describe_subject(
                    action, subject, is_refused=fields.get("status", 0) >= HTTPStatus.BAD_REQUEST
                )
        return AuditRecord(at=to_unix_milliseconds(self._clock.now()), node=self._ring.name, action=action, **fields)

    def record_move(self, action: str, moved: Certificate, previous: CertificateId, **fields: Any) -> None:
        """Record a rename or transfer under both IDs, so that both owners see an entry."""
        for entry_fields in describe_move(moved, previous):
            self.record_action(action=action, **entry_fields, **fields)

    def record_action(self, *, action: str, subject: AuditSubject | None, **fields: Any) -> None:
        """Record an action that has just happened. `fields` are those of `build_entry`."""
        self.record_entry(self.build_entry(action=action, subject=subject, **fields))
        change = get_current_change()
        if change is not None:
            change.note_further_entry()

    def record_entry(self, entry: AuditRecord, *, is_unauthenticated: bool = False) -> None:
        """Record an entry. Never raises.

        Repeated failures are counted and recorded once a minute (domain/audit/throttle.py). So are `is_unauthenticated`
        actions, which anyone can repeat at will.
        """
        if self._repeats.admit_or_count(entry, is_public_action=is_unauthenticated):
            self._enqueue_entry(entry)

    def record_once(self, entry: AuditRecord) -> None:
        """Record an entry without throttling, unless the log has an entry with the same ID. Never raises."""
        if self.has_recent_entry(entry.id):
            return
        logged_entry = attrs.evolve(entry, decisive_write="")
        if entry.action == KEY_READ_ACTION:
            self._record_first_key_read(entry)
        elif self._ring.is_leader():
            self._enqueue_entry(logged_entry)
        else:  # the next leader may have found the provisional entry
            self._log_and_count_entry(logged_entry)
            self.adopt_entries([entry])

    def _record_first_key_read(self, entry: AuditRecord) -> None:
        """Record a download unless the log has it. Only a leader that has loaded the index can tell."""
        if self._ring.is_leader() and self._synced_term == self._ring.leader_term():
            if entry.id not in self._key_reads:
                self._enqueue_entry(entry)
            return
        self._log_and_count_entry(entry)
        if not self.outbox.try_enqueue(entry):
            self._report_dropped_entry(entry)

    def has_recent_entry(self, entry_id: str) -> bool:
        """Return True if one of the newest entries has this ID."""
        return any(entry.id == entry_id for entry in self._slots.values())

    def adopt_entries(self, entries: Sequence[AuditRecord]) -> None:
        """Take responsibility for entries that the log may have already."""
        for entry in find_missing_entries(entries, self._adopted):
            self._adopted.append(entry)
            self._journal.append_entry(entry)
            self._wakeup.notify()

    async def commit(self) -> None:
        """As the leader, make all entries and intents durable. Concurrent calls share a write. Raises Unavailable."""
        with acting_for(SYSTEM_ORIGIN):  # the log's own writes need no intent
            await self._commit()

    async def _save_write_ahead_record(self) -> None:
        if len(self._queue) + len(self._unstored_entries_in_map()) > _MAX_WRITE_AHEAD_ENTRIES:
            await self._try_store_pending()
        await self.write_ahead.save()

    def _list_unstored_entries(self) -> list[AuditRecord]:
        return [*self._adopted, *self._unstored_entries_in_map(), *self._queue]

    def record_system_action(self, action: str, subject: AuditSubject | None, **fields: str) -> None:
        """As the leader, record an action that the server took automatically."""
        if self._ring.is_leader():
            self.record_action(actor=SYSTEM_ACTOR, action=action, subject=subject, **fields)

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
                        self._hand_over_to_leader()
            finally:
                self._flush_throttled_entries(stopping=True)
                if not self._ring.is_leader():
                    self._hand_over_to_leader()

    def _hand_over_to_leader(self) -> None:
        """Deliver what this node has kept from its time as the leader, because it may never lead again."""
        self._adopted = [entry for entry in self._adopted if not self.outbox.try_enqueue(entry, may_be_logged=True)]
        self._journal.replace_entries(self._adopted)
        if not self.outbox:
            self._report_dropped_period()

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
        oldest_first = sorted(self._slots.values(), key=lambda entry: (entry.number, entry.at))
        recent = exclude_known_entries(oldest_first, ())[::-1]
        is_newest_known = self._last_stored_number > 0 or self._synced_term is not None
        last_stored = self._last_stored_number if is_newest_known else None
        return await search_audit_log(recent, last_stored, self._segments, query, limit=limit, before=before)

    async def scan_access_events(self, scan: AccessEventScan) -> None:
        """Fill `scan` from the whole log, and from the entries that wait in storage. Raises Unavailable."""
        recent = list(self._slots.values())
        numbers = {entry.number for entry in recent}
        newest = max((self._last_stored_number, *numbers))
        async for entry in CooperativeIterator(recent):
            scan.events += extract_access_events([entry])
        # Entries move from these records to the chain, so the chain is read last.
        batches = await self._inbox.read_oldest_batches(_MAX_SCANNED_INBOX_ENTRIES)
        submitted = [entry for batch in batches for entry in batch.entries]
        committed = await self.write_ahead.read_entries()
        head = await self._segments.read_head()
        waiting = extract_access_events(find_missing_entries([*submitted, *committed], recent))
        for number, event in enumerate(waiting, max(newest, head.entry) + 1):
            scan.events.append(msgspec.structs.replace(event, number=number))
        numbers.update(entry.number for entry in committed)
        has_unstored = all(number in numbers for number in range(head.entry + 1, newest + 1))
        has_stored = await self.access_index.read_events(head, scan)
        scan.is_complete = has_stored and has_unstored and len(submitted) < _MAX_SCANNED_INBOX_ENTRIES

    async def verify_hash_chain(
        self, first_segment: int = 1, max_segments: int = _MAX_SEGMENTS_PER_VERIFICATION
    ) -> AuditChainVerification:
        """Check that storage still holds what was written to it. Raises StorageUnavailable, StorageDenied."""
        verification = await self.access_index.verify_with_chain(first_segment, max_segments)
        serials = await self.write_ahead.read_unconfirmed_serials()
        return msgspec.structs.replace(verification, unconfirmed_revocations=serials)

    async def purge_expired_entries(self, retention_seconds: float) -> None:
        """As the leader, delete stored entries that are older than `retention_seconds`.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        while self._ring.is_leader():
            cutoff = to_unix_milliseconds(self._clock.certainly_passed_time() - timedelta(seconds=retention_seconds))
            async with self._write_lock:  # new entries are stored between the steps
                purged_count = await self._segments.purge_segments_before(cutoff)
                if not purged_count:
                    await self._remove_purged_entries_from_map(cutoff)
                    return
            self.access_index.request_update()
            _log.info("old audit log entries removed", segments=purged_count)

    async def _remove_purged_entries_from_map(self, cutoff_ms: int) -> None:
        """Remove the expired entries that precede the oldest segment, also after an earlier leader's purge."""
        if all(entry.at >= cutoff_ms for entry in self._slots.values()):
            return
        head = await self._segments.read_head()
        oldest_entries = await self._segments.read_segment_entries(head.first)
        if not oldest_entries:
            return
        last_purged_number = min(oldest_entries[0].number - 1, self._last_stored_number)
        for key, entry in list(self._slots.items()):
            if entry.number <= last_purged_number and entry.at < cutoff_ms:
                self._ring.remove(key)

    async def __call__(self, _term: int) -> None:
        """As the leader, store pending entries for as long as this node leads. Never returns."""
        delays = iter(_STORE_BACKOFF)
        self._may_have_duplicates = True
        try:
            while True:
                await self._claim_or_trim_write_ahead_record()
                stored = await self._try_store_pending()
                if stored is not None:
                    delays = iter(_STORE_BACKOFF)
                if stored != 0:  # after its first entry, a burst is stored together
                    await trio.sleep(next(delays))
                if stored is not None:
                    with trio.move_on_after(_POLL_INTERVAL_SECONDS):
                        await self._wakeup.wait()
        finally:
            with trio.move_on_after(_SHUTDOWN_STORE_TIMEOUT_SECONDS, shield=True):
                if self._ring.is_leader():  # still the leader, so the node is stopping
                    self._flush_throttled_entries(stopping=True)
                    await self._try_store_pending()
            # The next leader may not have received these entries, and may overwrite their slots.
            self._adopted = self._list_unstored_entries()
            self._queue.clear()

    async def _claim_or_trim_write_ahead_record(self) -> None:
        """Take over the previous leader's entries. Later, remove finished entries from the record now and then."""
        if not self.write_ahead.is_claimed or (
            trio.current_time() >= self._next_idle_commit_at and not self._list_unstored_entries()
        ):
            self._next_idle_commit_at = trio.current_time() + _POLL_INTERVAL_SECONDS
            with trio.move_on_after(_STORE_TIMEOUT_SECONDS), suppress(Unavailable):  # the next run tries again
                await self.commit()

    def _log_and_count_entry(self, entry: AuditRecord) -> None:
        _log.info(self._log_message, **audit_entry_to_public_json(entry))
        self._metrics.recorded.labels(entry.action).inc(entry.count)

    def _enqueue_entry(self, entry: AuditRecord) -> None:
        self._log_and_count_entry(entry)
        if self._ring.is_leader():
            self._queue.append(entry)
            if len(self._queue) > _SLOT_COUNT:
                self._report_dropped_entry(self._queue.popleft())
            self._journal.append_entry(entry)
            self._publish_queued_entries()
            self._wakeup.notify()
        elif (entry.is_denied_credential or not entry.refused) and not self.outbox.try_enqueue(entry):
            self._report_dropped_entry(entry)

    def _publish_queued_entries(self) -> None:
        """Put queued entries into the map, as far as that is possible now."""
        with suppress(Unavailable):
            while self._queue and self._newest is not None:
                entry = attrs.evolve(self._queue[0], number=max(self._newest, self._last_stored_number) + 1)
                overwritten = self._slots.get(_slot_key_for_entry(entry))
                self._put_entry_in_map(entry)
                self._queue.popleft()
                self._numbering_term = self._ring.leader_term()
                if overwritten is not None and overwritten.number > self._last_stored_number:
                    self._report_dropped_entry(overwritten)

    def _report_dropped_entry(self, entry: AuditRecord) -> None:
        """Log and count an entry that is lost because too many are waiting."""
        self._count_lost_entry(entry)
        _log.error(
            "audit log entry dropped before it was stored: too many entries are waiting for storage. This log line "
            "contains the dropped entry. Check that storage is reachable and unsealed",
            **audit_entry_to_public_json(entry),
        )

    def _count_lost_entry(self, entry: AuditRecord) -> None:
        self._metrics.lost.inc()
        times = (entry.at, *(self._dropped_period or ()))
        self._dropped_period = min(times), max(times)

    def _report_dropped_period(self) -> None:
        """Record a gap for the entries that were dropped. Call this when there is room for entries again."""
        if self._dropped_period is not None:
            since, until = self._dropped_period
            self._dropped_period = None
            self._enqueue_entry(self._build_gap_entry(since, until, "storage did not accept the entries"))

    def _build_gap_entry(self, since_ms: int, until_ms: int, cause: str) -> AuditRecord:
        return attrs.evolve(build_gap_entry(since_ms, until_ms, cause), id=generate_entry_id(), node=self._ring.name)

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
            self._journal.replace_entries(self._list_unstored_entries())

    async def _store_pending_entries(self) -> int:
        self._flush_throttled_entries()
        inbox_batches = await self._read_inbox_if_due()
        is_synced = self._synced_term == self._ring.leader_term()
        if is_synced and not (inbox_batches or self._list_unstored_entries()):
            return 0
        stored_count = 0
        with trio.fail_after(_STORE_TIMEOUT_SECONDS):
            await self._ring.confirm_leadership()
            head = await self._segments.read_head()
            await self._sync_with_stored_head(head)
            if self._adopted:
                await self._queue_adopted_entries(head)
            for batch in reversed(inbox_batches):  # each goes before the others
                for entry in await self._requeue_missing_entries(
                    head, batch.entries, check_duplicates=self._may_have_duplicates or batch.redelivered
                ):
                    if not entry.node:  # a command's entry, which no node has logged
                        self._log_and_count_entry(entry)
            self._publish_queued_entries()
            while waiting := self._remove_copies_from_map(head)[:MAX_SEGMENT_ENTRIES]:
                first_number = waiting[0].number
                if head.entry >= first_number:  # an earlier leader stored some, but did not mark them
                    stored = await self._segments.read_newest_entries(head, first_number, head.last)
                else:
                    try:
                        head, stored = await self._append_segment_that_fits(head, waiting)
                    except RecordTooLarge as error:
                        self._skip_oversized_entry(waiting[0], error)
                        continue
                if any(entry.number < first_number for entry in self._unstored_entries_in_map()):
                    continue  # gossip has brought older entries, which must be compared with storage too
                self._mark_stored_and_renumber_conflicts(stored, head.entry)
                self._key_reads.add_stored_entries(stored)
                stored_count += len(stored)
            await self._inbox.delete_batches(inbox_batches)
            await self._key_reads.save_if_due(head)
        self._may_have_duplicates = False
        self._report_dropped_period()
        return stored_count

    async def _queue_adopted_entries(self, head: AuditChainHead) -> None:
        checked = list(self._adopted)
        for entry in await self._requeue_missing_entries(head, checked):
            _log.info(
                self._log_message, **audit_entry_to_public_json(entry)
            )  # its node may have failed before it logged the entry
        checked_set = set(checked)
        self._adopted = [entry for entry in self._adopted if entry not in checked_set]

    def _remove_copies_from_map(self, head: AuditChainHead) -> Sequence[AuditRecord]:
        """Remove unstored copies of other entries, which gossip can bring from a former leader. Return the rest."""
        unstored = self._unstored_entries_in_map()
        ids = {entry.id for entry in self._slots.values() if entry.number <= self._last_stored_number}
        for entry in unstored:
            if entry.id and entry.id in ids and entry.number > head.entry:
                self._ring.remove(_slot_key_for_entry(entry))
            ids.add(entry.id)
        return self._unstored_entries_in_map()

    async def _read_inbox_if_due(self) -> Sequence[AuditInboxBatch]:
        """Return batches from the inbox, if a read is due and few of the leader's own entries are pending."""
        if (
            trio.current_time() < self._next_inbox_read_at
            or len(self._queue) + len(self._unstored_entries_in_map()) > _MAX_PENDING_FOR_INBOX_READ
        ):
            return ()
        batches: Sequence[AuditInboxBatch] = ()
        with trio.move_on_after(_STORE_TIMEOUT_SECONDS):
            try:
                batches = await self._inbox.read_oldest_batches(_INBOX_BATCH_ENTRIES)
            except Unavailable as error:  # the entries are safe in the inbox
                _log.debug("can't read audit log entries from other nodes and commands, will retry", error=str(error))
        self._next_inbox_read_at = trio.current_time() + _POLL_INTERVAL_SECONDS
        if sum(len(batch.entries) for batch in batches) >= _INBOX_BATCH_ENTRIES:  # there are more
            self._next_inbox_read_at = trio.current_time()
            self._wakeup.notify()
        return batches

    def _skip_oversized_entry(self, entry: AuditRecord, error: RecordTooLarge) -> None:
        """Leave out an entry that storage will never accept, so that it does not hold up the others."""
        self._count_lost_entry(entry)
        _log.error(
            "audit log entry can't be stored because it is too large, and was dropped. This log line contains the "
            "entry; keep the line if you need a complete audit trail",
            reason=str(error),
            **audit_entry_to_public_json(entry),
        )
        self._publish_last_stored_number(entry.number)

    async def _append_segment_that_fits(
        self, head: AuditChainHead, entries: Sequence[AuditRecord]
    ) -> tuple[AuditChainHead, Sequence[AuditRecord]]:
        """Store entries as a segment; if that is too large for storage, the first half, down to a single one."""
        while True:
            try:
                new_head, stored = await self._segments.append_segment(head, entries)
            except RecordTooLarge as error:
                if len(entries) == 1:
                    raise
                _log.warning(
                    "a batch of audit log entries is too large for storage, and is split into smaller batches. No "
                    "action is needed",
                    error=str(error),
                )
                entries = entries[: len(entries) // 2]
            else:
                self.access_index.note_appended(head, new_head, stored)
                return new_head, stored

    async def _sync_with_stored_head(self, head: AuditChainHead) -> None:
        """Bring the map and the entry numbers into line with storage."""
        term = self._ring.leader_term()
        if self._synced_term != term:
            await self._fill_map_from_storage(head)
            await self._key_reads.load()
            last_stored_number = min(head.entry, self._last_stored_number)
            self._key_reads.add_stored_entries(
                entry for entry in self._slots.values() if entry.number <= last_stored_number
            )
            self._synced_term = term
        self._newest = max(self._newest or 0, head.entry)
        if head.entry < self._last_stored_number:  # storage went back in time; the map's entries are stored again
            oldest = min(self._slots.values(), key=lambda entry: entry.number, default=None)
            if oldest is not None and oldest.number > head.entry + 1:
                since = await self._segments.read_last_entry_time(head)
                await self._inbox.submit_batch([build_gap_entry(since, oldest.at, "storage was rolled back")])
            self._last_stored_number = head.entry

    async def _fill_map_from_storage(self, head: AuditChainHead) -> None:
        """Publish the stored entries that the map lacks after a cold start or lost gossip. Searches rely on the map."""
        numbers = {entry.number for entry in self._slots.values()}
        # A whole refill has at least one entry per segment. Copies are recognized by comparison with these entries.
        oldest = min(min(numbers, default=1), head.entry - _MAX_REFILL_SEGMENTS + 1)
        oldest = max(oldest, head.entry - _SLOT_COUNT + 1, 1)
        missing = set(range(oldest, head.entry + 1)) - numbers
        if not missing:
            return
        stored = await self._segments.read_newest_entries(head, min(missing), _MAX_REFILL_SEGMENTS)
        self._publish_missing_entries(stored[-_SLOT_COUNT:])
        if not numbers:
            self._publish_last_stored_number(head.entry)

    def _publish_missing_entries(self, stored: Sequence[AuditRecord]) -> None:
        for entry in stored:
            occupant = self._slots.get(_slot_key_for_entry(entry))
            if occupant is None or occupant.number < entry.number:
                self._put_entry_in_map(entry)

    async def _requeue_missing_entries(
        self, head: AuditChainHead, entries: Sequence[AuditRecord], *, check_duplicates: bool = True
    ) -> Sequence[AuditRecord]:
        """Queue and return the entries that are not yet in storage, in the map or in the queue."""
        entries = find_missing_entries(entries, (*self._slots.values(), *self._queue))
        if check_duplicates and entries:
            times = [entry.at for entry in entries]
            stored = await self._segments.read_entries_around_time_range(head, min(times), max(times))
            entries = find_missing_entries(entries, stored)
        entries = await resolve_outcomes(self._deps, entries)
        # Resumed work may have recorded the same event during these reads. A copy would use up a number.
        entries = find_missing_entries(entries, (*self._slots.values(), *self._queue))
        unstored_key_reads = collect_key_read_ids((*self._unstored_entries_in_map(), *self._queue))
        entries = [entry for entry in entries if entry.id not in self._key_reads and entry.id not in unstored_key_reads]
        self._queue.extendleft(reversed(entries))
        return entries

    def _mark_stored_and_renumber_conflicts(self, stored: Sequence[AuditRecord], upto: int) -> None:
        """Mark numbers up to `upto` as stored; an entry that has one of them but is not in storage gets a new one."""
        stored_by_number = {entry.number: entry for entry in stored}
        for entry in self._unstored_entries_in_map():
            stored_entry = stored_by_number.get(entry.number)
            if entry.number <= upto and (stored_entry is None or exclude_known_entries([entry], [stored_entry])):
                self._queue.append(attrs.evolve(entry, number=0))
                self._ring.remove(_slot_key_for_entry(entry))
        self._publish_missing_entries(stored)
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
        self._last_stored_number = max(self._last_stored_number, number)

    def _on_map_change(self, key: str, value: bytes | None) -> None:
        if key == _LAST_STORED_KEY:
            # A former leader's late value could cover numbers that this leader has given to other entries.
            if self._numbering_term is None or self._numbering_term != self._ring.leader_term():
                self._last_stored_number = max(self._last_stored_number, int(value or b"0"))
            return
        if value is None:
            self._slots.pop(key, None)
            return
        try:
            entry = decode_entry(value)
        except (ValueError, TypeError) as error:  # written by a node of another version
            _log.warning(
                "an audit log entry from another node can't be read and was skipped. Check that all nodes run the "
                "same release",
                key=key,
                error=str(error),
            )
            return
        self._slots[key] = entry
        self.subjects.note_logged_entry(entry)
        if entry.action == GAP_ACTION:
            self._metrics.last_gap.set(entry.at / 1000)
        self._newest = max(self._newest or 0, entry.number)


def _slot_key_for_entry(entry: AuditRecord) -> str:
    return f"{_PREFIX}{entry.number % _SLOT_COUNT:03d}"
