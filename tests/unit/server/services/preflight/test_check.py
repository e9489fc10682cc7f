from __future__ import annotations

import base64
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import attrs
import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.errors import ConfigInvalid, DnsFailed, IssuerUnavailable, ValidationError
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE, PrivateKey, create_csr, generate_private_key
from acme_manager.domain.certificates.names import Identifier, parse_identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.providers import DnsProviderWithTiming
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import ProviderFactory
from acme_manager.server.http01.reachability import ReachabilityResult
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.preflight.dns import check_challenge_addresses
from tests.fakes.ca import MemoryCa
from tests.fakes.csr import for_clients
from tests.fakes.dns import MemoryLookup, memory_dns
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.services.harness import (
    ALICE,
    NOW,
    Harness,
    certificate_params,
    open_harness,
    preflight,
    with_limits,
)
from tests.unit.server.services.limits.nodes import record_issuance

LETS_ENCRYPT = IssuerMetadata(
    caa_identities=("letsencrypt.org",),
    profiles={"classic": "", "tlsserver": "", "shortlived": "", "new": ""},
    renewal_info=True,
    account="https://ca.test/acct/1",
)
RECORDS = {
    "example.com A": ["192.0.2.1"],
    "example.com AAAA": ["2001:db8::1"],
    "www.example.com CNAME": ["web.test"],
    "web.test A": ["192.0.2.2"],
    "_acme-challenge.www.example.com CNAME": ["www.auth.test"],
    "example.com CAA": ['0 issue "letsencrypt.org; validationmethods=dns-01"'],
    "open.test CAA": ['0 issue "letsencrypt.org"'],
}


class ZonedProvider(MemoryProvider):
    """A provider that reports that it serves only auth.test."""

    async def find_hosted_zone(self, name: str) -> str:
        await trio.lowlevel.checkpoint()
        if name.endswith("auth.test"):
            return "auth.test"
        message = f"name server 192.0.2.53:53 is not authoritative for any zone that contains {name}"
        raise DnsFailed(message, cause="zone")


def _broken(_name: str, _environ: Mapping[str, str], _lookup: DnsLookup) -> DnsProviderWithTiming:
    raise ConfigInvalid("DNS provider broken", [ValidationError("BROKEN_KEY", "is missing")])


FACTORIES: Mapping[str, ProviderFactory] = {
    "zoned": lambda _name, _environ, _lookup: ZonedProvider(),
    "plain": lambda _name, _environ, _lookup: MemoryProvider(),
    "broken": _broken,
}


@attrs.frozen(kw_only=True)
class PreflightSetup:
    harness: Harness
    ca: MemoryCa
    lookup: MemoryLookup
    dns: DnsSolverFactory
    ready: PreflightChecker

    async def run_checks(self, *, caller: Any = ALICE, **changes: Any) -> list[PreflightResult]:
        return await self.ready.check_request(caller, certificate_params(**changes))

    async def about(self, check: str, *, caller: Any = ALICE, **changes: Any) -> list[PreflightResult]:
        return [result for result in await self.run_checks(caller=caller, **changes) if result.check == check]

    async def only(self, check: str, **changes: Any) -> PreflightResult:
        (result,) = await self.about(check, **changes)
        return result


@asynccontextmanager
async def open_preflight(**changes: Any) -> AsyncIterator[PreflightSetup]:
    ca = MemoryCa()
    ca.said = LETS_ENCRYPT
    lookup = MemoryLookup(RECORDS, zones=("example.com", "auth.test"))
    dns = memory_dns(lookup, FACTORIES)
    async with open_harness(ca=ca) as harness:
        issuers = harness.base.issuers
        real = IssuerRegistry(
            issuers._issuers, http_solver=lambda _name, _store: harness.challenges, dns_solver=dns.create_solver
        )
        ready = preflight(harness, dns, issuers=real, **changes)
        yield PreflightSetup(harness=harness, ca=ca, lookup=lookup, dns=dns, ready=ready)


