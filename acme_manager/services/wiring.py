"""The services of a node, which connect its adapters with the API. Starts nothing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.build import AgentPackages
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.throttle import Throttle
from acme_manager.oidc.providers import OpenIdProviders
from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster, RingPort
from acme_manager.ports.storage import Storage
from acme_manager.services.access.approvals import Approvals
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.access.enrollment import HostCodes, HostTokens
from acme_manager.services.access.host_access import HostAccess
from acme_manager.services.access.invitations import Invitations
from acme_manager.services.access.owners import Owners
from acme_manager.services.access.sessions import Sessions
from acme_manager.services.access.team_deletion import TeamDeletion
from acme_manager.services.access.teams import Teams
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.access.wiring import make_access
from acme_manager.services.activity.attempts import Attempts, IssuanceProgress
from acme_manager.services.activity.counters import Counters
from acme_manager.services.activity.fetches import Fetches
from acme_manager.services.activity.host_reports import HostRecords, Reports
from acme_manager.services.activity.long_poll import Changes
from acme_manager.services.activity.node_status import NodeWatch
from acme_manager.services.activity.plain_http import PlainHttp
from acme_manager.services.activity.signals import Signals
from acme_manager.services.activity.wiring import make_activity
from acme_manager.services.alerts.alerts import Alerts
from acme_manager.services.alerts.forecasts import Forecasts
from acme_manager.services.alerts.system import Surroundings
from acme_manager.services.alerts.wiring import make_problems
from acme_manager.services.audit.log import Audit
from acme_manager.services.audit.wiring import make_audit
from acme_manager.services.backup.backup import LatestBackup
from acme_manager.services.bulk_operations.actions import Operations, QuickChanges
from acme_manager.services.bulk_operations.key_compromise import Emergencies
from acme_manager.services.bulk_operations.wiring import make_operations
from acme_manager.services.catalogue.catalogue import Catalogue
from acme_manager.services.catalogue.certificate_metrics import CertificateMetrics
from acme_manager.services.catalogue.compliance import Witness
from acme_manager.services.catalogue.hosts import Hosts
from acme_manager.services.catalogue.wiring import make_catalogue
from acme_manager.services.certificate_store.shared_names import SharedNames
from acme_manager.services.certificates.actions import Certificates, ClientOrders
from acme_manager.services.certificates.choices import RequestChoices
from acme_manager.services.certificates.cleanup import Cleanup
from acme_manager.services.certificates.deletion import Removal
from acme_manager.services.certificates.pasted_keys import PastedKeys
from acme_manager.services.certificates.queued_requests import QueuedRequests
from acme_manager.services.certificates.wiring import make_certificates, make_cleanup
from acme_manager.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.services.dane.wiring import make_tlsa_monitor
from acme_manager.services.discovery.inventory import Sightings
from acme_manager.services.health.checks import Plugins
from acme_manager.services.health.wiring import make_health
from acme_manager.services.issuers.health import IssuerFindings
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.issuers.solvers import HttpChallenges
from acme_manager.services.leader.differences import Resync
from acme_manager.services.leader.wiring import LeaderParts, make_leader_parts
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.limits.rate_limits import RateLimits
from acme_manager.services.limits.wiring import make_limits
from acme_manager.services.notifications.notifier import Notifier
from acme_manager.services.notifications.wiring import make_notifications
from acme_manager.services.orders.wiring import make_issuing
from acme_manager.services.preflight.check import Preflight
from acme_manager.services.preflight.wiring import make_preflight
from acme_manager.services.private_ca.administration import PrivateCas
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.renewal.renewals import Renewals
from acme_manager.services.renewal.wiring import make_renewals
from acme_manager.services.revocation.wiring import make_revocations
from acme_manager.services.runtime.background_tasks import Duties, WorkerRuns
from acme_manager.services.runtime.dependencies import Base, NodeContext
from acme_manager.services.runtime.jobs import Jobs
from acme_manager.services.runtime.readiness import (
    Check,
    Dependencies,
    Health,
    LatestDenial,
)
from acme_manager.services.settings import Settings
from acme_manager.services.state.dirty_log import ChangeNotes
from acme_manager.services.state.startup import Start
from acme_manager.services.state.state import State
from acme_manager.storage.guarded import GuardedStorage
from acme_manager.util.concurrency import Bell


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class Services:
    """Every service that the API, the web UI and the ACME server may call."""

    # access/
    owners: Owners
    approvals: Approvals
    teams: Teams
    team_deletion: TeamDeletion
    tokens: Tokens
    wrong_api_keys: Throttle
    sessions: Sessions
    oidc: OpenIdProviders
    invitations: Invitations  # of nodes
    host_codes: HostCodes
    host_tokens: HostTokens

    # activity/
    progress: IssuanceProgress
    attempts: Attempts
    counters: Counters
    changes: Changes
    signals: Signals
    reports: Reports
    host_records: HostRecords
    worker_runs: WorkerRuns
    fetches: Fetches
    node_watch: NodeWatch
    plain: PlainHttp
    sightings: Sightings

    # catalogue/
    catalogue: Catalogue
    hosts: Hosts
    certificate_metrics: CertificateMetrics

    # certificates/
    authorization: Authorization
    certificates: Certificates
    removal: Removal
    client_orders: ClientOrders
    request_choices: RequestChoices
    pasted_keys: PastedKeys
    queued_requests: QueuedRequests
    shared_names: SharedNames

    # health/
    health: Health
    storage_denial: LatestDenial
    dependencies: Dependencies
    plugins: Plugins
    backup: LatestBackup

    # limits/
    budgets: Budgets  # rate limits of the CAs
    rate_limits: RateLimits  # rate limits of this server

    # alerts/
    surroundings: Surroundings
    alerts: Alerts
    forecasts: Forecasts

    # renewal/
    plans: Plans
    renewals: Renewals
    check_crls: Bell  # makes the leader check for revoked certificates now, and renew them

    # Packages with a single service, and adapters
    acme_clients: AcmeClients
    audit: Audit
    tlsa: TlsaMonitor
    witness: Witness
    operations: Operations
    emergencies: Emergencies
    host_access: HostAccess
    quick_changes: QuickChanges
    cleanup: Cleanup
    preflight: Preflight
    private_cas: PrivateCas
    notifier: Notifier
    challenges: HttpChallenges
    agent_packages: AgentPackages
    issuers: Issuers
    issuer_findings: IssuerFindings
    start: Start
    resync: Callable[[], Awaitable[Resync]]  # on the leader only
    cluster: Cluster
    settings: Settings
    clock: Clock
    registry: CollectorRegistry
    instance_id: str


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NodeParts:
    """The services, and the parts below them that only the workers and the leader need."""

    services: Services
    leader: LeaderParts


def make_base(
    context: NodeContext, storage: Storage, ring: RingPort, state: State, issuers: Issuers, solvers: DnsSolvers
) -> Base:
    """Create the dependencies that all services share. Starts nothing."""
    runs = WorkerRuns(ring, context.clock, context.registry)
    tasks = Duties(runs, Dependencies(context.registry), state.loaded)
    tasks.follow(state.following)
    # The index snapshot is only correct if every write of a certificate goes through the dirty log first.
    dirty_log = ChangeNotes(GuardedStorage(storage, ring.storage), context.settings.vault.certificate_prefix)
    return Base(
        context=context,
        storage=GuardedStorage(storage, ring.storage, dirty_log.changing),
        dirty_log=dirty_log,
        ring=ring,
        issuers=issuers,
        solvers=solvers,
        state=state,
        jobs=Jobs(ring.leads),
        duties=tasks,
    )


def make_services(
    base: Base,
    challenges: HttpChallenges,
    acme_clients: AcmeClients,
    *,
    storage_health: Check,
    storage_denial: LatestDenial = lambda: None,
) -> NodeParts:
    """Create everything between the adapters and the API. Starts nothing."""
    context = base.context
    activity = make_activity(base)
    audit = make_audit(base, acme_clients)
    limits = make_limits(base, activity.progress)
    access = make_access(base, audit)
    revocations = make_revocations(base, activity.progress)
    issuing = make_issuing(
        base,
        revocations,
        limits,
        activity.progress,
        activity.attempts,
        before_new=access.host_tokens.release,
        reports=activity.reports,
        acme_clients=acme_clients,
    )
    lifecycle = make_certificates(base, issuing, limits, access, audit)
    renewal = make_renewals(base, lifecycle.certificates, issuing.store, limits.budgets)
    operations = make_operations(
        base, lifecycle, issuing.open_orders, renewal.renewals, limits.budgets, activity.reports, audit
    )
    leader = make_leader_parts(base, issuing, lifecycle, operations, access.tokens, access.teams)
    catalogue = make_catalogue(base, activity, renewal.plans)
    health = make_health(base, issuing.store, activity, storage_health, storage_denial, leader.rollbacks.findings)
    tlsa = make_tlsa_monitor(base, activity.reports, issuing.store, issuing.key_reuse)
    alerting = make_problems(
        base,
        health,
        activity,
        catalogue,
        access,
        limits.budgets,
        renewal.plans,
        lifecycle.shared_names,
        tlsa,
        acme_clients,
    )
    services = Services(
        owners=access.owners,
        approvals=access.approvals,
        teams=access.teams,
        team_deletion=access.team_deletion,
        tokens=access.tokens,
        wrong_api_keys=access.wrong_api_keys,
        sessions=access.sessions,
        oidc=access.oidc,
        invitations=access.invitations,
        host_codes=access.host_codes,
        host_tokens=access.host_tokens,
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
        sightings=activity.sightings,
        catalogue=catalogue.catalogue,
        hosts=catalogue.hosts,
        certificate_metrics=catalogue.certificate_metrics,
        authorization=lifecycle.authorization,
        certificates=lifecycle.certificates,
        removal=lifecycle.removal,
        client_orders=lifecycle.client_orders,
        request_choices=lifecycle.request_choices,
        pasted_keys=lifecycle.pasted_keys,
        queued_requests=lifecycle.queued_requests,
        shared_names=lifecycle.shared_names,
        health=health.health,
        storage_denial=health.storage_denial,
        dependencies=health.dependencies,
        plugins=health.plugins,
        backup=health.backup,
        budgets=limits.budgets,
        rate_limits=limits.rate_limits,
        surroundings=alerting.surroundings,
        alerts=alerting.alerts,
        forecasts=alerting.forecasts,
        plans=renewal.plans,
        renewals=renewal.renewals,
        check_crls=renewal.check_crls,
        acme_clients=acme_clients,
        audit=audit,
        tlsa=tlsa,
        witness=Witness(
            base=base,
            store=issuing.store,
            catalogue=catalogue.catalogue,
            activity=activity,
            audit=audit,
            budgets=limits.budgets,
        ),
        operations=operations,
        emergencies=Emergencies(base=base, operations=operations, certificates=lifecycle.certificates),
        host_access=HostAccess(base=base, reports=activity.reports, host_codes=access.host_codes),
        quick_changes=QuickChanges(
            base=base,
            issuing=issuing,
            operations=operations,
            certificates=lifecycle.certificates,
            owners=access.owners,
            reports=activity.reports,
        ),
        cleanup=make_cleanup(base, revocations.revoker, activity.reports),
        preflight=make_preflight(base, activity.attempts, limits, lifecycle.authorization),
        private_cas=PrivateCas(
            base=base, store=issuing.store, revocations=revocations, check_managed_certificates=renewal.check_crls.ring
        ),
        notifier=make_notifications(base, alerting.alerts, renewal.plans, audit),
        challenges=challenges,
        agent_packages=AgentPackages(context.flags.agent_packages),
        issuers=base.issuers,
        issuer_findings=context.findings,
        start=Start(base.state),
        resync=leader.reconciler.run_once,
        cluster=base.ring,
        settings=context.settings,
        clock=context.clock,
        registry=context.registry,
        instance_id=base.ring.name,
    )
    return NodeParts(services=services, leader=leader)
