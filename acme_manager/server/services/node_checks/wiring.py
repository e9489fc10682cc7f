"""Creates the health checks and monitors, and registers the background tasks."""

from __future__ import annotations

from datetime import timedelta
from functools import partial

import attrs

from acme_manager.server.services.activity.signals import CLUSTER
from acme_manager.server.services.activity.wiring import ActivityServices
from acme_manager.server.services.backup.backup import LAST_BACKUP, LastBackupMonitor
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.node_checks import monitors
from acme_manager.server.services.node_checks.checks import ConfiguredPlugins, DnsProviderMonitor
from acme_manager.server.services.node_checks.isolation import IsolationMonitor
from acme_manager.server.services.node_checks.issuer_exchange import IssuerHealthExchange
from acme_manager.server.services.node_checks.issuers import IssuerHealthChecker
from acme_manager.server.services.node_checks.monitors import (
    ABSENT_MEMBER_GRACE_SECONDS,
    CONFIG_ROLLOUT_GRACE_SECONDS,
    PersistentConditionFilter,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.readiness import (
    DependencyHealthTracker,
    HealthCheck,
    HealthProbe,
    HealthResults,
    LatestDenial,
    NodeHealthChecker,
    check_cluster_readiness,
    describe_cluster_health,
    run_check_with_timeout,
)

_MONITOR_INTERVAL_SECONDS = 60.0
_HEALTH_INTERVAL_SECONDS = 5.0  # pages show the latest result
_UNAVAILABLE_CA_RECHECK_DELAY = timedelta(minutes=1)
_BACKUP_CHECK_INTERVAL_SECONDS = 300.0  # a run reads one record


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HealthServices:
    """The services that report the health of this node."""

    checker: NodeHealthChecker
    issuers: IssuerHealthChecker
    isolation: IsolationMonitor
    storage_denial: LatestDenial
    dependencies: DependencyHealthTracker
    plugins: ConfiguredPlugins
    backup: LastBackupMonitor


def build_health_services(
    deps: NodeDeps,
    store: CertificateStore,
    activity: ActivityServices,
    storage_health: HealthCheck,
    storage_denial: LatestDenial,
    rollback_probe: HealthProbe,
) -> HealthServices:
    """Create the health checks. `rollback_probe` reports whether storage was restored from a snapshot."""
    context = deps.context
    ring = deps.ring
    state = deps.state
    tasks = deps.tasks
    settings = context.settings
    issuer_health = context.issuer_health
    issuers_changed = context.issuers_changed
    node_tasks = tasks.on_every_node

    isolation = IsolationMonitor(ring)

    async def probe_storage() -> HealthResults:
        error = await run_check_with_timeout(storage_health)
        isolation.record_storage_check(error)
        return {"storage": error}

    async def probe_cluster_and_dependencies() -> HealthResults:
        issuer_findings = {
            f"issuer {name}": finding.error or None for name, finding in issuer_health.own_results().items()
        }
        return {**describe_cluster_health(ring), **tasks.dependencies.errors_with_advice(), **issuer_findings}

    health = NodeHealthChecker(
        {"state": state.check_loaded, "ring": partial(check_cluster_readiness, ring)},
        [probe_storage, probe_cluster_and_dependencies, rollback_probe],
    )
    issuers = IssuerHealthChecker(deps.issuers, issuer_health, deps.state, store, issuers_changed)
    issuer_exchange = IssuerHealthExchange(deps)
    tasks.add_subscriptions(issuer_exchange.subscribed)

    backup = LastBackupMonitor(context.registry, deps.collections.open(LAST_BACKUP).stored)

    def can_write() -> bool:
        return not (health.latest.get("storage") or health.latest.get("ring"))

    async def refresh_health() -> None:
        issuer_exchange.publish_if_leader()
        previous_storage_error = health.latest.get("storage", "not known yet")
        could_write = can_write()
        if await health.refresh():
            activity.signals.announce_change(CLUSTER)
        if can_write() and not could_write:
            tasks.runs.retry_interrupted_workers()
        await issuers.recount_affected_certificates()
        now = context.clock.now()
        due_for_recheck = [
            finding
            for finding in issuer_health.own_results().values()
            if not finding.ok and now >= finding.checked_at + _UNAVAILABLE_CA_RECHECK_DELAY
        ]
        if (due_for_recheck and not issuers.check_in_progress) or (
            previous_storage_error and issuers.blocked_by_storage and not health.latest["storage"]
        ):
            issuers_changed.notify()

    node_tasks.add_periodic_worker(_HEALTH_INTERVAL_SECONDS, "health", refresh_health)
    if not deps.is_test_copy:  # a check can register or update the account at a CA
        node_tasks.add_loops(issuers.run_requested_checks_forever)
        node_tasks.add_periodic_worker(
            context.flags.check_issuer_interval, "issuer health", issuers.check_all_issuers, issuers_changed
        )
    tasks.recheck_triggers.append(issuers_changed)
    tasks.add_dependency_monitor(_MONITOR_INTERVAL_SECONDS, "DNS providers", DnsProviderMonitor(deps).check_providers)
    absent = partial(
        monitors.check_absent_members, settings, ring, PersistentConditionFilter(ABSENT_MEMBER_GRACE_SECONDS)
    )
    differing = partial(
        monitors.check_issuers_match_across_nodes,
        ring,
        activity.node_status,
        PersistentConditionFilter(CONFIG_ROLLOUT_GRACE_SECONDS),
    )
    tasks.add_dependency_monitor(_MONITOR_INTERVAL_SECONDS, "members", absent, differing)
    tasks.add_dependency_monitor(
        _MONITOR_INTERVAL_SECONDS, "strangers", partial(monitors.check_foreign_cluster_nodes, ring)
    )
    node_tasks.add_loops(
        tasks.delay_until_state_loaded(
            node_tasks.make_periodic_loop(_BACKUP_CHECK_INTERVAL_SECONDS, "last backup", backup.refresh_from_storage)
        )
    )
    return HealthServices(
        checker=health,
        issuers=issuers,
        isolation=isolation,
        storage_denial=storage_denial,
        dependencies=tasks.dependencies,
        plugins=ConfiguredPlugins(context),
        backup=backup,
    )
