from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.config.model import (
    AUTO,
    CommonConfig,
    Config,
    DnsConfig,
    DnsCredentials,
    IssuerConfig,
    SecretSource,
    VaultConfig,
)
from acme_manager.common.errors import ConfigInvalid, DnsFailed, InvalidRequest
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.server.dns.credentials import DnsCredentialsReader, DnsProviderBinding, select_provider_bindings
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.providers import DnsProviderWithTiming
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.storage import MemoryStorage
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.services.harness import FixedClock

NAME = "_acme-challenge.www.corp.example"


def by_name(*credentials: DnsCredentials) -> dict[str, DnsCredentials]:
    return {entry.name: entry for entry in credentials}


def make_credentials(name: str, *zones: str, provider: str = "memory", **more: Any) -> DnsCredentials:
    return DnsCredentials(name=name, provider=provider, zones=zones, **more)


@pytest.mark.parametrize(
    ("requested", "expected"),
    [
        ("memory", DnsProviderBinding("memory", "corp")),
        (AUTO, DnsProviderBinding("memory", "corp")),
        ("other", DnsProviderBinding("other", "other-example")),
        ("wide", DnsProviderBinding("memory", "wide")),
        ("unbound", DnsProviderBinding("memory", "unbound")),
        ("third", DnsProviderBinding("third")),
    ],
)
def test_credentials_are_selected_by_name_or_longest_matching_zone(
    requested: str, expected: DnsProviderBinding
) -> None:
    credential_sets = by_name(
        make_credentials("wide", "example"),
        make_credentials("corp", "corp.example"),
        make_credentials("elsewhere", "www.corp.test"),
        make_credentials("other-example", "example", provider="other"),
        make_credentials("unbound"),
    )
    assert select_provider_bindings(credential_sets, requested, NAME, "alice") == [expected]


def test_credentials_are_limited_to_their_zones_and_owners() -> None:
    credential_sets = by_name(
        make_credentials("corp", "corp.example", owners=("team-*",)), make_credentials("wide", "example")
    )
    assert select_provider_bindings(credential_sets, AUTO, NAME, "team-web") == [DnsProviderBinding("memory", "corp")]
    assert select_provider_bindings(credential_sets, AUTO, NAME, "alice") == [DnsProviderBinding("memory", "wide")]
    with pytest.raises(
        DnsFailed, match=r"'corp' are limited to corp\.example, which does not include _acme-challenge\.b\.test"
    ):
        select_provider_bindings(credential_sets, "corp", "_acme-challenge.b.test", "team-web")
    unknown = r"no DNS credentials are configured for the zone of _acme-challenge\.b\.test"
    with pytest.raises(DnsFailed, match=unknown) as caught:
        select_provider_bindings(credential_sets, AUTO, "_acme-challenge.b.test", "alice")
    assert classify_issuance_error(caught.value).name == "unknown_zone"


def test_a_mistyped_zone_is_suggested_if_the_owner_may_use_it() -> None:
    credential_sets = by_name(make_credentials("corp", "example.com", owners=("team-*",)))
    with pytest.raises(DnsFailed, match=r"; did you mean 'example\.com'\?"):
        select_provider_bindings(credential_sets, AUTO, "_acme-challenge.exmaple.com", "team-web")
    with pytest.raises(DnsFailed, match=r"on the DNS providers page \(`acme-manager dns .*`\)$"):
        select_provider_bindings(credential_sets, AUTO, "_acme-challenge.exmaple.com", "alice")


def test_credentials_are_refused_to_other_owners() -> None:
    credential_sets = by_name(make_credentials("corp", owners=("bob",)), make_credentials("rfc2136", owners=("bob",)))
    factory = DnsSolverFactory(DnsConfig(), {}, DnsMetrics(CollectorRegistry()), credentials=credential_sets)
    with pytest.raises(InvalidRequest, match="'corp' are reserved for other owners") as refused:
        factory.create_solver("corp", "alice")
    assert "bob" not in str(refused.value)
    with pytest.raises(InvalidRequest):  # not with the variables of the environment instead
        factory.create_solver("rfc2136", "alice")
    assert factory.create_solver("corp", "bob").type == "dns-01"


