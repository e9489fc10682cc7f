"""Explains the dns-01 failures whose cause is a missing or wrong zone."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from acme_manager.common.errors import (
    DnsFailed,
)
from acme_manager.domain.certificates.names import find_unregistered_domain
from acme_manager.server.dns.challenge import (
    TxtRecord,
)
from acme_manager.server.dns.lookup import (
    DnsLookup,
    format_unhosted_zone_advice,
    format_zone_mismatch_advice,
)
from acme_manager.server.dns.providers import (
    DnsProviderWithTiming,
    ZoneAwareDnsProvider,
)

_DIAGNOSIS_TIMEOUT_SECONDS = 5.0  # for the lookups that explain a failure


class ZoneDiagnosis:
    """Compares the zones that DNS shows with the zones that the providers host."""

    def __init__(
        self, get_lookup: Callable[[], DnsLookup], get_provider: Callable[[TxtRecord], Awaitable[DnsProviderWithTiming]]
    ) -> None:
        self._get_lookup = get_lookup
        self._get_provider = get_provider

    @asynccontextmanager
    async def extend_errors(self, records: Sequence[TxtRecord]) -> AsyncIterator[None]:
        """Extend errors in the block if a record's domain does not exist, or its zone is not hosted by the provider.

        Each provider reports these cases in different words.
        """
        failure = None
        try:
            yield
        except DnsFailed as error:
            failure = error
        if failure is None:
            return
        with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS), suppress(DnsFailed):
            for record in records:
                zone = await self._get_lookup().find_zone(record.name)
                missing = find_unregistered_domain(record.name, zone)
                if missing:
                    message = f"the domain {missing} does not exist in DNS, or has expired: {failure}"
                    failure = DnsFailed(message, server=failure.server, cause="zone")
                    break
                if failure.cause == "zone" and await self._is_zone_unhosted(record):
                    remedy = format_unhosted_zone_advice(record.name, await self._get_lookup().find_zone(record.name))
                    failure = DnsFailed(f"{failure}; {remedy}", server=failure.server, cause="zone")
                    break
        raise failure

    async def _is_zone_unhosted(self, record: TxtRecord) -> bool:
        """Return True if the record's provider reports that it has no zone for the record."""
        provider = await self._get_provider(record)
        if not isinstance(provider, ZoneAwareDnsProvider):
            return False
        try:
            await provider.find_hosted_zone(record.name)
        except DnsFailed as error:
            return error.cause == "zone"
        return False

    async def describe_mismatches(self, records: Sequence[TxtRecord]) -> list[str]:
        """Describe the records that a provider wrote to another zone than the one in which this host finds the name."""
        messages: dict[str, None] = {}
        with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS):
            for record in records:
                with suppress(DnsFailed):
                    provider = await self._get_provider(record)
                    if not isinstance(provider, ZoneAwareDnsProvider):
                        continue
                    hosted_zone = await provider.find_hosted_zone(record.name)
                    zone = await self._get_lookup().find_zone(record.name)
                    if hosted_zone != zone:
                        message = (
                            f"the DNS provider wrote the record to its zone {hosted_zone}: "
                            f"{format_zone_mismatch_advice(hosted_zone, zone)}"
                        )
                        messages[message] = None
        return list(messages)
