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

from acme_manager.common.config.model import CommonConfig, Config, DnsConfig, IssuerConfig, Plugin, VaultConfig
from acme_manager.common.errors import LEADER_LOG_HINT, ConfigInvalid, DnsFailed, InvalidRequest
from acme_manager.common.plugin_runner import parse_masked_json_object
from acme_manager.common.sandbox.masking import SecretMasker
from acme_manager.common.util.concurrency import KeyedLocks, run_in_background
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.plugin import (
    ConfiguredPluginSource,
    DnsPluginDescriptionCache,
    PluginDnsProvider,
    parse_plugin_description,
    parse_plugin_failure,
)
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.registry import DnsProviderRegistry, create_provider_sources
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.dns import MemoryLookup
from tests.fakes.plugins import plugin, plugin_runner
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.dns.fakes import MemoryProvider

NAME = "_acme-challenge.www.example.com"
LOOKUP = MemoryLookup({}, zones=("example.com",))


def parse_output(text: bytes) -> Mapping[str, Any]:
    return parse_masked_json_object(text, SecretMasker({}))


def provider(plugin: Plugin, lookup: DnsLookup = LOOKUP) -> PluginDnsProvider:
    return PluginDnsProvider(plugin=plugin, runner=plugin_runner(), find_zone=lookup.find_zone)


def config(*plugins: Plugin, **issuer: Any) -> Config:
    vault = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
    ca = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", **issuer)
    return Config(common=CommonConfig(plugins=plugins), issuers={"le": ca}, vault=vault)


async def test_plugin_receives_change_in_arguments_and_stdin(tmp_path: Path) -> None:
    capture_file = tmp_path / "told"
    writer = provider(plugin(tmp_path, f'printf "%s|" "$@" >>{capture_file}; cat >>{capture_file}'))
    await writer.put_txt(NAME, "value")
    await provider(writer.plugin, MemoryLookup({})).remove_txt(NAME, "value")
    first, second = capture_file.read_text().splitlines()
    arguments, _, document = first.rpartition("|")
    assert arguments == f"present|{NAME}.|value|example.com."
    assert json.loads(document) == {
        "version": 1, "action": "present", "name": f"{NAME}.", "value": "value", "zone": "example.com.", "ttl": 60,
    }  # fmt: skip
    arguments, _, document = second.rpartition("|")
    assert arguments == f"cleanup|{NAME}.|value|"
    assert json.loads(document)["zone"] == ""


async def test_failed_zone_lookup_does_not_prevent_writing(tmp_path: Path) -> None:
    class FailingLookup(MemoryLookup):
        async def find_zone(self, name: str) -> str:
            raise DnsFailed(f"{name} can't be looked up")

    zone_file = tmp_path / "zone"
    recording_plugin = plugin(tmp_path, f'printf %s "$4" >"{zone_file}"')
    await provider(recording_plugin, FailingLookup({})).put_txt(NAME, "value")
    assert zone_file.read_text() == ""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "message", "cause", "retry_after"),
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
async def test_failure_quotes_plugin_error_and_cause(
    tmp_path: Path, body: str, message: str, cause: str, retry_after: float | None
) -> None:
    writer = provider(plugin(tmp_path, f"echo planted-stderr >&2; {body}", env={"TOKEN": "planted"}))
    with pytest.raises(DnsFailed) as caught:
        await writer.put_txt(NAME, "value")
    assert f"plugin 'p' failed to present the TXT record {NAME}: {message}" in str(caught.value)
    assert "planted" not in str(caught.value)
    result = classify_issuance_error(caught.value)
    assert (result.name, result.retry_after) == (cause, retry_after)


async def test_rate_limit_is_inferred_from_plugin_error_text(tmp_path: Path) -> None:
    for message, cause in (("Rate limit exceeded", "unavailable"), ("no such zone", "")):
        with pytest.raises(DnsFailed) as caught:
            await provider(plugin(tmp_path, f"""echo '{{"error": "{message}"}}'; exit 1""")).put_txt(NAME, "value")
        assert caught.value.cause == cause


async def test_plugin_timeout_error_names_the_plugin(tmp_path: Path) -> None:
    with pytest.raises(DnsFailed, match=r"plugin 'p' did not finish within 0\.1 s"):
        await provider(plugin(tmp_path, "exec sleep 100", timeout=0.1)).put_txt(NAME, "value")


