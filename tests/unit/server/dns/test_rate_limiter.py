"""Tests rate limiting of DNS changes in virtual time, with a provider whose errors each test controls."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.credentials import DnsProviderBinding
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.support.expected_errors import raises_dns_failure
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.dns.samples import OFFLINE, challenge_records
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness


@attrs.define
class BusyProvider(MemoryProvider):
    """A provider that fails each change for which `refuses` returns an error."""

    refuses: Callable[[], DnsFailed | None] = lambda: None

    async def _simulate_call(self, action: str, name: str, value: str) -> None:
        refusal = self.refuses()
        await MemoryProvider._simulate_call(self, action, name, value)
        if refusal := refusal or self.refuses():
            raise refusal


@pytest.fixture
def provider() -> BusyProvider:
    return BusyProvider(delay=0.1)


@pytest.fixture
def solver_factory(provider: BusyProvider) -> DnsSolverFactory:
    registry = DnsProviderRegistry([BuiltInProviderSource({"memory": lambda _name, _environ, _lookup: provider})])
    return DnsSolverFactory(OFFLINE, {}, DnsMetrics(CollectorRegistry()), registry)


def unavailable(retry_after: float | None = None) -> DnsFailed:
    return DnsFailed("HTTP status 500: database is locked", cause="unavailable", retry_after=retry_after)


async def test_concurrency_adapts_to_provider_and_is_remembered(
    solver_factory: DnsSolverFactory, provider: BusyProvider, autojump_clock: MockClock
) -> None:
    provider.refuses = lambda: unavailable() if provider.busy > 2 else None
    # The provider accepts a change beside two others. The limit is half of a peak, which depends on the task order.
    accepted_limits = (2, 3)
    many = challenge_records(*(f"v{number}" for number in range(40)))
    async with solver_factory.create_solver("memory").present(many):
        assert len(provider.records) == 40
    assert provider.records == set()
    rate_limiter = solver_factory.record_state.rate_limiters[DnsProviderBinding("memory")]
    assert rate_limiter.max_concurrency in accepted_limits

    provider.calls.clear()
    async with solver_factory.create_solver("memory").present(many):
        pass
    assert len(provider.calls) == 80  # nothing was refused

    await trio.sleep(600)
    async with solver_factory.create_solver("memory").present(many):
        pass
    assert provider.busiest == 16
    assert len(provider.calls) > 160  # twice the concurrency was tried, and refused
    assert rate_limiter.max_concurrency in accepted_limits


async def test_outage_is_retried_for_half_of_order_timeout(
    solver_factory: DnsSolverFactory, provider: BusyProvider, autojump_clock: MockClock
) -> None:
    ends = trio.current_time() + 60
    provider.refuses = lambda: unavailable() if trio.current_time() < ends else None
    with trio.fail_after(200):
        async with solver_factory.create_solver("memory").present(challenge_records("a", "b")):
            assert len(provider.records) == 2

    provider.refuses = unavailable
    began = trio.current_time()
    with trio.fail_after(100), raises_dns_failure("unavailable"):
        async with solver_factory.create_solver("memory").present(challenge_records("a", "b")):
            raise AssertionError("not reached")
    assert 30 < trio.current_time() - began < 60


async def test_retry_after_pauses_all_orders(
    solver_factory: DnsSolverFactory, provider: BusyProvider, autojump_clock: MockClock
) -> None:
    ends = trio.current_time() + 30
    provider.refuses = lambda: unavailable(ends - trio.current_time()) if trio.current_time() < ends else None

    async def order(name: str) -> None:
        async with solver_factory.create_solver("memory").present(challenge_records(name)):
            assert trio.current_time() >= ends

    async with trio.open_nursery() as nursery:
        nursery.start_soon(order, "a")
        await trio.sleep(1)
        nursery.start_soon(order, "b")
    assert sorted(value for action, _, value in provider.calls if action == "put") == ["a", "a", "b"]


async def test_retry_after_beyond_order_timeout_fails_immediately(
    solver_factory: DnsSolverFactory, provider: BusyProvider, autojump_clock: MockClock
) -> None:
    provider.refuses = lambda: unavailable(300)
    for after in (0, 100):
        await trio.sleep(after)
        began = trio.current_time()
        with trio.fail_after(100), raises_dns_failure("unavailable") as caught:
            async with solver_factory.create_solver("memory").present(challenge_records("a")):
                raise AssertionError("not reached")
        assert trio.current_time() - began < 6
        assert caught.value.retry_after == pytest.approx(300 - after, abs=10)
    assert len(provider.calls) == 1


async def test_permanent_error_is_not_retried(
    solver_factory: DnsSolverFactory, provider: BusyProvider, autojump_clock: MockClock
) -> None:
    provider.refuses = lambda: DnsFailed("the key is wrong", cause="credentials")
    with raises_dns_failure("credentials"):
        async with solver_factory.create_solver("memory").present(challenge_records("a")):
            raise AssertionError("not reached")
    assert [call[0] for call in provider.calls] == ["put"]  # there is nothing to remove


async def test_nothing_is_ordered_while_the_provider_takes_no_records(
    solver_factory: DnsSolverFactory, provider: BusyProvider
) -> None:
    provider.delay, provider.refuses = 0, lambda: unavailable(300)
    with pytest.raises(DnsFailed):
        async with solver_factory.create_solver("memory").present(challenge_records("a")):
            raise AssertionError("not reached")
    async with open_harness() as harness:
        harness.base.issuers._dns_solver = solver_factory.create_solver
        with raises_dns_failure("unavailable") as caught:
            await harness.certificates.request(ALICE, certificate_params(dns_challenge="memory"))
        assert caught.value.retry_after == pytest.approx(300, abs=10)
        assert harness.ca.requests == []
