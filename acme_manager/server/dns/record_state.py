"""State that concurrent orders share: which TXT records are in use, and which could not be removed."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

import attrs
import structlog
import trio

from acme_manager.common.util.concurrency import KeyedLocks, WakeupEvent
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.credentials import DnsProviderBinding
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.propagation import PropagationResult
from acme_manager.server.dns.rate_limiter import DnsProviderRateLimiter
from acme_manager.server.dns.rfc2136 import RFC2136_VARIABLE_PREFIXES
from acme_manager.server.dns.validation_delay import ValidationDelays

_log = structlog.get_logger(__name__)

_MAX_RFC2136_VALUES_PER_NAME = 80  # BIND rejects more than 100, and others may write there too
MAX_PLUGIN_SESSIONS = 16  # each process takes about 27 MB, and the Helm chart limits a node to 1 GiB
_ACME_DNS_PROVIDERS = ("acmedns", "acme-dns")
_MAX_CA_CACHE_SECONDS = 60.0  # CAs' resolvers cache a record no longer, whatever its TTL


class TxtRecordRefCounts(Counter[TxtRecord]):
    """Counts the holders of records within this process, and lets only one task at a time change a record.

    A CA may use the same pending authorization for two orders (RFC 8555 section 7.4), which then need the same TXT
    value; the first to finish must not remove it while the second still needs it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.lock_record = KeyedLocks().hold  # grants the exclusive right to change a record during a block

    def add_reference(self, record: TxtRecord) -> None:
        """Count one more holder of a record, so that no other order removes the record."""
        self[record] += 1

    def remove_reference(self, record: TxtRecord) -> None:
        """Count one holder less for a record."""
        self[record] -= 1
        if not self[record]:
            del self[record]

    def is_name_in_use(self, name: str) -> bool:
        """Return whether any record of a name still has a holder."""
        return any(record.name == name for record in self)


def get_provider_binding(record: TxtRecord) -> DnsProviderBinding:
    """Return the provider and the credentials that write and remove a record."""
    return DnsProviderBinding(record.provider, record.credentials)


class TxtValueSlots:
    """Shares the limited number of TXT values per name among all orders.

    Some providers store few values per name: acme-dns two, and many dynamic DNS services one. Such a name is used by
    one order at a time, with as many values as fit. BIND allows more, but not enough for a whole fleet, whose CNAME
    records may lead to one name. Orders also take turns at a name whose provider replaces all values with each change.
    """

    def __init__(self) -> None:
        self.max_values_by_provider: dict[DnsProviderBinding, int] = {}  # per name, where the limit is known
        self._locks = KeyedLocks()
        self._semaphores = WeakValueDictionary[str, trio.Semaphore]()  # by name, for RFC 2136
        self._ttl_by_name: dict[str, float] = {}  # of names that a CA may be looking up
        self._cached_until: dict[str, float] = {}  # by name: when its last values expire from CAs' caches

    @asynccontextmanager
    async def reserve_slots(
        self, records: Sequence[TxtRecord], exclusive_bindings: Collection[DnsProviderBinding]
    ) -> AsyncIterator[list[TxtRecord]]:
        """Wait until the names of the records have free slots, and yield the records that fit at the same time.

        A name that one of `exclusive_bindings` writes is not shared with another order.
        """
        exclusive_names = [record.name for record in records if get_provider_binding(record) in exclusive_bindings]
        exclusive_limits = dict.fromkeys(exclusive_names, len(records)) | self._get_value_limits_by_name(records)
        values_by_name: dict[str, dict[str, None]] = {}
        for record in records:
            values_by_name.setdefault(record.name, {})[record.value] = None
        shared_limits = dict.fromkeys(
            (record.name for record in records if record.provider in RFC2136_VARIABLE_PREFIXES),
            _MAX_RFC2136_VALUES_PER_NAME,
        )
        limits = shared_limits | exclusive_limits
        batch_values = {name: list(name_values)[: limits.get(name)] for name, name_values in values_by_name.items()}
        async with AsyncExitStack() as stack:
            for name in sorted(limits):  # always in the same order, to prevent deadlocks
                if name in exclusive_limits:
                    await stack.enter_async_context(self._locks.hold(name))
                    continue
                semaphore = self._semaphores.setdefault(name, trio.Semaphore(_MAX_RFC2136_VALUES_PER_NAME))
                async with self._locks.hold(name):  # otherwise two orders could wait for each other's slots
                    for _ in batch_values[name]:
                        await stack.enter_async_context(semaphore)
            try:
                yield [record for record in records if record.value in batch_values[record.name]]
            finally:
                now = trio.current_time()
                self._cached_until = {name: end for name, end in self._cached_until.items() if end > now}
                self._cached_until |= {
                    name: now + self._ttl_by_name.pop(name) for name in values_by_name if name in self._ttl_by_name
                }

    def _get_value_limits_by_name(self, records: Collection[TxtRecord]) -> dict[str, int]:
        limits: dict[str, int] = {}
        for record in records:
            limit = self.max_values_by_provider.get(get_provider_binding(record))
            if limit:
                limits[record.name] = min(limit, limits.get(record.name, limit))
        return limits

    async def learn_limits_and_wait_for_cache_expiry(
        self, written: Collection[TxtRecord], result: PropagationResult
    ) -> None:
        """Infer the providers' limits from displaced values, and wait until CAs no longer cache the earlier values."""
        for name in {name for name, _ in result.replaced}:
            name_records = [record for record in written if record.name == name]
            stored_values = {record.value for record in name_records if (name, record.value) not in result.replaced}
            if stored_values:
                self.max_values_by_provider |= dict.fromkeys(
                    map(get_provider_binding, name_records), len(stored_values)
                )
                _log.info(
                    "validating names in batches, because the DNS provider stores only a few TXT values per name",
                    name=name,
                    values=len(stored_values),
                )
        for name in self._get_value_limits_by_name(written):
            self._ttl_by_name[name] = min(_MAX_CA_CACHE_SECONDS, result.ttls.get(name, _MAX_CA_CACHE_SECONDS))
        await trio.sleep_until(max((self._cached_until.get(record.name, 0.0) for record in written), default=0.0))


