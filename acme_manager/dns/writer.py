"""Writes and removes TXT records through their providers. Failed removals are queued for a later retry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.dns.challenge import TxtRecord
from acme_manager.dns.credentials import Choice
from acme_manager.dns.metrics import DnsMetrics
from acme_manager.dns.plugin import PluginProvider
from acme_manager.dns.providers import PatientProvider
from acme_manager.dns.rate_limiter import DnsPace
from acme_manager.dns.record_state import RecordState, choice_of
from acme_manager.errors import DnsFailed, Rejected
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)


AT_ONCE = 16
_REMOVAL_PATIENCE = 5.0  # then the order continues, and the record is removed later
_NOTHING_DONE = ("credentials", "zone")  # failures that leave nothing to remove
LONGEST_ORDER = 240.0  # if there is no other limit


class RecordWriter:
    """Writes and removes the records of one order.

    `select_binding` returns the provider binding for a name. `providers` are the providers that are already set up.
    """

    def __init__(
        self,
        state: RecordState,
        metrics: DnsMetrics,
        create_provider: Callable[[Choice], Awaitable[PatientProvider]],
        choose: Callable[[str], Choice],
        ready: Mapping[Choice, PatientProvider],
    ) -> None:
        self._state = state
        self._metrics = metrics
        self._create_provider = create_provider
        self._choose = choose
        self._ready = dict(ready)

    async def provider_of(self, record: TxtRecord) -> PatientProvider:
        """Return a record's provider. The provider that wrote a record removes it, even after a reconfiguration."""
        binding = choice_of(record)
        if binding not in self._ready:
            try:
                self._ready[binding] = await self._create_provider(binding)
            except Rejected as error:
                raise DnsFailed(
                    f"the TXT record {record.name} can't be changed: {error}", cause="credentials"
                ) from error
        provider = self._ready[binding]
        if isinstance(provider, PluginProvider):  # lego's programs need to know what the record was made from
            return replace(provider, made_from=record, is_needed=self._state.holds.needs)
        return provider

    async def put(self, record: TxtRecord, begun: dict[TxtRecord, None]) -> TxtRecord:
        """Write a record, at its fallback name if necessary, and return the record as written. Raises DnsFailed.

        Records that may have to be removed later are added to `attempted`.
        """
        provider = await self.provider_of(record)

        async def reference_and_write(name: str, value: str) -> None:
            if record not in begun:
                begun[record] = None
                self._state.holds.take(record)
            await provider.put_txt(name, value)

        try:
            async with self._state.holds.changing(record):
                time_left = min(trio.current_effective_deadline() - trio.current_time(), LONGEST_ORDER)
                await self._change(
                    record, "put", reference_and_write, time_left / 2
                )  # the other half is for propagation
        except DnsFailed as error:
            if error.cause in _NOTHING_DONE and record in begun:
                del begun[record]
                self._state.holds.drop(record)
            if error.cause not in _NOTHING_DONE or not record.elsewhere:
                raise
            try:
                return await self.put(self._elsewhere(record), begun)
            except DnsFailed:
                raise error from None
        return record

    async def remove_all(self, records: Sequence[TxtRecord]) -> list[DnsFailed]:
        """Try to remove all records, and return the errors. Records that remain are queued for a later removal."""
        remaining = dict.fromkeys(records, "timed out")
        failures: list[DnsFailed] = []

        async def try_remove_record(record: TxtRecord) -> None:
            try:
                await self.remove(record)
                del remaining[record]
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
            await together(try_remove_record, records, at_once=AT_ONCE)
        finally:
            for record, reason in remaining.items():
                _log.warning(
                    "TXT record not removed after validation; if it remains in DNS, delete it manually",
                    name=record.name,
                    provider=record.provider,
                    reason=reason,
                )
                self._metrics.left_behind.labels(record.provider).inc()
                provider = self._ready.get(choice_of(record))
                if not (isinstance(provider, PluginProvider) and provider.sessions):  # a session's process has exited
                    self._state.left[record] = None
            if self._state.left:
                self._state.left_more.ring()
        return failures

    async def remove(self, record: TxtRecord, patience: float = _REMOVAL_PATIENCE) -> None:
        """Remove a record, unless an order in progress needs it. Raises DnsFailed."""
        provider = await self.provider_of(record)
        async with self._state.holds.changing(record):
            if record in self._state.holds:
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
        """Return the record at its fallback name, for a provider that can't write at its own name. Raises DnsFailed."""
        name = record.elsewhere
        binding = self._choose(name)
        _log.info(
            "the challenge name matches a wildcard CNAME record; writing the TXT record at the CNAME's target",
            name=record.name,
            target=name,
        )
        return attrs.evolve(record, provider=binding.provider, credentials=binding.credentials, name=name, elsewhere="")

    async def _change(
        self,
        record: TxtRecord,
        action: str,
        change: Callable[[str, str], Awaitable[None]],
        patience: float,
    ) -> None:
        async def run_measured_change() -> None:
            with self._metrics.change(record.provider, action):
                await change(record.name, record.value)

        rate_limiter = self._state.paces.setdefault(choice_of(record), DnsPace())
        await rate_limiter.make(run_measured_change, patience)