@pytest.mark.parametrize(
    "text", [b"", b"[]", b"{", b"[" * 100_000, b'{"error": 5}', b'{"error": "  "}', b"\xff\xfe", b'{"error": NaN}']
)
def test_invalid_plugin_output_is_ignored(text: bytes) -> None:
    assert parse_plugin_failure(parse_output(text)) is None
    assert parse_plugin_description(parse_output(text)) is None


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "latin-1"])
def test_a_reason_is_read_in_any_encoding(encoding: str) -> None:
    text = '{"error": "Zugriff verweigert für example.com", "cause": "credentials"}'.encode(encoding)
    result = parse_plugin_failure(parse_output(text))
    assert result is not None
    assert result.cause == "credentials"
    assert result.error.startswith("Zugriff verweigert f")


def test_description_ignores_other_versions_and_invalid_members() -> None:
    assert parse_plugin_description(parse_output(b'{"version": 2, "name": "x"}')) is None
    text = b'{"version": 1, "name": 5, "required": ["A", 5], "timing": {"timeout": -1, "interval": true}}'
    result = parse_plugin_description(parse_output(text))
    assert result is not None
    assert (result.name, result.required, result.timeout, result.interval) == ("", ("A",), 0.0, 0.0)


DESCRIBED = """[ "$1" = describe ] || exit 1; echo x >>"$COUNT"
echo '{"version": 1, "summary": "Mine", "timing": {"timeout": 300, "interval": 7}}'"""


async def wait_for_descriptions(descriptions: DnsPluginDescriptionCache, *plugins: Plugin) -> None:
    """Configure the plugins, and wait until the description of each is cached."""
    descriptions.reconfigure(config(*plugins))
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while not all(map(descriptions._has_cached_description, plugins)):  # noqa: ASYNC110 processes set no event of ours
            await trio.sleep(0.01)


async def test_description_is_cached_and_refreshed_after_change_or_start_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.server.dns.plugin._DESCRIBE_RETRY_SECONDS", 0.01)
    count = tmp_path / "count"
    configured_plugin = plugin(tmp_path, DESCRIBED, "mine", env={"COUNT": str(count)})
    silent = plugin(tmp_path, "exit 1", "silent")
    late = plugin(tmp_path, "", "late")
    away = late.path.rename(tmp_path / "away")
    descriptions = DnsPluginDescriptionCache(plugin_runner())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(descriptions.refresh_descriptions_forever)
        with capture_logs() as logs, trio.fail_after(WAIT_TIMEOUT_SECONDS):
            await wait_for_descriptions(descriptions, configured_plugin, silent)
            descriptions.reconfigure(config(configured_plugin, silent, late))
            while not (warned := [line for line in logs if line["log_level"] == "warning"]):  # noqa: ASYNC110 as above
                await trio.sleep(0.01)
        assert warned[0]["event"].startswith("can't read the plugin's description")
        assert warned[0]["plugin"] == "late"
        away.rename(late.path)
        await wait_for_descriptions(descriptions, configured_plugin, silent, late)
        source = ConfiguredPluginSource(plugin_runner(), descriptions).with_config(
            config(configured_plugin, silent, late)
        )
        assert [info.summary for info in source.list_providers()] == [str(late.path), "Mine", str(silent.path)]
        timings = {name: source.create_provider(name, {}, LOOKUP) for name in ("mine", "silent", "late")}
        assert {name: result and result.timing for name, result in timings.items()} == {
            "mine": PropagationTiming(timeout=300.0, interval=7.0), "silent": PropagationTiming(),
            "late": PropagationTiming(),
        }  # fmt: skip

        await wait_for_descriptions(descriptions, configured_plugin)
        changed = attrs.evolve(configured_plugin, timeout=3.0)
        await wait_for_descriptions(descriptions, changed)
        assert (descriptions.get_description(configured_plugin), descriptions.get_description(changed) is None) == (
            None,
            False,
        )
        nursery.cancel_scope.cancel()
    assert count.read_text().count("x") == 2


