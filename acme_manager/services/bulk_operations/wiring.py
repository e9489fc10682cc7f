"""Creates the services for bulk operations, and registers the background tasks."""

from __future__ import annotations

from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.audit.log import Audit
from acme_manager.services.bulk_operations.actions import Operations
from acme_manager.services.bulk_operations.drills import Drills
from acme_manager.services.bulk_operations.preview import Previewing
from acme_manager.services.bulk_operations.runs import OperationRuns, Revoking
from acme_manager.services.certificates.wiring import CertificateServices
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.orders.open_orders import OpenOrders
from acme_manager.services.renewal.renewals import Renewals
from acme_manager.services.runtime.background_tasks import within
from acme_manager.services.runtime.dependencies import Base

_INTERVAL = 60.0  # if no operation and none of their certificates changes


def make_operations(
    base: Base,
    lifecycle: CertificateServices,
    open_orders: OpenOrders,
    renewals: Renewals,
    budgets: Budgets,
    reports: Reports,
    audit: Audit,
) -> Operations:
    """Build the bulk operation services, and register their runner on the leader."""
    context = base.context
    tasks = base.duties
    previewer = Previewing(
        base=base,
        authorization=lifecycle.authorization,
        budgets=budgets,
        seconds_per_order=IssuanceMetrics.on(context.registry).seconds_per_order,
        is_listed=lambda certificate: any(installed.listed for _, installed in reports.of(certificate.id)),
    )
    drills = Drills(state=base.state, reports=reports, clock=context.clock)
    operations = Operations(base=base, previewing=previewer, drills=drills, behind=reports.is_behind)
    runner = OperationRuns(
        base=base,
        lifecycle=lifecycle,
        operations=operations,
        open_orders=open_orders,
        renewals=renewals,
        revoking=Revoking(base=base, lifecycle=lifecycle, audit=audit),
        reports=reports,
        items=OperationRuns.gauge(context.registry),
    )
    tasks.follow(operations.surveys.following, lambda: reports.watched_by(operations.surveys.changed))
    worker = tasks.leading.worker(_INTERVAL, "operations", runner.run_once, runner.bell)
    tasks.leading.run(within(runner.open, worker))
    return operations
