"""The DNS provider contract for stored credentials: each form's fields against a mock of the provider's API.

These tests go through the solver, because lego computes each value from a challenge and can't write arbitrary text.
Changes reach the solver late, and the CA a minute later still. The clock skips these waits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import dns.tsig
import pytest
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.common.config.model import DnsConfig
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    build_dns_credentials,
    normalize_dns_credentials,
)
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dev.zone import run_dev_nameserver
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.providers import ProviderSupportTier
from acme_manager.server.dns.registry import (
    DnsProviderRegistry,
    create_provider_sources,
    get_provider_documentation_link,
)
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.lego import LegoProviderSource
from tests.fakes.anycast import AnycastZone, WaitSkipper
from tests.integration.dns.shipped import runner
from tests.support.program import Address
from tests.support.servers.dns_mocks.base import DnsApiMock, Record, publish_txt
from tests.support.servers.dns_mocks.proxy import serve_mock
from tests.support.servers.dns_mocks.registry import MOCKS
from tests.support.servers.dns_server import txt_values

pytestmark = pytest.mark.exhaustive

ZONE = "example.test"
LABEL = "_acme-challenge"
TTL_SECONDS = {
    "azuredns": 60,
    "cloudflare": 120,
    "digitalocean": 30,
    "gandiv5": 300,
    "gcloud": 120,
    "godaddy": 600,
    "hetzner": 120,
    "linode": 300,
    "ovh": 120,
    "porkbun": 600,  # Porkbun raises the 300 that is sent
    "route53": 10,
}
REMOVE_ALL_VALUES = {"azuredns", "gandiv5", "gcloud"}  # a limit of lego, which the manual states


@attrs.frozen
class Account:
    """An account at a mock, and the name server of its zone."""

    provider: str
    mock: DnsApiMock
    name_server: Address
    environ: Mapping[str, str]
    anycast: AnycastZone
    clock: MockClock
    dns_metrics: DnsMetrics = attrs.field(factory=lambda: DnsMetrics(CollectorRegistry()))

    def start_node(self, zone: str = ZONE, **changed_fields: str) -> DnsSolverFactory:
        """Return the solvers of a node on which the provider's form has been saved."""
        form = DnsCredentialsParams(
            provider=self.provider, zones=(zone,), fields={**self.mock.fields, **changed_fields}
        )
        node = DnsSolverFactory(
            DnsConfig(resolvers=(self.name_server,), timeout=20.0, authoritative_port=self.name_server[1]),
            self.environ,
            self.dns_metrics,
            DnsProviderRegistry(create_provider_sources(runner())),
            {"account": build_dns_credentials("account", normalize_dns_credentials(form, None))},
        )
        self.anycast.connect(node.lookup)
        return node

    @asynccontextmanager
    async def present(self, node: DnsSolverFactory, *domains: str) -> AsyncIterator[list[str]]:
        """Present the challenges of one order during the block, have the CA validate, and yield the TXT values."""
        solver = node.create_solver("account")
        skipper = WaitSkipper(self.clock)
        solver.observer = skipper
        records = await solver.plan_records(
            [Challenge(parse_identifier(domain), "dns-01", "token", f"token.{domain}") for domain in domains]
        )
        async with run_in_background(skipper.run), solver.present(records) as postponed:
            assert not postponed
            try:
                await self.anycast.validate(records)
            finally:
                skipper.scope.cancel()
            yield [record["value"] for record in records]

    async def query(self, name: str = LABEL) -> set[str]:
        """Return the TXT values that the name server has for a relative name."""
        return await txt_values(f"{name}.{ZONE}", self.name_server)

    def count_failed_removals(self) -> float:
        [family] = self.dns_metrics.left_behind.collect()
        return sum(sample.value for sample in family.samples if sample.name.endswith("_total"))


@pytest.fixture(params=MOCKS)
async def account(request: pytest.FixtureRequest, tmp_path: Path, forward_clock: MockClock) -> AsyncIterator[Account]:
    """Start a mock. After each test, all records at other names than the challenge's must be unchanged."""
    key = dns.tsig.Key("mock", b"mock")
    async with run_dev_nameserver(key) as name_server:
        anycast = AnycastZone()

        async def publish(zone: str, name: str, values: Sequence[str]) -> None:
            await publish_txt(name_server, key, zone, name, values)
            anycast.change(name.removesuffix("."), values)

        mock = MOCKS[request.param](ZONE, publish)
        mock.add(f"{LABEL}.neighbor", "value of a neighbor", 3600)
        unrelated_records = Counter(mock.records)
        async with serve_mock(mock, tmp_path) as proxy:
            yield Account(request.param, mock, name_server, proxy.environ, anycast, forward_clock)
    assert Counter(record for record in mock.records if record.name != LABEL) == unrelated_records
    assert proxy.refused == []