@pytest.fixture
async def preflight_setup() -> AsyncIterator[PreflightSetup]:
    async with open_preflight() as opened:
        yield opened


async def test_valid_request_passes_every_check(preflight_setup: PreflightSetup) -> None:
    results = await preflight_setup.run_checks(domain="www.open.test", dns_challenge="zoned")
    verdicts = {result.check: result.ok for result in results}
    assert verdicts.pop("dns-01") is False  # www.open.test is in no zone of the provider
    assert set(verdicts) == {
        "names", "request", "key", "allowed", "issuer", "profile", "lifetime", "challenge", "caa", "budget",
        "certificate", "operation",
    }  # fmt: skip
    assert set(verdicts.values()) == {True}


async def test_dnssec_failure_is_reported_once_with_advice(preflight_setup: PreflightSetup) -> None:
    assert await preflight_setup.about("dnssec") == []
    preflight_setup.lookup.bogus = {"example.com", "www.example.com"}
    result = await preflight_setup.only("dnssec", san="www.example.com, *.example.com, example.org")
    assert (result.ok, result.detail) == (
        False,
        "example.com, www.example.com: the resolver rejects the DNSSEC signatures",
    )
    assert "correct the DS record" in result.remedy


async def test_one_invalid_name_does_not_hide_results_of_others(preflight_setup: PreflightSetup) -> None:
    results = await preflight_setup.run_checks(
        domain="example.com", san="no..name, also_bad-, www.example.com", labels="1x=1", name="../x"
    )
    details = [result.detail for result in results if result.check == "names"]
    assert len(details) == 2
    assert all("invalid 'san' parameter" in detail for detail in details)
    assert [result.ok for result in results if result.check == "request"] == [False, False]
    assert [result.ok for result in results if result.check == "http-01"] == [True, True]
    assert [result.ok for result in results if result.check == "caa"] == [False]


async def test_likely_typo_of_an_existing_domain_is_flagged(preflight_setup: PreflightSetup) -> None:
    result = {"domain": "www.exmaple.com", "san": "192.0.2.1 a.test"}
    assert [result.ok for result in await preflight_setup.about("names", **result)] == [True]
    await preflight_setup.harness.certificates.request(ALICE, certificate_params(domain="shop.example.com"))
    _, doubt = await preflight_setup.about("names", **result)
    assert (doubt.ok, doubt.detail) == (
        None,
        "you have no certificates in the domain of www.exmaple.com yet: did you mean www.example.com?",
    )
    assert [result.ok for result in await preflight_setup.about("names", domain="new.example.com")] == [True]
    bob = attrs.evolve(ALICE, username="bob")
    assert len(await preflight_setup.about("names", caller=bob, **result)) == 1, "others' domains are not shown"


async def test_token_allow_lists_are_checked_separately_for_issuer_and_names(preflight_setup: PreflightSetup) -> None:
    narrow = attrs.evolve(ALICE, issuers=("other",), domains=("*.example.org",))
    results = await preflight_setup.about("allowed", caller=narrow)
    assert [result.ok for result in results] == [False, False]
    assert "issuer 'test'" in results[0].detail
    assert "example.com" in results[1].detail


async def test_deactivated_account_is_reported_with_the_responsible_setting(preflight_setup: PreflightSetup) -> None:
    preflight_setup.ca.said = IssuerMetadata(account="")
    result = await preflight_setup.only("issuer")
    assert result.ok is False
    assert "unregister" in result.remedy


async def test_unconfigured_issuer_is_a_single_failure(preflight_setup: PreflightSetup) -> None:
    results = await preflight_setup.run_checks(issuer="nobody", http_challenge="kvring")
    assert [result.check for result in results if result.ok is False] == ["issuer"]
    assert {result.ok for result in results if result.check in {"profile", "caa", "budget"}} == {None}


