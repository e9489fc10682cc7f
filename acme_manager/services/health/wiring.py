"""Creates the health checks and monitors, and registers the background tasks."""

from __future__ import annotations

from datetime import timedelta
from functools import partial

import attrs

from acme_manager.services.activity.signals import CLUSTER
from acme_manager.services.activity.wiring import ActivityServices
from acme_manager.services.backup.backup import LatestBackup
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.health import monitors
from acme_manager.services.health.checks import Plugins, ProviderWatch
from acme_manager.services.health.issuers import IssuerHealth
from acme_manager.services.health.monitors import ABSENT, ROLLOUT, Lasting
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.readiness import (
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

_MONITOR_INTERVAL_SECONDS = 60.0
_HEALTH_INTERVAL = 5.0  # seconds; pages show the latest result
_UNWELL = timedelta(minutes=1)  # until a CA that was unavailable is asked again
_BACKUP_INTERVAL = 300.0  # a run reads one record


@attrs.frozen(kw_only=True, eq=False, repr=False)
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
    duties.watch(_MONITOR_INTERVAL_SECONDS, "DNS providers", ProviderWatch(base).look)
    absent = partial(monitors.absent_members, settings, ring, Lasting(ABSENT))
    differing = partial(monitors.differing_issuers, ring, activity.node_watch, Lasting(ROLLOUT))
    duties.watch(_MONITOR_INTERVAL_SECONDS, "members", absent, differing, partial(monitors.encryption, ring))
    duties.watch(_MONITOR_INTERVAL_SECONDS, "strangers", partial(monitors.strangers, ring))
    always.run(duties.once_loaded(always.worker(_BACKUP_INTERVAL, "last backup", backup.look)))
    return HealthServices(
        health=health,
        storage_denial=storage_denial,
        dependencies=duties.dependencies,
        plugins=Plugins(context),
        backup=backup,
    )
