from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import DnsFailed, InvalidRequest
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.credentials import DnsProviderReference
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.propagation import DnsPropagationChecker
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver import CANCELLED_REMOVAL_TIMEOUT_SECONDS, REMOVAL_TIMEOUT_SECONDS, Dns01Solver
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.zones import ServedLookup
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.dns.samples import OFFLINE, challenge_records


@pytest.fixture
def provider() -> MemoryProvider:
    return MemoryProvider()


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture
def solver_factory(provider: MemoryProvider, registry: CollectorRegistry) -> DnsSolverFactory:
    return DnsSolverFactory(OFFLINE, {}, DnsMetrics(registry), memory_registry(provider))


@pytest.fixture
def solver(solver_factory: DnsSolverFactory) -> Dns01Solver:
    return solver_factory.create_solver("memory")


def memory_registry(provider: MemoryProvider) -> DnsProviderRegistry:
    return DnsProviderRegistry([BuiltInProviderSource({"memory": lambda _name, _environ, _lookup: provider})])


async def test_plan_has_a_record_for_each_challenge_in_order(solver: Dns01Solver) -> None:
    challenges = [Challenge(parse_identifier(f"{x}.test"), "dns-01", x, f"{x}.key") for x in "abc"]
    planned = await solver.plan_records(challenges)
    assert [record["name"] for record in planned] == [f"_acme-challenge.{x}.test" for x in "abc"]
    assert {record["provider"] for record in planned} == {"memory"}


async def test_ip_address_is_rejected(solver: Dns01Solver) -> None:
    with pytest.raises(DnsFailed, match="IP address"):
        await solver.plan_records([Challenge(parse_identifier("192.0.2.1"), "dns-01", "t", "t.key")])


async def test_duplicate_record_is_written_once(solver: Dns01Solver, provider: MemoryProvider) -> None:
    async with solver.present(challenge_records("a", "a")):
        pass
    assert [call[0] for call in provider.calls] == ["put", "remove"]


async def test_failed_present_removes_exactly_the_attempted_records(
    solver: Dns01Solver, provider: MemoryProvider
) -> None:
    provider.failing.add(("put", "v3"))
    with pytest.raises(DnsFailed, match="can't put v3"):
        async with solver.present(challenge_records(*(f"v{number}" for number in range(40)))):
            raise AssertionError("not reached")
    assert provider.records == set()
    put = {value for action, _, value in provider.calls if action == "put"}
    removed = {value for action, _, value in provider.calls if action == "remove"}
    assert removed == put


@pytest.mark.parametrize(
    ("failures", "is_removed"),
    [
        ([DnsFailed("refused", cause="credentials")], False),
        ([DnsFailed("does not verify", cause="signature")], True),
        ([DnsFailed("403 for the zone's reload", cause="credentials", outcome_unknown=True)], True),
        ([DnsFailed("no response", cause="unavailable"), DnsFailed("refused", cause="credentials")], True),
    ],
)
async def test_record_is_removed_unless_every_attempt_was_certainly_refused(
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    solver: Dns01Solver,
    provider: MemoryProvider,
    *,
    failures: list[DnsFailed],
    is_removed: bool,
) -> None:
    monkeypatch.setattr(MemoryProvider, "put_txt", AsyncMock(side_effect=failures))
    with pytest.raises(DnsFailed):
        async with solver.present(challenge_records("a")):
            raise AssertionError("not reached")
    assert [action for action, _, _ in provider.calls] == (["remove"] if is_removed else [])


async def test_several_failures_are_raised_as_one_not_as_a_group(solver: Dns01Solver, provider: MemoryProvider) -> None:
    provider.failing = {("put", value) for value in "abc"}
    with pytest.raises(DnsFailed):
        async with solver.present(challenge_records("a", "b", "c")):
            raise AssertionError("not reached")