@pytest.mark.parametrize("challenge", [{"dns_challenge": "zoned"}, {"http_challenge": "kvring"}])
async def test_no_check_crashes_without_a_valid_name(
    preflight_setup: PreflightSetup, challenge: dict[str, str]
) -> None:
    with_limits(preflight_setup.harness.base.context.settings, "letsencrypt")
    record_issuance(
        preflight_setup.harness.budgets, "test", PlannedOrder(identifiers=(parse_identifier("example.com"),))
    )
    with capture_logs() as logs:
        results = await preflight_setup.run_checks(domain="not_a..name", **challenge)
    assert [result.check for result in results if result.ok is False] == ["names"]
    assert [entry for entry in logs if entry["log_level"] == "error"] == []


async def test_unresponsive_ca_is_contacted_once_and_is_a_single_failure(preflight_setup: PreflightSetup) -> None:
    steps = []

    async def away(step: str) -> None:
        await trio.lowlevel.checkpoint()
        steps.append(step)
        raise IssuerUnavailable("the CA can't be reached")

    preflight_setup.ca._before = away
    results = await preflight_setup.run_checks()
    assert steps == ["facts"]
    assert [(result.check, result.detail) for result in results if result.ok is False] == [
        ("issuer", "the CA can't be reached")
    ]


async def test_caa_is_judged_for_each_name_with_account_and_method(preflight_setup: PreflightSetup) -> None:
    results = await preflight_setup.about("caa", domain="example.com", san="*.example.com,www.open.test,192.0.2.9")
    by_names = {result.detail.partition(": ")[0]: result for result in results}
    assert by_names["example.com, *.example.com"].ok is False
    assert by_names["example.com, *.example.com"].remedy == (
        'add the record: example.com. CAA 0 issue "letsencrypt.org; validationmethods=http-01"'
    )
    assert by_names["www.open.test"].ok is True
    assert (await preflight_setup.only("caa", dns_challenge="zoned")).ok is True


async def test_common_parent_domain_is_queried_once(preflight_setup: PreflightSetup) -> None:
    await preflight_setup.about("caa", san=",".join(f"h{number}.open.test" for number in range(30)))
    assert preflight_setup.lookup.asked.count("open.test CAA") == 1


async def test_failed_caa_lookup_is_inconclusive_only_for_that_name(preflight_setup: PreflightSetup) -> None:
    preflight_setup.lookup.failing.add("lost.test")
    results = {
        result.ok: result
        for result in await preflight_setup.about("caa", domain="open.test", san="lost.test,a.lost.test")
    }
    assert results[True].detail.startswith("open.test: ")
    assert results[None].detail.startswith("lost.test, a.lost.test: lost.test can't be looked up")
    assert "a CA does not issue while CAA queries fail" in results[None].remedy


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("provider", "name", "ok", "words"),
    [
        (
            "zoned",
            "www.example.com",
            True,
            "belongs at www.auth.test (CNAME), in zone auth.test, which the DNS provider",
        ),
        ("zoned", "*.www.example.com", True, "belongs at www.auth.test (CNAME)"),
        ("zoned", "example.com", False, "in zone example.com, but name server 192.0.2.53:53 is not authoritative"),
        (
            "zoned",
            "x.auth.test",
            True,
            "belongs in zone auth.test, which the DNS provider hosts (write access was not tested)",
        ),
        ("plain", "example.com", None, "the DNS provider's write access is not tested until the order is placed"),
    ],
)
async def test_record_target_and_responsible_zone_are_shown(
    preflight_setup: PreflightSetup, provider: str, name: str, ok: bool | None, words: str
) -> None:
    result = await preflight_setup.only("dns-01", domain=name, dns_challenge=provider)
    assert result.ok is ok
    assert words in result.detail
    if ok is False:
        assert "add a CNAME record from _acme-challenge.example.com to a zone that it hosts" in result.remedy


