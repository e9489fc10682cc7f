"""Writes and removes TXT records through their providers. Failed removals are queued for a later retry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import DnsFailed, InputRejected
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.credentials import DnsProviderBinding
from acme_manager.server.dns.foreign_values import (
    FOREIGN_VALUES_REMEDY,
    fetch_endangered_values,
    has_foreign_values,
    make_foreign_values_error,
)
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.providers import DnsProviderWithTiming
from acme_manager.server.dns.rate_limiter import DnsProviderRateLimiter
from acme_manager.server.dns.record_state import SharedTxtRecordState, UnconfirmedRemoval, get_provider_binding

_log = structlog.get_logger(__name__)


MAX_CONCURRENT_CHANGES_PER_ORDER = 16
_REMOVAL_RETRY_SECONDS = 5.0  # then the order continues, and the record is removed later
DEFAULT_ORDER_TIMEOUT_SECONDS = 240.0  # if there is no other limit


class TxtRecordWriter:
    """Writes and removes the records of one order.

    `select_binding` returns the provider binding for a name. `providers` are the providers that are already set up.
    `get_credentials` returns the current credentials with a name.
    """

    def __init__(
        self,
        state: SharedTxtRecordState,
        metrics: DnsMetrics,
        create_provider: Callable[[DnsProviderBinding], Awaitable[DnsProviderWithTiming]],
        select_binding: Callable[[str], DnsProviderBinding],
        providers: Mapping[DnsProviderBinding, DnsProviderWithTiming],
        *,
        get_credentials: Callable[[str], DnsCredentials | None],
        lookup: DnsLookup,
    ) -> None:
        self._lookup = lookup
        self._state = state
        self._metrics = metrics
        self._create_provider = create_provider
        self._select_binding = select_binding
        self._providers = dict(providers)
        self._get_credentials = get_credentials
        self._initial_credentials: dict[DnsProviderBinding, DnsCredentials | None] = {}
        self._retry_providers: dict[TxtRecord, DnsProviderWithTiming] = {}  # set up with edited credentials
        self._write_failures: dict[TxtRecord, list[DnsFailed]] = {}

    async def get_provider_for_record(self, record: TxtRecord) -> DnsProviderWithTiming:
        """Return a record's provider. The provider that wrote a record removes it, even after a reconfiguration."""
        binding = get_provider_binding(record)
        if binding not in self._providers:
            self._initial_credentials[binding] = self._get_credentials(binding.credentials)
            self._providers[binding] = await self._set_up_provider(record)
        provider = self._retry_providers.get(record, self._providers[binding])
        if isinstance(provider, PluginDnsProvider):  # lego's programs need to know what the record was made from
            return replace(provider, source_record=record, is_name_in_use=self._state.ref_counts.is_name_in_use)
        return provider

    async def _set_up_provider(self, record: TxtRecord) -> DnsProviderWithTiming:
        try:
            return await self._create_provider(get_provider_binding(record))
        except InputRejected as error:
            raise DnsFailed(f"the TXT record {record.name} can't be changed: {error}", cause="credentials") from error

    async def _get_provider_for_retry(self, record: TxtRecord) -> DnsProviderWithTiming:
        """Return the provider for another attempt to write a record, with the credentials as corrected meanwhile."""
        binding = get_provider_binding(record)
        provider = self._providers[binding]
        has_session = isinstance(provider, PluginDnsProvider) and provider.sessions
        was_edited = self._get_credentials(binding.credentials) != self._initial_credentials.get(binding)
        if was_edited and not has_session and self._select_binding(record.name) == binding:
            self._retry_providers[record] = await self._set_up_provider(record)
        return await self.get_provider_for_record(record)

    async def write_record(
        self,
        record: TxtRecord,
        attempted: dict[TxtRecord, None],
        on_retry: Callable[[DnsFailed], None] = lambda _error: None,
    ) -> TxtRecord:
        """Write a record, at its fallback name if necessary, and return the record as written. Raises DnsFailed.

        Records that may have to be removed later are added to `attempted`. `on_retry` gets each temporary failure.
        """
        provider = await self.get_provider_for_record(record)
        await self._reject_foreign_values(provider, record)
        failures: list[DnsFailed] = []
        self._write_failures[record] = failures

        async def reference_and_write(name: str, value: str) -> None:
            if record not in attempted:
                attempted[record] = None
                self._state.ref_counts.add_reference(record)
            current_provider = await self._get_provider_for_retry(record) if failures else provider
            try:
                await current_provider.put_txt(name, value)
            except DnsFailed as error:
                failures.append(error)
                raise

        def forget_if_always_refused() -> None:
            # An earlier attempt that has timed out, for example, may have written the record.
            if record in attempted and all(failure.is_refusal for failure in failures):
                del attempted[record]
                self._state.ref_counts.remove_reference(record)

        try:
            async with self._state.ref_counts.lock_record(record):
                time_left = min(trio.current_effective_deadline() - trio.current_time(), DEFAULT_ORDER_TIMEOUT_SECONDS)
                # The other half of the time is for propagation.
                await self._run_rate_limited_change(record, "put", reference_and_write, time_left / 2, on_retry)
        except DnsFailed as error:
            if error.is_refusal and not error.outcome_unknown:
                forget_if_always_refused()
            if not error.is_refusal or not record.elsewhere:
                raise
            try:
                written = await self.write_record(self._move_to_fallback_name(record), attempted, on_retry)
            except DnsFailed:
                raise error from None
            forget_if_always_refused()  # writing works, so the provider has refused the name itself
            return written
        return record

    async def _reject_foreign_values(self, provider: DnsProviderWithTiming, record: TxtRecord) -> None:
        if has_foreign_values(await fetch_endangered_values(self._lookup, provider, record.name)):
            raise make_foreign_values_error(record.name, record.provider, FOREIGN_VALUES_REMEDY)

    async def remove_records(self, records: Sequence[TxtRecord]) -> list[DnsFailed]:
        """Try to remove all records, and return the errors. Each record is queued for a retry or a confirmation."""
        remaining = dict.fromkeys(records, "timed out")
        failures: list[DnsFailed] = []

        async def try_remove_record(record: TxtRecord) -> None:
            try:
                await self._remove_attempted_record(record)
                del remaining[record]
                self._state.unconfirmed_removals[record] = UnconfirmedRemoval(
                    propagation_timeout=self._providers[get_provider_binding(record)].timing.timeout,
                    can_retry=self._can_remove_later(record),
                )
            except DnsFailed as error:
                remaining[record] = str(error)
                failures.append(error)
            except Exception as error:  # noqa: BLE001 a bug in a provider must not hide the result of the validation
                remaining[record] = type(error).__name__
                _log.exception(
                    "DNS provider failed unexpectedly while removing a TXT record. If the record remains in DNS, "
                    "delete it manually",
                    provider=record.provider,
                )

        try:
            await map_concurrently(try_remove_record, records, max_concurrency=MAX_CONCURRENT_CHANGES_PER_ORDER)
        finally:
            for record, reason in remaining.items():
                self._state.report_leftover(record, reason, self._metrics, can_retry=self._can_remove_later(record))
        return failures

    async def _remove_attempted_record(self, record: TxtRecord) -> None:
        """Remove a record. Raises DnsFailed, except for the failure that is expected after a refused write."""
        try:
            await self.remove_record(record)
        except DnsFailed as error:
            write_failures = self._write_failures.get(record, [])
            was_refused = bool(write_failures) and all(failure.is_refusal for failure in write_failures)
            can_retry_help = not error.is_refusal and self._can_remove_later(record)
            if can_retry_help or not was_refused:
                raise

    def _can_remove_later(self, record: TxtRecord) -> bool:
        """Return False if only the plugin process that wrote a record can remove the record."""
        provider = self._providers.get(get_provider_binding(record))
        return not (isinstance(provider, PluginDnsProvider) and provider.sessions)

    async def remove_record(self, record: TxtRecord, retry_timeout: float = _REMOVAL_RETRY_SECONDS) -> None:
        """Remove a record, unless an order in progress needs it. Raises DnsFailed."""
        provider = await self.get_provider_for_record(record)
        async with self._state.ref_counts.lock_record(record):
            if record in self._state.ref_counts:
                return  # the last holder removes it
            values = await fetch_endangered_values(self._lookup, provider, record.name)
            if has_foreign_values(values):
                if record.value not in values:
                    return  # planned, but never written
                remedy = f"delete the value {record.value} manually"
                raise make_foreign_values_error(record.name, record.provider, remedy)
            try:
                await self._run_rate_limited_change(record, "remove", provider.remove_txt, retry_timeout)
            except DnsFailed as error:
                if not error.is_refusal or not record.elsewhere:
                    raise
                try:
                    await self.remove_record(self._move_to_fallback_name(record), retry_timeout)
                except DnsFailed:
                    raise error from None

    def _move_to_fallback_name(self, record: TxtRecord) -> TxtRecord:
        """Return the record at its fallback name, for a provider that can't write at its own name. Raises DnsFailed."""
        name = record.elsewhere
        binding = self._select_binding(name)
        _log.info(
            "the challenge name matches a wildcard CNAME record; writing the TXT record at the CNAME's target",
            name=record.name,
            target=name,
        )
        return attrs.evolve(record, provider=binding.provider, credentials=binding.credentials, name=name, elsewhere="")

    async def _run_rate_limited_change(
        self,
        record: TxtRecord,
        action: str,
        change: Callable[[str, str], Awaitable[None]],
        retry_timeout: float,
        on_retry: Callable[[DnsFailed], None] = lambda _error: None,
    ) -> None:
        async def run_measured_change() -> None:
            with self._metrics.measure_record_change(record.provider, action):
                await change(record.name, record.value)

        rate_limiter = self._state.rate_limiters.setdefault(get_provider_binding(record), DnsProviderRateLimiter())
        await rate_limiter.run_change_with_retries(run_measured_change, retry_timeout, on_retry)
