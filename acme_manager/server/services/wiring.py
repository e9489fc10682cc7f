"""The services of a node, which connect its adapters with the API. Starts nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.common.build import AgentPackageRepository
from acme_manager.common.ports.acme_clients import AcmeClientAdministration, AcmeClientQueries
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import Cluster, ClusterPort
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.guarded import GuardedStorage
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.teams.store import TeamStore
from acme_manager.server.services.access.wiring import AccessServices, build_access_services
from acme_manager.server.services.activity.wiring import ActivityServices
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import store_audit_intent
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.audit.subjects import AuditSubjects
from acme_manager.server.services.backup.wiring import BackupServices, build_backup_services
from acme_manager.server.services.certificates.cleanup import StorageCleanup
from acme_manager.server.services.certificates.declarations import DeclarationChecker
from acme_manager.server.services.certificates.interrupted_requests import schedule_interrupted_requests
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.renewal_preview import RenewalPreviewer
from acme_manager.server.services.certificates.wiring import (
    CertificateServices,
    build_storage_cleanup,
)
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.collections.synchronizer import CollectionDeps
from acme_manager.server.services.core import CorePorts, CoreServices, build_core
from acme_manager.server.services.deployments.collector import DeploymentCollector
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.features.acme_clients.orders import AcmeClientOrders
from acme_manager.server.services.features.approvals.queued_requests import ApprovalRequestQueue
from acme_manager.server.services.features.approvals.workflow import Approvals
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.wiring import (
    BulkServices,
    build_bulk_services,
    install_bulk_directives,
)
from acme_manager.server.services.features.dane.tlsa_monitor import TlsaMonitor
from acme_manager.server.services.features.dane.wiring import build_tlsa_monitor
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.features.discovery.wiring import build_discovery_inventory
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.wiring import EndpointServices, build_endpoint_services
from acme_manager.server.services.features.imports.wiring import ImportServices, build_import_services
from acme_manager.server.services.features.migrations.wiring import MigrationServices, build_migration_services
from acme_manager.server.services.features.private_ca.administration import PrivateCaService
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.features.private_ca.wiring import build_private_ca_service
from acme_manager.server.services.features.search.wiring import SearchServices, build_search_services
from acme_manager.server.services.get_started import DismissedChecklistSteps
from acme_manager.server.services.hosts.access.enrollment import HostEnrollment
from acme_manager.server.services.hosts.access.inspector import HostAccessInspector
from acme_manager.server.services.hosts.access.name_grants import NameGrants
from acme_manager.server.services.hosts.access.name_verifier import NameVerifier
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator
from acme_manager.server.services.hosts.wiring import (
    HostServices,
    build_host_enrollment,
    build_host_indexes,
    build_host_services,
    build_sync_permissions,
)
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import Impact, ImpactAction
from acme_manager.server.services.impact.side_effects import SideEffectFinder
from acme_manager.server.services.impact.updates import UpdateAnalyzer
from acme_manager.server.services.impact.wiring import ImpactServices, build_impact_services
from acme_manager.server.services.installation_size import InstallationSize
from acme_manager.server.services.issuer_settings.wiring import (
    IssuerSettingsServices,
    build_issuer_settings_services,
)
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.renewability_monitor import RenewabilityMonitor
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.leader.storage_preview import StorageSwitchPreview
from acme_manager.server.services.leader.wiring import LeaderServices
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.monitoring.alerts.wiring import AlertServices, build_alert_services
from acme_manager.server.services.monitoring.catalogue.wiring import CatalogueServices, build_catalogue_services
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from acme_manager.server.services.monitoring.notifications.receiver_store import ReceiverStore
from acme_manager.server.services.monitoring.notifications.silencer import Silencer
from acme_manager.server.services.monitoring.notifications.silences import Silences
from acme_manager.server.services.monitoring.notifications.wiring import build_notifier_and_dispatcher
from acme_manager.server.services.monitoring.reports.compliance import ComplianceReporter
from acme_manager.server.services.node_checks.wiring import HealthServices, build_health_services
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.preflight.wiring import build_preflight_checker
from acme_manager.server.services.renewal.name_returns import NameReturns
from acme_manager.server.services.renewal.tester import RenewalTester, schedule_renewal_tests
from acme_manager.server.services.renewal.wiring import RenewalServices
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.background_tasks import BackgroundTasks, WorkerRunTracker
from acme_manager.server.services.runtime.dependencies import NodeContext, NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind, FollowUps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, JobRunner
from acme_manager.server.services.runtime.readiness import (
    DependencyHealthTracker,
    HealthCheck,
    LatestDenial,
)
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.access_changes import AccessChangeLog
from acme_manager.server.services.state.dirty_log import DirtyLog
from acme_manager.server.services.state.references import ReferenceIndex
from acme_manager.server.services.state.startup import StartupRequestGate
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.storage_upgrade.records.storage import ConvertingStorage

_APPROVAL_QUEUE_INTERVAL_SECONDS = 60.0  # a run with nothing to do reads one folder


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class FeatureServices:
    """The optional features."""

    approvals: Approvals
    bulk: BulkServices
    migrations: MigrationServices
    queued_requests: ApprovalRequestQueue
    imports: ImportServices
    private_cas: PrivateCaService
    discovery: DiscoveryInventory
    endpoints: EndpointServices
    tlsa: TlsaMonitor
    client_orders: AcmeClientOrders
    search: SearchServices


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MonitoringServices:
    """The certificate list, alerts, notifications and reports, which cover both the core and the features."""

    catalogue: CatalogueServices
    alerts: AlertServices
    compliance: ComplianceReporter
    notifier: Notifier
    receivers: ReceiverStore
    silences: Silences
    silencer: Silencer


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class Services:
    """Every service that the API, the web UI and the ACME server may call."""

    features: FeatureServices
    monitoring: MonitoringServices

    # Packages with several services
    access: AccessServices
    activity: ActivityServices
    backups: BackupServices
    certificates: CertificateServices
    health: HealthServices
    hosts: HostServices
    issuer_settings: IssuerSettingsServices
    limits: LimitServices
    orders: OrderServices
    renewal: RenewalServices
    revocation: RevocationServices

    # Packages with a single service, and adapters
    acme_clients: AcmeClientQueries
    audit: AuditLog
    audit_subjects: AuditSubjects
    certificate_audit: CertificateAudit
    make_declaration_checker: Callable[[Token | None], DeclarationChecker]  # for one request
    deployments: DeploymentCollector
    downloads: DownloadedCopies
    impact: ImpactAnalyzer
    update_impact: UpdateAnalyzer
    certificate_moves: CertificateMoves
    cleanup: StorageCleanup
    dismissed_checklist_steps: DismissedChecklistSteps
    installation_size: InstallationSize
    preflight: PreflightChecker
    renewal_previewer: RenewalPreviewer
    renewal_tester: RenewalTester
    name_returns: NameReturns
    challenges: BuiltinHttpSolver
    agent_packages: AgentPackageRepository
    issuers: IssuerRegistry
    dns_solvers: DnsSolverFactory
    renewability: RenewabilityMonitor
    issuer_health: IssuerHealthRegistry
    startup_gate: StartupRequestGate
    storage_switch_preview: StorageSwitchPreview
    resync: Callable[[], Awaitable[StorageResyncResult]]  # on the leader only
    state: ClusterState
    references: ReferenceIndex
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


@attrs.frozen(kw_only=True, eq=False, repr=False)
class _AdministrationServices:
    """Access control, settings, and the previews of changes."""

    access: AccessServices
    enrollment: HostEnrollment
    sync_permissions: SyncPermissions
    name_verifier: NameVerifier
    host_access: HostAccessInspector
    deployments: DeploymentCollector
    downloads: DownloadedCopies
    impact: ImpactServices
    preflight: PreflightChecker
    renewal_previewer: RenewalPreviewer
    renewal_tester: RenewalTester
    name_returns: NameReturns
    issuer_settings: IssuerSettingsServices
    cleanup: StorageCleanup


@attrs.frozen(kw_only=True, eq=False, repr=False)
class _StatusServices:
    """The state of certificates, hosts, backups and this node, from which alerts follow."""

    catalogue: CatalogueServices
    health: HealthServices
    hosts: HostServices
    backups: BackupServices
    dismissed_steps: DismissedChecklistSteps
    installation_size: InstallationSize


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
    tasks = BackgroundTasks(runs, DependencyHealthTracker(context.registry), state.loaded, ring.is_leader)
    tasks.add_subscriptions(state.subscribed)
    # The index snapshot is only correct if every write of a certificate goes through the dirty log first.
    prefix = context.settings.vault.certificate_prefix
    guarded_storage = GuardedStorage(storage, ring.storage)
    dirty_log = DirtyLog(guarded_storage, prefix)

    @asynccontextmanager
    async def log_before_write(path: str) -> AsyncIterator[None]:
        await store_audit_intent()
        async with dirty_log.log_before_write(path):
            yield

    renewability = RenewabilityMonitor(context.settings, state, issuers, solvers, context.clock)
    tasks.on_every_node.add_loops(renewability.run_forever)
    converting_storage = ConvertingStorage(storage, prefix, context.settings.vault.token_prefix)
    logged_storage = GuardedStorage(converting_storage, ring.storage, log_before_write)
    access_changes = AccessChangeLog(guarded_storage, ring, state, prefix)

    async def report_undestroyed(path: str) -> None:
        follow_ups = FollowUps(collections, context.clock)
        await follow_ups.record(FollowUpKind.UNDESTROYED_KEYS, path, "Storage denied destroying replaced versions")

    collection_deps = CollectionDeps(
        cluster=ring, state=state, change_log=access_changes, clock=context.clock, report_undestroyed=report_undestroyed
    )
    collections = CollectionRegistry(logged_storage, prefix, collection_deps)
    tasks.add_subscriptions(collections.subscribed)
    return NodeDeps(
        context=context,
        storage=logged_storage,
        raw_storage=guarded_storage,
        unguarded_storage=converting_storage,
        unguarded_raw_storage=storage,
        dirty_log=dirty_log,
        access_changes=access_changes,
        collections=collections,
        ring=ring,
        issuers=issuers,
        solvers=solvers,
        renewability=renewability,
        state=state,
        jobs=JobRunner(ring.is_leader),
        tasks=tasks,
    )


def make_services(
    deps: NodeDeps,
    challenges: BuiltinHttpSolver,
    acme_clients: AcmeClientAdministration,
    *,
    storage_health: HealthCheck,
    storage_denial: LatestDenial = lambda: None,
) -> NodeParts:
    """Create everything between the adapters and the API. Starts nothing."""
    # The parts of features that implement the core's ports
    directives = install_bulk_directives(deps)
    endpoints = EndpointRegistry(deps)
    owners = OwnerDirectory(deps.state, deps.settings, endpoints.endpoints)
    teams = TeamStore(deps, owners)
    approvals = Approvals(deps, teams)

    def build_manual_order(
        requested: Certificate, revoke: RevocationReason | None
    ) -> CertificateJobSpec[StoredCertificate]:
        return features.imports.orders.build_work(requested, revoke)  # imports need the core

    ports = CorePorts(
        approvals=approvals,
        clients=acme_clients,
        endpoints=endpoints,
        build_manual_order=build_manual_order,
        read_revocation_time=PrivateCaRecords(deps.collections).read_revocation_time,
    )

    core = build_core(deps, owners, ports)
    administration = _build_administration(deps, core, owners, teams, approvals, acme_clients, endpoints)

    private_cas = build_private_ca_service(deps, core, administration.impact.analyzer)
    discovery = build_discovery_inventory(deps, core.host_reports)
    tlsa = build_tlsa_monitor(
        deps, core.host_reports, core.orders.store, core.orders.key_reuse, core.orders.host_csr_store
    )
    features = FeatureServices(
        approvals=approvals,
        bulk=build_bulk_services(deps, directives, core, administration.impact, core.moves),
        queued_requests=_build_approval_queue(deps, core, administration.access, approvals),
        imports=build_import_services(deps, core, administration.impact.analyzer),
        private_cas=private_cas,
        discovery=discovery,
        endpoints=build_endpoint_services(
            deps, endpoints, discovery, private_cas, core.orders.store, core.host_reports, core.token_users
        ),
        tlsa=tlsa,
        client_orders=_build_client_orders(deps, core),
        search=build_search_services(deps, core),
        migrations=build_migration_services(
            deps,
            core,
            administration.access,
            administration.enrollment,
            administration.preflight,
            administration.impact.analyzer,
            tlsa,
            endpoints=endpoints,
            permissions=administration.sync_permissions,
            name_verifier=administration.name_verifier,
        ),
    )

    status = _build_status(deps, core, administration, features, storage_health, storage_denial)
    monitoring = _build_monitoring(deps, core, administration, features, status, directives, endpoints, acme_clients)
    services = _collect_services(deps, core, administration, features, status, monitoring, challenges, acme_clients)
    return NodeParts(services=services, leader=core.leader)


def _build_administration(
    deps: NodeDeps,
    core: CoreServices,
    owners: OwnerDirectory,
    teams: TeamStore,
    approvals: Approvals,
    acme_clients: AcmeClientAdministration,
    endpoints: EndpointRegistry,
) -> _AdministrationServices:
    async def analyze_revocations(tokens: Sequence[Token]) -> Sequence[Impact]:
        return await impact.analyzer.analyze_tokens(tokens, ImpactAction.REVOKE)  # `impact` needs the access services

    access = build_access_services(
        deps,
        core.audit,
        core.activity,
        core.revocation,
        owners=owners,
        teams=teams,
        tokens=core.tokens,
        token_users=core.token_users,
        users=core.offboarded_users,
        restore_reviews=core.restore_reviews,
        remove_approval_requests=approvals.remove_owner_requests,
        acme_clients=acme_clients,
        analyze_revocations=analyze_revocations,
        cancel_waiting_orders=core.orders.cancellation.cancel_waiting_orders,
    )
    deps.tasks.add_subscriptions(approvals.subscribed)
    sync_permissions = build_sync_permissions(deps, core, access)
    enrollment = build_host_enrollment(deps, access, sync_permissions)
    downloads = DownloadedCopies(deps, core.activity.fetches, core.host_reports)
    deployments = DeploymentCollector(deps=deps, reports=core.host_reports, downloads=downloads, endpoints=endpoints)
    impact, host_access = _build_impact_analysis(deps, core, downloads, acme_clients, deployments)
    preflight = build_preflight_checker(deps, core.limits, core.certificates.authorization, core.host_names)
    schedule_interrupted_requests(deps, core.orders, core.certificates, core.moves, access)

    name_verifier = NameVerifier(
        deps, sync_permissions, NameGrants(deps=deps, reports=core.host_reports), core.certificates.authorization
    )
    name_returns = NameReturns(
        deps=deps,
        omitted_names=core.orders.omitted_names,
        certificates=core.certificates.actions,
        plans=core.renewal.plans,
        results=core.orders.renewal_tests,
        host_names=core.host_names,
        list_unverified_names=name_verifier.list_unverified,
    )
    name_returns.schedule()
    renewal_previewer = RenewalPreviewer(
        certificates=core.certificates.actions,
        acceptance=core.orders.acceptance,
        analyzer=impact.analyzer,
        preflight=preflight,
        settings=deps.settings,
        dns_status=core.orders.dns_status,
        responders=core.orders.responders,
        results=core.orders.renewal_tests,
        record_names=name_returns.record_test,
    )
    renewal_tester = schedule_renewal_tests(
        deps,
        renewal_previewer.test_in_background,
        core.orders.renewal_tests,
        core.host_reports,
        core.renewal.plans,
        core.orders.omitted_names,
    )
    issuer_settings = build_issuer_settings_services(
        deps,
        core.issuer_settings,
        impact.analyzer,
        core.orders.version_checker,
        core.revocation.versions,
        core.orders.cancellation.clean_up_deleted_credentials,
    )
    cleanup = build_storage_cleanup(deps, core.revocation.revoker, impact.analyzer, core.audit)
    return _AdministrationServices(
        access=access,
        enrollment=enrollment,
        sync_permissions=sync_permissions,
        name_verifier=name_verifier,
        host_access=host_access,
        deployments=deployments,
        downloads=downloads,
        impact=impact,
        preflight=preflight,
        renewal_previewer=renewal_previewer,
        renewal_tester=renewal_tester,
        name_returns=name_returns,
        issuer_settings=issuer_settings,
        cleanup=cleanup,
    )


def _build_status(
    deps: NodeDeps,
    core: CoreServices,
    administration: _AdministrationServices,
    features: FeatureServices,
    storage_health: HealthCheck,
    storage_denial: LatestDenial,
) -> _StatusServices:
    evaluator = HostEvaluator(state=deps.state, reports=core.host_reports, plans=core.renewal.plans, clock=deps.clock)
    host_indexes = build_host_indexes(deps, core.host_reports, evaluator)
    catalogue = build_catalogue_services(deps, core, features.discovery, host_indexes, administration.downloads)
    health = build_health_services(
        deps, core.orders.store, core.activity, storage_health, storage_denial, core.leader.rollbacks.health_results
    )
    hosts = build_host_services(
        deps,
        core,
        administration.access,
        inspector=administration.host_access,
        enrollment=administration.enrollment,
        sync_permissions=administration.sync_permissions,
        name_verifier=administration.name_verifier,
        discovery=features.discovery,
        evaluator=evaluator,
        indexes=host_indexes,
        discovered_expiry=catalogue.discovered_expiry,
        isolation=health.isolation,
        endpoints=features.endpoints.registry,
    )
    dismissed_steps = DismissedChecklistSteps(deps)
    backups = build_backup_services(deps, health.backup, dismissed_steps, core.audit)
    installation_size = InstallationSize(deps)
    deps.tasks.on_leader.add_loops(installation_size.record_forever)
    return _StatusServices(
        catalogue=catalogue,
        health=health,
        hosts=hosts,
        backups=backups,
        dismissed_steps=dismissed_steps,
        installation_size=installation_size,
    )


def _build_monitoring(
    deps: NodeDeps,
    core: CoreServices,
    administration: _AdministrationServices,
    features: FeatureServices,
    status: _StatusServices,
    directives: BulkDirectives,
    endpoints: EndpointRegistry,
    acme_clients: AcmeClientQueries,
) -> MonitoringServices:
    alerts = build_alert_services(
        deps,
        status.health,
        core,
        status.catalogue,
        status.hosts.catalogue,
        administration.access,
        features.approvals,
        features.discovery,
        features.tlsa,
        endpoints,
        acme_clients,
        administration.impact,
        administration.downloads,
        status.backups.status,
        directives,
        features.migrations.waiting,
    )
    compliance = ComplianceReporter(
        deps=deps,
        store=core.orders.store,
        catalogue=status.catalogue.certificates,
        discovery=features.discovery,
        audit=core.audit,
        budgets=core.limits.budgets,
    )
    receivers = ReceiverStore(deps)
    silences = Silences(deps)
    silencer = Silencer(store=silences, audit=core.audit)
    notifier = build_notifier_and_dispatcher(deps, alerts, core.renewal.plans, core.audit, receivers, silencer)
    return MonitoringServices(
        catalogue=status.catalogue,
        alerts=alerts,
        compliance=compliance,
        notifier=notifier,
        receivers=receivers,
        silences=silences,
        silencer=silencer,
    )


def _collect_services(
    deps: NodeDeps,
    core: CoreServices,
    administration: _AdministrationServices,
    features: FeatureServices,
    status: _StatusServices,
    monitoring: MonitoringServices,
    challenges: BuiltinHttpSolver,
    acme_clients: AcmeClientQueries,
) -> Services:
    context = deps.context
    return Services(
        features=features,
        monitoring=monitoring,
        access=administration.access,
        activity=core.activity,
        backups=status.backups,
        certificates=core.certificates,
        health=status.health,
        hosts=status.hosts,
        limits=core.limits,
        orders=core.orders,
        renewal=core.renewal,
        revocation=core.revocation,
        acme_clients=acme_clients,
        audit=core.audit,
        audit_subjects=core.audit_subjects,
        certificate_audit=core.certificate_audit,
        make_declaration_checker=partial(
            DeclarationChecker,
            deps,
            administration.access,
            features.approvals,
            core.certificates,
            core.moves,
            core.limits.rate_limits,
        ),
        deployments=administration.deployments,
        downloads=administration.downloads,
        impact=administration.impact.analyzer,
        update_impact=administration.impact.updates,
        certificate_moves=core.moves,
        cleanup=administration.cleanup,
        dismissed_checklist_steps=status.dismissed_steps,
        installation_size=status.installation_size,
        preflight=administration.preflight,
        renewal_previewer=administration.renewal_previewer,
        renewal_tester=administration.renewal_tester,
        name_returns=administration.name_returns,
        challenges=challenges,
        agent_packages=AgentPackageRepository(context.flags.agent_packages),
        issuers=deps.issuers,
        issuer_settings=administration.issuer_settings,
        dns_solvers=deps.solvers,
        renewability=deps.renewability,
        issuer_health=context.issuer_health,
        startup_gate=StartupRequestGate(deps.state),
        storage_switch_preview=StorageSwitchPreview(deps),
        resync=core.leader.reconciler.resync,
        state=deps.state,
        references=deps.references,
        cluster=deps.ring,
        settings=context.settings,
        clock=context.clock,
        registry=context.registry,
        instance_id=deps.ring.name,
    )


def _build_impact_analysis(
    deps: NodeDeps,
    core: CoreServices,
    downloads: DownloadedCopies,
    acme_clients: AcmeClientQueries,
    deployments: DeploymentCollector,
) -> tuple[ImpactServices, HostAccessInspector]:
    """Create the analyzer and the inspector, which need each other."""

    async def list_other_users(certificate: Certificate, host: HostReport) -> Sequence[str]:
        return await impact.analyzer.list_other_users(certificate, host)

    host_access = HostAccessInspector(
        list_other_users=list_other_users,
        deps=deps,
        reports=core.host_reports,
        token_users=core.token_users,
        revocations=core.revocation.actions,
        archive=core.revocation.archive,
        csrs=core.orders.pending_csrs,
        audit=core.audit,
        shared_keys=core.revocation.shared_keys,
    )
    side_effects = SideEffectFinder(
        unrevoked=core.revocation.unrevoked,
        deps=deps,
        is_key_pinned=core.orders.key_reuse.is_pinned,
        is_host_key_cloned=core.orders.host_csrs.is_key_cloned,
        shared_keys=core.revocation.shared_keys,
        archive=core.revocation.archive,
    )
    impact = build_impact_services(
        deps,
        downloads,
        core.token_users,
        core.certificates.authorization,
        acme_clients,
        side_effects,
        core.orders.version_checker,
        name_uses=core.orders.name_uses,
        revocations=core.revocation.actions,
        reports=core.host_reports,
        fetches=core.activity.fetches,
        deployments=deployments,
    )
    return impact, host_access


def _build_approval_queue(
    deps: NodeDeps, core: CoreServices, access: AccessServices, approvals: Approvals
) -> ApprovalRequestQueue:
    queue = ApprovalRequestQueue(deps, approvals, core.certificates.actions, access.sessions, core.audit)
    deps.tasks.on_leader.add_periodic_worker(
        _APPROVAL_QUEUE_INTERVAL_SECONDS, "approvals", queue.run_once, approvals.changed
    )
    return queue


def _build_client_orders(deps: NodeDeps, core: CoreServices) -> AcmeClientOrders:
    return AcmeClientOrders(
        deps=deps,
        certificates=core.certificates.actions,
        limits=core.limits.rate_limits,
        authorization=core.certificates.authorization,
        store=core.orders.store,
        open_orders=core.orders.open_orders,
    )
