"""Creates the certificate services and registers their background tasks."""

from __future__ import annotations

import attrs

from acme_manager.domain.relations import Relation
from acme_manager.server.services.access.issuance_policy import ApprovalCheck, CertificateAuthorizer
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.shared_names import SharedNameMonitor
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.certificates.abandoned_attempts import AbandonedAttemptResolver
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.choices import RequestChoiceService
from acme_manager.server.services.certificates.cleanup import CleanupScanner, StorageCleanup, cleanup_rules_from_flags
from acme_manager.server.services.certificates.deleted_clients import DeletedClientCertificates
from acme_manager.server.services.certificates.deleted_counts import DeletedCertificateCounter
from acme_manager.server.services.certificates.deleted_list import DeletedCertificateList
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.disclosures import KeyDisclosures
from acme_manager.server.services.certificates.former_ids import FormerIds
from acme_manager.server.services.certificates.host_keys import HostKeyActions
from acme_manager.server.services.certificates.identity_scan import schedule_identity_scan
from acme_manager.server.services.certificates.leaked_keys import LeakedKeyTracker
from acme_manager.server.services.certificates.leaked_versions import LeakedVersionFinder
from acme_manager.server.services.certificates.order_jobs import ManualOrderBuilder
from acme_manager.server.services.certificates.pending_moves import PendingMoves
from acme_manager.server.services.certificates.restoration import RestorationService
from acme_manager.server.services.hosts.access.enrollment import HostTokenBinder
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.takeover import TakeoverGuard
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.orders.host_csrs import HostCsrExchange
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.revocation.requests import RevocationEffect
from acme_manager.server.services.revocation.revoker import Revoker
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from acme_manager.server.services.runtime.dependencies import NodeDeps

_TASK_INTERVAL_SECONDS = 60.0  # a run with nothing to do reads one record or folder
_SHARED_NAMES_INTERVAL_SECONDS = 10.0  # a run with nothing to do costs nothing
_DELETED_COUNT_INTERVAL_SECONDS = 300.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateServices:
    """The services that act on individual certificates."""

    authorization: CertificateAuthorizer
    actions: CertificateService
    host_keys: HostKeyActions
    host_csrs: HostCsrExchange
    deletion: DeletionService
    restoration: RestorationService
    deleted: DeletedCertificateList
    deleted_clients: DeletedClientCertificates
    request_choices: RequestChoiceService
    leaked_keys: LeakedKeyTracker
    leaked_versions: LeakedVersionFinder
    shared_names: SharedNameMonitor
    pending_moves: PendingMoves
    former_ids: FormerIds