async def test_zone_visible_only_to_the_provider_is_inconclusive() -> None:
    async with open_preflight() as setup:
        setup.lookup.zones = ("test",)
        result = await setup.only("dns-01", domain="auth.test", dns_challenge="zoned")
        assert result.ok is None
        assert "would write to its zone auth.test" in result.detail


@pytest.mark.parametrize(("provider", "words"), [("nobody", "does not exist"), ("broken", "BROKEN_KEY: is missing")])
async def test_unknown_provider_fails_the_check(preflight_setup: PreflightSetup, provider: str, words: str) -> None:
    result = await preflight_setup.only("challenge", dns_challenge=provider)
    assert result.ok is False
    assert words in result.detail


async def test_http_01_shows_the_addresses_that_the_ca_will_contact(preflight_setup: PreflightSetup) -> None:
    results = await preflight_setup.about("http-01", domain="example.com", san="www.example.com,nowhere.test,192.0.2.7")
    assert [(result.ok, result.detail) for result in results] == [
        (
            True,
            "example.com: the CA connects to 2001:db8::1, 192.0.2.1 on port 80 "
            "(the CA prefers IPv6, so the IPv6 address must reach the same server); 192.0.2.1 leads to this server",
        ),
        (True, "www.example.com: the CA connects to 192.0.2.2 on port 80; 192.0.2.2 leads to this server"),
        (False, "nowhere.test: the name has neither an A nor an AAAA record, so the CA can't connect to it"),
        (True, "192.0.2.7: the CA connects to this address on port 80; 192.0.2.7 leads to this server"),
    ]


@pytest.mark.parametrize(("caa_identities", "ok"), [(("ca.test",), False), ((), None)])
async def test_redirect_to_another_port_fails_only_at_a_public_ca(caa_identities, ok):
    async def probe(_name, _addresses):
        return ReachabilityResult(False, "redirects to port 8443", redirects_to_other_port=True)

    async def get_metadata_or_error():
        return replace(MemoryCa().said, caa_identities=caa_identities)

    lookup = MemoryLookup({"a.example.com A": ["192.0.2.1"]})
    issuer = SimpleNamespace(get_metadata_or_error=get_metadata_or_error)
    (result,) = await check_challenge_addresses(lookup, [parse_identifier("a.example.com")], "http-01", issuer, probe)
    assert (result.ok, result.has_external_redirect) == (ok, ok is None)


async def test_equal_probe_results_are_merged_with_one_final_url():
    async def probe(name, _addresses):
        return ReachabilityResult(None, "no answer", final_url=f"http://{name}/x")

    lookup = MemoryLookup({"a.example.com A": ["192.0.2.1"], "b.example.com A": ["192.0.2.1"]}, ["example.com"])
    names = [parse_identifier("a.example.com"), parse_identifier("b.example.com")]
    (result,) = await check_challenge_addresses(lookup, names, "http-01", None, probe)
    assert result.detail.endswith("no answer (final URL: http://a.example.com/x)")


async def test_missing_address_is_reported_at_the_cname_target(preflight_setup: PreflightSetup) -> None:
    preflight_setup.lookup.records_of["alias.test CNAME"] = ["gone.test"]
    assert "record for gone.test with" in (await preflight_setup.only("http-01", domain="alias.test")).remedy


