"""Creates the certificate services and registers their background tasks."""

from __future__ import annotations

import attrs

from acme_manager.services.access.authorization import Authorization
from acme_manager.services.access.wiring import AccessServices
from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.audit.log import Audit
from acme_manager.services.certificate_store.shared_names import SharedNames
from acme_manager.services.certificates.actions import Certificates, ClientOrders
from acme_manager.services.certificates.choices import RequestChoices
from acme_manager.services.certificates.cleanup import Cleanup, StorageSurvey, rules_of
from acme_manager.services.certificates.deletion import Removal
from acme_manager.services.certificates.identity_scan import schedule_identity_scan
from acme_manager.services.certificates.pasted_keys import PastedKeys
from acme_manager.services.certificates.queued_requests import QueuedRequests
from acme_manager.services.limits.wiring import LimitServices
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.revocation.revocation import Revoker
from acme_manager.services.runtime.dependencies import Base

_INTERVAL = 60.0  # a run with nothing to do reads one record or folder
_SOON = 10.0  # a run with nothing to do costs nothing


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateServices:
    """The services that act on individual certificates."""

    authorization: Authorization
    certificates: Certificates
    removal: Removal
    client_orders: ClientOrders
    request_choices: RequestChoices
    pasted_keys: PastedKeys
    queued_requests: QueuedRequests
    shared_names: SharedNames


def make_certificates(
    base: Base, issuing: Issuing, limits: LimitServices, access: AccessServices, audit: Audit
) -> CertificateServices:
    """Create the certificate services on top of the issuance service."""
    leader_tasks = base.duties.leading
    orders = issuing.open_orders
    authorization = Authorization(base=base, approvals=access.approvals, open_order_keys=orders.records.keys)
    certificates = Certificates(issuing, limits.rate_limits, authorization)
    pasted_keys = PastedKeys(base=base, audit=audit, revocations=orders.revocations)
    shared_names = SharedNames(base=base, audit=audit, renamed=issuing.store.renamed)
    leader_tasks.every(_SOON, "shared names", shared_names.run_once)
    leader_tasks.every(_INTERVAL, "pasted keys", pasted_keys.run_once, pasted_keys.bell)
    leader_tasks.every(_INTERVAL, "left TXT records", orders.left_records.run_once, base.solvers.records.left_more)
    schedule_identity_scan(base, orders.revocations)
    removal = Removal(base=base, certificates=certificates, issuing=issuing)
    leader_tasks.every(_INTERVAL, "deletions", removal.finish_deletions)
    leader_tasks.every(_INTERVAL, "cut-off revocations", removal.finish_revocations)
    queued_requests = QueuedRequests(base, access.approvals, certificates, access.sessions, audit)
    base.duties.loaders.append(queued_requests.load)
    leader_tasks.every(_INTERVAL, "approvals", queued_requests.run_once, access.approvals.changed)
    return CertificateServices(
        authorization=authorization,
        certificates=certificates,
        removal=removal,
        client_orders=ClientOrders(certificates=certificates, issuing=issuing, limits=limits.rate_limits),
        request_choices=RequestChoices(
            base=base, authorization=authorization, owners=access.owners, budgets=limits.budgets, dns=base.solvers
        ),
        pasted_keys=pasted_keys,
        queued_requests=queued_requests,
        shared_names=shared_names,
    )


def make_cleanup(base: Base, revoker: Revoker, reports: Reports) -> Cleanup:
    """Create the storage cleanup. It is scheduled only with `-cleanup`; otherwise it is available on demand."""
    context = base.context
    flags = base.context.flags
    cleanup = Cleanup(
        base=base,
        survey=StorageSurvey(
            storage=base.storage,
            clock=context.clock,
            rules=lambda: rules_of(flags, base.issuers.names()),
            revoked=revoker.revoked.has,
            on_hosts=reports.in_use,
            certificate_prefix=base.prefix,
            token_prefix=base.token_prefix,
        ),
        revoker=revoker,
        actions=Cleanup.counter(context.registry),
    )
    if flags.cleanup:
        base.duties.terms.append(cleanup)
    return cleanup
