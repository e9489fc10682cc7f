"""The services of a node, which connect its adapters with the API. Starts nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.common.build import AgentPackageRepository
from acme_manager.common.ports.acme_clients import AcmeClientAdministration, AcmeClientQueries
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import Cluster, ClusterPort
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.guarded import GuardedStorage
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.dns.solver import DnsSolverFactory
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.wiring import AccessServices, build_access_services
from acme_manager.server.services.activity.wiring import ActivityServices, make_activity_services
from acme_manager.server.services.alerts.wiring import AlertServices, make_alert_services
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import store_audit_intent
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.audit.wiring import make_audit_log
from acme_manager.server.services.backup.wiring import BackupServices, build_backup_services
from acme_manager.server.services.bulk_operations.actions import BulkOperations
from acme_manager.server.services.bulk_operations.key_compromise import KeyCompromiseActions
from acme_manager.server.services.bulk_operations.metadata_changes import BulkMetadataChanges
from acme_manager.server.services.bulk_operations.wiring import build_bulk_operations, install_bulk_directives
from acme_manager.server.services.catalogue.wiring import CatalogueServices, build_catalogue_services
from acme_manager.server.services.certificates.cleanup import StorageCleanup
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.renewal_preview import RenewalPreviewer
from acme_manager.server.services.certificates.wiring import (
    CertificateServices,
    build_certificate_services,
    build_storage_cleanup,
    schedule_interrupted_requests,
)
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.collections.synchronizer import CollectionDeps
from acme_manager.server.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.server.services.dane.wiring import make_tlsa_monitor
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.endpoints.registry import EndpointRegistry
from acme_manager.server.services.endpoints.wiring import EndpointServices, build_endpoint_services
from acme_manager.server.services.get_started import DismissedChecklistSteps
from acme_manager.server.services.hosts.access.inspector import HostAccessInspector
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.wiring import (
    HostServices,
    build_host_enrollment,
    build_host_indexes,
    build_host_reports,
    build_host_services,
    build_host_token_binder,
)
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import Impact, ImpactAction
from acme_manager.server.services.impact.side_effects import SideEffectFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.impact.wiring import build_impact_analyzer
from acme_manager.server.services.imports.wiring import ImportServices, build_import_services
from acme_manager.server.services.installation_size import InstallationSize
from acme_manager.server.services.issuer_settings.service import IssuerSettingsService
from acme_manager.server.services.issuer_settings.store import IssuerSettingsStore
from acme_manager.server.services.issuer_settings.wiring import build_issuer_settings_service
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.renewability_monitor import RenewabilityMonitor
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.leader.storage_preview import StorageSwitchPreview
from acme_manager.server.services.leader.wiring import LeaderServices, make_leader_services
from acme_manager.server.services.limits.wiring import LimitServices, build_limit_services
from acme_manager.server.services.node_checks.wiring import HealthServices, make_health_services
from acme_manager.server.services.notifications.notifier import Notifier
from acme_manager.server.services.notifications.receiver_store import ReceiverStore
from acme_manager.server.services.notifications.silencer import Silencer
from acme_manager.server.services.notifications.silences import Silences
from acme_manager.server.services.notifications.wiring import make_notifier_and_dispatcher
from acme_manager.server.services.orders.wiring import build_issuance_service
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.preflight.wiring import build_preflight_checker
from acme_manager.server.services.private_ca.administration import PrivateCaService
from acme_manager.server.services.private_ca.records import PrivateCaRecords
from acme_manager.server.services.private_ca.recovered_revocations import RecoveredRevocationHandler
from acme_manager.server.services.private_ca.revalidation import CertificateRevalidator
from acme_manager.server.services.renewal.wiring import RenewalServices, build_renewal_services
from acme_manager.server.services.reports.compliance import ComplianceReporter
from acme_manager.server.services.revocation.wiring import build_revocation_service
from acme_manager.server.services.runtime.background_tasks import BackgroundTasks, WorkerRunTracker
from acme_manager.server.services.runtime.dependencies import NodeContext, NodeDeps
from acme_manager.server.services.runtime.jobs import JobRunner
from acme_manager.server.services.runtime.readiness import (
    DependencyHealthTracker,
    HealthCheck,
    LatestDenial,
)
from acme_manager.server.services.search.wiring import SearchServices, build_search_services
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.access_changes import AccessChangeLog
from acme_manager.server.services.state.dirty_log import DirtyLog
from acme_manager.server.services.state.startup import StartupRequestGate
from acme_manager.server.services.state.state import ClusterState


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class Services:
    """Every service that the API, the web UI and the ACME server may call."""

    # Packages with several services
    access: AccessServices
    activity: ActivityServices
    alerts: AlertServices
    backups: BackupServices
    catalogue: CatalogueServices
    certificates: CertificateServices
    endpoints: EndpointServices
    search: SearchServices
    health: HealthServices
    hosts: HostServices
    limits: LimitServices
    renewal: RenewalServices

    # Packages with a single service, and adapters
    acme_clients: AcmeClientQueries
    audit: AuditLog
    certificate_audit: CertificateAudit
    tlsa: TlsaMonitor
    compliance: ComplianceReporter
    operations: BulkOperations
    key_compromise: KeyCompromiseActions
    downloads: DownloadedCopies
    impact: ImpactAnalyzer
    certificate_moves: CertificateMoves
    imports: ImportServices
    metadata_changes: BulkMetadataChanges
    cleanup: StorageCleanup
    dismissed_checklist_steps: DismissedChecklistSteps
    installation_size: InstallationSize
    preflight: PreflightChecker
    renewal_previewer: RenewalPreviewer
    private_cas: PrivateCaService
    notifier: Notifier
    receivers: ReceiverStore
    silencer: Silencer
    challenges: BuiltinHttpSolver
    agent_packages: AgentPackageRepository
    issuers: IssuerRegistry
    issuer_settings: IssuerSettingsService
    issuer_health: IssuerHealthRegistry
    startup_gate: StartupRequestGate
    storage_switch_preview: StorageSwitchPreview
    resync: Callable[[], Awaitable[StorageResyncResult]]  # on the leader only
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

    @asynccontextmanager
    async def log_before_write(path: str) -> AsyncIterator[None]:
        await store_audit_intent()
        async with dirty_log.log_before_write(path):
            yield

    renewability = RenewabilityMonitor(context.settings, state, issuers, solvers, context.clock)
    tasks.on_every_node.add_loops(renewability.run_forever)
    logged_storage = GuardedStorage(storage, ring.storage, log_before_write)
    access_changes = AccessChangeLog(guarded_storage, ring, state, prefix)
    collection_deps = CollectionDeps(cluster=ring, state=state, change_log=access_changes, clock=context.clock)
    collections = CollectionRegistry(logged_storage, prefix, collection_deps)
    tasks.add_subscriptions(collections.subscribed)
    return NodeDeps(
        context=context,
        storage=logged_storage,
        unguarded_storage=storage,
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
    context = deps.context
    directives = install_bulk_directives(deps)
    activity = make_activity_services(deps)
    host_reports = build_host_reports(deps)
    downloads = DownloadedCopies(deps, activity.fetches, host_reports)
    deps.renewability.has_needed_dns_records = activity.attempts.has_written_dns_records
    audit = make_audit_log(deps, acme_clients)
    certificate_audit = CertificateAudit(deps, audit)
    limits = build_limit_services(deps, activity.progress)
    revocations = build_revocation_service(deps, activity.progress, certificate_audit)
    shared_keys = revocations.revoker.signer.shared_keys
    endpoints = EndpointRegistry(deps)

    async def analyze_revocations(tokens: Sequence[Token]) -> Sequence[Impact]:
        return await impact.analyze_tokens(tokens, ImpactAction.REVOKE)  # `impact` needs the access services

    owners = OwnerDirectory(deps.state, context.settings, endpoints.endpoints)
    access = build_access_services(
        deps, owners, audit, activity, acme_clients, revocations.unrevoked, shared_keys, analyze_revocations
    )
    host_token_binder = build_host_token_binder(deps, access, audit)
    version_checker = VersionChecker(
        deps=deps,
        revoked=revocations.versions.revoked,
        reports=host_reports,
        fetches=activity.fetches,
        endpoints=endpoints,
    )
    issuing = build_issuance_service(
        deps,
        revocations,
        limits,
        activity.progress,
        activity.attempts,
        before_create=host_token_binder.update_bindings,
        version_checker=version_checker,
        acme_clients=acme_clients,
    )
    lifecycle = build_certificate_services(
        deps, issuing, limits, access, audit, reports=host_reports, token_binder=host_token_binder
    )
    read_revocation_time = PrivateCaRecords(deps.collections).read_revocation_time
    renewal = build_renewal_services(deps, lifecycle.actions, issuing.store, limits.budgets, read_revocation_time)

    async def list_other_users(certificate: Certificate, host: HostReport) -> Sequence[str]:
        return await impact.list_other_users(certificate, host)  # `impact` needs `host_access`

    host_access = HostAccessInspector(
        list_other_users=list_other_users,
        deps=deps,
        reports=host_reports,
        enrollment=build_host_enrollment(deps, access),
        revocations=revocations,
        csrs=lifecycle.actions.manual_orders.csrs,
        audit=audit,
    )
    side_effects = SideEffectFinder(
        unrevoked=revocations.unrevoked,
        deps=deps,
        is_key_pinned=issuing.key_reuse.is_pinned,
        shared_keys=shared_keys,
        archive=revocations.archiver.archive,
    )
    impact = build_impact_analyzer(
        deps,
        downloads,
        host_access,
        lifecycle.authorization,
        acme_clients,
        side_effects,
        version_checker,
    )
    operations = build_bulk_operations(
        deps, directives, lifecycle, issuing.open_orders, renewal.scheduler, limits.budgets, host_reports, impact
    )
    issuer_settings = IssuerSettingsStore(deps)
    leader = make_leader_services(deps, issuing, lifecycle, access, issuer_settings.apply_as_new_leader)
    host_indexes = build_host_indexes(deps, host_reports, renewal.plans)
    catalogue = build_catalogue_services(deps, activity, renewal.plans, host_reports, host_indexes, downloads)
    health = make_health_services(
        deps, issuing.store, activity, storage_health, storage_denial, leader.rollbacks.health_results
    )
    hosts = build_host_services(
        deps,
        activity,
        access,
        inspector=host_access,
        token_binder=host_token_binder,
        indexes=host_indexes,
        discovered_expiry=catalogue.discovered_expiry,
        isolation=health.isolation,
    )
    tlsa = make_tlsa_monitor(deps, host_reports, issuing.store, issuing.key_reuse)
    dismissed_steps = DismissedChecklistSteps(deps)
    backups = build_backup_services(deps, health.backup, dismissed_steps, audit)
    alerting = make_alert_services(
        deps,
        health,
        activity,
        catalogue,
        hosts.catalogue,
        access,
        limits.budgets,
        lifecycle.shared_names,
        tlsa,
        endpoints,
        acme_clients,
        impact,
        backups.status,
        directives,
    )
    receivers = ReceiverStore(deps)
    silencer = Silencer(store=Silences(deps), audit=audit)
    moves = CertificateMoves(
        deps=deps,
        issuing=issuing,
        archive=revocations.archiver.archive,
        certificates=lifecycle.actions,
        owners=access.owners,
        reports=host_reports,
        fetches=activity.fetches,
        restore_reviews=access.restore_reviews,
        pending_moves=lifecycle.restoration.pending_moves,
    )
    schedule_interrupted_requests(deps, lifecycle, moves, access)
    private_cas = PrivateCaService(
        deps=deps,
        store=issuing.store,
        take_over=issuing.take_over,
        revocations=revocations,
        impact=impact,
        recovered_revocations=RecoveredRevocationHandler(
            deps=deps,
            take_over=issuing.take_over,
            revocations=revocations,
            revoked_serials=revocations.revoker.revoked,
            archive=revocations.archiver.archive,
            restore_reviews=access.restore_reviews,
        ),
        revalidator=CertificateRevalidator(
            deps=deps, store=issuing.store, versions=revocations.versions, reports=host_reports, crls=renewal.crls
        ),
    )
    preflight = build_preflight_checker(deps, activity.attempts, limits, lifecycle.authorization)
    services = Services(
        access=access,
        activity=activity,
        alerts=alerting,
        backups=backups,
        catalogue=catalogue,
        certificates=lifecycle,
        search=build_search_services(deps, lifecycle, audit),
        endpoints=build_endpoint_services(deps, endpoints, activity.discovery, private_cas, issuing.store),
        health=health,
        hosts=hosts,
        limits=limits,
        renewal=renewal,
        acme_clients=acme_clients,
        audit=audit,
        certificate_audit=certificate_audit,
        tlsa=tlsa,
        compliance=ComplianceReporter(
            deps=deps,
            store=issuing.store,
            catalogue=catalogue.certificates,
            activity=activity,
            audit=audit,
            budgets=limits.budgets,
        ),
        operations=operations,
        key_compromise=KeyCompromiseActions(
            deps=deps,
            directives=directives,
            operations=operations,
            certificates=lifecycle.actions,
            leaked_keys=lifecycle.leaked_keys,
        ),
        downloads=downloads,
        impact=impact,
        certificate_moves=moves,
        imports=build_import_services(deps, issuing, lifecycle.actions, impact),
        metadata_changes=BulkMetadataChanges(
            operations=operations, certificates=lifecycle.actions, moves=moves, impact=impact
        ),
        cleanup=build_storage_cleanup(deps, revocations.revoker, impact, audit),
        dismissed_checklist_steps=dismissed_steps,
        installation_size=InstallationSize(deps),
        preflight=preflight,
        renewal_previewer=RenewalPreviewer(
            certificates=lifecycle.actions,
            acceptance=issuing.acceptance,
            analyzer=impact,
            preflight=preflight,
            settings=context.settings,
            dns_status=issuing.dns_status,
        ),
        private_cas=private_cas,
        notifier=make_notifier_and_dispatcher(deps, alerting.collector, renewal.plans, audit, receivers, silencer),
        receivers=receivers,
        silencer=silencer,
        challenges=challenges,
        agent_packages=AgentPackageRepository(context.flags.agent_packages),
        issuers=deps.issuers,
        issuer_settings=build_issuer_settings_service(
            deps, issuer_settings, impact, issuing.cancellation.clean_up_deleted_credentials
        ),
        issuer_health=context.issuer_health,
        startup_gate=StartupRequestGate(deps.state),
        storage_switch_preview=StorageSwitchPreview(deps),
        resync=leader.reconciler.resync,
        cluster=deps.ring,
        settings=context.settings,
        clock=context.clock,
        registry=context.registry,
        instance_id=deps.ring.name,
    )
    deps.tasks.on_leader.add_loops(services.installation_size.record_forever)
    return NodeParts(services=services, leader=leader)
