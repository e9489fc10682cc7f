"""A zone that has left its DNS provider is told from a failure of the credentials."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.propagation import DnsPropagationChecker
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.zones import ServedLookup
from tests.unit.server.dns.fakes import MemoryProvider

pytestmark = pytest.mark.exhaustive

OURS = DnsServer("192.0.2.1", 53, "ns.provider.test")
OURS_RENAMED = DnsServer("192.0.2.1", 53, "ns.b.test")
FOREIGN = DnsServer("192.0.2.2", 53, "ns.rival.test")
RECORDS = [TxtRecord("memory", f"_acme-challenge.{zone}", zone, domain=zone) for zone in ("b.test", "a.test")]


@pytest.mark.parametrize(
    ("fault", "server", "does_other_zone_work", "moved_names"),
    [
        ("zone dropped", FOREIGN, True, ("b.test",)),
        ("copy kept", FOREIGN, True, ("b.test",)),
        ("zone dropped", OURS, True, ()),  # the credentials have lost one zone
        ("copy kept", OURS_RENAMED, True, ()),
        ("zone dropped", FOREIGN, False, ()),
        ("copy kept", FOREIGN, False, ()),
        ("write refused", FOREIGN, True, ()),
    ],
)
async def test_zone_has_moved_only_if_it_has_other_servers_than_a_working_zone(
    autojump_clock, fault, server, does_other_zone_work, moved_names
):
    async def find_servers(name):
        return (server,) if name.endswith("b.test") else (OURS,)

    provider = MemoryProvider(delay=1)
    provider.foreign = {RECORDS[0].name} if fault == "zone dropped" else set()
    provider.failing = {("put", "b.test")} if fault == "write refused" else set()
    config = DnsConfig(resolvers=(("127.0.0.1", 53),))
    registry = DnsProviderRegistry([BuiltInProviderSource({"memory": lambda *_: provider})])
    factory = DnsSolverFactory(config, {}, DnsMetrics(CollectorRegistry()), registry)
    working_zone = "_acme-challenge IN TXT a.test" if does_other_zone_work else ""
    factory.lookup = ServedLookup({"a.test": working_zone, "b.test": ""}, config)
    factory.lookup.find_authoritative_servers = find_servers
    factory.propagation = DnsPropagationChecker(factory.lookup)
    with pytest.raises(DnsFailed) as caught:
        async with factory.create_solver("memory").present([record.to_challenge_record() for record in RECORDS]):
            pytest.fail("not reached")
    assert (caught.value.moved_names, provider.records) == (moved_names, set())
