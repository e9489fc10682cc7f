"""State that concurrent orders share: which TXT records are in use, and which could not be removed."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

import attrs
import structlog
import trio

from acme_manager.dns.challenge import TxtRecord
from acme_manager.dns.credentials import Choice
from acme_manager.dns.propagation import Visibility
from acme_manager.dns.rate_limiter import DnsPace
from acme_manager.dns.rfc2136 import PREFIXES
from acme_manager.util.concurrency import Bell, KeyedLocks

_log = structlog.get_logger(__name__)

_MOST_VALUES = 80  # BIND rejects more than 100, and others may write there too
_LONGEST_MEMORY = 60.0  # CAs' resolvers cache a record no longer, whatever its TTL


class RecordHolds(Counter[TxtRecord]):
    """Counts the holders of records within this process, and lets only one task at a time change a record.

    A CA may use the same pending authorization for two orders (RFC 8555 section 7.4), which then need the same TXT
    value; the first to finish must not remove it while the second still needs it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.changing = KeyedLocks().hold  # grants the exclusive right to change a record during a block

    def take(self, record: TxtRecord) -> None:
        """Count one more holder of a record, so that no other order removes the record."""
        self[record] += 1

    def drop(self, record: TxtRecord) -> None:
        """Count one holder less for a record."""
        self[record] -= 1
        if not self[record]:
            del self[record]

    def needs(self, name: str) -> bool:
        """Return whether any record of a name still has a holder."""
        return any(record.name == name for record in self)


def choice_of(record: TxtRecord) -> Choice:
    """Return the provider and the credentials that write and remove a record."""
    return Choice(record.provider, record.credentials)


class Turns:
    """Shares the limited number of TXT values per name among all orders.

    Some providers store few values per name: acme-dns two, and many dynamic DNS services one. Such a name is used by
    one order at a time, with as many values as fit. BIND allows more, but not enough for a whole fleet, whose CNAME
    records may lead to one name.
    """

    def __init__(self) -> None:
        self.keeps: dict[Choice, int] = {}  # per name, where the limit is known
        self._locks = KeyedLocks()
        self._free = WeakValueDictionary[str, trio.Semaphore]()  # by name, for RFC 2136
        self._ttls: dict[str, float] = {}  # of names that a CA may be looking up
        self._remembered: dict[str, float] = {}  # by name: when its last values expire from CAs' caches

    @asynccontextmanager
    async def taken(self, records: Sequence[TxtRecord]) -> AsyncIterator[list[TxtRecord]]:
        """Wait until the names of the records have free slots, and yield the records that fit at the same time."""
        exclusive_limits = self._room(records)
        values_by_name: dict[str, dict[str, None]] = {}
        for record in records:
            values_by_name.setdefault(record.name, {})[record.value] = None
        shared_limits = dict.fromkeys((record.name for record in records if record.provider in PREFIXES), _MOST_VALUES)
        limits = shared_limits | exclusive_limits
        batch_values = {name: list(name_values)[: limits.get(name)] for name, name_values in values_by_name.items()}
        async with AsyncExitStack() as stack:
            for name in sorted(limits):  # always in the same order, to prevent deadlocks
                if name in exclusive_limits:
                    await stack.enter_async_context(self._locks.hold(name))
                    continue
                semaphore = self._free.setdefault(name, trio.Semaphore(_MOST_VALUES))
                async with self._locks.hold(name):  # otherwise two orders could wait for each other's slots
                    for _ in batch_values[name]:
                        await stack.enter_async_context(semaphore)
            try:
                yield [record for record in records if record.value in batch_values[record.name]]
            finally:
                now = trio.current_time()
                self._remembered = {name: end for name, end in self._remembered.items() if end > now}
                self._remembered |= {name: now + self._ttls.pop(name) for name in values_by_name if name in self._ttls}

    def _room(self, records: Collection[TxtRecord]) -> dict[str, int]:
        limits: dict[str, int] = {}
        for record in records:
            limit = self.keeps.get(choice_of(record))
            if limit:
                limits[record.name] = min(limit, limits.get(record.name, limit))
        return limits

    async def visible(self, written: Collection[TxtRecord], visibility: Visibility) -> None:
        """Infer the providers' limits from displaced values, and wait until CAs no longer cache the earlier values."""
        for name in {name for name, _ in visibility.replaced}:
            name_records = [record for record in written if record.name == name]
            stored_values = {record.value for record in name_records if (name, record.value) not in visibility.replaced}
            if stored_values:
                self.keeps |= dict.fromkeys(map(choice_of, name_records), len(stored_values))
                _log.info(
                    "validating names in batches, because the DNS provider stores only a few TXT values per name",
                    name=name,
                    values=len(stored_values),
                )
        for name in self._room(written):
            self._ttls[name] = min(_LONGEST_MEMORY, visibility.ttls.get(name, _LONGEST_MEMORY))
        await trio.sleep_until(max((self._remembered.get(record.name, 0.0) for record in written), default=0.0))


@attrs.frozen(eq=False)
class RecordState:
    """The state of TXT records that all solvers and writers of a process share. It outlives configuration reloads."""

    holds: RecordHolds = attrs.field(factory=RecordHolds)
    turns: Turns = attrs.field(factory=Turns)
    paces: dict[Choice, DnsPace] = attrs.field(factory=dict)
    left: dict[TxtRecord, None] = attrs.field(factory=dict)  # services/orders/open_orders.py retries the removal
    left_more: Bell = attrs.field(factory=Bell)  # notified when there are leftover records to remove
