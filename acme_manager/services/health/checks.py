"""Checks this node's plugins and DNS providers, and registers the monitors of storage and of the clock."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import attrs
import msgspec

from acme_manager.config.model import Plugin
from acme_manager.config.plugins import DNS
from acme_manager.dns.credentials import Use, provider_in, uses_of
from acme_manager.dns.plugin import Description, PluginProvider
from acme_manager.errors import ConfigInvalid, Rejected
from acme_manager.plugin_runner import LastRun
from acme_manager.services.health import monitors
from acme_manager.services.health.clock import ClockWatch, StorageClock
from acme_manager.services.runtime.dependencies import Base, NodeContext
from acme_manager.services.runtime.readiness import (
    Findings,
    Look,
)
from acme_manager.storage.login import SecretIdLife

_SHORT_INTERVAL = 10.0  # for probes without network requests
_INTERVAL = 60.0
_SECRET_ID_INTERVAL = 3600.0


class PluginFacts(msgspec.Struct, frozen=True, kw_only=True):
    """One plugin: its configuration, its own description, and how its latest run on this node went."""

    plugin: Plugin
    description: Description | None
    last_run: LastRun | None


class Plugins(msgspec.Struct, frozen=True):
    """The configured plugins."""

    context: NodeContext

    def all(self) -> list[PluginFacts]:
        """Return all plugins, in the order of the configuration."""
        return [
            PluginFacts(
                plugin=plugin,
                description=self.context.descriptions.of(plugin),
                last_run=self.context.plugins.last_runs.get(plugin.name),
            )
            for plugin in self.context.settings.common.plugins
        ]


@attrs.frozen(eq=False, repr=False)
class ProviderWatch:
    """Checks the DNS providers and plugins. Runs on every node, because each may become the leader."""

    base: Base

    async def look(self) -> Findings:
        """Return the components `dns <provider>` and `plugin <name>` of `/ready`."""
        results: dict[str, str | None] = {}
        for plugin in self.base.context.settings.common.plugins:
            part = f"{'dns' if plugin.type == DNS else 'plugin'} {plugin.name}"
            results[part] = await self.base.context.plugins.refusal(plugin) or None
        for use in await self._uses():
            part = f"dns {use.provider}"
            results[part] = results.get(part) or await self._trouble(use)
        return results

    async def _uses(self) -> Sequence[Use]:
        """Return the DNS providers that the configuration uses, and those that individual certificates select."""
        config = self.base.context.settings.config
        certificates = self.base.state.certificates
        chosen = {
            certificate.dns_challenge: certificate.key
            async for certificate in certificates.each()
            if certificate.dns_challenge
        }
        named = ((key, provider_in(challenge, config.dns_credentials)) for challenge, key in chosen.items())
        certificate_uses = (
            Use(("certificate", key, "dns_challenge"), name, config.environ) for key, name in named if name
        )
        return (*uses_of(config), *certificate_uses)

    async def _trouble(self, use: Use) -> str | None:
        try:
            provider = self.base.solvers.check(use)
        except ConfigInvalid as error:
            return str(error) if use.complete else None
        except Rejected as error:
            return str(error)
        if not isinstance(provider, PluginProvider):
            return None
        return await self.base.context.plugins.refusal(provider.plugin, provider.interpreter) or None


def watch_external_storage(
    base: Base, life_of_secret_id: Callable[[], Awaitable[SecretIdLife | None]], *looks: Look
) -> None:
    """Register the monitors for a Vault that the operator runs."""
    context = base.context
    tasks = base.duties
    check_secret_id = partial(monitors.secret_id, life_of_secret_id, context.clock, tasks.dependencies.ends)
    check_abandoned_storage = partial(monitors.left_storage, context.flags.config_path, base.state.certificates)
    tasks.watch(_SECRET_ID_INTERVAL, "secret ID", check_secret_id)
    tasks.watch(_SHORT_INTERVAL, "deletions", *looks)
    tasks.watch(_INTERVAL, "storage move", check_abandoned_storage, once_loaded=True)


def look_after_clock(base: Base, storage: StorageClock, jumped: Callable[[], None]) -> None:
    """Compare this node's clock with those of storage and other nodes, and call `on_jump` when it jumps."""
    monitor = ClockWatch(base.context.clock, storage, base.ring, jumped)
    base.duties.watch(_SHORT_INTERVAL, "clock", monitor.look)
