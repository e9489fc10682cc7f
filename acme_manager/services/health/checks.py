"""Looks whether this node works, with its plugins and DNS providers, and has everything that it watches looked at."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from functools import partial

import attrs
import msgspec

from acme_manager.config.model import Plugin
from acme_manager.config.plugins import DNS
from acme_manager.dns.credentials import Use, provider_in, uses_of
from acme_manager.dns.plugin import Description, PluginProvider
from acme_manager.errors import ConfigInvalid, Rejected
from acme_manager.plugin_runner import LastRun
from acme_manager.services.activity.signals import CLUSTER
from acme_manager.services.activity.wiring import ActivityServices
from acme_manager.services.backup.backup import LatestBackup
from acme_manager.services.certificates.store import CertificateStore
from acme_manager.services.health import monitors
from acme_manager.services.health.monitors import ABSENT, ROLLOUT, ClockWatch, Lasting, StorageClock
from acme_manager.services.health.readiness import (
    Check,
    Dependencies,
    Findings,
    Health,
    LatestDenial,
    Look,
    check_ring,
    describe_ring,
    in_time,
)
from acme_manager.services.issuers.health import IssuerHealth
from acme_manager.services.runtime.dependencies import Base, NodeContext
from acme_manager.storage.login import SecretIdLife

_HEALTH_INTERVAL = 5.0  # seconds; pages show the latest result
_SHORT_INTERVAL = 10.0  # for looks that ask nobody
_UNWELL = timedelta(minutes=1)  # until a CA that was unavailable is asked again
_INTERVAL = 60.0
_BACKUP_INTERVAL = 300.0  # a run reads one record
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
    """Every node looks, as each may have to lead."""

    base: Base

    async def look(self) -> Findings:
        """Return the parts `dns <provider>` and `plugin <name>` of `/ready`."""
        found: dict[str, str | None] = {}
        for plugin in self.base.context.settings.common.plugins:
            part = f"{'dns' if plugin.type == DNS else 'plugin'} {plugin.name}"
            found[part] = await self.base.context.plugins.refusal(plugin) or None
        for use in await self._uses():
            part = f"dns {use.provider}"
            found[part] = found.get(part) or await self._trouble(use)
        return found

    async def _uses(self) -> Sequence[Use]:
        """Return what the configuration uses, and what certificates have chosen themselves."""
        config, certificates = self.base.context.settings.config, self.base.state.certificates
        chosen = {one.dns_challenge: one.key async for one in certificates.each() if one.dns_challenge}
        named = ((key, provider_in(challenge, config.dns_credentials)) for challenge, key in chosen.items())
        own = (Use(("certificate", key, "dns_challenge"), name, config.environ) for key, name in named if name)
        return (*uses_of(config), *own)

    async def _trouble(self, use: Use) -> str | None:
        try:
            provider = self.base.context.solvers.check(use)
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
    """Look whether the storage that people keep themselves needs them soon."""
    context, duties = base.context, base.duties
    ending = partial(monitors.secret_id, life_of_secret_id, context.clock, duties.dependencies.ends)
    left = partial(monitors.left_storage, context.flags.config_path, base.state.certificates)
    duties.watch(_SECRET_ID_INTERVAL, "secret ID", ending)
    duties.watch(_SHORT_INTERVAL, "deletions", *looks)
    duties.watch(_INTERVAL, "storage move", left, once_loaded=True)


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class HealthServices:
    """What works, and what does not."""

    health: Health
    storage_denial: LatestDenial
    dependencies: Dependencies
    plugins: Plugins
    backup: LatestBackup


def make_health(
    base: Base,
    store: CertificateStore,
    activity: ActivityServices,
    storage_health: Check,
    storage_denial: LatestDenial,
    restored: Look,
) -> HealthServices:
    """Make the checks. `restored` tells whether storage was restored from a snapshot."""
    context, ring, state, duties = base.context, base.ring, base.state, base.duties
    settings, findings, changed = context.settings, context.findings, context.issuers_changed
    always = duties.always

    async def of_storage() -> Findings:
        return {"storage": await in_time(storage_health)}

    async def others() -> Findings:
        issuer_findings = {f"issuer {name}": found.error or None for name, found in findings.all().items()}
        return {**describe_ring(ring), **duties.dependencies.told(), **issuer_findings}

    health = Health({"state": state.health, "ring": partial(check_ring, ring)}, [of_storage, others, restored])
    issuers = IssuerHealth(base.issuers, findings, store, changed)

    backup = LatestBackup(context.registry, base.storage, base.prefix)

    async def look_at_health() -> None:
        before = health.latest.get("storage", "not known yet")
        if await health.look():
            activity.signals.announce(CLUSTER)
        await issuers.recount()
        now = context.clock.now()
        unwell = [one for one in findings.all().values() if not one.ok and now >= one.checked_at + _UNWELL]
        if (unwell and not issuers.asking) or (before and issuers.unfinished and not health.latest["storage"]):
            changed.ring()

    always.every(_HEALTH_INTERVAL, "health", look_at_health)
    always.every(context.flags.check_issuer_interval, "issuer health", issuers.check_all, changed)
    duties.again.append(changed)
    duties.watch(_INTERVAL, "DNS providers", ProviderWatch(base).look)
    absent = partial(monitors.absent_members, settings, ring, Lasting(ABSENT))
    differing = partial(monitors.differing_issuers, ring, activity.node_watch, Lasting(ROLLOUT))
    duties.watch(_INTERVAL, "members", absent, differing, partial(monitors.encryption, ring))
    duties.watch(_INTERVAL, "strangers", partial(monitors.strangers, ring))
    always.run(duties.once_loaded(always.worker(_BACKUP_INTERVAL, "last backup", backup.look)))
    return HealthServices(
        health=health,
        storage_denial=storage_denial,
        dependencies=duties.dependencies,
        plugins=Plugins(context),
        backup=backup,
    )


def look_after_clock(base: Base, storage: StorageClock, jumped: Callable[[], None]) -> None:
    """Compare this node's clock with that of storage and others, and call `jumped` when it was set."""
    watch = ClockWatch(base.context.clock, storage, base.ring)
    watch.jumped.append(jumped)
    base.duties.watch(_SHORT_INTERVAL, "clock", watch.look)
