"""Orders at hosted providers, whose changes arrive late, replace whole record sets, or need a waiting process."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import attrs
import pytest
import trio

from acme_manager.common.config.model import DnsConfig, DnsCredentials, DnsZone, IssuerConfig, Plugin
from acme_manager.common.errors import DnsFailed, DnsRecordMissed, DnsTestPostponed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.issuance import OrderSlot
from acme_manager.common.util.concurrency import map_concurrently, run_in_background
from acme_manager.domain.acme_server.client_behaviors import waits_for_minutes
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.actions import dns as dns_actions
from acme_manager.server.dns.plugin import DnsPluginSessions, PluginDnsProvider
from acme_manager.server.dns.preflight import check_dns01_prerequisites
from acme_manager.server.dns.propagation import DnsPropagationChecker, PropagationTiming
from acme_manager.server.dns.record_state import MAX_PLUGIN_SESSIONS
from acme_manager.server.dns.validation_delay import is_missing_record_problem
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer, IssuerRegistry
from tests.fakes.anycast import AnycastZone
from tests.fakes.clock import elapsed
from tests.fakes.dns import memory_dns
from tests.fakes.zones import ServedLookup
from tests.unit.server.services.harness import ALICE, open_harness
from tests.unit.server.services.orders.dns_zone import PARAMS, Zone

EXAMPLE = CertificateId(ALICE.username, PARAMS.issuer, PARAMS.domain, PARAMS.name)
SPF = "v=spf1 -all"
NAME = "_acme-challenge.example.com"


class Site:
    """Has credentials for example.com, but not for example.org. `com` and `org` are lines of their zone files."""

    def __init__(self, provider="route53", *, com="", org="", timeout=120, settings=None, **lags):
        self.zone = AnycastZone(**lags)
        self.record_count = 0
        self.max_record_count = 0
        site = self

        class Provider(PluginDnsProvider, frozen=True):
            async def put_txt(self, name, value):
                site.record_count += 1
                site.max_record_count = max(site.max_record_count, site.record_count)
                site.zone.change(name, site.zone.get_values(name) | {value})

            async def remove_txt(self, name, value):
                site.record_count -= 1
                site.zone.change(name, () if self.removes_all_values else site.zone.get_values(name) - {value})

        def create_provider(_name, _environ, lookup):
            return Provider(
                plugin=Plugin(name=provider, path=Path("unused"), checksum=""),
                runner=None,
                find_zone=lookup.find_zone,
                timing=PropagationTiming(timeout=timeout),
                removes_all_values=provider == "gcloud",
                sessions=DnsPluginSessions() if provider == "ovh" else None,
            )

        zones = {"example.com": DnsZone(name="example.com", **settings or {})}
        config = DnsConfig(resolvers=(("127.0.0.1", 53),), zones=zones)
        lookup = ServedLookup({"com": "", "example.com": com, "example.org": org}, config)
        self.zone.connect(lookup)
        self.credentials = {"corp": DnsCredentials(name="corp", provider=provider, zones=("example.com",))}
        self.solvers = memory_dns(lookup, {provider: create_provider}).with_credentials(self.credentials)
        self.solvers.propagation = DnsPropagationChecker(lookup)

    async def plan(self, *domains):
        solver = self.solvers.create_solver("corp")
        challenges = [Challenge(parse_identifier(domain), "dns-01", "token", f"token.{domain}") for domain in domains]
        return solver, await solver.plan_records(challenges)

    async def order(self, *domains, for_acme_client=False):
        solver, records = await self.plan(*domains)
        solver.waits_only_after_miss = for_acme_client
        while records:
            async with solver.present(records) as deferred:
                await self.zone.validate([record for record in records if record not in deferred])
            records = deferred

    async def test_credentials(self, monkeypatch):
        services = SimpleNamespace(
            settings=SimpleNamespace(config=SimpleNamespace(dns_credentials=self.credentials)),
            dns_solvers=self.solvers,
        )
        monkeypatch.setattr(dns_actions, "current_services", lambda: services)
        return await dns_actions.write_test_record("corp", "example.com", "")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("provider", "settings", "seconds"),
    [("route53", {}, 60), ("cloudflare", {}, 60), ("route53", {"wait": 5}, 5), ("rfc2136", {}, 0), ("exec", {}, 0)],
)
async def test_concurrent_orders_wait_once(provider, settings, seconds, autojump_clock):
    site = Site(provider, settings=settings, local_lag=0, ca_lag=seconds)
    await map_concurrently(lambda host: site.order(f"{host}.example.com", f"www.{host}.example.com"), ["a", "b"])
    assert elapsed() == pytest.approx(seconds + 2)


async def test_order_succeeds_although_the_resolver_has_cached_the_absence(autojump_clock):
    await Site(settings={"check": "resolvers"}).order("example.com")


async def test_retries_wait_longer_after_the_ca_has_missed_a_visible_record(autojump_clock):
    site = Site(ca_lag=400, local_lag=0)
    for domain, seconds in (("example.com", 120), ("*.example.com", 240), ("*.example.com", 480)):
        with pytest.raises(DnsRecordMissed, match=f"but the CA did not, so the next attempt waits {seconds} s"):
            await site.order(domain)
    await site.order("example.com")


@pytest.mark.parametrize("provider", ["rfc2136", "pdns", "exec"])
async def test_retry_succeeds_if_only_the_ca_sees_the_lag_of_an_own_name_server(provider, autojump_clock):
    site = Site(provider, ca_lag=30, local_lag=0)
    with pytest.raises(DnsRecordMissed, match="the next attempt waits 60 s"):
        await site.order("example.com")
    await site.order("*.example.com")


async def test_order_of_an_acme_client_waits_only_after_a_miss(autojump_clock):
    await Site(ca_lag=0, local_lag=0).order("example.com", for_acme_client=True)
    assert elapsed() < 30
    site = Site(ca_lag=50, local_lag=0)
    with pytest.raises(DnsRecordMissed, match="the next attempt waits 60 s"):
        await site.order("example.com", for_acme_client=True)
    await site.order("*.example.com", for_acme_client=True)


async def test_order_shows_the_delay_and_does_not_blame_the_ca_for_it(monkeypatch, autojump_clock):
    async with open_harness() as harness:
        await Zone().connect(harness)
        slot = OrderSlot()
        harness.ca.slots = nullcontext(slot)
        monkeypatch.setattr(harness.base.solvers.record_state.validation_delays, "get_seconds", lambda *_, **__: 60)
        attempts = harness.services.activity.attempts
        await harness.certificates.begin_request(ALICE, PARAMS)
        await trio.sleep(30)
        assert attempts.latest_attempts(EXAMPLE)[0]["dns_wait_seconds"] == 60
        await harness.certificates.wait_for_order(EXAMPLE)
        assert "dns_wait_seconds" not in attempts.latest_attempts(EXAMPLE)[0]
        assert slot.excluded_seconds == 60


@pytest.mark.parametrize("timeout", [60, 900])
async def test_slow_provider_passes_the_test_with_a_warning(timeout, monkeypatch, autojump_clock):
    site = Site(timeout=timeout, local_lag=600)
    result = await site.test_credentials(monkeypatch)
    assert result.ok
    assert "written, but is not visible yet" in result.warning
    assert site.record_count == 0


async def test_waiting_for_an_order_does_not_fail_the_credentials(monkeypatch, autojump_clock):
    site = Site("gcloud", local_lag=100)
    async with run_in_background(lambda: site.order("example.com")):
        await trio.sleep(1)
        with pytest.raises(DnsTestPostponed):
            await site.test_credentials(monkeypatch)


@pytest.mark.parametrize(("address", "is_named"), [("10.0.0.1", True), ("1.2.3.4", False)])
async def test_timeout_names_split_horizon_only_for_private_name_servers(address, is_named, autojump_clock):
    with pytest.raises(DnsFailed, match="not visible") as caught:
        await Site(settings={"servers": ((address, 53),)}, local_lag=600).order("example.com")
    assert ("split-horizon" in str(caught.value)) is is_named


@pytest.mark.parametrize("alias", ["*", "_acme-challenge.www"])
async def test_spf_record_at_a_cname_target_survives_an_order_and_its_recovery(alias, autojump_clock):
    site = Site("gcloud", com=f'* 60 TXT "{SPF}"', org=f"{alias} 60 CNAME example.com.", local_lag=0)
    site.zone.change("example.com", [SPF])
    with pytest.raises(DnsFailed, match="has other TXT records"):
        await site.order("www.example.org")
    solver, records = await site.plan("www.example.org")
    await solver.remove_records(records)
    assert site.zone.get_values("example.com") == {SPF}
    findings = await check_dns01_prerequisites(site.solvers, solver, [parse_identifier("www.example.org")], "")
    assert findings[0].ok is False


async def test_spf_record_is_not_mistaken_for_that_of_a_wildcard_below_its_name(autojump_clock):
    site = Site("gcloud", com=f'app 60 TXT "{SPF}"\n*.app 60 TXT "{SPF}"', org="* 60 CNAME app.example.com.")
    with pytest.raises(DnsFailed, match="has other TXT records"):
        await site.order("www.example.org")
    assert site.max_record_count == 0


async def test_record_that_is_added_during_an_order_survives(autojump_clock):
    site = Site("gcloud", local_lag=0)
    solver, records = await site.plan("example.com")
    async with solver.present(records):
        site.zone.change(NAME, site.zone.get_values(NAME) | {SPF})
    assert SPF in site.zone.get_values(NAME)
    assert site.solvers.record_state.leftover_records


@pytest.mark.parametrize(("provider", "target"), [("gcloud", "unused.example.com"), ("route53", "example.com")])
async def test_harmless_delegation_works(provider, target, autojump_clock):
    site = Site(provider, com=f'@ 60 TXT "{SPF}"\n* 60 TXT "{SPF}"', org=f"* 60 CNAME {target}.")
    await site.order("www.example.org")


async def test_orders_take_turns_where_a_change_replaces_all_values(autojump_clock):
    site = Site("gcloud")
    await map_concurrently(site.order, ["example.com", "*.example.com"])
    assert (site.max_record_count, site.record_count) == (1, 0)


@pytest.mark.exhaustive
async def test_waiting_processes_are_limited_and_large_orders_complete(autojump_clock):
    site = Site("ovh", local_lag=0, ca_lag=60)
    orders = [[f"host{number}.of{size}.example.com" for number in range(size)] for size in (40, 10, 9, 1)]
    await map_concurrently(lambda domains: site.order(*domains), orders)
    assert (site.max_record_count, site.record_count) == (MAX_PLUGIN_SESSIONS, 0)


@pytest.mark.parametrize(
    ("record", "owners", "dns_challenge"),
    [
        ("_acme-challenge.www 60 CNAME www.acme.example.com.", (), "auto"),
        ("_acme-challenge.www 60 CNAME www.acme.example.com.", ("bob",), ""),
        ("_acme-challenge.www 60 CNAME other.example.org.", (), ""),
        ("* 60 CNAME example.com.", (), ""),
    ],
)
async def test_automatic_challenge_follows_a_delegation_into_a_usable_zone(
    record, owners, dns_challenge, autojump_clock
):
    site = Site(org=record)
    solvers = site.solvers.with_credentials({"corp": attrs.evolve(site.credentials["corp"], owners=owners)})
    config = IssuerConfig(name="ca", ca_dir_url="https://ca.test/dir", is_stored=True)
    issuers = IssuerRegistry({"ca": ConfiguredIssuer(config, None)}, http_solver=None, dns_solver=None, dns=solvers)
    certificate = Certificate(owner="alice", issuer="ca", domain="www.example.org", san="example.com")
    await issuers.refresh_automatic_challenge(certificate)
    assert issuers.resolve_challenges(certificate)[0] == dns_challenge
    solvers.lookup = Site().solvers.lookup  # the CNAME record was deleted
    await issuers.refresh_automatic_challenge(certificate)
    assert issuers.resolve_challenges(certificate)[0] == ""


def test_only_clients_with_long_timeouts_get_the_default_wait():
    assert all(map(waits_for_minutes, ["Caddy/2.6.2", "cert-manager-orders/v1.19.4"]))
    assert not any(map(waits_for_minutes, ["lego-cli/4.9.1", "CertbotACMEClient/2.1.0", ""]))


@pytest.mark.parametrize(
    ("detail", "is_missing"),
    [
        ("DNS problem: NXDOMAIN looking up TXT for _acme-challenge.example.com", True),
        ("Error retrieving TXT records for DNS challenge (unsuccessful response: 3)", True),
        ("DNS problem: SERVFAIL looking up TXT for _acme-challenge.example.com", False),
        ("CAA record for example.com prevents issuance", False),
    ],
)
def test_missed_record_is_recognized_in_the_words_of_several_cas(detail, is_missing):
    assert is_missing_record_problem(SimpleNamespace(code="dns", detail=detail, subproblems=())) is is_missing
