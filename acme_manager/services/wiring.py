"""The services of a node, which connect its adapters with the API. Starts nothing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.build import AgentPackages
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster, RingPort
from acme_manager.ports.storage import Storage
from acme_manager.services.access.host_access import HostAccess
from acme_manager.services.access.wiring import AccessServices, make_access
from acme_manager.services.activity.wiring import ActivityServices, make_activity
from acme_manager.services.alerts.wiring import ProblemServices, make_problems
from acme_manager.services.audit.log import Audit
from acme_manager.services.audit.wiring import make_audit
from acme_manager.services.bulk_operations.actions import Operations, QuickChanges
from acme_manager.services.bulk_operations.key_compromise import Emergencies
from acme_manager.services.bulk_operations.wiring import make_operations
from acme_manager.services.catalogue.compliance import Witness
from acme_manager.services.catalogue.wiring import CatalogueServices, make_catalogue
from acme_manager.services.certificates.cleanup import Cleanup
from acme_manager.services.certificates.wiring import (
    CertificateServices,
    make_certificates,
    make_cleanup,
    make_revocations,
)
from acme_manager.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.services.dane.wiring import make_tlsa_monitor
from acme_manager.services.health.readiness import Check, Dependencies, LatestDenial
from acme_manager.services.health.wiring import HealthServices, make_health
from acme_manager.services.issuers.health import IssuerFindings
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.issuers.solvers import HttpChallenges
from acme_manager.services.leader.differences import Resync
from acme_manager.services.leader.wiring import LeaderParts, make_leader_parts
from acme_manager.services.limits.wiring import LimitServices, make_limits
from acme_manager.services.notifications.notifier import Notifier
from acme_manager.services.notifications.wiring import make_notifications
from acme_manager.services.orders.wiring import make_issuing
from acme_manager.services.preflight.check import Preflight
from acme_manager.services.preflight.wiring import make_preflight
from acme_manager.services.private_ca.administration import PrivateCas
from acme_manager.services.renewal.wiring import RenewalServices, make_renewals
from acme_manager.services.runtime.background_tasks import Duties, WorkerRuns
from acme_manager.services.runtime.dependencies import Base, NodeContext
from acme_manager.services.runtime.jobs import Jobs
from acme_manager.services.runtime.settings import Settings
from acme_manager.services.state.startup import Start
from acme_manager.services.state.state import State
from acme_manager.storage.guarded import GuardedStorage


@attrs.frozen(kw_only=True, eq=False, repr=False, slots=False)
class Services(
    AccessServices,
    ActivityServices,
    CatalogueServices,
    CertificateServices,
    HealthServices,
    LimitServices,
    ProblemServices,
    RenewalServices,
):
    """Everything that the outer layers may call: what the packages have made, and the rest."""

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

    @classmethod
    def of(cls, *packages: object, **others: Any) -> Services:
        """Return the parts of all packages in one value, so that each is listed only where it is made."""
        parts = {name: part for package in packages for name, part in vars(package).items()}
        return cls(**parts, **others)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NodeParts:
    """The services, and the parts below them that only the workers and the leader need."""

    services: Services
    base: Base
    leader: LeaderParts


def make_services(
    context: NodeContext,
    storage: Storage,
    ring: RingPort,
    issuers: Issuers,
    challenges: HttpChallenges,
    *,
    storage_health: Check,
    storage_denial: LatestDenial = lambda: None,
) -> NodeParts:
    """Create everything between the adapters and the API. Starts nothing."""
    state = State(ring)
    runs = WorkerRuns(ring, context.clock, context.registry)
    duties = Duties(runs, Dependencies(context.registry), state.loaded)
    duties.follow(state.following)
    base = Base(
        context=context,
        storage=GuardedStorage(storage, ring.storage),
        ring=ring,
        issuers=issuers,
        state=state,
        jobs=Jobs(ring.leads),
        duties=duties,
    )
    activity, audit = make_activity(base), make_audit(base)
    limits, access = make_limits(base, activity.progress), make_access(base, audit)
    revocations = make_revocations(base, activity.progress)
    issuing = make_issuing(
        base,
        revocations,
        limits,
        activity.progress,
        activity.attempts,
        before_new=access.host_tokens.release,
        reports=activity.reports,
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
    problems = make_problems(
        base, health, activity, catalogue, access, limits.budgets, renewal.plans, lifecycle.shared_names, tlsa
    )
    services = Services.of(
        activity,
        limits,
        access,
        lifecycle,
        renewal,
        catalogue,
        health,
        problems,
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
        notifier=make_notifications(base, problems.alerts, renewal.plans, audit),
        challenges=challenges,
        agent_packages=AgentPackages(context.flags.agent_packages),
        issuers=issuers,
        issuer_findings=context.findings,
        start=Start(state),
        resync=leader.reconciler.run_once,
        cluster=ring,
        settings=context.settings,
        clock=context.clock,
        registry=context.registry,
        instance_id=ring.name,
    )
    return NodeParts(services=services, base=base, leader=leader)
