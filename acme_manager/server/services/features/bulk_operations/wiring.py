"""Creates the services for bulk operations, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.domain.refs import ObjectKind
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.core import CoreServices
from acme_manager.server.services.features.bulk_operations.actions import BulkOperations
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.drills import ReplacementDrills
from acme_manager.server.services.features.bulk_operations.key_compromise import KeyCompromiseActions
from acme_manager.server.services.features.bulk_operations.metadata_changes import BulkMetadataChanges
from acme_manager.server.services.features.bulk_operations.preview import BulkOperationPreviewer
from acme_manager.server.services.features.bulk_operations.runs import BulkOperationRunner, BulkRevocationQueue
from acme_manager.server.services.impact.wiring import ImpactServices
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from acme_manager.server.services.runtime.dependencies import NodeDeps

_IDLE_INTERVAL_SECONDS = 60.0  # if no operation and none of their certificates changes


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BulkServices:
    """The services that act on many certificates at once."""

    operations: BulkOperations
    drills: ReplacementDrills
    key_compromise: KeyCompromiseActions
    metadata_changes: BulkMetadataChanges


def install_bulk_directives(deps: NodeDeps) -> BulkDirectives:
    """Make bulk operations the node's source of directives. Call this before building any service."""
    directives = BulkDirectives(deps.ring, deps.state)
    deps.state.directives = directives
    deps.tasks.add_subscriptions(directives.table.subscribed)
    return directives


def build_bulk_services(
    deps: NodeDeps, directives: BulkDirectives, core: CoreServices, impact: ImpactServices, moves: CertificateMoves
) -> BulkServices:
    """Build the bulk operation services, and register their runner on the leader."""
    context = deps.context
    tasks = deps.tasks
    lifecycle = core.certificates
    reports = core.host_reports
    deps.state.add_deletion_listener(directives.record_deletion)
    core.orders.open_orders.add_skipped_revocation_listener(directives.record_revocation_skipped)
    core.audit_subjects.add_owner_lookup(ObjectKind.BULK_OPERATION, directives.find_owner)
    previewer = BulkOperationPreviewer(
        deps=deps,
        authorization=lifecycle.authorization,
        budgets=core.limits.budgets,
        impact=impact.analyzer,
        side_effects=impact.side_effects,
        directives=directives,
        version_checker=core.orders.version_checker,
        edit_harms=core.orders.edit_harms,
        seconds_per_order=IssuanceMetrics.for_registry(context.registry).get_mean_order_seconds,
        is_in_agent_config=lambda certificate: any(
            installed.listed for _, installed in reports.hosts_with_certificate(certificate.id)
        ),
    )
    drills = ReplacementDrills(state=deps.state, directives=directives, reports=reports, clock=context.clock)
    operations = BulkOperations(
        deps=deps,
        directives=directives,
        take_over=core.orders.take_over,
        authorization=lifecycle.authorization,
        host_csrs=core.orders.host_csr_store,
        previewer=previewer,
        drills=drills,
        is_undeployed=reports.has_unconfirmed_deployment,
    )
    runner = BulkOperationRunner(
        deps=deps,
        directives=directives,
        lifecycle=lifecycle,
        operations=operations,
        drills=drills,
        open_orders=core.orders.open_orders,
        host_csrs=core.orders.host_csr_store,
        attempts=core.orders.attempts,
        renewals=core.renewal.scheduler,
        revocation_queue=BulkRevocationQueue(deps=deps, directives=directives, lifecycle=lifecycle),
        reports=reports,
        progress_gauge=BulkOperationRunner.register_progress_gauge(context.registry),
    )
    tasks.add_subscriptions(
        operations.progress_trackers.watch_state,
        lambda: reports.watch_changes(operations.progress_trackers.mark_certificate_changed),
    )
    worker = tasks.on_leader.make_periodic_loop(
        _IDLE_INTERVAL_SECONDS, "operations", runner.check_open_operations, runner.wakeup
    )
    tasks.on_leader.add_loops(wrap_loop_in_context(runner.run_during_leader_term, worker))
    key_compromise = KeyCompromiseActions(
        deps=deps,
        directives=directives,
        operations=operations,
        certificates=lifecycle.actions,
        leaked_keys=lifecycle.leaked_keys,
    )
    metadata_changes = BulkMetadataChanges(
        operations=operations, certificates=lifecycle.actions, moves=moves, impact=impact.analyzer
    )
    return BulkServices(
        operations=operations, drills=drills, key_compromise=key_compromise, metadata_changes=metadata_changes
    )
