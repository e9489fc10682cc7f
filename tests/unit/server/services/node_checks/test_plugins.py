"""Unusable DNS providers are detected before a renewal needs them."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import attrs
import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, DnsConfig, DnsCredentials, IssuerConfig, Plugin
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.registry import DnsProviderRegistry, create_provider_sources
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from acme_manager.server.dns.sources.lego import LegoProviderSource
from acme_manager.server.services.node_checks.checks import DnsProviderMonitor
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.plugins import plugin, plugin_runner
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import settings_with
from tests.unit.server.services.monitoring.catalogue.harness import certificate


def watch(
    dns_challenge: str = "", *plugins: Plugin, lego: bool = True, **credentials: DnsCredentials
) -> DnsProviderMonitor:
    """Set up the check for a node whose only issuer uses this provider, with or without lego."""
    issuer = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", dns_challenge=dns_challenge)
    settings = settings_with(CommonConfig(plugins=plugins), issuer)
    settings.apply_config(attrs.evolve(settings.config, dns_credentials=credentials))
    runner = plugin_runner()
    sources = (
        create_provider_sources(runner)
        if lego
        else [BuiltInProviderSource(), LegoProviderSource(runner, installed=False)]
    )
    solvers = DnsSolverFactory(
        DnsConfig(), {}, DnsMetrics(CollectorRegistry()), DnsProviderRegistry(sources).with_config(settings.config)
    )
    context = SimpleNamespace(settings=settings, plugins=runner)
    return DnsProviderMonitor(
        cast(
            "NodeDeps",
            SimpleNamespace(context=context, settings=settings, solvers=solvers, state=ClusterState(SingleNode())),
        )
    )


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("route53", "config/locks/lego.lock"),
        ("rfc2137", "DNS provider 'rfc2137' does not exist; did you mean 'rfc2136'?"),
        ("rfc2136", "RFC2136_NAMESERVER: is not set"),
    ],
)
async def test_a_provider_that_can_not_be_set_up_is_named_with_the_remedy(name: str, words: str) -> None:
    results = await watch(name, lego=False).check_providers()
    assert list(results) == [f"dns {name}"]
    assert words in str(results[f"dns {name}"])


@pytest.mark.parametrize("name", ["", "auto", "dns-persist-01"])
async def test_an_issuer_without_a_provider_needs_none(name: str) -> None:
    assert await watch(name).check_providers() == {}


async def test_certificates_that_chose_their_own_provider_count_too() -> None:
    looking = watch(lego=False)
    looking.deps.state.certificates.put("a", certificate("a.example", dns_challenge="route53"))
    assert "lego provides it" in str((await looking.check_providers())["dns route53"])


async def test_credentials_are_complete_only_when_they_are_used() -> None:
    partly = DnsCredentials(name="x", provider="cloudflare", env_from={"CLOUDFLARE_DNS_API_TOKEN": "TOKEN"})
    assert await watch(x=partly).check_providers() == {"dns cloudflare": None}


async def test_a_plugin_that_has_changed_would_not_start(tmp_path: Path) -> None:
    writer, hook = plugin(tmp_path, "", "mine", type="dns"), plugin(tmp_path, "", "hook", type="hook")
    looking = watch("mine", writer, hook)
    assert await looking.check_providers() == {"dns mine": None, "plugin hook": None}
    for script in (writer, hook):
        with script.path.open("a") as file:
            file.write("tampered\n")
    results = await looking.check_providers()
    assert all("does not match its checksum" in str(results[part]) for part in ("dns mine", "plugin hook"))
    writer.path.unlink()
    assert "No such file" in str((await looking.check_providers())["dns mine"])
    assert looking.deps.context.plugins.last_runs == {}
