"""Creates the alert services, and registers the background tasks."""

from __future__ import annotations

import attrs
import trio
from cachetools import TTLCache

from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.domain.alerts.alert import AlertCount
from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.backup.status import BackupStatus
from acme_manager.server.services.certificates.identity_scan import IdentityReports
from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.features.approvals.workflow import Approvals
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.dane.tlsa_monitor import TlsaMonitor
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.migrations.waiting import WaitingProposals
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.impact.wiring import ImpactServices
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.monitoring.alerts.alerts import AlertCollector
from acme_manager.server.services.monitoring.alerts.health.endpoint_evidence import EndpointVerifier
from acme_manager.server.services.monitoring.alerts.health.failed_renewal_tests import FailedRenewalTests
from acme_manager.server.services.monitoring.alerts.health.obstacles import RenewalObstacleTracker
from acme_manager.server.services.monitoring.alerts.node_alerts import NodeAlertExchange
from acme_manager.server.services.monitoring.alerts.rules.registry import RULES
from acme_manager.server.services.monitoring.alerts.server_url import ManualUrlMetric
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext
from acme_manager.server.services.monitoring.catalogue.wiring import CatalogueServices
from acme_manager.server.services.node_checks.wiring import HealthServices
from acme_manager.server.services.renewal.ari import moved_window_entries
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUps

_COUNT_TTL_SECONDS = 30.0
_MAX_CACHED_COUNTS = 1000


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AlertServices:
    """The services that compute alerts for pages and notifications."""

    context: SystemAlertContext
    collector: AlertCollector
    follow_ups: FollowUps
    obstacles: RenewalObstacleTracker
    recent_counts: TTLCache[str, AlertCount]  # by viewer


def build_alert_services(  # noqa: PLR0913, PLR0917 one parameter for each source of alerts
    deps: NodeDeps,
    health: HealthServices,
    core: CoreServices,
    catalogue: CatalogueServices,
    hosts: HostCatalogue,
    access: AccessServices,
    approvals: Approvals,
    discovery: DiscoveryInventory,
    tlsa: TlsaMonitor,
    endpoints: EndpointRegistry,
    acme_clients: AcmeClientQueries,
    impact: ImpactServices,
    downloads: DownloadedCopies,
    backups: BackupStatus,
    operations: BulkDirectives,
    proposals: WaitingProposals,
) -> AlertServices:
    """Create the alert services from all sources of alerts."""
    context = deps.context
    context.registry.register(ManualUrlMetric(context.settings, deps.ring))
    alert_context = SystemAlertContext(
        cluster=deps.ring,
        settings=context.settings,
        clock=context.clock,
        health=health.checker,
        storage_denial=health.storage_denial,
        dependencies=health.dependencies,
        budgets=core.limits.budgets,
        backups=backups,
        last_backup=health.backup,
        issuers=deps.issuers,
        issuer_findings=context.issuer_health,
        dns_solvers=deps.solvers,
        dns_status=DnsStatusRecords(deps.collections, deps.ring, context.settings, deps.clock),
        renewability=deps.renewability,
        worker_runs=core.activity.worker_runs,
        plain_http=core.activity.plain_http,
        refused_agents=core.activity.refused_agents,
        node_status=core.activity.node_status,
        moved_windows=moved_window_entries(deps.ring),
        identity_reports=IdentityReports(deps.collections),
        restore_reviews=access.restore_reviews,
        offboarded_users=core.offboarded_users,
    )
    failed_renewal_tests = FailedRenewalTests(
        deps=deps,
        results=core.orders.renewal_tests,
        plans=core.renewal.plans,
        dns_status=core.orders.dns_status,
        reports=core.host_reports,
        omitted_names=core.orders.omitted_names,
        list_hosts_with_removed_site=catalogue.certificates.list_hosts_with_removed_site,
    )
    core.renewal.scheduler.is_abandoned = failed_renewal_tests.is_abandoned
    alerts = AlertCollector(
        deps=deps,
        context=alert_context,
        catalogue=catalogue.certificates,
        hosts=hosts,
        shared_names=core.certificates.shared_names,
        deleted_clients=core.certificates.deleted_clients,
        revocations=core.revocation.statuses,
        tlsa=tlsa,
        renewal_tests=core.orders.renewal_tests,
        failed_renewal_tests=failed_renewal_tests,
        omitted_names=core.orders.omitted_names,
        endpoints=endpoints,
        acme_clients=acme_clients,
        discovery=discovery,
        discovered_expiry=catalogue.discovered_expiry,
        node_alerts=NodeAlertExchange(deps.ring),
        approvals=approvals,
        operations=operations,
        proposals=proposals,
        attempts=core.activity.attempts,
        reports=core.host_reports,
        host_names=core.host_names,
        downloads=downloads,
        follow_ups=deps.follow_ups,
        token_dependents=impact.token_dependents,
        host_csrs=core.orders.host_csr_store,
        key_holders=core.orders.key_holders,
        fetches=core.activity.fetches,
    )
    for rule in RULES:
        if rule.reasons is not None:
            catalogue.certificates.add_reason_source(rule.reasons(alerts))
    verifier = EndpointVerifier(endpoints=endpoints, renewal_tests=core.orders.renewal_tests, reports=core.host_reports)
    catalogue.certificates.set_endpoint_verifier(verifier.verify_certificate)
    catalogue.certificates.set_failure_diagnoser(failed_renewal_tests.diagnose_failed_order)
    obstacles = RenewalObstacleTracker(
        find_blocking_problems=alerts.list_blocking_problems,
        context=alert_context,
        state=deps.state,
        fetches=core.activity.fetches,
        budgets=core.limits.budgets,
    )
    catalogue.certificates.add_obstacle_source(obstacles)
    return AlertServices(
        context=alert_context,
        collector=alerts,
        follow_ups=deps.follow_ups,
        obstacles=obstacles,
        recent_counts=TTLCache(_MAX_CACHED_COUNTS, _COUNT_TTL_SECONDS, trio.current_time),
    )
