"""DNS records that an order could not remove are removed later, across leader changes."""

from __future__ import annotations

from datetime import timedelta
from itertools import pairwise

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.dns.challenge import parse_txt_challenge_record
from acme_manager.dns.metrics import DnsMetrics
from acme_manager.dns.propagation import DnsPropagationChecker
from acme_manager.dns.registry import DnsProviderRegistry
from acme_manager.dns.solver import DnsSolverFactory
from acme_manager.dns.sources.builtin import BuiltInProviderSource
from acme_manager.errors import DnsFailed
from acme_manager.ports.issuance import PlacedOrder
from acme_manager.services.orders.open_orders import OrphanedTxtRecords
from acme_manager.services.orders.records import OrderRecord
from tests.fakes.storage import MemoryStorage
from tests.fakes.zones import ServedLookup
from tests.unit.dns.fakes import MemoryProvider
from tests.unit.dns.test_solver import OFFLINE, challenge_records
from tests.unit.services.world import ALICE, FixedClock, MovableClock, certificate_params, open_world

LEFT = "certificates/.acme-manager/left-records"


@attrs.define
class Site:
    """A provider and a storage that outlive each leader."""

    provider: MemoryProvider = attrs.field(factory=MemoryProvider)
    clock: MovableClock = attrs.field(factory=MovableClock)
    storage: MemoryStorage = attrs.field(factory=lambda: MemoryStorage(FixedClock()))
    registry: CollectorRegistry = attrs.field(factory=CollectorRegistry)

    def leader(self) -> OrphanedTxtRecords:
        self.registry = CollectorRegistry()
        registry = DnsProviderRegistry(
            [BuiltInProviderSource({"memory": lambda _name, _environ, _lookup: self.provider})]
        )
        solvers = DnsSolverFactory(OFFLINE, {}, DnsMetrics(self.registry), registry)
        return OrphanedTxtRecords(solvers=solvers, storage=self.storage, clock=self.clock, prefix="certificates")


@pytest.fixture
def site() -> Site:
    return Site()


async def leave(leader: OrphanedTxtRecords, provider: MemoryProvider, *values: str) -> None:
    """Run an order whose records the provider does not remove."""
    provider.failing |= {("remove", value) for value in values}
    async with leader.solvers.create_solver("memory").present(challenge_records(*values)):
        pass


async def test_next_leader_removes_leftover_records(site: Site, autojump_clock: MockClock) -> None:
    first = site.leader()
    await leave(first, site.provider, *"abcdefg")
    assert await first.run_once() == {"removed": 0, "left": 7}

    site.provider.failing.clear()
    site.provider.delay, site.provider.busiest = 1.0, 0
    second = site.leader()
    with capture_logs() as logs:
        assert await second.run_once() == {"removed": 7, "left": 0}
    removed = ("leftover challenge TXT record removed on retry", "memory")
    assert [(entry["event"], entry["provider"]) for entry in logs[-7:]] == [removed] * 7
    assert (site.provider.records, site.provider.busiest) == (set(), 4)
    assert await site.storage.list(LEFT) == []
    assert site.registry.get_sample_value("acme_manager_dns_records_removed_later_total", {"provider": "memory"}) == 7


async def test_removal_is_retried_with_backoff_until_it_succeeds(site: Site, autojump_clock: MockClock) -> None:
    leader = site.leader()
    await leave(leader, site.provider, "a")
    tried: list[int] = []
    for minute in range(300):
        before = len(site.provider.calls)
        await leader.run_once()
        tried += [minute] * (len(site.provider.calls) - before)
        await trio.sleep(60)
    assert tried[:5] == [0, 1, 3, 7, 15]
    assert max(after - earlier for earlier, after in pairwise(tried)) == 60

    site.provider.failing.clear()
    await trio.sleep(3600)
    assert await leader.run_once() == {"removed": 1, "left": 0}
    assert await leader.run_once() == {"removed": 0, "left": 0}


async def test_record_absent_from_dns_counts_as_removed_despite_a_provider_error(site: Site) -> None:
    """NS1 and others remove all records of a name with the first, and then don't find the second."""
    await leave(leader := site.leader(), site.provider, "a", "b")
    leader.solvers.lookup = ServedLookup(
        {"a.test": "_acme-challenge 5 IN TXT other", "b.test": "_acme-challenge TXT b"}
    )
    leader.solvers.propagation = DnsPropagationChecker(leader.solvers.lookup)
    await leader.save()
    site.clock.at += timedelta(minutes=59)
    assert await leader.run_once() == {"removed": 0, "left": 2}  # DNS may not show them yet
    site.clock.at += timedelta(minutes=2)
    successor = site.leader()
    successor.solvers.lookup, successor.solvers.propagation = leader.solvers.lookup, leader.solvers.propagation
    assert await successor.run_once() == {"removed": 1, "left": 1}


async def test_provider_bug_is_handled_like_other_errors(site: Site) -> None:
    await leave(leader := site.leader(), site.provider, "a")
    site.provider.broken = True
    with capture_logs() as logs:
        assert await leader.run_once() == {"removed": 0, "left": 1}
    failed, still = logs
    assert ("provider failed" in failed["event"], failed["provider"]) == (True, "memory")
    assert ("removal will be retried" in still["event"], still["next_in"]) == (True, 60)


async def test_removal_is_abandoned_after_a_month(site: Site) -> None:
    await leave(first := site.leader(), site.provider, "a")
    await first.run_once()
    site.clock.at += timedelta(days=31)
    with capture_logs() as logs:
        assert await site.leader().run_once() == {"removed": 1, "left": 0}
    assert (logs[-1]["event"].startswith("giving up"), logs[-1]["reason"]) == (True, "can't remove a")
    assert await site.storage.list(LEFT) == []


async def test_record_needed_by_another_order_is_removed_with_that_order(site: Site) -> None:
    leader = site.leader()
    await leave(leader, site.provider, "a")
    site.provider.failing.clear()
    async with leader.solvers.create_solver("memory").present(challenge_records("a")):
        await leader.run_once()
        assert site.provider.records == {("_acme-challenge.a.test", "a")}
    assert site.provider.records == set()


async def test_unremovable_records_of_an_earlier_process_are_tracked(site: Site) -> None:
    leader = site.leader()
    site.provider.failing.add(("remove", "a"))
    with pytest.raises(DnsFailed):
        await leader.solvers.create_solver("memory").remove_records(challenge_records("a"))
    assert await leader.run_once() == {"removed": 0, "left": 1}


async def test_leftover_records_are_stored_before_the_order_record_is_removed() -> None:
    async with open_world() as world:
        orders, order = world.issuing.open_orders, PlacedOrder("https://ca/1")
        left = orders.orphaned_txt_records.solvers.record_state.leftover_records
        left.update(dict.fromkeys(map(parse_txt_challenge_record, challenge_records("a", "b"))))
        stored = await world.certificates.request(ALICE, certificate_params())
        assert len(await world.storage.list(LEFT)) == 2
        left.update(dict.fromkeys(map(parse_txt_challenge_record, challenge_records("c"))))
        await orders.write(OrderRecord(certificate=stored.certificate, csr=b"csr", expected=1, order=order))
        await orders.withdraw(stored.certificate.id)
        assert len(await world.storage.list(LEFT)) == 3