async def test_servers_are_probed_only_for_names_allowed_by_the_token(preflight_setup: PreflightSetup) -> None:
    for domains, answer in (("example.com", "; 192.0.2.1 leads to this server"), ("other.test", "")):
        results = await preflight_setup.about(
            "http-01", caller=attrs.evolve(ALICE, domains=(domains,)), domain="example.com"
        )
        assert [result.detail.partition(" the same server)")[2] for result in results] == [answer]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("profile", "names", "ok", "words"),
    [
        ("", 100, True, "up to 100 names; the certificate will have a common name"),
        ("", 101, False, "101 names, but the profile allows only 100"),
        ("tlsserver", 25, True, "no common name"),
        ("tlsserver", 26, False, "26 names, but the profile allows only 25"),
        ("shortlived", 25, True, "up to 25 names"),
        ("tlsclient", 1, False, "does not offer the profile 'tlsclient'"),
        ("new", 1, True, "the profile's limits are not known"),
    ],
)
async def test_a_profile_has_to_be_offered_and_large_enough(
    preflight_setup: PreflightSetup, profile: str, names: int, ok: bool, words: str
) -> None:
    san = ",".join(f"h{number}.open.test" for number in range(names - 1))
    result = await preflight_setup.only("profile", profile=profile, san=san)
    assert result.ok is ok
    assert words in result.detail


@pytest.mark.exhaustive
@pytest.mark.parametrize(("profile", "ok"), [("", False), ("tlsserver", False), ("shortlived", True)])
async def test_only_shortlived_is_for_ip_addresses(preflight_setup: PreflightSetup, profile: str, ok: bool) -> None:
    assert (await preflight_setup.only("profile", profile=profile, san="192.0.2.1")).ok is ok


async def test_no_budget_is_reported_for_a_ca_with_unknown_limits(preflight_setup: PreflightSetup) -> None:
    preflight_setup.ca.said = IssuerMetadata(account="https://ca.test/acct/1", profiles={"mine": ""})
    assert (await preflight_setup.only("profile")).ok is True
    assert (await preflight_setup.only("profile", profile="mine")).ok is True
    assert (await preflight_setup.only("lifetime", days=30, renewal_days="5")).ok is None


async def test_a_lifetime_is_refused_by_lets_encrypt_and_by_a_window_that_does_not_fit(
    preflight_setup: PreflightSetup,
) -> None:
    assert (await preflight_setup.only("lifetime")).ok is True
    assert "request no lifetime" in (await preflight_setup.only("lifetime", days=30, renewal_days="5")).remedy
    assert "lower than" in (await preflight_setup.only("lifetime", days=10, renewal_days="20")).detail


async def test_a_csr_has_to_be_for_the_names(preflight_setup: PreflightSetup) -> None:
    assert (await preflight_setup.only("key")).ok is True
    assert (await preflight_setup.only("key", key_type="DES")).ok is False
    assert (await preflight_setup.only("key", csr="bm8=")).ok is False
    csr = _csr(parse_identifier("example.com"))
    assert (await preflight_setup.only("key", csr=csr)).ok is True
    assert (await preflight_setup.only("key", csr=csr, san="www.example.com")).ok is False
    assert (await preflight_setup.only("key", csr=csr, san="no..name")).ok is None


async def test_name_below_a_wildcard_fails_only_at_a_ca_that_refuses_it(preflight_setup: PreflightSetup) -> None:
    san = "*.example.com,www.example.com,a.b.example.com"
    refused = (await preflight_setup.about("names", san=san))[-1]
    assert refused.ok is False
    assert refused.detail.endswith("covers: www.example.com")
    preflight_setup.ca.said = IssuerMetadata(account="https://ca.test/acct/1")
    assert (await preflight_setup.only("names", san=san)).ok is True


async def test_a_key_that_the_ca_refuses_is_found_before_the_order(preflight_setup: PreflightSetup) -> None:
    csr = _csr(parse_identifier("example.com"), key=ec.generate_private_key(ec.SECP521R1()))
    refused = (await preflight_setup.about("key", csr=csr))[-1]
    assert (refused.ok, refused.detail) == (False, "the CA does not accept keys of type ECDSA-521")
    preflight_setup.ca.said = IssuerMetadata(account="https://ca.test/acct/1")
    assert (await preflight_setup.only("key", csr=csr)).ok is True