async def test_a_removal_that_fails_is_logged_and_counted_and_the_others_go_on(
    solver: Dns01Solver, provider: MemoryProvider, registry: CollectorRegistry
) -> None:
    provider.failing.add(("remove", "a"))
    with capture_logs() as logs:
        async with solver.present(challenge_records("a", "b")):
            pass
    assert provider.records == {("_acme-challenge.a.test", "a")}
    assert [entry["name"] for entry in logs] == ["_acme-challenge.a.test"]
    assert logs[0]["event"].startswith("TXT record not removed")
    assert registry.get_sample_value("acme_manager_dns_records_left_behind_total", {"provider": "memory"}) == 1


async def test_unexpected_removal_error_does_not_mask_original_error(
    solver: Dns01Solver, provider: MemoryProvider
) -> None:
    async def fail_inside() -> None:
        async with solver.present(challenge_records("a")):
            provider.broken = True
            raise KeyError("body")

    with pytest.raises(KeyError, match="body"), capture_logs():
        await fail_inside()


async def test_a_removal_that_hangs_is_given_up_and_reported(
    solver: Dns01Solver, provider: MemoryProvider, autojump_clock: MockClock
) -> None:
    with capture_logs() as logs:
        async with solver.present(challenge_records("a")):
            provider.delay = 3600
            began = trio.current_time()
        assert trio.current_time() - began == pytest.approx(REMOVAL_TIMEOUT_SECONDS)
    assert logs[0]["reason"] == "timed out"


async def test_cancelled_removal_gets_a_grace_period(
    solver: Dns01Solver, provider: MemoryProvider, autojump_clock: MockClock
) -> None:
    with capture_logs(), trio.move_on_after(20) as scope:
        async with solver.present(challenge_records("a")):
            provider.delay = 3600
    assert scope.cancelled_caught
    assert trio.current_time() == pytest.approx(scope.deadline + CANCELLED_REMOVAL_TIMEOUT_SECONDS)


async def test_former_leader_leaves_records_to_new_leader(solver: Dns01Solver, provider: MemoryProvider) -> None:
    async with solver.present(challenge_records("a")):
        solver._context.is_leader = lambda: False
    assert provider.records == {("_acme-challenge.a.test", "a")}


async def test_cancelled_present_removes_attempted_records(
    solver: Dns01Solver, provider: MemoryProvider, autojump_clock: MockClock
) -> None:
    provider.delay = 2
    with trio.move_on_after(1) as scope:
        async with solver.present(challenge_records("a", "b")):
            raise AssertionError("not reached")
    assert scope.cancelled_caught
    assert sorted(call[0] for call in provider.calls) == ["put", "put", "remove", "remove"]


async def test_changes_run_with_bounded_concurrency(
    solver: Dns01Solver, provider: MemoryProvider, autojump_clock: MockClock
) -> None:
    provider.delay = 1
    began = trio.current_time()
    async with solver.present(challenge_records(*(str(number) for number in range(64)))):
        assert trio.current_time() - began == pytest.approx(4)
    assert provider.busiest == 16


async def test_shared_record_is_removed_by_last_order(
    solver_factory: DnsSolverFactory, provider: MemoryProvider, autojump_clock: MockClock
) -> None:
    async def order(seconds: float) -> None:
        async with solver_factory.create_solver("memory").present(challenge_records("a")):
            await trio.sleep(seconds)
            assert provider.records == {("_acme-challenge.a.test", "a")}

    provider.delay = 0.5
    async with trio.open_nursery() as nursery:
        nursery.start_soon(order, 1)
        nursery.start_soon(order, 3)
    assert provider.records == set()


async def test_present_during_removal_of_same_record_keeps_the_record(
    solver_factory: DnsSolverFactory, provider: MemoryProvider, autojump_clock: MockClock
) -> None:
    provider.delay = 1

    async def first() -> None:
        async with solver_factory.create_solver("memory").present(challenge_records("a")):
            pass  # removal lasts from 1 s to 2 s

    async with trio.open_nursery() as nursery:
        nursery.start_soon(first)
        await trio.sleep(1.5)
        async with solver_factory.create_solver("memory").present(challenge_records("a")):
            assert provider.records == {("_acme-challenge.a.test", "a")}
    assert provider.records == set()