class PluginSessionSlots:
    """Limits the plugin processes of all orders that each keep a record in place until the CA has validated."""

    def __init__(self) -> None:
        self._semaphore = trio.Semaphore(MAX_PLUGIN_SESSIONS)
        self._lock = trio.Lock()

    @asynccontextmanager
    async def reserve_slots(
        self, records: Sequence[TxtRecord], session_bindings: Collection[DnsProviderBinding]
    ) -> AsyncIterator[list[TxtRecord]]:
        """Wait for a slot for each record of `session_bindings`, and yield the records that fit at the same time."""
        session_counts = Counter(record.place for record in records if get_provider_binding(record) in session_bindings)
        slot_count = 0
        deferred_places = set()
        for place, count in session_counts.items():  # all providers of a zone write a value in the same batch
            if slot_count and slot_count + count > MAX_PLUGIN_SESSIONS:
                deferred_places.add(place)
            else:
                slot_count += count
        async with AsyncExitStack() as stack:
            if slot_count:
                async with self._lock:  # otherwise two orders could wait for each other's slots
                    for _ in range(min(slot_count, MAX_PLUGIN_SESSIONS)):
                        await stack.enter_async_context(self._semaphore)
            yield [record for record in records if record.place not in deferred_places]


@attrs.frozen(kw_only=True, eq=False)
class UnconfirmedRemoval:
    """A record that the provider has reported as removed or refused, which the name servers have yet to confirm."""

    propagation_timeout: float  # of the provider, in seconds
    can_retry: bool
    removed_at: float = attrs.field(factory=trio.current_time)


@attrs.frozen(eq=False)
class SharedTxtRecordState:
    """The state of TXT records that all solvers and writers of a process share. It outlives configuration reloads."""

    ref_counts: TxtRecordRefCounts = attrs.field(factory=TxtRecordRefCounts)
    value_slots: TxtValueSlots = attrs.field(factory=TxtValueSlots)
    session_slots: PluginSessionSlots = attrs.field(factory=PluginSessionSlots)
    validation_delays: ValidationDelays = attrs.field(factory=ValidationDelays)
    rate_limiters: dict[DnsProviderBinding, DnsProviderRateLimiter] = attrs.field(factory=dict)
    unconfirmed_removals: dict[TxtRecord, UnconfirmedRemoval] = attrs.field(factory=dict)
    # services/orders/open_orders.py retries the removal.
    leftover_records: dict[TxtRecord, None] = attrs.field(factory=dict)
    # Notified when there are leftover records to remove.
    leftover_wakeup: WakeupEvent = attrs.field(factory=WakeupEvent)

    def is_overwritten_later(self, record: TxtRecord) -> bool:
        """Return whether a record's provider keeps only the latest values. Some, like acme-dns, never remove any."""
        has_value_limit = get_provider_binding(record) in self.value_slots.max_values_by_provider
        return has_value_limit or record.provider in _ACME_DNS_PROVIDERS

    def report_leftover(self, record: TxtRecord, reason: str, metrics: DnsMetrics, *, can_retry: bool) -> None:
        """Log and count a record that was not removed, and queue the record for another removal."""
        _log.warning(
            "TXT record not removed after validation; if it remains in DNS, delete it manually",
            name=record.name,
            provider=record.provider,
            reason=reason,
        )
        metrics.left_behind.labels(record.provider).inc()
        if can_retry:
            self.leftover_records[record] = None
            self.leftover_wakeup.notify()
