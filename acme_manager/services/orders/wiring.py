"""Creates the services that process certificate orders, and registers the background tasks."""

from __future__ import annotations

from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.services.activity.attempts import Attempts, IssuanceProgress
from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.certificate_store.store import BeforeNew, CertificateStore
from acme_manager.services.limits.wiring import LimitServices
from acme_manager.services.orders.fallback import Fallback
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.orders.key_reuse import KeyReuse
from acme_manager.services.orders.open_orders import LeftRecords, OpenOrders
from acme_manager.services.orders.records import OrderRecords, Spool
from acme_manager.services.revocation.revocation import Revocations
from acme_manager.services.runtime.dependencies import Base


def make_issuing(
    base: Base,
    revocations: Revocations,
    limits: LimitServices,
    progress: IssuanceProgress,
    attempts: Attempts,
    *,
    before_new: BeforeNew,
    reports: Reports,
    acme_clients: AcmeClients,
) -> Issuing:
    """Create the service that runs orders, with its stores."""
    context = base.context
    storage = base.storage
    prefix = base.prefix
    store = CertificateStore(storage, base.state, prefix, revocations.with_others, before_new)
    return Issuing(
        base=base,
        store=store,
        open_orders=OpenOrders(
            base=base,
            store=store,
            order_records=OrderRecords(storage, prefix, base.ring.format),
            revocations=revocations,
            acme_clients=acme_clients,
            left_records=LeftRecords(solvers=base.solvers, storage=storage, clock=base.clock, prefix=prefix),
        ),
        spool=Spool(context.settings.common.rootpath_certificate),
        budgets=limits.budgets,
        progress=progress,
        attempts=attempts,
        fallback=Fallback(base),
        key_reuse=KeyReuse(base.state, reports, revocations.versions.revoked),
    )