async def test_removal_tries_all_records_then_reports_failures(solver: Dns01Solver, provider: MemoryProvider) -> None:
    provider.records = {(record["name"], record["value"]) for record in challenge_records("a", "b", "c")}
    provider.failing.add(("remove", "a"))
    with pytest.raises(DnsFailed, match="can't remove a"):
        await solver.remove_records(challenge_records("a", "b", "c"))
    assert provider.records == {("_acme-challenge.a.test", "a")}


async def test_removing_record_of_unknown_provider_fails_with_reason(solver: Dns01Solver) -> None:
    with pytest.raises(DnsFailed, match="can't be changed: DNS provider 'gone' does not exist"):
        await solver.remove_records(challenge_records("a", provider="gone"))


async def test_invalid_challenge_record_is_rejected(solver: Dns01Solver) -> None:
    with pytest.raises(DnsFailed, match="has no 'name'"):
        await solver.remove_records([{"type": "dns-01", "provider": "memory"}])


async def test_fixed_wait_replaces_propagation_check(provider: MemoryProvider, autojump_clock: MockClock) -> None:
    config = DnsConfig(follow_cname=False, propagation_wait=90.0)
    factory = DnsSolverFactory(config, {}, DnsMetrics(CollectorRegistry()), memory_registry(provider))
    began = trio.current_time()
    async with factory.create_solver("memory").present(challenge_records("a")):
        assert trio.current_time() - began == pytest.approx(90)


async def test_changes_are_counted_by_outcome_from_zero(
    solver_factory: DnsSolverFactory, solver: Dns01Solver, provider: MemoryProvider, registry: CollectorRegistry
) -> None:
    solver_factory.validate_provider(DnsProviderReference(("issuer", "test", "dns_challenge"), "memory", {}))
    assert registry.get_sample_value("acme_manager_dns_records_left_behind_total", {"provider": "memory"}) == 0
    provider.failing.add(("put", "a"))
    with pytest.raises(DnsFailed):
        async with solver.present(challenge_records("a")):
            pass

    def count(action: str, outcome: str) -> float | None:
        labels = {"provider": "memory", "action": action, "outcome": outcome}
        return registry.get_sample_value("acme_manager_dns_record_changes_total", labels)

    assert (count("put", "failed"), count("remove", "ok"), count("remove", "failed")) == (1, 1, 0)


def test_unknown_provider_error_lists_available_providers(solver_factory: DnsSolverFactory) -> None:
    with pytest.raises(InvalidRequest, match="DNS provider 'other' does not exist; available providers: memory"):
        solver_factory.create_solver("other")


async def test_reference_counts_are_dropped_after_removal(
    solver: Dns01Solver, solver_factory: DnsSolverFactory
) -> None:
    async with solver.present(challenge_records("a", "b")):
        assert len(solver_factory.record_state.ref_counts) == 2
    assert len(solver_factory.record_state.ref_counts) == 0


async def test_record_falls_back_to_wildcard_cname_target(
    solver_factory: DnsSolverFactory, provider: MemoryProvider
) -> None:
    solver_factory.lookup = ServedLookup({"example.test": "* CNAME www.cloud.test.", "cloud.test": "www A 192.0.2.8"})
    solver = solver_factory.create_solver("memory")
    own = "_acme-challenge.example.test"
    planned = await solver.plan_records([Challenge(parse_identifier("example.test"), "dns-01", "t", "t.key")])
    async with solver.present(planned):
        assert {name for name, _ in provider.records} == {own}
    assert provider.records == set()

    provider.foreign.add(own)
    async with solver.present(planned):
        assert {name for name, _ in provider.records} == {"www.cloud.test"}
        assert len(provider.calls) == 4
        records = set(provider.records)
    assert provider.records == set()

    provider.records = records  # the process died
    await solver_factory.create_solver("memory").remove_records(planned)
    assert provider.records == set()
    assert solver_factory.record_state.leftover_records == {}

    provider.foreign.add("www.cloud.test")
    with pytest.raises(DnsFailed, match=f"{own} is in no zone of ours"):
        async with solver.present(planned):
            raise AssertionError("not reached")
    assert solver_factory.record_state.leftover_records == {}


