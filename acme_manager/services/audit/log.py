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

from acme_manager.domain import formats
from acme_manager.domain.audit import (
    SYSTEM,
    AuditRecord,
    AuditSearch,
    Head,
    RepeatThrottle,
    entry_from_json,
    entry_to_json,
    fitting,
)
from acme_manager.domain.times import milliseconds
from acme_manager.errors import AcmeManagerError, RecordTooLarge, Unavailable
from acme_manager.observability.metrics import PREFIX
from acme_manager.services.audit.outbox import AuditInbox, AuditJournal, AuditOutbox, LeftEntries, outbox_journal
from acme_manager.services.audit.segments import AuditPage, AuditSegments, Verdict, search
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.state import State
from acme_manager.util.backoff import Pauses
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import Bell, background

_log = structlog.get_logger(__name__)

_PREFIX = "audit/"  # followed by a slot: the entry's number modulo the number of slots
_STORED = _PREFIX + "stored"  # the number of the newest entry in storage
_SLOTS = 1000
_REFILL = 100  # segments read to fill the map when a cluster first starts
_PAUSES = Pauses(3.0, 30.0)  # between writes to storage; they grow with consecutive failures
_TICK = 15.0  # between checks whether a minute of counted refusals is over
_AFTERWARDS = 60.0  # a former leader keeps unwritten entries, since it may lead again
_PATIENCE = 30.0  # for one run
_LAST_CHANCE = 3.0
_MOST_VERIFIED = 10_000
_NEVER = 2**62
# Inbox entries to add at a time, and the leader's own entries that may be pending meanwhile.
_DELIVERED = 500
_FEW = 200


_REMEMBERED = 1000


class ObjectOwners:
    """Resolves the owner of an entry's object, so that owners can see what others do with their objects.

    Recently removed objects are remembered, because the entry about a removal is written afterwards.
    """

    def __init__(self, state: State, owner_of_account: Callable[[str], str]) -> None:
        self._state = state
        self._tokens: dict[str, str] = {}  # the owners of tokens, by ID
        self._removed = ExpiringCache[str](math.inf, _REMEMBERED)  # the owners of certificates and tokens
        self._finders: dict[str, Callable[[str], str]] = {
            "certificate": self._of_certificate,
            "key": self._of_certificate,
            "acme_order": self._of_certificate,
            "acme_account": owner_of_account,
            "token": self._of_token,
            "operation": self._of_operation,
            "host": _before_slash,
            "problem": _before_slash,
            "team": lambda key: key.partition("/")[0],
        }
        state.certificates.tell_always(self._certificate_changed)
        state.tokens.tell_always(self._token_changed)

    def owner_of(self, action: str, object: str) -> str:
        """Return the owner of an entry's object; empty if it has none."""
        resolver = self._finders.get(action.partition(".")[0])
        return resolver(object) if resolver else ""

    # An object name may come from an unauthenticated URL, so only existing objects have an owner.

    def _of_certificate(self, key: str) -> str:
        return (self._removed.get(key) or "") if self._state.certificates.get(key) is None else _before_slash(key)

    def _of_token(self, id: str) -> str:
        return self._tokens.get(id) or self._removed.get(id) or ""

    def _of_operation(self, id: str) -> str:
        """Return the only owner whose certificates an operation selects."""
        operation = self._state.operations.get(id)
        owners = operation.selector.owners if operation else ()
        return owners[0] if len(owners) == 1 else ""

    def _certificate_changed(self, key: str) -> None:
        if self._state.certificates.get(key) is None:
            self._removed.put(key, _before_slash(key))

    def _token_changed(self, id: str) -> None:
        token = self._state.tokens.get(id)
        if token is not None:
            self._tokens[id] = token.username
        elif owner := self._tokens.pop(id, ""):
            self._removed.put(id, owner)


def _before_slash(key: str) -> str:
    owner, slash, _ = key.partition("/")
    return owner if slash else ""


class AuditMetrics:
    """Metrics of the audit log, updated where the events happen."""

    def __init__(self, registry: CollectorRegistry) -> None:
        name = f"{PREFIX}_audit"
        counter = partial(Counter, registry=registry)
        self.noted = counter(f"{name}_entries", "Number of audit log entries recorded, by action", ["action"])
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