async def publish_foreign_value(account: Account) -> Record:
    foreign = account.mock.add(LABEL, "value-of-another-client", TTL_SECONDS[account.provider])
    await account.mock.publish()
    account.clock.jump(account.anycast.local_lag)
    return foreign


async def test_apex_and_wildcard_are_served_together_and_removed(account: Account, forward_clock: MockClock) -> None:
    """Where the provider allows it, another client has a value at the same name, which must stay."""
    foreign_records = [] if account.provider in REMOVE_ALL_VALUES else [await publish_foreign_value(account)]
    foreign_values = {record.value for record in foreign_records}
    async with account.present(account.start_node(), ZONE, f"*.{ZONE}") as (apex, wildcard):
        assert await account.query() == {apex, wildcard, *foreign_values}
        ttls = [record.ttl for record in account.mock.find(LABEL) if record.value not in foreign_values]
        assert ttls == [TTL_SECONDS[account.provider]] * 2
    assert await account.query() == foreign_values
    assert account.mock.find(LABEL) == foreign_records
    assert account.count_failed_removals() == 0


@pytest.mark.parametrize("account", sorted(REMOVE_ALL_VALUES), indirect=True)
async def test_order_that_would_remove_a_foreign_value_is_refused(account: Account, forward_clock: MockClock) -> None:
    foreign = await publish_foreign_value(account)
    with pytest.raises(DnsFailed, match="has other TXT records"):
        async with account.present(account.start_node(), ZONE):
            pass
    assert account.mock.find(LABEL) == [foreign]


# At the other providers, orders take turns: see tests/unit/server/dns/test_hosted_providers.py.
@pytest.mark.parametrize("account", sorted(MOCKS.keys() - REMOVE_ALL_VALUES), indirect=True)
async def test_finished_order_keeps_the_value_of_a_running_order(account: Account, forward_clock: MockClock) -> None:
    node = account.start_node()
    async with account.present(node, f"a.b.{ZONE}") as (value,):
        assert [record.ttl for record in account.mock.find(f"{LABEL}.a.b")] == [TTL_SECONDS[account.provider]]
        async with account.present(node, f"*.a.b.{ZONE}"):
            pass
        assert value in await account.query(f"{LABEL}.a.b")
    assert await account.query(f"{LABEL}.a.b") == set()
    assert account.count_failed_removals() == 0


async def test_repeated_write_after_a_failover_succeeds(account: Account, forward_clock: MockClock) -> None:
    async with account.present(account.start_node(), ZONE), account.present(account.start_node(), ZONE) as (value,):
        assert await account.query() == {value}
    assert await account.query() == set()


async def test_wrong_secret_is_reported_as_such_and_not_shown(account: Account, forward_clock: MockClock) -> None:
    field = next(field for field in DNS_PROVIDER_FORMS[account.provider].fields if field.secret)
    secret = account.mock.build_wrong_secret()
    with pytest.raises(DnsFailed) as caught:
        async with account.present(account.start_node(**{field.name: secret}), ZONE):
            pass
    assert caught.value.cause == "credentials", str(caught.value)
    assert secret not in str(caught.value)
    assert account.mock.find(LABEL) == []


async def test_zone_of_another_account_is_reported_as_such(account: Account, forward_clock: MockClock) -> None:
    with pytest.raises(DnsFailed) as caught:
        async with account.present(account.start_node("elsewhere.test"), "elsewhere.test"):
            pass
    assert caught.value.cause == "zone", str(caught.value)


@pytest.mark.parametrize("account", ["hetzner"], indirect=True)
async def test_hetzner_refuses_a_name_whose_records_have_another_ttl(
    account: Account, forward_clock: MockClock
) -> None:
    foreign = account.mock.add(LABEL, "value-of-another-client", 3600)
    with pytest.raises(DnsFailed, match="differing record TTLs"):
        async with account.present(account.start_node(), ZONE):
            pass
    assert account.mock.find(LABEL) == [foreign]


def test_provider_list_and_manual_name_the_tested_providers() -> None:
    tested = MOCKS.keys() - {"cloudflare"}  # built in
    providers = LegoProviderSource(runner()).list_providers()
    assert {info.same_as or info.name for info in providers if info.tier is ProviderSupportTier.RECORDED} == tested
    manual = (Path(__file__).parents[2] / "docs/reference/dns-providers.md").read_text()
    paragraph = manual.partition("## Providers tested against mocks\n\n")[2].partition("\n\n")[0]
    assert set(paragraph.split("`")[1::2]) == tested


def test_tested_provider_links_to_the_documentation_of_lego() -> None:
    [ovh] = [info for info in LegoProviderSource(runner()).list_providers() if info.name == "ovh"]
    assert get_provider_documentation_link(ovh) == "https://go-acme.github.io/lego/dns/ovh/"
