"""Solves dns-01 challenges: locates the TXT records, writes them, waits for propagation, and removes them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Protocol

import structlog
import trio

from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import (
    DnsFailed,
    DomainValidationFailed,
)
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.util.concurrency import map_concurrently, run_in_background
from acme_manager.server.dns.challenge import (
    DNS_01_TYPE,
    TxtQueryResult,
    TxtRecord,
    compute_challenge_txt_value,
    get_challenge_record_name,
    parse_txt_challenge_record,
)
from acme_manager.server.dns.credentials import (
    DnsProviderBinding,
)
from acme_manager.server.dns.lookup import (
    DnsLookup,
    PrimaryCnameQuery,
)
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.moved_zones import detecting_moved_zones
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.propagation import (
    DnsPropagationChecker,
    ExpectedTxtRecord,
    PropagationResult,
    RecordVisibility,
)
from acme_manager.server.dns.providers import (
    DnsProviderWithTiming,
    is_record_exists_error,
)
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.record_state import SharedTxtRecordState, get_provider_binding
from acme_manager.server.dns.rfc2136 import Rfc2136DnsProvider
from acme_manager.server.dns.validation_delay import is_missing_record_problem
from acme_manager.server.dns.writer import (
    DEFAULT_ORDER_TIMEOUT_SECONDS,
    MAX_CONCURRENT_CHANGES_PER_ORDER,
    TxtRecordWriter,
)
from acme_manager.server.dns.zone_diagnosis import ZoneDiagnosis

_log = structlog.get_logger(__name__)


REMOVAL_TIMEOUT_SECONDS = 60.0  # for all records of an order: plugins can be slow, and change one at a time
CANCELLED_REMOVAL_TIMEOUT_SECONDS = 10.0  # once the order is cancelled, for example at shutdown


class DnsProgressObserver:
    """Receives the progress of an order's records. Methods must neither block nor raise; the defaults do nothing."""

    def on_write_delayed(self, record: TxtRecord, error: DnsFailed) -> None:
        """Handle a temporary failure to write a record. The write will be retried."""

    def on_write_ended(self, record: TxtRecord) -> None:
        """Handle the end of all attempts to write a record, whatever the result."""

    def on_record_written(self, record: TxtRecord) -> None:
        """Handle a record that has been written."""

    def on_removal_failed(self, error: DnsFailed) -> None:
        """Handle a provider's failure to remove a record."""

    def on_server_queried(self, name: str, server: DnsServer, result: TxtQueryResult) -> None:
        """Handle the result of a query to a server."""


class DnsSolverContext(Protocol):
    """What all solvers of a node share. A reload can replace `lookup` and `propagation` during an order."""

    lookup: DnsLookup
    propagation: DnsPropagationChecker
    record_state: SharedTxtRecordState
    metrics: DnsMetrics
    is_leader: Callable[[], bool]

    def get_credentials(self, name: str) -> DnsCredentials | None:
        """Return the current DNS credentials with this name, if any."""

    def select_provider_bindings(self, dns_challenge: str, name: str, owner: str) -> Sequence[DnsProviderBinding]:
        """Select the providers that write the record at `name`, the end of a CNAME chain. Raises DnsFailed."""

    async def create_provider_for_binding(self, binding: DnsProviderBinding) -> DnsProviderWithTiming:
        """Set up a provider with the variables of its credentials."""


