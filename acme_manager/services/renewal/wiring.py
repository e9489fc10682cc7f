"""Creates the renewal services, and registers the background tasks."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.renewal.ari import AriPolling, CrlWorker, note_moved
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.renewal.renewals import RenewalMetrics, Renewals
from acme_manager.services.runtime.background_tasks import within
from acme_manager.services.runtime.dependencies import Base
from acme_manager.util.concurrency import Bell


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalServices:
    """The services that plan and run renewals."""

    plans: Plans
    renewals: Renewals
    check_crls: Bell  # makes the leader check the CRLs now, and renew revoked certificates


def make_renewals(base: Base, certificates: Certificates, store: CertificateStore, budgets: Budgets) -> RenewalServices:
    """Create the renewal services, and schedule their tasks on the leader."""
    context = base.context
    state = base.state
    tasks = base.duties
    settings = context.settings
    clock = context.clock
    interval = context.flags.check_renewal_interval
    plans = Plans(state, settings, clock)
    metrics = RenewalMetrics(context.registry)
    renewals = Renewals(
        state=state,
        plans=plans,
        ari=AriPolling(state, store, base.issuers, clock, partial(note_moved, base.ring, clock, metrics.moved)),
        certificates=certificates,
        budgets=budgets,
        settings=settings,
        clock=clock,
        metrics=metrics,
        interval=interval,
    )
    revoked = RevokedSerials(base.ring, clock)
    results = CrlWorker.counter(context.registry)
    crl_worker = CrlWorker(base=base, store=store, revoked=revoked, results=results)
    renewal_worker = tasks.leading.worker(interval, "renewal", renewals.run_once, renewals.bell)
    tasks.leading.run(within(renewals.open, renewal_worker), crl_worker)
    return RenewalServices(plans=plans, renewals=renewals, check_crls=crl_worker.check_now)
