from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.config.model import CommonConfig, Config, DnsConfig, IssuerConfig, Plugin, VaultConfig
from acme_manager.dns.challenge import TxtRecord
from acme_manager.dns.lookup import DnsLookup
from acme_manager.dns.metrics import DnsMetrics
from acme_manager.dns.plugin import (
    ConfiguredPluginSource,
    DnsPluginDescriptionCache,
    PluginDnsProvider,
    parse_plugin_description,
    parse_plugin_failure,
)
from acme_manager.dns.propagation import PropagationTiming
from acme_manager.dns.registry import DnsProviderRegistry, create_provider_sources
from acme_manager.dns.solver import DnsSolverFactory
from acme_manager.dns.sources.builtin import BuiltInProviderSource
from acme_manager.domain.causes import classify_issuance_error
from acme_manager.errors import LEADER_LOG_HINT, ConfigInvalid, DnsFailed, InvalidRequest
from acme_manager.plugin_runner import parse_masked_json_object
from acme_manager.sandbox.masking import SecretMasker
from acme_manager.util.concurrency import KeyedLocks, run_in_background
from tests.fakes.dns import MemoryLookup
from tests.fakes.plugins import plugin, plugin_runner
from tests.parts.program import PATIENCE
from tests.unit.dns.fakes import MemoryProvider

NAME = "_acme-challenge.www.example.com"
LOOKUP = MemoryLookup({}, zones=("example.com",))


def said(text: bytes) -> Mapping[str, Any]:
    return parse_masked_json_object(text, SecretMasker({}))


def provider(plugin: Plugin, lookup: DnsLookup = LOOKUP) -> PluginDnsProvider:
    return PluginDnsProvider(plugin=plugin, runner=plugin_runner(), find_zone=lookup.find_zone)


def config(*plugins: Plugin, **issuer: Any) -> Config:
    vault = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
    ca = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", **issuer)
    return Config(common=CommonConfig(plugins=plugins), issuers={"le": ca}, vault=vault)


async def test_a_plugin_is_told_the_change_by_its_arguments_and_by_its_input(tmp_path: Path) -> None:
    told = tmp_path / "told"
    writer = provider(plugin(tmp_path, f'printf "%s|" "$@" >>{told}; cat >>{told}'))
    await writer.put_txt(NAME, "value")
    await provider(writer.plugin, MemoryLookup({})).remove_txt(NAME, "value")
    first, second = told.read_text().splitlines()
    arguments, _, document = first.rpartition("|")
    assert arguments == f"present|{NAME}.|value|example.com."
    assert json.loads(document) == {
        "version": 1, "action": "present", "name": f"{NAME}.", "value": "value", "zone": "example.com.", "ttl": 60,
    }  # fmt: skip
    arguments, _, document = second.rpartition("|")
    assert arguments == f"cleanup|{NAME}.|value|"
    assert json.loads(document)["zone"] == ""


async def test_a_zone_that_can_t_be_found_keeps_nobody_from_writing(tmp_path: Path) -> None:
    class Lost(MemoryLookup):
        async def find_zone(self, name: str) -> str:
            raise DnsFailed(f"{name} can't be looked up")

    await provider(plugin(tmp_path, '[ -z "$4" ]'), Lost({})).put_txt(NAME, "value")


@pytest.mark.parametrize(
    ("body", "said", "cause", "retry_after"),
    [
        ("exit 3", f"exit code 3; {LEADER_LOG_HINT}", "dns", None),
        ("echo 'planted nonsense'; exit 1", "exit code 1; ", "dns", None),
        ("""echo '{"error": "no such zone", "cause": "zone"}'; exit 1""", "no such zone", "unknown_zone", None),
        ("""echo '{"error": "bad key $TOKEN", "cause": "credentials"}'; exit 1""", "bad key", "credentials", None),
        ("""echo '{"error": "busy", "cause": "unavailable", "retry_after": 90}'; exit 1""", "busy", "dns", 90.0),
        ("""echo '{"error": "odd", "cause": ["x"], "retry_after": "soon"}'; exit 1""", "odd", "dns", None),
        ("echo '{\"error\": \"it says '$TOKEN'\"}'; exit 1", "it says ****", "dns", None),
    ],
)
async def test_a_failure_has_the_plugin_s_own_words_where_it_has_any(
    tmp_path: Path, body: str, said: str, cause: str, retry_after: float | None
) -> None:
    writer = provider(plugin(tmp_path, f"echo planted-stderr >&2; {body}", env={"TOKEN": "planted"}))
    with pytest.raises(DnsFailed) as caught:
        await writer.put_txt(NAME, "value")
    assert f"plugin 'p' failed to present the TXT record {NAME}: {said}" in str(caught.value)
    assert "planted" not in str(caught.value)
    found = classify_issuance_error(caught.value)
    assert (found.name, found.retry_after) == (cause, retry_after)


