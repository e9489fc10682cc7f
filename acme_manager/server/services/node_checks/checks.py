"""Checks this node's plugins and DNS providers, and registers the monitors of storage and of the clock."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import attrs
import msgspec

from acme_manager.common.config.model import Plugin
from acme_manager.common.config.plugins import DNS
from acme_manager.common.errors import ConfigInvalid, InputRejected
from acme_manager.common.plugin_runner import PluginLastRun
from acme_manager.common.storage.login import SecretIdValidity
from acme_manager.server.dns.credentials import (
    DnsProviderReference,
    get_environment_provider_name,
    iter_provider_references,
)
from acme_manager.server.dns.plugin import DnsPluginDescription, PluginDnsProvider
from acme_manager.server.services.node_checks import monitors
from acme_manager.server.services.node_checks.clock import ClockSkewMonitor, StorageClock
from acme_manager.server.services.runtime.dependencies import NodeContext, NodeDeps
from acme_manager.server.services.runtime.readiness import (
    HealthProbe,
    HealthResults,
)

_LOCAL_PROBE_INTERVAL_SECONDS = 10.0  # for probes without network requests
_STORAGE_MOVE_INTERVAL_SECONDS = 60.0
_SECRET_ID_INTERVAL_SECONDS = 3600.0


class PluginStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One plugin: its configuration, its own description, and how its latest run on this node went."""

    plugin: Plugin
    description: DnsPluginDescription | None
    last_run: PluginLastRun | None


class ConfiguredPlugins(msgspec.Struct, frozen=True):
    """The configured plugins."""

    context: NodeContext

    def list_statuses(self) -> list[PluginStatus]:
        """Return all plugins, in the order of the configuration."""
        return [
            PluginStatus(
                plugin=plugin,
                description=self.context.descriptions.get_description(plugin),
                last_run=self.context.plugins.last_runs.get(plugin.name),
            )
            for plugin in self.context.settings.common.plugins
        ]


@attrs.frozen(eq=False, repr=False)
class DnsProviderMonitor:
    """Checks the DNS providers and plugins. Runs on every node, because each may become the leader."""

    deps: NodeDeps

    async def check_providers(self) -> HealthResults:
        """Return the components `dns <provider>` and `plugin <name>` of `/ready`."""
        results: dict[str, str | None] = {}
        for plugin in self.deps.settings.common.plugins:
            part = f"{'dns' if plugin.type == DNS else 'plugin'} {plugin.name}"
            results[part] = await self.deps.context.plugins.check_runnable(plugin) or None
        for use in await self._list_provider_uses():
            part = f"dns {use.provider}"
            results[part] = results.get(part) or await self._get_provider_error(use)
        return results

    async def _list_provider_uses(self) -> Sequence[DnsProviderReference]:
        """Return the DNS providers that the configuration uses, and those that individual certificates select."""
        config = self.deps.settings.config
        certificates = self.deps.state.certificates
        chosen = {
            certificate.dns_challenge: certificate.key
            async for certificate in certificates.iter_records_cooperatively()
            if certificate.dns_challenge
        }
        named = (
            (key, get_environment_provider_name(challenge, config.dns_credentials)) for challenge, key in chosen.items()
        )
        certificate_uses = (
            DnsProviderReference(("certificate", key, "dns_challenge"), name, config.environ)
            for key, name in named
            if name
        )
        return (*iter_provider_references(config), *certificate_uses)

    async def _get_provider_error(self, use: DnsProviderReference) -> str | None:
        try:
            provider = self.deps.solvers.validate_provider(use)
        except ConfigInvalid as error:
            return str(error) if use.has_all_variables else None
        except InputRejected as error:
            return str(error)
        if not isinstance(provider, PluginDnsProvider):
            return None
        return await self.deps.context.plugins.check_runnable(provider.plugin, provider.interpreter) or None


def register_external_storage_monitors(
    deps: NodeDeps, get_secret_id_lifetime: Callable[[], Awaitable[SecretIdValidity | None]], *probes: HealthProbe
) -> None:
    """Register the monitors for a Vault that the operator runs."""
    context = deps.context
    tasks = deps.tasks
    check_secret_id = partial(
        monitors.check_vault_secret_id_expiry, get_secret_id_lifetime, context.clock, tasks.dependencies.expiry_times
    )
    check_abandoned_storage = partial(
        monitors.check_abandoned_embedded_storage, context.flags.config_path, deps.state.certificates
    )
    tasks.add_dependency_monitor(_SECRET_ID_INTERVAL_SECONDS, "secret ID", check_secret_id)
    tasks.add_dependency_monitor(_LOCAL_PROBE_INTERVAL_SECONDS, "deletions", *probes)
    tasks.add_dependency_monitor(
        _STORAGE_MOVE_INTERVAL_SECONDS, "storage move", check_abandoned_storage, after_state_loaded=True
    )


def register_clock_monitor(deps: NodeDeps, storage: StorageClock, on_jump: Callable[[], None]) -> None:
    """Compare this node's clock with those of storage and other nodes, and call `on_jump` when it jumps."""

    def handle_jump(jump_seconds: float) -> None:
        deps.tasks.runs.follow_clock_jump(jump_seconds)
        on_jump()

    monitor = ClockSkewMonitor(deps.context.clock, storage, deps.ring, handle_jump)

    async def check_clock() -> HealthResults:
        results = await monitor.check_clock_skew()
        deps.tasks.dependencies.clock_offsets = monitor.offsets
        return results

    deps.tasks.add_dependency_monitor(_LOCAL_PROBE_INTERVAL_SECONDS, "clock", check_clock)
