"""Creates the services that process certificate orders, and registers the background tasks."""

from __future__ import annotations

from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from acme_manager.server.services.certificate_store.store import BeforeCreateHook, CertificateStore
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.orders.acceptance import OrderAcceptance
from acme_manager.server.services.orders.cancellation import OrderCancellation
from acme_manager.server.services.orders.fallback import IssuerFailover
from acme_manager.server.services.orders.issuing import IssuanceService
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.open_orders import OpenOrders, OrphanedTxtRecords
from acme_manager.server.services.orders.records import CertificateSpool, OrderRecordStore
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps


def build_issuance_service(
    deps: NodeDeps,
    revocations: RevocationService,
    limits: LimitServices,
    progress: IssuanceStepPublisher,
    attempts: IssuanceAttemptLog,
    *,
    before_create: BeforeCreateHook,
    version_checker: VersionChecker,
    acme_clients: AcmeClientQueries,
) -> IssuanceService:
    """Create the service that runs orders, with its stores."""
    context = deps.context
    audit = revocations.revoker.audit
    storage = deps.storage
    prefix = deps.certificate_prefix
    store = CertificateStore(
        storage,
        deps.state,
        prefix,
        revocations.attach_other_certificates,
        before_create,
        revocations.archiver.archive_before_reuse,
    )
    open_orders = OpenOrders(
        deps=deps,
        store=store,
        order_records=OrderRecordStore(storage, prefix, deps.ring.get_data_format),
        revocations=revocations,
        audit=audit.log,
        acme_clients=acme_clients,
        orphaned_txt_records=OrphanedTxtRecords(solvers=deps.solvers, storage=storage, clock=deps.clock, prefix=prefix),
    )
    return IssuanceService(
        deps=deps,
        store=store,
        audit=audit,
        take_over=CertificateTakeOver(deps.jobs),
        open_orders=open_orders,
        cancellation=OrderCancellation(deps.jobs, open_orders),
        spool=CertificateSpool(context.settings.common.rootpath_certificate),
        budgets=limits.budgets,
        progress=progress,
        attempts=attempts,
        dns_status=DnsStatusRecords(deps.collections, deps.ring, context.settings, deps.clock),
        fallback=IssuerFailover(deps),
        key_reuse=KeyReusePolicy(deps.state, version_checker.reports, revocations.versions.revoked),
        version_checker=version_checker,
        acceptance=OrderAcceptance(deps, version_checker, store),
    )
