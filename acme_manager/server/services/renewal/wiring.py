"""Creates the renewal services, and registers the background tasks."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.renewal.ari import AriPoller, record_moved_window
from acme_manager.server.services.renewal.crls import CrlRevocationChecker, RevocationTimeReader
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.renewal.renewals import RenewalMetrics, RenewalScheduler
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalServices:
    """The services that plan and run renewals."""

    plans: RenewalPlanner
    scheduler: RenewalScheduler
    crls: CrlRevocationChecker


def build_renewal_services(
    deps: NodeDeps,
    certificates: CertificateService,
    orders: OrderServices,
    revoked: RevokedSerials,
    budgets: CaRateLimitBudgets,
    read_revocation_time: RevocationTimeReader,
) -> RenewalServices:
    """Create the renewal services, and schedule their tasks on the leader."""
    context = deps.context
    state = deps.state
    tasks = deps.tasks
    settings = context.settings
    clock = context.clock
    interval = context.flags.check_renewal_interval
    plans = RenewalPlanner(state, settings, clock)
    metrics = RenewalMetrics(context.registry)
    results = CrlRevocationChecker.create_result_counter(context.registry)
    crl_worker = CrlRevocationChecker(
        deps=deps, revoked=revoked, result_counter=results, read_revocation_time=read_revocation_time
    )
    renewals = RenewalScheduler(
        state=state,
        plans=plans,
        ari=AriPoller(
            state,
            orders.store,
            deps.issuers,
            clock,
            partial(record_moved_window, deps.ring, clock, metrics.windows_moved),
        ),
        is_awaiting_crl=crl_worker.is_awaiting_crl,
        has_lost_key_holder=orders.key_holders.has_lost_holder,
        certificates=certificates,
        budgets=budgets,
        omitted_names=orders.omitted_names,
        settings=settings,
        clock=clock,
        metrics=metrics,
        interval=interval,
    )
    tasks.recheck_triggers.append(renewals.wakeup)  # a changed issuer can make renewals due
    renewal_worker = tasks.on_leader.make_periodic_loop(interval, "renewal", renewals.run_once, renewals.wakeup)
    tasks.on_leader.add_loops(wrap_loop_in_context(renewals.leadership_term, renewal_worker), crl_worker)
    return RenewalServices(plans=plans, scheduler=renewals, crls=crl_worker)
