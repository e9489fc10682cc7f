"""Creates the certificate services and registers their background tasks."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.relations import Relation
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.shared_names import SharedNameMonitor
from acme_manager.server.services.certificates.abandoned_attempts import AbandonedAttemptResolver
from acme_manager.server.services.certificates.acme_client_orders import AcmeClientOrders
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.choices import RequestChoiceService
from acme_manager.server.services.certificates.cleanup import CleanupScanner, StorageCleanup, cleanup_rules_from_flags
from acme_manager.server.services.certificates.deleted_counts import DeletedCertificateCounter
from acme_manager.server.services.certificates.deleted_list import DeletedCertificateList
from acme_manager.server.services.certificates.deletion import PENDING_DELETIONS, PENDING_REVOCATIONS, DeletionService
from acme_manager.server.services.certificates.disclosures import KeyDisclosures
from acme_manager.server.services.certificates.identity_scan import schedule_identity_scan
from acme_manager.server.services.certificates.leaked_keys import LeakedKeyTracker
from acme_manager.server.services.certificates.leaked_versions import LeakedVersionFinder
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.pasted_keys import PastedKeyRemover
from acme_manager.server.services.certificates.pending_moves import PendingMoves
from acme_manager.server.services.certificates.queued_requests import ApprovalRequestQueue
from acme_manager.server.services.certificates.restoration import RestorationService
from acme_manager.server.services.hosts.access.enrollment import HostTokenBinder
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.takeover import TakeoverGuard
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.orders.issuing import IssuanceService
from acme_manager.server.services.revocation.revocation import Revoker
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from acme_manager.server.services.runtime.dependencies import NodeDeps

_INTERRUPTED_REQUESTS_INTERVAL_SECONDS = 60.0
_TASK_INTERVAL_SECONDS = 60.0  # a run with nothing to do reads one record or folder
_SHARED_NAMES_INTERVAL_SECONDS = 10.0  # a run with nothing to do costs nothing
_DELETED_COUNT_INTERVAL_SECONDS = 300.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateServices:
    """The services that act on individual certificates."""

    authorization: CertificateAuthorizer
    actions: CertificateService
    deletion: DeletionService
    restoration: RestorationService
    deleted: DeletedCertificateList
    client_orders: AcmeClientOrders
    request_choices: RequestChoiceService
    leaked_keys: LeakedKeyTracker
    leaked_versions: LeakedVersionFinder
    pasted_keys: PastedKeyRemover
    queued_requests: ApprovalRequestQueue
    shared_names: SharedNameMonitor


def build_certificate_services(
    deps: NodeDeps,
    issuing: IssuanceService,
    limits: LimitServices,
    access: AccessServices,
    audit: AuditLog,
    *,
    reports: HostReportRegistry,
    token_binder: HostTokenBinder,
) -> CertificateServices:
    """Create the certificate services on top of the issuance service."""
    leader_tasks = deps.tasks.on_leader
    orders = issuing.open_orders
    deleted = DeletedCertificateList(
        deps=deps, archiver=orders.revocations.archiver, copies=orders.revocations.unrevoked, audit=audit
    )
    deps.references.add_storage_lookup(Relation.DELETED_CERTIFICATE_OF_TEAM, deleted.list_possibly_restorable)
    deleted_counter = DeletedCertificateCounter(deleted)
    leader_tasks.add_periodic_worker(_DELETED_COUNT_INTERVAL_SECONDS, "deleted certificates", deleted_counter.run_once)
    authorization = CertificateAuthorizer(
        deps=deps,
        approvals=access.approvals,
        takeover=TakeoverGuard(deps=deps, reports=reports),
        open_order_keys=orders.records.keys,
        get_reached_deletion_limit=deleted_counter.get_reached_limit,
    )
    certificates = CertificateService(issuing, limits.rate_limits, authorization, access.restore_reviews)
    pasted_keys = PastedKeyRemover(
        deps=deps, disclosures=KeyDisclosures(deps), audit=audit, revocations=orders.revocations
    )
    shared_names = SharedNameMonitor(deps=deps, audit=audit, with_new_names=issuing.store.with_new_names)
    leader_tasks.add_periodic_worker(_SHARED_NAMES_INTERVAL_SECONDS, "shared names", shared_names.run_once)
    leader_tasks.add_periodic_worker(_TASK_INTERVAL_SECONDS, "pasted keys", pasted_keys.run_once, pasted_keys.wakeup)
    leader_tasks.add_periodic_worker(
        _TASK_INTERVAL_SECONDS,
        "left TXT records",
        orders.orphaned_txt_records.run_once,
        deps.solvers.record_state.leftover_wakeup,
    )
    leaked_versions = LeakedVersionFinder(deps=deps, reports=reports, revocations=orders.revocations)
    leader_tasks.add_periodic_worker(_TASK_INTERVAL_SECONDS, "leaked versions", leaked_versions.run_once)
    schedule_identity_scan(deps, orders.revocations)
    removal = DeletionService(
        deps=deps,
        certificates=certificates,
        issuing=issuing,
        token_binder=token_binder,
        pending_deletions=deps.collections.open(PENDING_DELETIONS),
        pending_serial_revocations=deps.collections.open(PENDING_REVOCATIONS),
    )
    leader_tasks.add_periodic_worker(_TASK_INTERVAL_SECONDS, "deletions", removal.finish_pending_deletions)
    leader_tasks.add_periodic_worker(_TASK_INTERVAL_SECONDS, "cut-off revocations", removal.finish_pending_revocations)
    abandoned_attempts = AbandonedAttemptResolver(deps=deps, attempts=issuing.attempts, revocations=orders.revocations)
    leader_tasks.add_loops(abandoned_attempts.resolve_forever)
    queued_requests = ApprovalRequestQueue(deps, access.approvals, certificates, access.sessions, audit)
    leader_tasks.add_periodic_worker(
        _TASK_INTERVAL_SECONDS, "approvals", queued_requests.run_once, access.approvals.changed
    )
    return CertificateServices(
        authorization=authorization,
        actions=certificates,
        deletion=removal,
        restoration=RestorationService(
            version_checker=issuing.version_checker,
            deps=deps,
            certificates=certificates,
            store=issuing.store,
            archiver=orders.revocations.archiver,
            removal=removal,
            pending_moves=PendingMoves(deps),
            revocations=orders.revocations,
            restore_reviews=access.restore_reviews,
        ),
        deleted=deleted,
        client_orders=AcmeClientOrders(
            deps=deps, certificates=certificates, issuing=issuing, limits=limits.rate_limits
        ),
        request_choices=RequestChoiceService(
            deps=deps, authorization=authorization, owners=access.owners, budgets=limits.budgets, dns=deps.solvers
        ),
        leaked_keys=_build_leaked_key_tracker(deps, issuing),
        leaked_versions=leaked_versions,
        pasted_keys=pasted_keys,
        queued_requests=queued_requests,
        shared_names=shared_names,
    )


def schedule_interrupted_requests(
    deps: NodeDeps, services: CertificateServices, moves: CertificateMoves, access: AccessServices
) -> None:
    """Have the leader finish the requests that were interrupted between their writes."""
    work = partial(finish_interrupted_requests, services, moves, access)
    deps.tasks.on_leader.add_periodic_worker(_INTERRUPTED_REQUESTS_INTERVAL_SECONDS, "interrupted requests", work)


async def finish_interrupted_requests(
    services: CertificateServices, moves: CertificateMoves, access: AccessServices
) -> None:
    """Run the worker once. Without leftovers, only the first run of a term reads storage."""
    await services.actions.take_over.wait_until_loaded()
    errors = []
    for finish in (
        access.offboarding.finish_interrupted,
        access.team_deletion.finish_interrupted,
        partial(moves.pending_moves.finish_all, moves.finish_interrupted, services.restoration.finish_interrupted),
        services.actions.manual_orders.csrs.delete_answered,
    ):
        try:
            await finish()
        except AcmeManagerError as error:
            errors.append(error)
    if errors:
        raise errors[0]


def _build_leaked_key_tracker(deps: NodeDeps, issuing: IssuanceService) -> LeakedKeyTracker:
    revoked = issuing.open_orders.revocations.revoker.revoked
    tracker = LeakedKeyTracker(
        deps=deps, disclosures=KeyDisclosures(deps), store=issuing.store, revoked=revoked, key_reuse=issuing.key_reuse
    )
    leader_tasks = deps.tasks.on_leader
    worker = leader_tasks.make_periodic_loop(_TASK_INTERVAL_SECONDS, "leaked keys", tracker.run_once, tracker.wakeup)
    leader_tasks.add_loops(wrap_loop_in_context(tracker.watch_directives, worker))
    return tracker


def build_storage_cleanup(deps: NodeDeps, revoker: Revoker, impact: ImpactAnalyzer, audit: AuditLog) -> StorageCleanup:
    """Create the storage cleanup. It is scheduled only with `-cleanup`; otherwise it is available on demand."""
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