async def test_description_masks_variable_values(tmp_path: Path) -> None:
    body = """echo '{"version": 1, "name": "'$API_TOKEN'", "summary": "uses '$API_TOKEN'"}'"""
    configured_plugin = plugin(tmp_path, body, env={"API_TOKEN": "planted-secret"})
    descriptions = DnsPluginDescriptionCache(plugin_runner())
    async with run_in_background(descriptions.refresh_descriptions_forever):
        await wait_for_descriptions(descriptions, configured_plugin)
    result = descriptions.get_description(configured_plugin)
    assert result is not None
    assert (result.name, result.summary) == ("****", "uses ****")


def registry(*plugins: Plugin, **factories: MemoryProvider) -> DnsProviderRegistry:
    built_in = BuiltInProviderSource(dict.fromkeys(factories, lambda name, _environ, _lookup: factories[name]))
    runner = plugin_runner()
    return DnsProviderRegistry(
        [ConfiguredPluginSource(runner, DnsPluginDescriptionCache(runner)), built_in]
    ).with_config(config(*plugins))


def test_configured_plugin_overrides_built_in_provider(tmp_path: Path) -> None:
    providers = registry(plugin(tmp_path, "", "same"), same=MemoryProvider(), other=MemoryProvider())
    assert isinstance(providers.create_provider("same", {}, LOOKUP), PluginDnsProvider)
    assert isinstance(providers.create_provider("other", {}, LOOKUP), MemoryProvider)
    assert [(info.name, info.source) for info in providers.list_providers()] == [
        ("same", "plugin"),
        ("other", "built in"),
    ]


def test_provider_source_is_logged_once_per_change(tmp_path: Path) -> None:
    with capture_logs() as logs:
        providers = registry(same=MemoryProvider())
        for _ in range(2):
            providers.create_provider("same", {}, LOOKUP)
        providers.validate_provider("same", {}, LOOKUP)
        providers = providers.with_config(config(plugin(tmp_path, "", "same")))
        for _ in range(2):
            providers.create_provider("same", {}, LOOKUP)
    logged = [(line["provider"], line["source"]) for line in logs if line["event"] == "DNS provider found"]
    assert logged == [("same", "built in"), ("same", "plugin")]


def test_unknown_provider_error_suggests_alternatives(tmp_path: Path) -> None:
    hook = plugin(tmp_path, "", "hook", type="hook")
    providers = registry(hook, powerdns=MemoryProvider(), knot=MemoryProvider())
    for name, message in {"powerdn": "did you mean 'powerdns'?", "hook": "available providers: knot, powerdns"}.items():
        with pytest.raises(InvalidRequest) as caught:
            providers.create_provider(name, {}, LOOKUP)
        assert message in str(caught.value)
        assert caught.value.where == "dns_challenge"


async def test_removal_of_a_leftover_waits_for_orders_if_provider_removes_all_values(tmp_path: Path) -> None:
    """lego removes all values of a name at Azure, Google Cloud, NS1 and many other providers."""
    zone = tmp_path / "zone"
    configured_plugin = plugin(tmp_path, f'case $1 in present) echo "$3" >>{zone} ;; cleanup) rm {zone} ;; esac')
    sweeping = replace(provider(configured_plugin), removes_all_values=True, locks=KeyedLocks())
    providers = DnsProviderRegistry([BuiltInProviderSource({"mine": lambda _name, _environ, _lookup: sweeping})])
    settings = DnsConfig(follow_cname=False, ask_authoritative=False)
    solvers = DnsSolverFactory(settings, {}, DnsMetrics(CollectorRegistry()), providers)
    first, second = (TxtRecord("mine", NAME, value) for value in ("first", "second"))
    async with solvers.create_solver("mine").present([second.to_challenge_record()]):
        with pytest.raises(DnsFailed, match="another order uses the same name"):
            await solvers.remove_record(first)
        assert zone.read_text().split() == ["second"]
    assert not zone.exists()


async def test_plugins_follow_configuration_reload(tmp_path: Path) -> None:
    configured_plugin = plugin(tmp_path, "", "mine")
    before = config()
    after = config(configured_plugin, dns_challenge="mine")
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
    assert written.plugin == configured_plugin
    with pytest.raises(ConfigInvalid) as caught:
        async with solvers.prepare_reconfiguration(after, config(dns_challenge="mine")):
            pytest.fail("it was taken to be ready")
    assert [error.where for error in caught.value.validation_errors] == ["issuer.le.dns_challenge"]
    assert solvers.create_provider_from_environment("mine") == written
