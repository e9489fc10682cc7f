"""Writes TXT records through their providers, and removes them again. What can't be removed is kept for later."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from math import inf
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.dns.challenge import TxtRecord
from acme_manager.dns.credentials import Choice
from acme_manager.dns.plugin import PluginProvider
from acme_manager.dns.propagation import Visibility
from acme_manager.dns.providers import PatientProvider
from acme_manager.dns.rfc2136 import PREFIXES
from acme_manager.errors import DnsFailed, Rejected
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import KeyedLocks, Turn, together

if TYPE_CHECKING:
    from acme_manager.dns.solver import DnsSolvers

_log = structlog.get_logger(__name__)

AT_ONCE = 16  # concurrent changes per order
_REMOVAL_PATIENCE = 5.0  # then the order goes on, and the record is removed later
_NOTHING_DONE = ("credentials", "zone")  # causes of a refusal after which there is nothing to remove
LONGEST_ORDER = 240.0  # if there is no other limit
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


class RecordWriter:
    """Changes the records of one order. `choose` returns what writes at a name; `ready` has providers to start with."""

    def __init__(
        self, shared: DnsSolvers, choose: Callable[[str], Choice], ready: Mapping[Choice, PatientProvider]
    ) -> None:
        self._shared, self._choose, self._ready = shared, choose, dict(ready)

    async def provider_of(self, record: TxtRecord) -> PatientProvider:
        """Return the provider that wrote a record. It also removes it, even if another is configured by then."""
        choice = choice_of(record)
        if choice not in self._ready:
            try:
                self._ready[choice] = await self._shared.chosen_provider(choice)
            except Rejected as error:
                raise DnsFailed(
                    f"the TXT record {record.name} can't be changed: {error}", cause="credentials"
                ) from error
        provider = self._ready[choice]
        if isinstance(provider, PluginProvider):  # lego's programs need to know what the record was made from
            return replace(provider, made_from=record, is_needed=self._shared.holds.needs)
        return provider

    async def put(self, record: TxtRecord, begun: dict[TxtRecord, None]) -> TxtRecord:
        """Write a record where the provider can, and return it as written. `begun` gets what may have to be removed.

        Raises DnsFailed.
        """
        provider = await self.provider_of(record)

        async def write(name: str, value: str) -> None:
            if record not in begun:
                begun[record] = None
                self._shared.holds.take(record)
            await provider.put_txt(name, value)

        try:
            async with self._shared.holds.changing(record):
                left = min(trio.current_effective_deadline() - trio.current_time(), LONGEST_ORDER)
                await self._change(record, "put", write, left / 2)  # the other half is for DNS to show the records
        except DnsFailed as error:
            if error.cause in _NOTHING_DONE and record in begun:
                del begun[record]
                self._shared.holds.drop(record)
            if error.cause not in _NOTHING_DONE or not record.elsewhere:
                raise
            try:
                return await self.put(self._elsewhere(record), begun)
            except DnsFailed:
                raise error from None
        return record

    async def remove_all(self, records: Sequence[TxtRecord]) -> list[DnsFailed]:
        """Try to remove all records, and return what went wrong. Those that are left are removed later."""
        left = dict.fromkeys(records, "timed out")
        failures: list[DnsFailed] = []

        async def one(record: TxtRecord) -> None:
            try:
                await self.remove(record)
                del left[record]
            except DnsFailed as error:
                left[record] = str(error)
                failures.append(error)
            except Exception as error:  # noqa: BLE001 a bug in a provider must not hide the result of the validation
                left[record] = type(error).__name__
                _log.exception(
                    "DNS provider failed unexpectedly while removing a TXT record. If the record remains in DNS, "
                    "delete it manually",
                    provider=record.provider,
                )

        try:
            await together(one, records, at_once=AT_ONCE)
        finally:
            for record, reason in left.items():
                _log.warning(
                    "TXT record not removed after validation; if it remains in DNS, delete it manually",
                    name=record.name,
                    provider=record.provider,
                    reason=reason,
                )
                self._shared.metrics.left_behind.labels(record.provider).inc()
                provider = self._ready.get(choice_of(record))
                if not (isinstance(provider, PluginProvider) and provider.sessions):  # else its process has ended
                    self._shared.left[record] = None
            if self._shared.left:
                self._shared.left_more.ring()
        return failures

    async def remove(self, record: TxtRecord, patience: float = _REMOVAL_PATIENCE) -> None:
        """Remove a record, unless an order in progress needs it. Raises DnsFailed."""
        provider = await self.provider_of(record)
        async with self._shared.holds.changing(record):
            if record in self._shared.holds:
                return  # the last holder removes it
            try:
                await self._change(record, "remove", provider.remove_txt, patience)
            except DnsFailed as error:
                if error.cause not in _NOTHING_DONE or not record.elsewhere:
                    raise
                try:
                    await self.remove(self._elsewhere(record), patience)
                except DnsFailed:
                    raise error from None

    def _elsewhere(self, record: TxtRecord) -> TxtRecord:
        """Return the record as it is written if the provider can't write at its own name. Raises DnsFailed."""
        name = record.elsewhere
        choice = self._choose(name)
        _log.info(
            "the challenge name matches a wildcard CNAME record; writing the TXT record at the CNAME's target",
            name=record.name,
            target=name,
        )
        return attrs.evolve(record, provider=choice.provider, credentials=choice.credentials, name=name, elsewhere="")

    async def _change(
        self,
        record: TxtRecord,
        action: str,
        change: Callable[[str, str], Awaitable[None]],
        patience: float,
    ) -> None:
        async def make() -> None:
            with self._shared.metrics.change(record.provider, action):
                await change(record.name, record.value)

        await self._shared.paces.setdefault(choice_of(record), DnsPace()).make(make, patience)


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