def test_owner_match_is_case_sensitive_only_if_both_spellings_exist() -> None:
    credential_sets = by_name(
        make_credentials("corp", owners=("eve", "team-*")), make_credentials("sloppy", owners=("EVE",))
    )
    factory = DnsSolverFactory(DnsConfig(), {}, DnsMetrics(CollectorRegistry()), credentials=credential_sets)
    assert {factory.create_solver("corp", owner).type for owner in ("eve", "Eve", "team-a", "Team-A")} == {"dns-01"}
    twins = {"eve": ["Eve"], "Eve": ["eve"]}
    factory.find_confusable_owners = lambda owner: twins.get(owner, [])
    assert factory.create_solver("corp", "eve").type == factory.create_solver("corp", "Team-A").type == "dns-01"
    with pytest.raises(InvalidRequest, match="'corp' are reserved"):
        factory.create_solver("corp", "Eve")
    assert {factory.create_solver("sloppy", owner).type for owner in twins} == {"dns-01"}, (
        "nobody knows which one is meant"
    )
    zoned = by_name(make_credentials("corp", "corp.example", owners=("eve",)), make_credentials("wide", "example"))
    chosen = {
        owner: select_provider_bindings(zoned, AUTO, NAME, owner, factory.find_confusable_owners)[0].credentials
        for owner in twins
    }
    assert chosen == {"eve": "corp", "Eve": "wide"}


@attrs.define
class RecordingProviderFactory:
    """Creates in-memory providers and records the variables that each was created with."""

    made: list[tuple[str, Mapping[str, str]]] = attrs.field(factory=list)
    providers: dict[str, MemoryProvider] = attrs.field(factory=dict)

    def factory(self, name: str, environ: Mapping[str, str], _lookup: object) -> DnsProviderWithTiming:
        self.made.append((name, environ))
        return self.providers.setdefault(environ.get("WHO", "environment"), MemoryProvider())

    def solvers(self, *credentials: DnsCredentials) -> DnsSolverFactory:
        offline = DnsConfig(follow_cname=False, ask_authoritative=False)
        registry = DnsProviderRegistry([BuiltInProviderSource({"memory": self.factory, "other": self.factory})])
        environ = {"SECRET_OF_THE_PROCESS": "p"}
        return DnsSolverFactory(offline, environ, DnsMetrics(CollectorRegistry()), registry, by_name(*credentials))


async def test_one_order_in_two_zones_is_written_with_two_sets_and_removed_by_another_process() -> None:
    recorder = RecordingProviderFactory()
    both = (make_credentials("a", "a.test", env={"WHO": "a"}), make_credentials("b", "b.test", env={"WHO": "b"}))
    solver = recorder.solvers(*both).create_solver("memory", "alice")
    challenges = [
        Challenge(parse_identifier(f"www.{zone}"), "dns-01", zone, f"{zone}.key") for zone in ("a.test", "b.test")
    ]
    planned = await solver.plan_records(challenges)
    assert [trace["credentials"] for trace in planned] == ["a", "b"]
    async with solver.present(planned):
        assert [name for name, _ in recorder.providers["a"].records] == ["_acme-challenge.www.a.test"]
        assert [name for name, _ in recorder.providers["b"].records] == ["_acme-challenge.www.b.test"]
        before = {name: set(provider.records) for name, provider in recorder.providers.items()}
    for name, records in before.items():
        recorder.providers[name].records |= records  # as if the process had died
    await recorder.solvers(*both).create_solver("memory", "alice").remove_records(planned)
    assert {name: provider.records for name, provider in recorder.providers.items()} == {"a": set(), "b": set()}
    assert all("SECRET_OF_THE_PROCESS" not in environ for _, environ in recorder.made)


async def test_nothing_is_written_unless_every_secret_can_be_read() -> None:
    recorder = RecordingProviderFactory()
    broken = make_credentials("b", "b.test", env_from={"TOKEN": SecretSource("/nowhere/token")})
    solver = recorder.solvers(make_credentials("a", "a.test", env={"WHO": "a"}), broken).create_solver("memory")
    challenges = [Challenge(parse_identifier(zone), "dns-01", zone, f"{zone}.key") for zone in ("a.test", "b.test")]
    planned = await solver.plan_records(challenges)
    with pytest.raises(DnsFailed, match="DNS credentials 'b': TOKEN from file:/nowhere/token: No such file"):
        async with solver.present(planned):
            pytest.fail("not reached")
    assert recorder.providers["a"].calls == []


async def test_failure_of_additional_credentials_does_not_fail_order() -> None:
    recorder = RecordingProviderFactory()
    good = make_credentials("a", "a.test", env={"WHO": "a"})
    unusable = make_credentials("b", "a.test", env={"WHO": "b"})
    unread = make_credentials("c", "a.test", env_from={"TOKEN": SecretSource("/nowhere/token")})
    solver = recorder.solvers(good, unusable, unread).create_solver("memory")
    planned = await solver.plan_records([Challenge(parse_identifier("a.test"), "dns-01", "t", "t.key")])
    recorder.providers["b"] = MemoryProvider(foreign={"_acme-challenge.a.test"})
    with capture_logs() as logs:
        async with solver.present(planned):
            assert len(recorder.providers["a"].records) == 1
    reasons = [line["reason"] for line in logs if "additional DNS provider did not write" in line["event"]]
    assert sorted(reasons) == [
        "DNS credentials 'c': TOKEN from file:/nowhere/token: No such file or directory",
        "_acme-challenge.a.test is in no zone of ours",
    ]
    assert recorder.providers["a"].records == set()