def build_certificate_services(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    orders: OrderServices,
    revocation: RevocationServices,
    limits: LimitServices,
    audit: AuditLog,
    *,
    owners: OwnerDirectory,
    restore_reviews: RestoreReviews,
    reports: HostReportRegistry,
    token_users: TokenUsers,
    token_binder: HostTokenBinder,
    approvals: ApprovalCheck,
    build_manual_order: ManualOrderBuilder,
) -> CertificateServices:
    """Create the certificate services on top of the order and revocation services."""
    leader_tasks = deps.tasks.on_leader
    deleted = DeletedCertificateList(
        deps=deps, archive=revocation.archive, copies=revocation.unrevoked, audit=audit, versions=revocation.versions
    )
    deps.references.add_storage_lookup(Relation.DELETED_CERTIFICATE_OF_TEAM, deleted.list_possibly_restorable)
    deleted_counter = DeletedCertificateCounter(deps.state, deleted)
    leader_tasks.add_periodic_worker(_DELETED_COUNT_INTERVAL_SECONDS, "deleted certificates", deleted_counter.run_once)
    takeover = TakeoverGuard(deps=deps, reports=reports, token_users=token_users)
    authorization = CertificateAuthorizer(
        deps=deps,
        approvals=approvals,
        takeover=takeover,
        open_order_keys=orders.open_orders.records.keys,
        get_reached_deletion_limit=deleted_counter.get_reached_limit,
    )
    certificates = CertificateService(
        deps,
        orders,
        revocation,
        limits=limits.rate_limits,
        authorization=authorization,
        restore_reviews=restore_reviews,
        build_manual_order=build_manual_order,
    )
    shared_names = SharedNameMonitor(deps=deps, audit=audit, with_new_names=orders.store.with_new_names)
    leader_tasks.add_periodic_worker(_SHARED_NAMES_INTERVAL_SECONDS, "shared names", shared_names.run_once)
    leaked_versions = LeakedVersionFinder(
        deps=deps, reports=reports, revoked=revocation.revoked, revocations=revocation.actions
    )
    leader_tasks.add_periodic_worker(_TASK_INTERVAL_SECONDS, "leaked versions", leaked_versions.run_once)
    schedule_identity_scan(deps, revocation)
    removal = DeletionService(
        deps=deps,
        certificates=certificates,
        store=orders.store,
        open_orders=orders.open_orders,
        attempts=orders.attempts,
        takeover=takeover,
        revocations=revocation.actions,
        pending=revocation.pending,
        versions=revocation.versions,
        archiver=revocation.archiver,
        token_binder=token_binder,
    )
    revocation.pending.effect_handlers[RevocationEffect.DELETE] = removal.finish_deletion
    revocation.pending.effect_handlers[RevocationEffect.WITHDRAW] = removal.withdraw_revoked_version
    abandoned_attempts = AbandonedAttemptResolver(deps=deps, attempts=orders.attempts)
    leader_tasks.add_loops(abandoned_attempts.resolve_forever)
    pending_moves = PendingMoves(deps)
    return CertificateServices(
        authorization=authorization,
        actions=certificates,
        host_csrs=orders.host_csrs,
        host_keys=HostKeyActions(
            deps=deps,
            certificates=certificates,
            authorization=authorization,
            exchange=orders.host_csrs,
            token_users=token_users,
        ),
        deletion=removal,
        restoration=RestorationService(
            version_checker=orders.version_checker,
            deps=deps,
            certificates=certificates,
            store=orders.store,
            archiver=revocation.archiver,
            removal=removal,
            pending_moves=pending_moves,
            authorization=authorization,
            attempts=orders.attempts,
            archive=revocation.archive,
            unrevoked=revocation.unrevoked,
            versions=revocation.versions,
            revocations=revocation.actions,
            pending_revocations=revocation.pending,
            restore_reviews=restore_reviews,
        ),
        deleted=deleted,
        deleted_clients=_build_deleted_client_certificates(deps, deleted, revocation),
        request_choices=RequestChoiceService(
            deps=deps, authorization=authorization, owners=owners, budgets=limits.budgets, dns=deps.solvers
        ),
        leaked_keys=_build_leaked_key_tracker(deps, orders, revocation.revoked),
        leaked_versions=leaked_versions,
        pending_moves=pending_moves,
        former_ids=FormerIds(deps),
        shared_names=shared_names,
    )


def _build_deleted_client_certificates(
    deps: NodeDeps, deleted: DeletedCertificateList, revocation: RevocationServices
) -> DeletedClientCertificates:
    clients = DeletedClientCertificates(deps, deleted, revocation.unrevoked)
    leader_tasks = deps.tasks.on_leader
    worker = leader_tasks.make_periodic_loop(
        _TASK_INTERVAL_SECONDS, "deleted client certificates", clients.run_once, clients.wakeup
    )
    leader_tasks.add_loops(wrap_loop_in_context(clients.leadership_term, worker))
    return clients


def _build_leaked_key_tracker(deps: NodeDeps, orders: OrderServices, revoked: RevokedSerials) -> LeakedKeyTracker:
    tracker = LeakedKeyTracker(
        deps=deps, disclosures=KeyDisclosures(deps), store=orders.store, revoked=revoked, key_reuse=orders.key_reuse
    )
    leader_tasks = deps.tasks.on_leader
    worker = leader_tasks.make_periodic_loop(_TASK_INTERVAL_SECONDS, "leaked keys", tracker.run_once, tracker.wakeup)
    leader_tasks.add_loops(wrap_loop_in_context(tracker.watch_directives, worker))
    return tracker


def build_storage_cleanup(deps: NodeDeps, revoker: Revoker, impact: ImpactAnalyzer, audit: AuditLog) -> StorageCleanup:
    """Create the storage cleanup. It is scheduled only with `--cleanup`; otherwise it is available on demand."""
    context = deps.context
    flags = deps.context.flags
    cleanup = StorageCleanup(
        deps=deps,
        scanner=CleanupScanner(
            storage=deps.storage,
            clock=context.clock,
            get_rules=lambda: cleanup_rules_from_flags(flags, deps.issuers.names()),
            is_revoked=lambda serial, issuers: deps.state.serials.look_up(serial, issuers).is_revoked,
            find_usage=impact.find_version_usage,
            certificate_prefix=deps.certificate_prefix,
            token_prefix=deps.token_prefix,
        ),
        revoker=revoker,
        audit=audit,
        action_counter=StorageCleanup.create_action_counter(context.registry),
    )
    if flags.cleanup and not deps.is_test_copy:
        deps.tasks.term_tasks.append(cleanup)
    return cleanup