async def test_a_plugin_need_not_name_the_cause_of_too_many_requests(tmp_path: Path) -> None:
    for words, cause in (("Rate limit exceeded", "unavailable"), ("no such zone", "")):
        with pytest.raises(DnsFailed) as caught:
            await provider(plugin(tmp_path, f"""echo '{{"error": "{words}"}}'; exit 1""")).put_txt(NAME, "value")
        assert caught.value.cause == cause


async def test_a_plugin_that_hangs_is_a_dns_failure_by_its_name(tmp_path: Path) -> None:
    with pytest.raises(DnsFailed, match=r"plugin 'p' did not finish within 0\.1 s"):
        await provider(plugin(tmp_path, "exec sleep 100", timeout=0.1)).put_txt(NAME, "value")


@pytest.mark.parametrize(
    "text", [b"", b"[]", b"{", b"[" * 100_000, b'{"error": 5}', b'{"error": "  "}', b"\xff\xfe", b'{"error": NaN}']
)
def test_nothing_that_a_plugin_writes_is_taken_for_more_than_it_is(text: bytes) -> None:
    assert parse_plugin_failure(said(text)) is None
    assert parse_plugin_description(said(text)) is None


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "latin-1"])
def test_a_reason_is_read_in_any_encoding(encoding: str) -> None:
    text = '{"error": "Zugriff verweigert für example.com", "cause": "credentials"}'.encode(encoding)
    found = parse_plugin_failure(said(text))
    assert found is not None
    assert found.cause == "credentials"
    assert found.error.startswith("Zugriff verweigert f")


def test_a_description_of_another_version_says_nothing_and_odd_members_of_one_are_left_out() -> None:
    assert parse_plugin_description(said(b'{"version": 2, "name": "x"}')) is None
    text = b'{"version": 1, "name": 5, "required": ["A", 5], "timing": {"timeout": -1, "interval": true}}'
    found = parse_plugin_description(said(text))
    assert found is not None
    assert (found.name, found.required, found.timeout, found.interval) == ("", ("A",), 0.0, 0.0)


DESCRIBED = """[ "$1" = describe ] || exit 1; echo x >>"$COUNT"
echo '{"version": 1, "summary": "Mine", "timing": {"timeout": 300, "interval": 7}}'"""


async def described(descriptions: DnsPluginDescriptionCache, *plugins: Plugin) -> None:
    """Return once each has been asked."""
    descriptions.reconfigure(config(*plugins))
    with trio.fail_after(PATIENCE):
        while not all(map(descriptions._has_cached_description, plugins)):  # noqa: ASYNC110 processes set no event of ours
            await trio.sleep(0.01)


async def test_each_plugin_is_asked_once_about_itself_and_again_when_it_changes_or_could_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.dns.plugin._DESCRIBE_RETRY_SECONDS", 0.01)
    count = tmp_path / "count"
    mine = plugin(tmp_path, DESCRIBED, "mine", env={"COUNT": str(count)})
    silent, late = plugin(tmp_path, "exit 1", "silent"), plugin(tmp_path, "", "late")
    away = late.path.rename(tmp_path / "away")
    descriptions = DnsPluginDescriptionCache(plugin_runner())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(descriptions.refresh_descriptions_forever)
        with capture_logs() as logs, trio.fail_after(PATIENCE):
            await described(descriptions, mine, silent)
            descriptions.reconfigure(config(mine, silent, late))
            while not (warned := [one for one in logs if one["log_level"] == "warning"]):  # noqa: ASYNC110 as above
                await trio.sleep(0.01)
        assert warned[0]["event"].startswith("can't read the plugin's description")
        assert warned[0]["plugin"] == "late"
        away.rename(late.path)
        await described(descriptions, mine, silent, late)
        source = ConfiguredPluginSource(plugin_runner(), descriptions).with_config(config(mine, silent, late))
        assert [one.summary for one in source.list_providers()] == [str(late.path), "Mine", str(silent.path)]
        timings = {name: source.create_provider(name, {}, LOOKUP) for name in ("mine", "silent", "late")}
        assert {name: found and found.timing for name, found in timings.items()} == {
            "mine": PropagationTiming(timeout=300.0, interval=7.0), "silent": PropagationTiming(),
            "late": PropagationTiming(),
        }  # fmt: skip

        await described(descriptions, mine)
        changed = attrs.evolve(mine, timeout=3.0)
        await described(descriptions, changed)
        assert (descriptions.get_description(mine), descriptions.get_description(changed) is None) == (None, False)
        nursery.cancel_scope.cancel()
    assert count.read_text().count("x") == 2