class Vault(MemoryStorage):
    def __init__(self) -> None:
        super().__init__(FixedClock())
        self.reads: list[str] = []

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        self.reads.append(key)
        return await super().get(key, version)


async def test_values_come_from_the_file_from_vault_and_from_the_configuration(tmp_path: Path) -> None:
    storage = Vault()
    await storage.put("dns/corp", {"token": "t0ken", "TTL": 60, "A": "of the whole set"}, expected=0)
    (tmp_path / "key").write_text("from a file\n")
    credentials = make_credentials(
        "corp",
        env={"A": "of the configuration"},
        env_from={"B": SecretSource(str(tmp_path / "key")), "C": SecretSource("dns/corp", "token")},
        vault="dns/corp",
    )
    variables = await DnsCredentialsReader(storage).read_variables(credentials)
    assert variables == {"token": "t0ken", "TTL": "60", "A": "of the configuration", "B": "from a file", "C": "t0ken"}
    assert storage.reads == ["dns/corp"]


async def test_a_secret_is_read_again_after_five_seconds(autojump_clock: MockClock) -> None:
    storage = Vault()
    await storage.put("dns/corp", {"T": "old"}, expected=0)
    secrets = DnsCredentialsReader(storage)
    credentials = make_credentials("corp", vault="dns/corp")
    assert await secrets.read_variables(credentials) == {"T": "old"}
    await storage.put("dns/corp", {"T": "new"}, expected=1)
    await trio.sleep(5)
    assert await secrets.read_variables(credentials) == {"T": "new"}


@pytest.mark.parametrize(
    ("more", "message"),
    [
        (
            {"env_from": {"A": SecretSource("gone", "f")}},
            "A from vault:gone#f: the secret does not exist; create it in Vault, or correct its path in config.yml",
        ),
        (
            {"env_from": {"A": SecretSource("dns/corp", "f")}},
            "A from vault:dns/corp#f: the secret has no such field"
            "; add the field in Vault, or correct its name in config.yml",
        ),
        (
            {"env_from": {"A": SecretSource("dns/corp", "odd")}},
            "A from vault:dns/corp#odd: the value must be a string; correct the secret in Vault",
        ),
        ({"vault": "dns/corp"}, "vault:dns/corp#odd: the value must be a string; correct the secret in Vault"),
        (
            {"vault": "gone"},
            "vault:gone: the secret does not exist; create it in Vault, or correct its path in config.yml",
        ),
    ],
)
async def test_error_names_credentials_variable_and_source_but_no_value(more: dict[str, Any], message: str) -> None:
    storage = Vault()
    await storage.put("dns/corp", {"odd": ["s3cret"], "fine": "s3cret"}, expected=0)
    with pytest.raises(DnsFailed) as caught:
        await DnsCredentialsReader(storage).read_variables(make_credentials("corp", **more))
    assert str(caught.value) == f"DNS credentials 'corp': {message}"


async def test_reload_with_invalid_credentials_is_rejected_without_leaking_secret() -> None:
    vault = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
    issuer = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", dns_challenge="corp")
    old = Config(
        common=CommonConfig(),
        issuers={"le": issuer},
        vault=vault,
        dns_credentials=by_name(make_credentials("corp", provider="rfc2136", env={"RFC2136_NAMESERVER": "192.0.2.1"})),
    )
    factory = DnsSolverFactory(old.dns, {}, DnsMetrics(CollectorRegistry()), credentials=old.dns_credentials)
    bad = make_credentials(
        "corp", provider="rfc2136", env={"RFC2136_NAMESERVER": "a b", "RFC2136_TSIG_SECRET": "s3cret"}
    )
    unusable = make_credentials("lost", provider="nope", vault="v")
    with pytest.raises(ConfigInvalid) as caught, capture_logs() as logs:
        async with factory.prepare_reconfiguration(old, attrs.evolve(old, dns_credentials=by_name(bad, unusable))):
            pytest.fail("it was taken to be ready")
    assert sorted(error.where for error in caught.value.validation_errors) == [
        "dns_credentials.corp.env",
        "dns_credentials.lost.provider",
    ]
    assert "s3cret" not in str(caught.value) + str(logs)
    with pytest.raises(ConfigInvalid, match=r"issuer\.le\.dns_challenge: DNS provider 'corp' does not exist"):
        async with factory.prepare_reconfiguration(old, attrs.evolve(old, dns_credentials={})):
            pytest.fail("it was taken to be ready")