class Dns01Solver:
    """The ChallengeSolver for dns-01."""

    def __init__(
        self,
        context: DnsSolverContext,
        name: str,
        owner: str,
        providers: Mapping[DnsProviderBinding, DnsProviderWithTiming],
    ) -> None:
        self._context = context
        self._record_state = context.record_state
        self._value_slots = context.record_state.value_slots
        self._dns_challenge = name
        self._owner = owner
        self._writer = TxtRecordWriter(
            context.record_state,
            context.metrics,
            context.create_provider_for_binding,
            lambda name: self.select_provider_bindings(name)[0],
            providers,
            get_credentials=context.get_credentials,
            lookup=context.lookup,
        )
        self._zone_diagnosis = ZoneDiagnosis(lambda: context.lookup, self._writer.get_provider_for_record)
        self.observer = DnsProgressObserver()
        # Called with a record's error, or with None once the record is in DNS.
        self.on_record_result: Callable[[TxtRecord, DnsFailed | None], None] = lambda _record, _error: None
        # Called with the seconds for which visible records must spread before the CA may validate.
        self.wait_before_validation: Callable[[float], Awaitable[None]] = trio.sleep
        self.waits_only_after_miss = False
        self.queued_seconds = 0.0  # spent waiting for other orders
        self.type = DNS_01_TYPE  # or its variant for several accounts

    def raise_if_provider_rate_limited(self) -> None:
        """Raise DnsFailed if the provider has announced that it accepts no changes for longer than an order can wait.

        With credentials that depend on the zone, this is known only once an order has been placed.
        """
        deadline = trio.current_time() + DEFAULT_ORDER_TIMEOUT_SECONDS / 2
        for binding, rate_limiter in self._record_state.rate_limiters.items():
            if self._dns_challenge != (binding.credentials or binding.provider):
                continue
            blocked_error = rate_limiter.get_error_if_blocked_until(deadline)
            if blocked_error:
                raise blocked_error

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Follow CNAME records to where the TXT records belong. Raises DnsFailed.

        The result starts with one record for each challenge. The rest are for additional providers of the same zones.
        """

        async def plan_challenge(challenge: Challenge) -> list[ChallengeRecord]:
            name, *fallback_names = await self.find_txt_record_targets(get_challenge_record_name(challenge))
            try:
                bindings = self.select_provider_bindings(name)
            except DnsFailed:  # no credentials match the name's zone
                if not fallback_names:
                    raise
                name = fallback_names.pop()
                bindings = self.select_provider_bindings(name)
            return [
                TxtRecord(
                    binding.provider,
                    name,
                    compute_challenge_txt_value(challenge),
                    credentials=binding.credentials,
                    elsewhere="".join(fallback_names) if binding == bindings[0] else "",
                    domain=challenge.identifier.base,
                    key_authorization=challenge.key_authorization,
                ).to_challenge_record()
                for binding in bindings
            ]

        planned = await map_concurrently(plan_challenge, challenges)
        first_records = [records[0] for records in planned]
        additional_records = [record for records in planned for record in records[1:]]
        return [*first_records, *additional_records]

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        """Write all records concurrently, wait for propagation, and always remove them when the block ends.

        Yields the records that must wait for another batch, because the provider stores too few values per name, or
        needs too many processes.

        A failure at an additional provider of a zone is not yet an error: the propagation check shows whether its
        servers matter. A provider's report that the record already exists is no error either. Raises DnsFailed on
        entry. The removal takes at most REMOVAL_TIMEOUT_SECONDS, or CANCELLED_REMOVAL_TIMEOUT_SECONDS after a
        cancellation.
        """
        txt_records = list(dict.fromkeys(map(parse_txt_challenge_record, records)))
        # The first record of each name and value is required. The others are for additional providers.
        required = set({(record.name, record.value): record for record in reversed(txt_records)}.values())
        attempted: dict[TxtRecord, None] = {}
        async with AsyncExitStack() as stack:
            stack.enter_context(self._context.lookup.tcp_pool.keep_alive())
            batch = await self._reserve_batch(txt_records, required, stack)
            visible: Sequence[TxtRecord] = ()
            delay = 0.0
            try:
                async with (
                    detecting_moved_zones(self._context.lookup, self._context.propagation, batch),
                    self._zone_diagnosis.extend_errors(batch),
                ):
                    written, propagation = await self._write_and_wait(batch, required, attempted)
                present = [record for record in written if record is not None]
                visible = present if propagation.was_seen else ()
                delay = self._record_state.validation_delays.get_seconds(
                    present, self._context.lookup, only_after_miss=self.waits_only_after_miss
                )
                if delay:
                    await self.wait_before_validation(delay)
                await self._value_slots.learn_limits_and_wait_for_cache_expiry(present, propagation)
                propagated = {
                    record.place
                    for record, written_record in zip(batch, written, strict=True)
                    if written_record and written_record.place not in propagation.replaced
                }
                yield [stored for stored in records if parse_txt_challenge_record(stored).place not in propagated]
            except DomainValidationFailed as error:
                if visible and is_missing_record_problem(error.problem):
                    raise self._record_state.validation_delays.record_miss(
                        visible, self._context.lookup, error, delay
                    ) from error
                raise
            finally:
                await self._release_and_remove_records(list(attempted))  # noqa: ASYNC102 the removal shields itself

    async def _write_and_wait(
        self, batch: Sequence[TxtRecord], required: Collection[TxtRecord], attempted: dict[TxtRecord, None]
    ) -> tuple[Sequence[TxtRecord | None], PropagationResult]:
        """Return each record as it was written, or None, once the written records have propagated. Raises DnsFailed."""
        write_errors: dict[str, None] = {}
        zone_errors: list[DnsFailed] = []

        async def write_record(record: TxtRecord) -> TxtRecord | None:
            try:
                written = await self._writer.write_record(
                    record, attempted, partial(self.observer.on_write_delayed, record)
                )
            except DnsFailed as error:
                already_exists = await self._exists_despite_error(record, error)  # noqa: ASYNC120 a cancellation wins
                self.on_record_result(record, None if already_exists else error)
                if record in required and not already_exists:
                    if error.cause != "zone":
                        raise
                    zone_errors.append(error)  # the other records show whether the credentials work
                    return None
                skipped_event = "an additional DNS provider did not write the TXT record; continuing without it"
                event = "TXT record exists already; using the existing record" if already_exists else skipped_event
                _log.warning(event, name=record.name, reason=str(error))
                write_errors[str(error)] = None
                return record if already_exists else None
            finally:
                self.observer.on_write_ended(record)
            self.observer.on_record_written(written)
            return written

        written = await map_concurrently(write_record, batch, max_concurrency=MAX_CONCURRENT_CHANGES_PER_ORDER)
        present = [record for record in written if record is not None]
        if not zone_errors:
            return written, await self._wait_for_propagation(present, write_errors)
        if present:
            with suppress(DnsFailed):
                await self._wait_for_propagation(present, write_errors)
        raise zone_errors[0]

    async def _reserve_batch(
        self, records: Sequence[TxtRecord], required: Collection[TxtRecord], stack: AsyncExitStack
    ) -> list[TxtRecord]:
        """Set up the providers, wait for this order's turn, and return the records that fit. Raises DnsFailed."""
        record_by_binding: dict[DnsProviderBinding, TxtRecord] = {}
        for record in records:
            record_by_binding.setdefault(get_provider_binding(record), record)
        plugins: dict[DnsProviderBinding, PluginDnsProvider] = {}
        # Nothing is written unless every secret that it needs can be read.
        for binding, record in record_by_binding.items():
            try:
                provider = await self._writer.get_provider_for_record(record)
            except DnsFailed as error:
                self.on_record_result(record, error)
                if record in required:
                    raise
                continue  # the attempt to write the record logs the reason
            if isinstance(provider, PluginDnsProvider):
                plugins[binding] = provider
                if provider.max_values_per_name:
                    self._value_slots.max_values_by_provider.setdefault(binding, provider.max_values_per_name)
        exclusive_bindings = {binding for binding, plugin in plugins.items() if plugin.removes_all_values}
        session_bindings = {binding for binding, plugin in plugins.items() if plugin.sessions}
        queued_at = trio.current_time()
        try:
            batch = await stack.enter_async_context(self._value_slots.reserve_slots(records, exclusive_bindings))
            batch = await stack.enter_async_context(
                self._record_state.session_slots.reserve_slots(batch, session_bindings)
            )
        finally:
            self.queued_seconds += trio.current_time() - queued_at
        for plugin in plugins.values():  # last, so that the processes end before their slots are free
            await stack.enter_async_context(plugin.open_session_scope())
        return batch

    async def _exists_despite_error(self, record: TxtRecord, error: DnsFailed) -> bool:
        """Return whether an earlier process has left a record, or a library has failed only after writing it."""
        if error.cause:
            return False
        if is_record_exists_error(str(error)):
            return True
        return await self._context.propagation.check_visibility(record) is RecordVisibility.VISIBLE

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Remove an earlier process's records, except those in use here. Tries all, and then raises DnsFailed."""
        failures = await self._writer.remove_records(list(dict.fromkeys(map(parse_txt_challenge_record, records))))
        if failures:
            first = failures[0]
            message = "; ".join(dict.fromkeys(map(str, failures)))
            raise DnsFailed(message, server=first.server, cause=first.cause)

    async def _wait_for_propagation(
        self, records: Sequence[TxtRecord], write_errors: Collection[str]
    ) -> PropagationResult:
        expected: dict[str, ExpectedTxtRecord] = {}
        for record in records:
            timing = (await self._writer.get_provider_for_record(record)).timing
            previous = expected.get(record.name, ExpectedTxtRecord((), timing))
            slower = max(previous.timing, timing, key=lambda candidate: candidate.timeout)
            expected[record.name] = ExpectedTxtRecord({*previous.values, record.value}, slower)
        start_time = trio.current_time()
        outcome = "failed"
        try:
            result = await self._context.propagation.wait_for_propagation(expected, self.observer.on_server_queried)
            outcome = "ok"
            for record in records:
                self.on_record_result(record, None)
            return result
        except DnsFailed as error:
            failure = error
        finally:
            seconds = trio.current_time() - start_time
            self._context.metrics.propagation_seconds.labels(self._dns_challenge, outcome).observe(seconds)
        message = "; ".join([str(failure), *write_errors, *await self._zone_diagnosis.describe_mismatches(records)])
        raise DnsFailed(message, server=failure.server, cause=failure.cause) from failure

    async def _release_and_remove_records(self, records: Sequence[TxtRecord]) -> None:
        for record in records:
            self._record_state.ref_counts.remove_reference(record)
        if not self._context.is_leader():
            return  # the new leader has taken over the order, and may need the same records
        async with run_in_background() as nursery:
            with trio.move_on_after(REMOVAL_TIMEOUT_SECONDS, shield=True) as removal_scope:
                nursery.start_soon(_shorten_deadline_when_cancelled, removal_scope)  # noqa: ASYNC111 an ended scope can still be given a deadline
                for failure in await self._writer.remove_records(records):
                    self.observer.on_removal_failed(failure)

    async def find_txt_record_targets(self, name: str) -> Sequence[str]:
        """Return where a TXT record for `name` belongs. The lookup may query the provider's primary name server."""
        query_primary: PrimaryCnameQuery | None = None
        if not self._context.lookup.get_query_settings(name).ask_authoritative:
            with suppress(DnsFailed):
                provider = await self.get_provider_for_binding(self.select_provider_bindings(name)[0], name)
                query_primary = provider.query_cname if isinstance(provider, Rfc2136DnsProvider) else None
        return await self._context.lookup.find_txt_record_targets(name, query_primary)

    def select_provider_bindings(self, name: str) -> Sequence[DnsProviderBinding]:
        """Return the providers that would write the record at `name`, the end of a CNAME chain. Raises DnsFailed."""
        return self._context.select_provider_bindings(self._dns_challenge, name, self._owner)

    async def get_provider_for_binding(self, binding: DnsProviderBinding, name: str) -> DnsProviderWithTiming:
        """Return the provider of a binding, set up for the record at `name`. Raises DnsFailed."""
        return await self._writer.get_provider_for_record(
            TxtRecord(binding.provider, name, "", credentials=binding.credentials)
        )


async def _shorten_deadline_when_cancelled(removal_scope: trio.CancelScope) -> None:
    """Wait to be cancelled, and then shorten the deadline of the removal."""
    try:
        await trio.sleep_forever()
    finally:
        removal_scope.deadline = min(removal_scope.deadline, trio.current_time() + CANCELLED_REMOVAL_TIMEOUT_SECONDS)