class ZonedProvider(MemoryProvider):
    async def find_hosted_zone(self, name: str) -> str:
        await trio.lowlevel.checkpoint()
        return name.partition(".lan.")[2]


async def test_split_horizon_error_names_the_resolvers_setting(
    registry: CollectorRegistry, autojump_clock: MockClock
) -> None:
    factory = DnsSolverFactory(OFFLINE, {}, DnsMetrics(registry), memory_registry(ZonedProvider()))
    factory.lookup = ServedLookup({"corp.test": "", "lan.corp.test": ""})
    factory.propagation = DnsPropagationChecker(factory.lookup)
    solver = factory.create_solver("memory")
    planned = await solver.plan_records([Challenge(parse_identifier("host.lan.corp.test"), "dns-01", "t", "t.key")])
    with pytest.raises(
        DnsFailed, match=r"its zone corp\.test: if the zone .* set dns_zones\.lan\.corp\.test\.resolvers"
    ):
        async with solver.present(planned):
            pytest.fail("not reached")


@pytest.mark.parametrize("refused", [False, True])
async def test_expired_domain_is_reported_regardless_of_provider_result(
    autojump_clock: MockClock, provider: MemoryProvider, refused: bool
) -> None:
    config = DnsConfig(resolvers=(("127.0.0.1", 53),))
    factory = DnsSolverFactory(config, {}, DnsMetrics(CollectorRegistry()), memory_registry(provider))
    factory.lookup = ServedLookup({"co.uk": ""}, config)  # the registry has no delegation
    factory.propagation = DnsPropagationChecker(factory.lookup)
    name = "_acme-challenge.www.example.co.uk"
    provider.foreign = {name} if refused else set()
    with pytest.raises(DnsFailed, match=r"the domain example\.co\.uk does not exist in DNS, or has expired") as caught:
        async with factory.create_solver("memory").present([TxtRecord("memory", name, "v").to_challenge_record()]):
            raise AssertionError("not reached")
    assert caught.value.cause == "zone"
    assert not provider.records


@pytest.mark.parametrize("visible", [False, True])
async def test_duplicate_record_error_is_ignored_if_record_is_visible(
    autojump_clock: MockClock, provider: MemoryProvider, visible: bool
) -> None:
    """The leader that wrote the record has crashed, and the next leader resumes the order."""
    config = DnsConfig(resolvers=(("127.0.0.1", 53),))
    factory = DnsSolverFactory(config, {}, DnsMetrics(CollectorRegistry()), memory_registry(provider))
    factory.lookup = ServedLookup({"a.test": f"_acme-challenge IN TXT {'a' if visible else 'b'}"}, config)
    factory.propagation = DnsPropagationChecker(factory.lookup)
    provider.records = {("_acme-challenge.a.test", "a")}
    provider.failing = {("put", "a")}
    provider.refusal = "status code: 422, DUPLICATE_RECORD: another record with the same attributes exists"
    reached = False
    with nullcontext() if visible else pytest.raises(DnsFailed, match=r"returns other values: 'b'.*DUPLICATE_RECORD"):
        async with factory.create_solver("memory").present(challenge_records("a")):
            reached = True
    assert reached == visible
    assert provider.records == set()


class ProviderWithoutZones(MemoryProvider):
    async def find_hosted_zone(self, name):
        raise DnsFailed(f"no zone for {name}", cause="zone")


async def test_error_advises_a_cname_record_if_the_provider_does_not_host_the_zone():
    name = "_acme-challenge.www.example.test"
    provider = ProviderWithoutZones()
    provider.foreign = {name}
    config = DnsConfig(resolvers=(("127.0.0.1", 53),))
    factory = DnsSolverFactory(config, {}, DnsMetrics(CollectorRegistry()), memory_registry(provider))
    factory.lookup = ServedLookup({"example.test": ""}, config)
    with pytest.raises(DnsFailed, match=f"host the zone example.test .* or add a CNAME record from {name}"):
        async with factory.create_solver("memory").present([TxtRecord("memory", name, "v").to_challenge_record()]):
            raise AssertionError("not reached")
