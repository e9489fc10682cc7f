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
_HEALTH_INTERVAL = 5.0  # pages show the latest result
_UNWELL = timedelta(minutes=1)
_BACKUP_INTERVAL = 300.0  # a run reads one record


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HealthServices:
    """The services that report the health of this node."""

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
    """Create the health checks. `rollback_probe` reports whether storage was restored from a snapshot."""
    context = base.context
    ring = base.ring
    state = base.state
    tasks = base.duties
    settings = context.settings
    findings = context.findings
    issuers_changed = context.issuers_changed
    node_tasks = tasks.always

    async def probe_storage() -> Findings:
        return {"storage": await in_time(storage_health)}

    async def probe_cluster_and_dependencies() -> Findings:
        issuer_findings = {f"issuer {name}": finding.error or None for name, finding in findings.all().items()}
        return {**describe_ring(ring), **tasks.dependencies.told(), **issuer_findings}

    health = Health(
        {"state": state.health, "ring": partial(check_ring, ring)},
        [probe_storage, probe_cluster_and_dependencies, restored],
    )
    issuers = IssuerHealth(base.issuers, findings, store, issuers_changed)

    backup = LatestBackup(context.registry, base.storage, base.prefix)

    async def refresh_health() -> None:
        previous_storage_error = health.latest.get("storage", "not known yet")
        if await health.look():
            activity.signals.announce(CLUSTER)
        await issuers.recount()
        now = context.clock.now()
        due_for_recheck = [
            finding for finding in findings.all().values() if not finding.ok and now >= finding.checked_at + _UNWELL
        ]
        if (due_for_recheck and not issuers.asking) or (
            previous_storage_error and issuers.unfinished and not health.latest["storage"]
        ):
            issuers_changed.ring()

    node_tasks.every(_HEALTH_INTERVAL, "health", refresh_health)
    node_tasks.every(context.flags.check_issuer_interval, "issuer health", issuers.check_all, issuers_changed)
    tasks.again.append(issuers_changed)
    tasks.watch(_MONITOR_INTERVAL_SECONDS, "DNS providers", ProviderWatch(base).look)
    absent = partial(monitors.absent_members, settings, ring, Lasting(ABSENT))
    differing = partial(monitors.differing_issuers, ring, activity.node_watch, Lasting(ROLLOUT))
    tasks.watch(_MONITOR_INTERVAL_SECONDS, "members", absent, differing, partial(monitors.encryption, ring))
    tasks.watch(_MONITOR_INTERVAL_SECONDS, "strangers", partial(monitors.strangers, ring))
    node_tasks.run(tasks.once_loaded(node_tasks.worker(_BACKUP_INTERVAL, "last backup", backup.look)))
    return HealthServices(
        health=health,
        storage_denial=storage_denial,
        dependencies=tasks.dependencies,
        plugins=Plugins(context),
        backup=backup,
    )
