"""Creates the services that process certificate orders, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.common.ports.acme_clients import OrderingClients
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.activity.wiring import ActivityServices
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsrStore
from acme_manager.server.services.certificate_store.store import BeforeCreateHook, CertificateStore
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.impact.edit_harms import EditHarmFinder
from acme_manager.server.services.impact.name_uses import NameUseFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.orders.acceptance import OrderAcceptance
from acme_manager.server.services.orders.ca_order import CaOrderRunner
from acme_manager.server.services.orders.cancellation import OrderCancellation
from acme_manager.server.services.orders.fallback import IssuerFailover
from acme_manager.server.services.orders.host_csrs import HostCsrExchange
from acme_manager.server.services.orders.issuing import IssuanceService
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.orders.open_orders import OpenOrders, OrphanedTxtRecords
from acme_manager.server.services.orders.preparation import OrderPreparer
from acme_manager.server.services.orders.records import CertificateSpool, OrderRecordStore
from acme_manager.server.services.orders.renames import GetOrderRenames
from acme_manager.server.services.orders.runner import OrderRunner
from acme_manager.server.services.orders.writer import IssuedCertificateWriter
from acme_manager.server.services.preflight.responders import ChallengeResponders
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps

_TXT_REMOVAL_INTERVAL_SECONDS = 60.0  # a run with nothing to do reads one record


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OrderServices:
    """The services that order certificates and store them."""

    issuing: IssuanceService
    store: CertificateStore
    pending_csrs: PendingCsrStore
    take_over: CertificateTakeOver
    open_orders: OpenOrders
    attempts: IssuanceAttemptLog
    cancellation: OrderCancellation
    key_reuse: KeyReusePolicy
    host_csrs: HostCsrExchange
    host_csr_store: HostCsrStore
    key_holders: KeyHolders
    omitted_names: OmittedNames
    version_checker: VersionChecker
    name_uses: NameUseFinder
    edit_harms: EditHarmFinder
    acceptance: OrderAcceptance
    dns_status: DnsStatusRecords
    renewal_tests: RenewalTestResults
    responders: ChallengeResponders
    get_renames: GetOrderRenames


def build_order_services(  # noqa: PLR0913 one parameter for each dependency
    deps: NodeDeps,
    revocation: RevocationServices,
    budgets: CaRateLimitBudgets,
    activity: ActivityServices,
    *,
    audit: AuditLog,
    certificate_audit: CertificateAudit,
    reports: HostReportRegistry,
    host_names: HostNameLookup,
    before_create: BeforeCreateHook,
    version_checker: VersionChecker,
    name_uses: NameUseFinder,
    edit_harms: EditHarmFinder,
    clients: OrderingClients,
    get_renames: GetOrderRenames,
) -> OrderServices:
    """Create the services that run orders, with their stores."""
    storage = deps.storage
    prefix = deps.certificate_prefix
    store = CertificateStore(
        storage,
        deps.state,
        prefix,
        revocation.actions.attach_other_certificates,
        before_create,
        revocation.archiver.archive_before_reuse,
    )
    orphaned_txt_records = OrphanedTxtRecords(
        solvers=deps.solvers, storage=storage, clock=deps.clock, follow_ups=deps.follow_ups, prefix=prefix
    )
    deps.tasks.on_leader.add_periodic_worker(
        _TXT_REMOVAL_INTERVAL_SECONDS,
        "left TXT records",
        orphaned_txt_records.run_once,
        deps.solvers.record_state.leftover_wakeup,
    )
    open_orders = OpenOrders(
        deps=deps,
        store=store,
        order_records=OrderRecordStore(storage, prefix),
        revocations=revocation.actions,
        pending_revocations=revocation.pending,
        audit=audit,
        clients=clients,
        orphaned_txt_records=orphaned_txt_records,
    )
    spool = CertificateSpool(deps.settings.common.rootpath_certificate)
    dns_status = DnsStatusRecords(deps.collections, deps.ring, deps.settings, deps.clock)
    cancellation = OrderCancellation(deps, open_orders, orphaned_txt_records)
    key_reuse = KeyReusePolicy(deps.state, reports, revocation.revoked)
    omitted_names = OmittedNames(deps)
    host_csr_store = HostCsrStore(deps, activity.changes.wake_token)
    key_holders = KeyHolders(deps.state, reports, activity.removed_hosts)
    host_csrs = HostCsrExchange(
        store=host_csr_store,
        deps=deps,
        reports=reports,
        key_reuse=key_reuse,
        key_holders=key_holders,
        omitted_names=omitted_names,
        attempts=activity.attempts,
    )
    deps.tasks.add_subscriptions(host_csr_store.subscribed, key_holders.subscribed, host_csrs.subscribed)
    acceptance = OrderAcceptance(deps, version_checker, store)
    renewal_tests = RenewalTestResults(deps, activity.attempts)
    responders = ChallengeResponders(
        host_names=host_names, reports=reports, results=renewal_tests, issuer_health=deps.context.issuer_health
    )
    ca_orders = CaOrderRunner(
        deps=deps,
        spool=spool,
        budgets=budgets,
        attempts=activity.attempts,
        dns_status=dns_status,
        open_orders=open_orders,
        version_checker=version_checker,
        clients=clients,
        responders=responders,
    )
    fallback = IssuerFailover(deps)
    preparer = OrderPreparer(
        store=store,
        audit=certificate_audit,
        attempts=activity.attempts,
        open_orders=open_orders,
        key_reuse=key_reuse,
        host_csrs=host_csrs,
        fallback=fallback,
        omitted_names=omitted_names,
    )
    runner = OrderRunner(
        deps=deps,
        ca_orders=ca_orders,
        fallback=fallback,
        acceptance=acceptance,
        open_orders=open_orders,
        cancellation=cancellation,
        progress=activity.progress,
        revocations=revocation.actions,
        host_csrs=host_csrs,
        key_reuse=key_reuse,
    )
    writer = IssuedCertificateWriter(
        deps=deps,
        store=store,
        spool=spool,
        audit=certificate_audit,
        acceptance=acceptance,
        progress=activity.progress,
        get_renames=get_renames,
    )
    issuing = IssuanceService(
        deps=deps,
        preparer=preparer,
        runner=runner,
        writer=writer,
        open_orders=open_orders,
        audit=certificate_audit,
        attempts=activity.attempts,
        get_renames=get_renames,
        omitted_names=omitted_names,
    )
    return OrderServices(
        get_renames=get_renames,
        renewal_tests=renewal_tests,
        responders=responders,
        issuing=issuing,
        store=store,
        pending_csrs=PendingCsrStore(deps),
        take_over=CertificateTakeOver(deps.jobs),
        open_orders=open_orders,
        attempts=activity.attempts,
        cancellation=cancellation,
        key_reuse=key_reuse,
        host_csrs=host_csrs,
        host_csr_store=host_csr_store,
        key_holders=key_holders,
        omitted_names=omitted_names,
        version_checker=version_checker,
        name_uses=name_uses,
        edit_harms=edit_harms,
        acceptance=acceptance,
        dns_status=dns_status,
    )