@pytest.mark.exhaustive
@pytest.mark.parametrize(("ca", "ok"), [("pki.goog", False), ("letsencrypt.org", None), ("ca.example", True)])
async def test_a_usage_that_the_ca_does_not_grant_is_found_before_the_order(
    preflight_setup: PreflightSetup, ca: str, ok: bool
) -> None:
    preflight_setup.ca.said = IssuerMetadata(account="https://ca.test/acct/1", caa_identities=(ca,))
    csr = base64.b64encode(for_clients().public_bytes(Encoding.PEM)).decode()
    result = (await preflight_setup.about("key", csr=csr))[-1]
    assert result.ok is ok
    assert ("clientAuth" in result.detail) is (ok is not True)


def _csr(*names: Identifier, key: PrivateKey | None = None) -> str:
    der = create_csr(key or generate_private_key(DEFAULT_KEY_TYPE), names)
    body = base64.encodebytes(der).decode()
    pem = f"-----BEGIN CERTIFICATE REQUEST-----\n{body}-----END CERTIFICATE REQUEST-----\n"
    return base64.b64encode(pem.encode()).decode()


async def test_existing_certificate_makes_the_request_an_update(preflight_setup: PreflightSetup) -> None:
    assert (await preflight_setup.only("certificate")).detail == "this is a new certificate"
    await preflight_setup.harness.certificates.request(ALICE, certificate_params())
    result = await preflight_setup.only("certificate")
    assert result.ok is True
    assert "update the existing certificate" in result.remedy


async def test_running_operation_fails_the_check_only_on_the_leader(preflight_setup: PreflightSetup) -> None:
    going, done = trio.Event(), trio.Event()

    async def work(_flight: object) -> None:
        going.set()
        await done.wait()

    preflight_setup.harness.jobs.start_or_join("alice/test/example.com", "a test", work)
    await going.wait()
    assert (await preflight_setup.only("operation")).ok is False
    done.set()
    elsewhere = attrs.evolve(
        preflight_setup.ready, deps=attrs.evolve(preflight_setup.ready.deps, ring=Follower("http://192.0.2.1"))
    )
    (result,) = [
        result for result in await elsewhere.check_request(ALICE, certificate_params()) if result.check == "operation"
    ]
    assert result.ok is None
    assert "node-b" in result.detail


async def test_exhausted_budget_warns_and_fails_only_for_a_configured_limit(preflight_setup: PreflightSetup) -> None:
    with_limits(preflight_setup.harness.base.context.settings, "letsencrypt")
    assert (await preflight_setup.only("budget")).ok is True
    for _ in range(5):
        record_issuance(
            preflight_setup.harness.budgets, "test", PlannedOrder(identifiers=(parse_identifier("example.com"),))
        )
    result = await preflight_setup.only("budget")
    assert result.ok is None
    assert "5 certificates per 7 days for this exact set of names" in result.detail
    assert result.remedy.startswith(f"if the CA refuses, wait until {NOW + timedelta(hours=34):%Y-%m-%d} ")
    assert (await preflight_setup.only("budget", san="www.example.com")).ok is True
    present = Certificate(owner="alice", issuer="test", domain="example.com", fingerprint="f")
    preflight_setup.harness.state.publish_certificate(present)
    configured = TokenBucketLimit(5, 7 * 86400)
    with_limits(preflight_setup.harness.base.context.settings, "letsencrypt", certificates_per_set=configured)
    assert (await preflight_setup.only("budget")).ok is False
    window = AriRenewalWindow(start=NOW, end=NOW + timedelta(days=1))
    preflight_setup.harness.state.publish_renewal_state(present.id.key, RenewalState(leaf="f", ari=window))
    assert (await preflight_setup.only("budget")).ok is True  # the CA wants it replaced at this time