# A database that is locked, a rate limit and a restart look the same from here: a moment later, the change succeeds.
_MOST = 64  # changes at once
_PASSING = "unavailable"  # what DnsFailed calls the cause of a refusal that may pass
_PAUSES = Pauses(0.2, 15.0)
_LONGEST_REST = 900.0  # however long the provider asks for: somebody may raise its limit meanwhile
_CAREFUL = 300.0  # seconds without a refusal after which twice as many changes are made at once


@attrs.define(eq=False)
class DnsPace:
    """The pace of one provider with one set of credentials, for all orders together."""

    at_once: int = _MOST
    _slots: trio.CapacityLimiter = attrs.field(factory=lambda: trio.CapacityLimiter(_MOST), init=False)
    _busiest: int = attrs.field(default=0, init=False)  # changes at once since `at_once` was set
    _more_at: float = attrs.field(default=inf, init=False)
    _succeeded_at: float = attrs.field(default=-inf, init=False)
    _closed_until: float = attrs.field(default=-inf, init=False)
    _why: str = attrs.field(default="", init=False)  # it is closed: the refusal that said when to come again

    async def make(self, change: Callable[[], Awaitable[None]], patience: float) -> None:
        """Make a change. After a passing refusal, make it again, until nothing has succeeded for `patience` seconds.

        Raises DnsFailed with the last refusal.
        """
        began, pauses = inf, iter(_PAUSES)
        while True:
            async with Turn(self._slots):
                began = min(began, trio.current_time())  # it may have waited for others
                refusal = await self._try(change, self._end_of(began, patience))
            if refusal is None:
                return
            pause = next(pauses)
            again_at = trio.current_time() + max(pause, refusal.retry_after or 0.0)
            if refusal.cause != _PASSING or again_at >= self._end_of(began, patience):
                raise refusal
            _log.info(
                "DNS provider rejected a TXT record change; retrying automatically", error=str(refusal), pause=pause
            )
            await trio.sleep_until(again_at)

    def closed(self, until: float) -> DnsFailed | None:
        """Return the provider's own refusal if it takes no changes until then, a trio time."""
        if self._closed_until < until:
            return None
        return DnsFailed(self._why, cause=_PASSING, retry_after=self._closed_until - trio.current_time())

    async def _try(self, change: Callable[[], Awaitable[None]], ends: float) -> DnsFailed | None:
        if closed := self.closed(ends):
            return closed
        if self._closed_until > trio.current_time():
            await trio.sleep_until(self._closed_until)
        limit, self._busiest = self.at_once, max(self._busiest, int(self._slots.borrowed_tokens))
        try:
            await change()
        except DnsFailed as error:
            if error.cause == _PASSING:
                self._slow_down(limit, error)
            return error
        self._succeeded_at = trio.current_time()
        if self._succeeded_at >= self._more_at:
            self._set(min(2 * self.at_once, _MOST))
        return None

    def _end_of(self, began: float, patience: float) -> float:
        return max(began, self._succeeded_at) + patience

    def _slow_down(self, limit: int, refusal: DnsFailed) -> None:
        """Halve the number of changes at once, but only once for all that began under the same `limit`."""
        if limit <= self.at_once:
            self._set(max(1, self._busiest // 2))
        if refusal.retry_after:
            rest = min(refusal.retry_after, _LONGEST_REST)
            self._closed_until, self._why = trio.current_time() + rest, str(refusal)

    def _set(self, at_once: int) -> None:
        self.at_once = self._slots.total_tokens = at_once
        self._busiest = 0
        self._more_at = trio.current_time() + _CAREFUL if at_once < _MOST else inf