class Audit:
    """The audit log, written by the leader and read by all nodes.

    Enter `subscribed` before use. The leader must also run `__call__`.
    """

    def __init__(self, base: Base, metrics: AuditMetrics, owners: ObjectOwners) -> None:
        """Create the log. Entries that storage can't accept yet are buffered in the local certificate directory."""
        buffer_dir = base.context.settings.common.rootpath_certificate
        node = base.ring.name
        self._ring = base.ring
        self._clock = base.clock
        self._metrics = metrics
        self.owners = owners
        self._segments = AuditSegments(base.storage, base.prefix)
        self._inbox = AuditInbox(base.storage, base.prefix)
        self._journal = AuditJournal(buffer_dir, node)
        self.outbox = AuditOutbox(self._inbox, outbox_journal(buffer_dir, node), metrics.failures)
        self._repeats = RepeatThrottle()
        self._unfinished: Sequence[AuditRecord] = ()  # left by an earlier process
        self._queue: deque[AuditRecord] = deque()  # not in the map yet
        self._slots: dict[str, AuditRecord] = {}  # by key in the map
        self._newest: int | None = None  # the number of the newest entry; None until it is known
        self._stored = 0
        self._bell = Bell()
        self._writing = trio.Lock()
        self._left = -math.inf  # monotonic
        self._look_at = -math.inf  # monotonic
        self._doubtful = True  # whether inbox entries may be in the log already
        metrics.waiting.set_function(lambda: len(self._queue) + len(self._waiting()) + len(self.outbox))

    @contextmanager
    def following(self) -> Iterator[None]:
        """Follow the shared map while the block runs."""
        self._unfinished = self._journal.read()
        with self._ring.watch(_PREFIX, self._changed):
            yield

    def note(self, *, for_anybody: bool = False, **facts: Any) -> None:
        """Record an action that has just happened. `fields` are those of an AuditRecord. Never raises.

        Without an `owner`, the entry belongs to its object's owner. Repeated failures are counted, and recorded once a
        minute (domain/audit.py). So are `is_unauthenticated` actions, which anyone can repeat at will.
        """
        if not facts.get("owner"):
            facts["owner"] = self.owners.owner_of(facts["action"], facts.get("object", ""))
        entry = AuditRecord(at=milliseconds(self._clock.now()), node=self._ring.name, **facts)
        if self._repeats.admits(entry, for_anybody=for_anybody):
            self._take(entry)

    def note_own(self, action: str, object: str, *, detail: str = "") -> None:
        """As the leader, record an action that the server took automatically."""
        if self._ring.leads():
            self.note(actor=SYSTEM, action=action, object=object, detail=detail)

    async def run(self) -> None:
        """Deliver this node's entries to the leader, and record throttled entries.

        Runs on every node; never returns.
        """
        async with background(self.outbox.run):
            try:
                while True:
                    await trio.sleep(_TICK)
                    if not self._ring.leads():  # the leader does that before it stores
                        self._take_repeated()
            finally:
                self._take_repeated(stopping=True)

    def _take_repeated(self, *, stopping: bool = False) -> None:
        """Record the counted repetitions whose period is over, or all of them if the node stops."""
        for entry in self._repeats.due(_NEVER if stopping else milliseconds(self._clock.now())):
            self._take(entry)

    def recent(self, action: str) -> Sequence[AuditRecord]:
        """Return the entries with this action among the newest entries in the shared map."""
        return [entry for entry in self._slots.values() if entry.action == action]

    async def search(self, query: AuditSearch, *, limit: int, before: str = "") -> AuditPage:
        """Return a page of matches, newest first; `before` is the cursor of the last page. Raises InvalidRequest.

        Each call searches a limited part of storage, so a page may be short or empty without being the last.
        """
        recent = sorted(self._slots.values(), key=lambda entry: (entry.number, entry.at), reverse=True)
        return await search(recent, self._segments, query, limit=limit, before=before)

    async def verify(self, begin: int = 1, most: int = _MOST_VERIFIED) -> Verdict:
        """Check that storage still holds what was written to it. Raises StorageUnavailable, StorageDenied."""
        return await self._segments.verify(begin, most)

    async def forget_old(self, keep: float) -> None:
        """As the leader, delete stored entries that are older than `retention_seconds`.

        Raises StorageUnavailable, StorageDenied, StaleVersion.
        """
        if self._ring.leads():
            cutoff = milliseconds(self._clock.passed() - timedelta(seconds=keep))
            async with self._writing:
                purged_count = await self._segments.purge(cutoff)
            if purged_count:
                _log.info("old audit log entries removed", segments=purged_count)

    async def __call__(self, _term: int) -> None:
        """As the leader, store pending entries for as long as this node leads. Never returns."""
        delays = iter(_PAUSES)
        self._doubtful = True
        try:
            while True:
                stored = await self._tried()
                if stored is not None:
                    delays = iter(_PAUSES)
                if stored != 0:  # after its first entry, a burst is stored together
                    await trio.sleep(next(delays))
                if stored is not None:
                    with trio.move_on_after(_TICK):
                        await self._bell.wait()
        finally:
            self._left = trio.current_time()
            with trio.move_on_after(_LAST_CHANCE, shield=True):
                if self._ring.leads():  # still the leader, so the node is stopping
                    self._take_repeated(stopping=True)
                    await self._tried()

    def _tell(self, entry: AuditRecord) -> None:
        _log.info("audit", **entry_to_json(entry))
        self._metrics.noted.labels(entry.action).inc(entry.count)

    def _take(self, entry: AuditRecord) -> None:
        self._tell(entry)
        if self._ring.leads() or trio.current_time() < self._left + _AFTERWARDS:
            self._queue.append(entry)
            if len(self._queue) > _SLOTS:
                self._drop(self._queue.popleft())
            self._journal.add(entry)
            self._publish()
            self._bell.ring()
        elif not entry.refused and not self.outbox.add(entry):
            self._drop(entry)

    def _publish(self) -> None:
        """Put queued entries into the map, as far as that is possible now."""
        with suppress(Unavailable):
            while self._queue and self._newest is not None:
                entry = attrs.evolve(self._queue[0], number=self._newest + 1)
                overwritten = self._slots.get(_slot(entry))
                self._put(entry)
                self._queue.popleft()
                if overwritten is not None and overwritten.number > self._stored:
                    self._drop(overwritten)

    def _drop(self, entry: AuditRecord) -> None:
        """Log and count an entry that is lost because too many are waiting."""
        self._metrics.lost.inc()
        _log.error(
            "audit log entry dropped before it was stored: too many entries are waiting for storage. This log line "
            "contains the dropped entry. Check that storage is reachable and unsealed",
            **entry_to_json(entry),
        )

    async def _tried(self) -> int | None:
        """Store the pending entries, and return their number, or None on failure."""
        try:
            async with self._writing:
                return await self._turn()
        except (AcmeManagerError, trio.TooSlowError) as error:
            self._metrics.failures.inc()
            self._doubtful = True
            waiting = len(self._queue) + len(self._waiting())
            on_disk = self._journal.holds  # the others are lost if all nodes are killed
            _log.error(
                "audit log not stored; saving the waiting entries will be retried. Check that storage is reachable "
                "and unsealed",
                error=error,
                waiting=waiting,
                on_disk=on_disk,
            )
            return None
        finally:
            self._journal.keep([*self._unfinished, *self._queue, *self._waiting()])

    async def _turn(self) -> int:
        self._take_repeated()
        inbox_batches = await self._delivered()
        if self._newest is not None and not (inbox_batches or self._unfinished or self._queue or self._waiting()):
            return 0
        stored_count = 0
        with trio.fail_after(_PATIENCE):
            await self._ring.confirm()
            head = await self._segments.head()
            await self._catch_up(head)
            self._stored = min(self._stored, head.entry)  # storage may have gone back in time
            if self._unfinished:
                recovered = await self._recover(head, self._unfinished)
                self._unfinished = ()
                if recovered:
                    message = "found unsaved audit log entries from before the restart on disk, storing them now"
                    _log.warning(message, entries=len(recovered))
            for batch in reversed(inbox_batches):  # each goes before the others
                for entry in await self._recover(head, batch.entries, doubtful=self._doubtful or batch.again):
                    if not entry.node:  # a command's entry, which no node has logged
                        self._tell(entry)
            self._publish()
            packed = self._ring.format() >= formats.COMPACT
            while waiting := fitting(self._waiting(), packed=packed):
                if head.entry >= waiting[0].number:  # an earlier leader stored some, but did not mark them
                    stored = await self._segments.newest(head, waiting[0].number)
                else:
                    try:
                        head, stored = await self._append(head, waiting)
                    except RecordTooLarge as error:
                        self._give_up(waiting[0], error)
                        continue
                self._settle(waiting, stored, head.entry)
                stored_count += len(stored)
            await self._inbox.remove(inbox_batches)
        self._doubtful = False
        return stored_count

    async def _delivered(self) -> Sequence[LeftEntries]:
        """Return batches from the inbox, if a read is due and few of the leader's own entries are pending."""
        if trio.current_time() < self._look_at or len(self._queue) + len(self._waiting()) > _FEW:
            return ()
        batches: Sequence[LeftEntries] = ()
        with trio.move_on_after(_PATIENCE):
            batches = await self._inbox.find(_DELIVERED)
        self._look_at = trio.current_time() + _TICK
        if sum(len(batch.entries) for batch in batches) >= _DELIVERED:  # there are more
            self._look_at = trio.current_time()
            self._bell.ring()
        return batches

    def _give_up(self, entry: AuditRecord, error: RecordTooLarge) -> None:
        """Leave out an entry that storage will never accept, so that it does not hold up the others."""
        self._metrics.lost.inc()
        _log.error(
            "audit log entry can't be stored because it is too large, and was dropped. This log line contains the "
            "entry; keep the line if you need a complete audit trail",
            reason=str(error),
            **entry_to_json(entry),
        )
        self._mark(entry.number)

    async def _append(self, head: Head, entries: Sequence[AuditRecord]) -> tuple[Head, Sequence[AuditRecord]]:
        """Store entries as a segment; if that is too large for storage, the first half, down to a single one."""
        while True:
            try:
                return await self._segments.append(head, entries)
            except RecordTooLarge as error:
                if len(entries) == 1:
                    raise
                _log.warning(
                    "a batch of audit log entries is too large for storage, and is split into smaller batches. No "
                    "action is needed",
                    error=str(error),
                )
                entries = entries[: len(entries) // 2]

    async def _catch_up(self, head: Head) -> None:
        """Update the newest entry number from storage. After a cold start, fill the map with the newest entries."""
        if not self._slots and head.entry:
            for entry in (await self._segments.newest(head, head.entry - _SLOTS, _REFILL))[-_SLOTS:]:
                self._put(entry)
            self._mark(head.entry)
        self._newest = max(self._newest or 0, head.entry)

    async def _recover(
        self, head: Head, entries: Sequence[AuditRecord], *, doubtful: bool = True
    ) -> Sequence[AuditRecord]:
        """Queue and return the entries that are not yet in storage, in the map or in the queue."""
        if doubtful and entries:
            times = [entry.at for entry in entries]
            stored = await self._segments.around(head, min(times), max(times))
            existing = {attrs.evolve(entry, number=0) for entry in (*stored, *self._slots.values(), *self._queue)}
            entries = [entry for entry in entries if attrs.evolve(entry, number=0) not in existing]
        self._queue.extendleft(reversed(entries))
        return entries

    def _settle(self, waiting: Sequence[AuditRecord], stored: Sequence[AuditRecord], upto: int) -> None:
        """Mark numbers up to `upto` as stored; an entry that has one of them but is not in storage gets a new one."""
        stored_by_number = {entry.number: entry for entry in stored}
        for entry in waiting:
            if entry.number <= upto and stored_by_number.get(entry.number) != entry:
                self._queue.append(attrs.evolve(entry, number=0))
                if entry.number in stored_by_number:
                    self._put(stored_by_number[entry.number])
                else:
                    self._ring.remove(_slot(entry))
        self._mark(upto)
        self._publish()

    def _waiting(self) -> list[AuditRecord]:
        if self._newest is None or self._newest <= self._stored:
            return []
        return sorted(
            (entry for entry in self._slots.values() if entry.number > self._stored), key=lambda entry: entry.number
        )

    def _put(self, entry: AuditRecord) -> None:
        self._ring.put(_slot(entry), msgspec.json.encode(entry_to_json(entry)))

    def _mark(self, number: int) -> None:
        self._ring.put(_STORED, str(number).encode())

    def _changed(self, key: str, value: bytes | None) -> None:
        if key == _STORED:
            self._stored = max(self._stored, int(value or b"0"))
            return
        if value is None:
            self._slots.pop(key, None)
            return
        try:
            entry = entry_from_json(json.loads(value))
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


def _slot(entry: AuditRecord) -> str:
    return f"{_PREFIX}{entry.number % _SLOTS:03d}"