async def test_hanging_or_crashing_check_is_inconclusive_and_hides_no_results(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_preflight() as setup:
        setup.lookup.silent.add("example.com")

        async def defect(_until: float) -> IssuerMetadata:
            await trio.lowlevel.checkpoint()
            raise RuntimeError("a defect")

        monkeypatch.setattr(setup.ca, "fetch_metadata", defect)
        began = trio.current_time()
        results = {result.check: result for result in await setup.run_checks()}
        assert trio.current_time() - began < 10
        assert results["challenge"].ok is None
        assert "within" in results["challenge"].detail
        assert results["issuer"].ok is None
        assert "see the server log on node alone" in results["issuer"].detail
        assert results["operation"].ok is True


async def test_lookups_are_bounded_for_too_many_names(preflight_setup: PreflightSetup) -> None:
    san = ",".join(f"h{number}.open.test" for number in range(300))
    results = await preflight_setup.about("challenge", san=san)
    assert "only the first 100 names" in results[1].detail
    assert len([query for query in preflight_setup.lookup.asked if query.endswith(" A")]) == 100


async def test_new_name_reports_the_number_of_host_tokens_that_lack_it(preflight_setup: PreflightSetup) -> None:
    await preflight_setup.harness.certificates.request(ALICE, certificate_params())
    certificate = preflight_setup.harness.state.certificates.get("alice/test/example.com")
    binding = CertificateBinding(key=certificate.key, uid=certificate.uid)
    by_name = {"domains": ("example.com",), "limits_reading": True}
    for id, facts in {
        "named": by_name,
        "of all": {},
        "made for it": {**by_name, "certificates": (binding.key,), "bindings": (binding,)},
        "of bob": {"username": "bob"},
        "writes": {**by_name, "scope": (Scope.CREATE,)},
    }.items():
        preflight_setup.harness.state.tokens.put(id, attrs.evolve(ALICE, id=id, **{"scope": (Scope.READ,), **facts}))
    assert [result.ok for result in await preflight_setup.about("certificate")] == [True]
    _, warning = await preflight_setup.about("certificate", san="new.example.com")
    assert (warning.ok, warning.detail) == (
        None,
        "1 of the 3 tokens that can read this certificate are not allowed all of its new names",
    )


PRIVATE = {
    "inside.test A": ["10.2.0.46"],
    "both.test A": ["192.168.1.5"],
    "both.test AAAA": ["fd00::5"],
    "outside.test A": ["10.2.0.46", "192.0.2.1"],
}


async def test_addresses_unreachable_for_a_public_ca_are_reported() -> None:
    async with open_preflight() as setup:
        setup.lookup.records_of |= PRIVATE
        names = {"domain": "inside.test", "san": "both.test,outside.test,nowhere.test,10.2.0.46,192.0.2.7"}
        private_results = [
            (result.ok, result.detail) for result in await setup.about("http-01", **names) if "private" in result.detail
        ]
        assert private_results == [
            (
                None,
                "inside.test: the name resolves only to private addresses (10.2.0.46), which a public CA can't reach",
            ),
            (
                None,
                "both.test: the name resolves only to private addresses (fd00::5, 192.168.1.5),"
                " which a public CA can't reach",
            ),
            (False, "10.2.0.46: public CAs do not issue certificates for private IP addresses"),
        ]
        over_tls = await setup.about("tls-alpn-01", **names, http_challenge="tls-alpn-01")
        assert [result.detail for result in over_tls if "private" in result.detail] == [
            detail for _, detail in private_results
        ]
        assert not [
            result
            for result in await setup.run_checks(**names, dns_challenge="plain")
            if "private addresses" in result.detail
        ]
        setup.ca.said = IssuerMetadata()  # a private CA
        assert not [result for result in await setup.run_checks(**names) if "private addresses" in result.detail]


async def test_wildcard_gets_no_http_challenge_advice(preflight_setup):
    findings = await preflight_setup.run_checks(domain="*.nowhere.test", http_challenge="kvring")
    assert any("a wildcard requires dns-01" in finding.detail for finding in findings)
    assert [finding for finding in findings if finding.check == "http-01"] == []
