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

_MOST_VALUES = 80  # of a name at once in BIND, which refuses more than 100: others may write there, too
_LONGEST_MEMORY = 60.0  # seconds for which resolvers of CAs remember a record, whatever its TTL


class RecordHolds(Counter[TxtRecord]):
    """Counts the holders of records within this process, and lets only one task at a time change a record.

    A CA may use the same pending authorization for two orders (RFC 8555 section 7.4), which then need the same TXT
    value; the first to finish must not remove it while the second still needs it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.changing = KeyedLocks().hold  # the exclusive right to change a record, until the block ends

    def take(self, record: TxtRecord) -> None:
        """Become a holder, so that nobody else removes the record."""
        self[record] += 1

    def drop(self, record: TxtRecord) -> None:
        """Stop being a holder."""
        self[record] -= 1
        if not self[record]:
            del self[record]

    def needs(self, name: str) -> bool:
        """Return whether anyone still needs any record of a name."""
        return any(record.name == name for record in self)


def choice_of(record: TxtRecord) -> Choice:
    """Return what has written a record, and also removes it."""
    return Choice(record.provider, record.credentials)


class Turns:
    """Turns at names whose provider keeps few values there: acme-dns two, many services for dynamic addresses one.

    Shared by all orders. Such a name is used by one of them at a time, with as many values as it has room for. BIND has
    room for more, but not for a whole fleet, whose CNAME records may lead to one name.
    """

    def __init__(self) -> None:
        self.keeps: dict[Choice, int] = {}  # how many values of a name, for providers of which that is known
        self._locks = KeyedLocks()
        self._free = WeakValueDictionary[str, trio.Semaphore]()  # places at names in BIND
        self._ttls: dict[str, float] = {}  # of names that a CA may be looking up
        self._remembered: dict[str, float] = {}  # name to when CAs have forgotten its last values

    @asynccontextmanager
    async def taken(self, records: Sequence[TxtRecord]) -> AsyncIterator[list[TxtRecord]]:
        """Wait until no other order uses these names, and yield the records that have room beside each other."""
        room = self._room(records)
        values: dict[str, dict[str, None]] = {}
        for one in records:
            values.setdefault(one.name, {})[one.value] = None
        large = dict.fromkeys((one.name for one in records if one.provider in PREFIXES), _MOST_VALUES)
        first = {name: list(wanted)[: (large | room).get(name)] for name, wanted in values.items()}
        async with AsyncExitStack() as stack:
            for name in sorted(large | room):  # always in the same order, to prevent deadlocks
                if name in room:
                    await stack.enter_async_context(self._locks.hold(name))
                    continue
                free = self._free.setdefault(name, trio.Semaphore(_MOST_VALUES))
                async with self._locks.hold(name):  # else two could wait for places that the other has
                    for _ in first[name]:
                        await stack.enter_async_context(free)
            try:
                yield [one for one in records if one.value in first[one.name]]
            finally:
                now = trio.current_time()
                self._remembered = {name: end for name, end in self._remembered.items() if end > now}
                self._remembered |= {name: now + self._ttls.pop(name) for name in values if name in self._ttls}

    def _room(self, records: Collection[TxtRecord]) -> dict[str, int]:
        found: dict[str, int] = {}
        for one in records:
            if most := self.keeps.get(choice_of(one)):
                found[one.name] = min(most, found.get(one.name, most))
        return found

    async def visible(self, written: Collection[TxtRecord], visibility: Visibility) -> None:
        """Learn from what became visible, and wait until no CA remembers what these names had before."""
        for name in {name for name, _ in visibility.replaced}:
            here = [one for one in written if one.name == name]
            if kept := {one.value for one in here if (name, one.value) not in visibility.replaced}:
                self.keeps |= dict.fromkeys(map(choice_of, here), len(kept))
                _log.info(
                    "validating names in batches, because the DNS provider stores only a few TXT values per name",
                    name=name,
                    values=len(kept),
                )
        for name in self._room(written):
            self._ttls[name] = min(_LONGEST_MEMORY, visibility.ttls.get(name, _LONGEST_MEMORY))
        await trio.sleep_until(max((self._remembered.get(one.name, 0.0) for one in written), default=0.0))


@attrs.frozen(eq=False)
class RecordState:
    """The state of TXT records that all solvers and writers of a process share. It outlives configuration reloads."""

    holds: RecordHolds = attrs.field(factory=RecordHolds)
    turns: Turns = attrs.field(factory=Turns)
    paces: dict[Choice, DnsPace] = attrs.field(factory=dict)
    left: dict[TxtRecord, None] = attrs.field(factory=dict)  # not removed; services/orders/open_orders.py retries
    left_more: Bell = attrs.field(factory=Bell)  # rings when `left` has records to remove
