"""Contract tests for every adapter of the DnsProvider port."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import attrs
import pytest

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.ports.challenges import DnsProvider
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.rate_limiter import DnsProviderRateLimiter
from acme_manager.server.dns.rfc2136 import Rfc2136DnsProvider, read_rfc2136_settings
from acme_manager.shipped_plugin import SHIPPED
from tests.integration.dns.servers import environ
from tests.integration.dns.shipped import in_front_of, shipped_source
from tests.support.program import Address
from tests.support.servers.bind import bind
from tests.support.servers.knot import knot
from tests.support.servers.powerdns import powerdns
from tests.unit.server.dns.fakes import MemoryProvider

pytestmark = pytest.mark.exhaustive

ZONE = "example.test"
NAME = "_acme-challenge.www.example.test"
# acme-dns can't remove a value, and keeps only the latest two. tests/unit/plugins/test_acmedns.py tests that plugin.
SHIPPED_NAMES = [plugin.name for plugin in SHIPPED if plugin.name != "acmedns"]


@attrs.frozen
class Zone:
    """A DNS provider, and a function that reads back its TXT records."""

    provider: DnsProvider
    values: Callable[[str], Awaitable[set[str]]]
    many: int = 30  # concurrent changes


@pytest.fixture(params=["memory", "rfc2136 on BIND", "rfc2136 on Knot", *SHIPPED_NAMES])
async def zone(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Zone]:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        provider_name = request.param
        if provider_name == "memory":
            memory = MemoryProvider()

            async def values(name: str) -> set[str]:
                return {value for record_name, value in memory.records if record_name == name}

            yield Zone(memory, values)
        elif provider_name == "pdns":
            power = await enter(powerdns(tmp_path, [ZONE]))
            yield Zone(_shipped("pdns", {"PDNS_API_URL": power.url, "PDNS_API_KEY": power.key}, power.at), power.txt, 4)
        elif provider_name == "rfc2136 on Knot":
            dns = await enter(knot(tmp_path, [ZONE]))
            yield Zone(Rfc2136DnsProvider(read_rfc2136_settings(environ(dns))), dns.txt)
        else:
            dns = await enter(bind(tmp_path, {ZONE: "zonesub TXT"}))
            if provider_name == "rfc2136 on BIND":
                yield Zone(Rfc2136DnsProvider(read_rfc2136_settings(environ(dns))), dns.txt)
            else:
                variables = await enter(in_front_of(dns, provider_name, tmp_path))
                yield Zone(_shipped(provider_name, variables, dns.at), dns.txt, 4)


def _shipped(name: str, variables: Mapping[str, str], at: Address) -> DnsProvider:
    lookup = DnsLookup(DnsConfig(resolvers=(at,), authoritative_port=at[1]))
    provider = shipped_source().create_provider(name, variables, lookup)
    assert provider is not None
    return provider


async def test_put_and_remove_are_idempotent(zone: Zone) -> None:
    for _ in range(2):
        await zone.provider.put_txt(NAME, "one")
        assert await zone.values(NAME) == {"one"}
    for _ in range(2):
        await zone.provider.remove_txt(NAME, "one")
        assert await zone.values(NAME) == set()


async def test_other_values_of_the_name_stay(zone: Zone) -> None:
    await zone.provider.put_txt(NAME, "theirs")
    await zone.provider.put_txt(NAME, "ours")
    assert await zone.values(NAME) == {"theirs", "ours"}
    await zone.provider.remove_txt(NAME, "ours")
    assert await zone.values(NAME) == {"theirs"}


async def test_concurrent_changes_all_succeed(zone: Zone) -> None:
    rate_limiter = DnsProviderRateLimiter()  # a provider may reject some changes temporarily

    async def put(value: str) -> None:
        await rate_limiter.run_change_with_retries(partial(zone.provider.put_txt, NAME, value), 60)

    async def remove(value: str) -> None:
        await rate_limiter.run_change_with_retries(partial(zone.provider.remove_txt, NAME, value), 60)

    values = [f"value-{number}" for number in range(zone.many)]
    await map_concurrently(put, values)
    assert await zone.values(NAME) == set(values)
    await map_concurrently(remove, values[1:])
    assert await zone.values(NAME) == {"value-0"}
