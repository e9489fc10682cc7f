"""The services of a node, which connect its adapters with the API. Starts nothing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.build import AgentPackageRepository
from acme_manager.dns.solver import DnsSolverFactory
from acme_manager.domain.access.throttle import FailedAuthenticationThrottle
from acme_manager.errors import OutcomeUnknown, StaleVersion, Unavailable
from acme_manager.oidc.providers import OidcClientCache
from acme_manager.ports.acme_clients import AcmeClientAdministration, AcmeClientQueries
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster, ClusterPort
from acme_manager.ports.storage import Storage
from acme_manager.services.access.approvals import Approvals
from acme_manager.services.access.authorization import CertificateAuthorizer
from acme_manager.services.access.enrollment import HostEnrollment, HostTokenBinder
from acme_manager.services.access.freshness import AccessFreshness
from acme_manager.services.access.host_access import HostAccessInspector
from acme_manager.services.access.invitations import InvitationStore
from acme_manager.services.access.offboarding import Offboarding
from acme_manager.services.access.owners import OwnerDirectory
from acme_manager.services.access.restore_review import RestoreReviews
from acme_manager.services.access.sessions import WebSessions
from acme_manager.services.access.team_deletion import TeamDeletion
from acme_manager.services.access.teams import TeamStore
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.access.wiring import build_access_services
from acme_manager.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from acme_manager.services.activity.counters import CertificateEventCounter
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.activity.host_report_storage import HostReportPersister
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.activity.long_poll import CertificateLongPoll
from acme_manager.services.activity.node_status import NodeStatusExchange
from acme_manager.services.activity.plain_http import PlainHttpMonitor
from acme_manager.services.activity.signals import UiChangeNotifier
from acme_manager.services.activity.wiring import make_activity_services
from acme_manager.services.agent_streams.streams import AgentStreams
from acme_manager.services.agent_streams.wiring import build_agent_streams
from acme_manager.services.alerts.alerts import AlertCollector
from acme_manager.services.alerts.forecasts import OutageForecaster
from acme_manager.services.alerts.system import SystemAlertContext
from acme_manager.services.alerts.wiring import make_alert_services
from acme_manager.services.audit.log import AuditLog
from acme_manager.services.audit.wiring import make_audit_log
from acme_manager.services.backup.backup import LastBackupMonitor
from acme_manager.services.bulk_operations.actions import BulkOperations
from acme_manager.services.bulk_operations.key_compromise import KeyCompromiseActions
from acme_manager.services.bulk_operations.metadata_changes import BulkMetadataChanges
from acme_manager.services.bulk_operations.wiring import build_bulk_operations
from acme_manager.services.catalogue.catalogue import CertificateCatalogue
from acme_manager.services.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.services.catalogue.compliance import ComplianceReporter
from acme_manager.services.catalogue.hosts import HostCatalogue
from acme_manager.services.catalogue.wiring import build_catalogue_services
from acme_manager.services.certificate_store.shared_names import SharedNameMonitor
from acme_manager.services.certificates.actions import AcmeClientOrders, CertificateService
from acme_manager.services.certificates.choices import RequestChoiceService
from acme_manager.services.certificates.cleanup import StorageCleanup
from acme_manager.services.certificates.deleted_list import DeletedCertificateList
from acme_manager.services.certificates.deletion import DeletionService
from acme_manager.services.certificates.moves import CertificateMoves
from acme_manager.services.certificates.pasted_keys import PastedKeyRemover
from acme_manager.services.certificates.queued_requests import ApprovalRequestQueue
from acme_manager.services.certificates.restoration import RestorationService
from acme_manager.services.certificates.wiring import build_certificate_services, build_storage_cleanup
from acme_manager.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.services.dane.wiring import make_tlsa_monitor
from acme_manager.services.discovery.inventory import DiscoveryInventory
from acme_manager.services.health.checks import ConfiguredPlugins
from acme_manager.services.health.isolation import IsolationMonitor
from acme_manager.services.health.wiring import make_health_services
from acme_manager.services.impact.analysis import ImpactAnalyzer
from acme_manager.services.impact.side_effects import SideEffectFinder
from acme_manager.services.impact.wiring import build_impact_analyzer
from acme_manager.services.issuers.health import IssuerHealthRegistry
from acme_manager.services.issuers.issuers import IssuerRegistry
from acme_manager.services.issuers.solvers import BuiltinHttpSolver
from acme_manager.services.leader.differences import StorageResyncResult
from acme_manager.services.leader.storage_preview import StorageSwitchPreview
from acme_manager.services.leader.wiring import LeaderServices, make_leader_services
from acme_manager.services.limits.budgets import CaRateLimitBudgets
from acme_manager.services.limits.rate_limits import OrderRateLimiter
from acme_manager.services.limits.wiring import build_limit_services
from acme_manager.services.notifications.notifier import Notifier
from acme_manager.services.notifications.receiver_store import ReceiverStore
from acme_manager.services.notifications.wiring import make_notifier_and_dispatcher
from acme_manager.services.orders.wiring import build_issuance_service
from acme_manager.services.preflight.check import PreflightChecker
from acme_manager.services.preflight.wiring import build_preflight_checker
from acme_manager.services.private_ca.administration import PrivateCaService
from acme_manager.services.private_ca.recovered_revocations import RecoveredRevocationHandler
from acme_manager.services.renewal.plans import RenewalPlanner
from acme_manager.services.renewal.renewals import RenewalScheduler
from acme_manager.services.renewal.wiring import build_renewal_services
from acme_manager.services.revocation.wiring import build_revocation_service
from acme_manager.services.runtime.background_tasks import BackgroundTasks, WorkerRunTracker
from acme_manager.services.runtime.dependencies import NodeContext, NodeDeps
from acme_manager.services.runtime.jobs import JobRunner
from acme_manager.services.runtime.readiness import (
    DependencyHealthTracker,
    HealthCheck,
    LatestDenial,
    NodeHealthChecker,
)
from acme_manager.services.settings import Settings
from acme_manager.services.state.access_changes import AccessChangeLog
from acme_manager.services.state.dirty_log import DirtyLog
from acme_manager.services.state.startup import StartupRequestGate
from acme_manager.services.state.state import ClusterState
from acme_manager.storage.guarded import GuardedStorage
from acme_manager.util.concurrency import WakeupEvent


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class Services:
    """Every service that the API, the web UI and the ACME server may call."""

    # access/
    owners: OwnerDirectory
    approvals: Approvals
    teams: TeamStore
    team_deletion: TeamDeletion
    tokens: Tokens
    freshness: AccessFreshness
    failed_api_key_attempts: FailedAuthenticationThrottle
    sessions: WebSessions
    oidc: OidcClientCache
    invitations: InvitationStore  # of nodes
    host_codes: HostEnrollment
    host_tokens: HostTokenBinder
    offboarding: Offboarding
    restore_reviews: RestoreReviews

    # activity/
    progress: IssuanceStepPublisher
    attempts: IssuanceAttemptLog
    counters: CertificateEventCounter
    changes: CertificateLongPoll
    signals: UiChangeNotifier
    reports: HostReportRegistry
    host_records: HostReportPersister
    worker_runs: WorkerRunTracker
    fetches: CertificateFetchLog
    node_watch: NodeStatusExchange
    plain: PlainHttpMonitor
    discovery: DiscoveryInventory

    # catalogue/
    catalogue: CertificateCatalogue
    hosts: HostCatalogue
    certificate_metrics: CertificateMetrics

    # certificates/
    authorization: CertificateAuthorizer
    certificates: CertificateService
    removal: DeletionService
    restoration: RestorationService
    deleted_certificates: DeletedCertificateList
    client_orders: AcmeClientOrders
    request_choices: RequestChoiceService
    pasted_keys: PastedKeyRemover
    queued_requests: ApprovalRequestQueue
    shared_names: SharedNameMonitor

    # health/
    health: NodeHealthChecker
    isolation: IsolationMonitor
    storage_denial: LatestDenial
    dependencies: DependencyHealthTracker
    plugins: ConfiguredPlugins
    backup: LastBackupMonitor

    # limits/
    budgets: CaRateLimitBudgets  # rate limits of the CAs
    rate_limits: OrderRateLimiter  # rate limits of this server

    # alerts/
    surroundings: SystemAlertContext
    alerts: AlertCollector
    forecasts: OutageForecaster

    # renewal/
    plans: RenewalPlanner
    renewals: RenewalScheduler
    check_crls: WakeupEvent  # makes the leader check for revoked certificates now, and renew them

    # Packages with a single service, and adapters
    acme_clients: AcmeClientQueries
    agent_streams: AgentStreams
    audit: AuditLog
    tlsa: TlsaMonitor
    compliance: ComplianceReporter
    operations: BulkOperations
    emergencies: KeyCompromiseActions
    host_access: HostAccessInspector
    impact: ImpactAnalyzer
    certificate_moves: CertificateMoves
    quick_changes: BulkMetadataChanges
    cleanup: StorageCleanup
    preflight: PreflightChecker
    private_cas: PrivateCaService
    notifier: Notifier
    receivers: ReceiverStore
    challenges: BuiltinHttpSolver
    agent_packages: AgentPackageRepository
    issuers: IssuerRegistry
    issuer_findings: IssuerHealthRegistry
    start: StartupRequestGate
    storage_switch_preview: StorageSwitchPreview
    resync: Callable[[], Awaitable[StorageResyncResult]]  # on the leader only
    store_shared_changes: Callable[[], Awaitable[None]]  # on the leader, before it acknowledges a request
    cluster: Cluster
    settings: Settings
    clock: Clock
    registry: CollectorRegistry
    instance_id: str


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NodeParts:
    """The services, and the parts below them that only the workers and the leader need."""

    services: Services
    leader: LeaderServices


def make_node_deps(
    context: NodeContext,
    storage: Storage,
    ring: ClusterPort,
    state: ClusterState,
    issuers: IssuerRegistry,
    solvers: DnsSolverFactory,
) -> NodeDeps:
    """Create the dependencies that all services share. Starts nothing."""
    runs = WorkerRunTracker(ring, context.clock, context.registry)
    tasks = BackgroundTasks(runs, DependencyHealthTracker(context.registry), state.loaded)
    tasks.add_subscriptions(state.subscribed)
    # The index snapshot is only correct if every write of a certificate goes through the dirty log first.
    prefix = context.settings.vault.certificate_prefix
    guarded_storage = GuardedStorage(storage, ring.storage)
    dirty_log = DirtyLog(guarded_storage, prefix)
    return NodeDeps(
        context=context,
        storage=GuardedStorage(storage, ring.storage, dirty_log.log_before_write),
        unguarded_storage=storage,
        dirty_log=dirty_log,
        access_changes=AccessChangeLog(guarded_storage, ring, state, prefix),
        ring=ring,
        issuers=issuers,
        solvers=solvers,
        state=state,
        jobs=JobRunner(ring.is_leader),
        tasks=tasks,
    )


async def _store_shared_changes(deps: NodeDeps, approvals: Approvals) -> None:
    """Store the changes that are only in the shared map, which a failover could lose. Raises OutcomeUnknown."""
    try:
        await approvals.flush_pending_requests()
        await deps.access_changes.flush()
    except (Unavailable, StaleVersion) as error:
        raise OutcomeUnknown(
            f"the request was carried out, but its result could not be stored, and may be lost: {error}. Check the "
            "result before you send the request again"
        ) from error


def make_services(
    deps: NodeDeps,
    challenges: BuiltinHttpSolver,
    acme_clients: AcmeClientAdministration,
    *,
    storage_health: HealthCheck,
    storage_denial: LatestDenial = lambda: None,
) -> NodeParts:
    """Create everything between the adapters and the API. Starts nothing."""
    context = deps.context
    activity = make_activity_services(deps)
    audit = make_audit_log(deps, acme_clients)
    limits = build_limit_services(deps, activity.progress)
    revocations = build_revocation_service(deps, activity.progress)
    access = build_access_services(deps, audit, activity, acme_clients, revocations.unrevoked)
    issuing = build_issuance_service(
        deps,
        revocations,
        limits,
        activity.progress,
        activity.attempts,
        before_create=access.host_token_binder.unbind_reused_certificate_key,
        reports=activity.reports,
        acme_clients=acme_clients,
    )
    lifecycle = build_certificate_services(deps, issuing, limits, access, audit)
    renewal = build_renewal_services(deps, lifecycle.certificates, issuing.store, limits.budgets)
    host_access = HostAccessInspector(
        deps=deps,
        reports=activity.reports,
        enrollment=access.host_enrollment,
        revocations=revocations,
        audit=audit,
        acme_clients=acme_clients,
    )
    side_effects = SideEffectFinder(
        deps=deps,
        is_key_pinned=issuing.key_reuse.is_pinned,
        versions=revocations.versions,
        archive=revocations.archiver.archive,
    )
    impact = build_impact_analyzer(deps, activity, host_access, lifecycle.authorization, acme_clients, side_effects)
    operations = build_bulk_operations(
        deps, lifecycle, issuing.open_orders, renewal.renewals, limits.budgets, activity.reports, audit, impact
    )
    leader = make_leader_services(deps, issuing, lifecycle, operations, access)
    catalogue = build_catalogue_services(deps, activity, renewal.plans)
    health = make_health_services(
        deps, issuing.store, activity, storage_health, storage_denial, leader.rollbacks.health_results
    )
    tlsa = make_tlsa_monitor(deps, activity.reports, issuing.store, issuing.key_reuse)
    alerting = make_alert_services(
        deps,
        health,
        activity,
        catalogue,
        access,
        limits.budgets,
        lifecycle.shared_names,
        tlsa,
        acme_clients,
    )
    receivers = ReceiverStore(deps)
    moves = CertificateMoves(
        deps=deps,
        issuing=issuing,
        certificates=lifecycle.certificates,
        owners=access.owners,
        reports=activity.reports,
        restore_reviews=access.restore_reviews,
    )
    services = Services(
        owners=access.owners,
        approvals=access.approvals,
        teams=access.teams,
        team_deletion=access.team_deletion,
        tokens=access.tokens,
        freshness=access.freshness,
        failed_api_key_attempts=access.failed_api_key_attempts,
        sessions=access.sessions,
        oidc=access.oidc,
        invitations=access.invitations,
        host_codes=access.host_enrollment,
        host_tokens=access.host_token_binder,
        offboarding=access.offboarding,
        restore_reviews=access.restore_reviews,
        progress=activity.progress,
        attempts=activity.attempts,
        counters=activity.counters,
        changes=activity.changes,
        signals=activity.signals,
        reports=activity.reports,
        host_records=activity.host_records,
        worker_runs=activity.worker_runs,
        fetches=activity.fetches,
        node_watch=activity.node_watch,
        plain=activity.plain,
        discovery=activity.discovery,
        agent_streams=build_agent_streams(deps, activity, access, catalogue.hosts, health.isolation),
        catalogue=catalogue.catalogue,
        hosts=catalogue.hosts,
        certificate_metrics=catalogue.certificate_metrics,
        authorization=lifecycle.authorization,
        certificates=lifecycle.certificates,
        removal=lifecycle.removal,
        restoration=lifecycle.restoration,
        deleted_certificates=lifecycle.deleted_certificates,
        client_orders=lifecycle.client_orders,
        request_choices=lifecycle.request_choices,
        pasted_keys=lifecycle.pasted_keys,
        queued_requests=lifecycle.queued_requests,
        shared_names=lifecycle.shared_names,
        health=health.health,
        isolation=health.isolation,
        storage_denial=health.storage_denial,
        dependencies=health.dependencies,
        plugins=health.plugins,
        backup=health.backup,
        budgets=limits.budgets,
        rate_limits=limits.rate_limits,
        surroundings=alerting.alert_context,
        alerts=alerting.alerts,
        forecasts=alerting.forecasts,
        plans=renewal.plans,
        renewals=renewal.renewals,
        check_crls=renewal.check_crls,
        acme_clients=acme_clients,
        audit=audit,
        tlsa=tlsa,
        compliance=ComplianceReporter(
            deps=deps,
            store=issuing.store,
            catalogue=catalogue.catalogue,
            activity=activity,
            audit=audit,
            budgets=limits.budgets,
        ),
        operations=operations,
        emergencies=KeyCompromiseActions(deps=deps, operations=operations, certificates=lifecycle.certificates),
        host_access=host_access,
        impact=impact,
        certificate_moves=moves,
        quick_changes=BulkMetadataChanges(operations=operations, certificates=lifecycle.certificates, moves=moves),
        cleanup=build_storage_cleanup(deps, revocations.revoker, activity.reports),
        preflight=build_preflight_checker(deps, activity.attempts, limits, lifecycle.authorization),
        private_cas=PrivateCaService(
            deps=deps,
            store=issuing.store,
            take_over=issuing.take_over,
            revocations=revocations,
            impact=impact,
            recovered_revocations=RecoveredRevocationHandler(
                deps=deps, take_over=issuing.take_over, revocations=revocations, restore_reviews=access.restore_reviews
            ),
            check_managed_certificates=renewal.check_crls.notify,
        ),
        notifier=make_notifier_and_dispatcher(deps, alerting.alerts, renewal.plans, audit, receivers),
        receivers=receivers,
        challenges=challenges,
        agent_packages=AgentPackageRepository(context.flags.agent_packages),
        issuers=deps.issuers,
        issuer_findings=context.findings,
        start=StartupRequestGate(deps.state),
        storage_switch_preview=StorageSwitchPreview(deps),
        resync=leader.reconciler.resync,
        store_shared_changes=partial(_store_shared_changes, deps, access.approvals),
        cluster=deps.ring,
        settings=context.settings,
        clock=context.clock,
        registry=context.registry,
        instance_id=deps.ring.name,
    )
    return NodeParts(services=services, leader=leader)