async def test_what_a_plugin_says_about_itself_has_no_value_of_its_variables(tmp_path: Path) -> None:
    body = """echo '{"version": 1, "name": "'$API_TOKEN'", "summary": "uses '$API_TOKEN'"}'"""
    mine, descriptions = (
        plugin(tmp_path, body, env={"API_TOKEN": "planted-secret"}),
        DnsPluginDescriptionCache(plugin_runner()),
    )
    async with run_in_background(descriptions.refresh_descriptions_forever):
        await described(descriptions, mine)
    found = descriptions.get_description(mine)
    assert found is not None
    assert (found.name, found.summary) == ("****", "uses ****")


def registry(*plugins: Plugin, **factories: MemoryProvider) -> DnsProviderRegistry:
    built_in = BuiltInProviderSource(dict.fromkeys(factories, lambda name, _environ, _lookup: factories[name]))
    runner = plugin_runner()
    return DnsProviderRegistry(
        [ConfiguredPluginSource(runner, DnsPluginDescriptionCache(runner)), built_in]
    ).with_config(config(*plugins))


def test_a_plugin_of_the_configuration_comes_before_what_has_the_same_name(tmp_path: Path) -> None:
    found = registry(plugin(tmp_path, "", "same"), same=MemoryProvider(), other=MemoryProvider())
    assert isinstance(found.create_provider("same", {}, LOOKUP), PluginDnsProvider)
    assert isinstance(found.create_provider("other", {}, LOOKUP), MemoryProvider)
    assert [(one.name, one.source) for one in found.list_providers()] == [("same", "plugin"), ("other", "built in")]


def test_the_log_says_once_and_at_each_change_where_a_name_was_found(tmp_path: Path) -> None:
    with capture_logs() as logs:
        found = registry(same=MemoryProvider())
        for _ in range(2):
            found.create_provider("same", {}, LOOKUP)
        found.validate_provider("same", {}, LOOKUP)
        found = found.with_config(config(plugin(tmp_path, "", "same")))
        for _ in range(2):
            found.create_provider("same", {}, LOOKUP)
    told = [(line["provider"], line["source"]) for line in logs if line["event"] == "DNS provider found"]
    assert told == [("same", "built in"), ("same", "plugin")]


def test_a_name_that_nobody_has_is_answered_with_what_may_have_been_meant(tmp_path: Path) -> None:
    hook = plugin(tmp_path, "", "hook", type="hook")
    found = registry(hook, powerdns=MemoryProvider(), knot=MemoryProvider())
    for name, words in {"powerdn": "did you mean 'powerdns'?", "hook": "available providers: knot, powerdns"}.items():
        with pytest.raises(InvalidRequest) as caught:
            found.create_provider(name, {}, LOOKUP)
        assert words in str(caught.value)
        assert caught.value.where == "dns_challenge"


async def test_who_removes_all_values_of_a_name_does_so_once_no_order_needs_any(tmp_path: Path) -> None:
    """As lego does at Azure, Google Cloud, NS1 and many others."""
    zone = tmp_path / "zone"
    mine = plugin(tmp_path, f'case $1 in present) echo "$3" >>{zone} ;; cleanup) rm {zone} ;; esac')
    sweeping = replace(provider(mine), removes_all_values=True, locks=KeyedLocks())
    found = DnsProviderRegistry([BuiltInProviderSource({"mine": lambda _name, _environ, _lookup: sweeping})])
    settings = DnsConfig(follow_cname=False, ask_authoritative=False)
    solvers = DnsSolverFactory(settings, {}, DnsMetrics(CollectorRegistry()), found)
    first, second = (TxtRecord("mine", NAME, value) for value in ("first", "second"))
    async with solvers.create_solver("mine").present([second.to_challenge_record()]):
        async with solvers.create_solver("mine").present([first.to_challenge_record()]):
            pass
        assert zone.read_text().split() == ["second", "first"]
        assert list(solvers.record_state.leftover_records) == [first]  # to be removed later
        with pytest.raises(DnsFailed, match="another order uses the same name"):
            await solvers.remove_record(first)
    assert not zone.exists()


async def test_plugins_come_and_go_with_the_configuration(tmp_path: Path) -> None:
    mine = plugin(tmp_path, "", "mine")
    before, after = config(), config(mine, dns_challenge="mine")
    runner = plugin_runner()
    solvers = DnsSolverFactory(
        before.dns,
        {},
        DnsMetrics(CollectorRegistry()),
        DnsProviderRegistry(create_provider_sources(runner)).with_config(before),
    )
    with pytest.raises(InvalidRequest):
        solvers.create_provider_from_environment("mine")
    async with solvers.prepare_reconfiguration(before, after) as step:
        step()
    written = solvers.create_provider_from_environment("mine")
    assert isinstance(written, PluginDnsProvider)
    assert written.plugin == mine
    with pytest.raises(ConfigInvalid) as caught:
        async with solvers.prepare_reconfiguration(after, config(dns_challenge="mine")):
            pytest.fail("it was taken to be ready")
    assert [one.where for one in caught.value.validation_errors] == ["issuer.le.dns_challenge"]
    assert solvers.create_provider_from_environment("mine") == written
