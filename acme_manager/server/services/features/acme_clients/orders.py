"""Orders certificates for the clients of the ACME server, with their own CSRs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import attrs
from msgspec.structs import replace

from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateParams,
    StoredCertificate,
)
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.new_certificates import certificate_id_from_params
from acme_manager.server.services.limits.order_limits import OrderRateLimiter
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.preflight.validation import (
    check_certificate_params,
    check_csr_has_new_key,
    preparse_large_san_and_csr,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job

_DUPLICATE_ORDER_WINDOW_MS = 3_600_000  # a client that repeats its order within this time gets the same certificate


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AcmeClientOrders:
    """Orders certificates with the keys of ACME clients."""

    deps: NodeDeps
    certificates: CertificateService
    limits: OrderRateLimiter
    authorization: CertificateAuthorizer
    store: CertificateStore
    open_orders: OpenOrders

    async def issue_for_client(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        account: str,
        order: str,
        client: str = "",
        replaces: str = "",
        not_after: int = 0,
    ) -> StoredCertificate:
        """Issue a new certificate, or the next version, for the order of an ACME client, with the client's CSR.

        `replaces` is the serial number of the certificate that the client says it replaces. `not_after` is the
        requested expiry, in Unix milliseconds.

        Repeated calls for one order yield one certificate from the CA. If an earlier order for the same names is in
        progress, the call joins it, and the CA gets the latest CSR: the result may have the key of another call.

        Raises the errors of CertificateService.request, except CertificateExists.
        """
        await preparse_large_san_and_csr(params)
        acme_fields: dict[str, Any] = {"acme_account": account, "acme_order": order, "acme_client": client}
        acme_fields["acme_replaces"] = replaces
        acme_fields["acme_not_after"] = not_after
        return await self.certificates.validate_and_run(
            certificate_id_from_params(caller, params),
            partial(self._build_client_order_work, caller, params, acme_fields),
        )

    def check_rate_limits(self, caller: Token, requested: Certificate, *, fetched: bool) -> None:
        """Raise RateLimited if `common.rate_limit_*` would forbid the client's order now.

        An order in progress has already been counted. No new order is needed either if the last certificate was not
        `fetched`: the client missed the response and is retrying.
        """
        if (
            fetched
            and not self.deps.jobs.is_running(requested.id.key)
            and self.open_orders.get_record(requested.id) is None
        ):
            self.limits.check(caller, requested)

    def list_in_progress(self) -> list[Certificate]:
        """As the leader, return the certificates of ACME clients that have an open order at a CA."""
        return [record.certificate for record in self.open_orders.records.values() if record.certificate.acme_order]

    def _build_client_order_work(
        self, caller: Token, params: CertificateParams, acme_fields: Mapping[str, Any]
    ) -> CertificateJobSpec[StoredCertificate]:
        state = self.deps.state
        state.require_loaded()
        current = state.certificates.get(certificate_id_from_params(caller, params).key)
        requested = check_certificate_params(caller, params, self.deps.settings.common, self.deps.issuers, current)
        requested = replace(requested, **acme_fields)
        self.authorization.authorize_certificate(caller, requested, request_approval=True)
        revoke_reason = None
        if current is not None:
            requirements = state.directives.get_requirements(current)
            revoke_reason = requirements.revoke
            successor = replace(
                changes.copy_editable_metadata(current, requested), renewal_count=current.renewal_count + 1
            )
            requested = changes.apply_issuer_move(successor, current, requirements)
            check_csr_has_new_key(requirements, requested, current)
        order_work = self.certificates.build_order_work(
            caller, requested, revoke=revoke_reason, reason="ordered by an ACME client"
        )

        async def issue_unless_duplicate(job: Job[StoredCertificate]) -> StoredCertificate:
            latest = state.certificates.get(requested.id.key)
            if latest is not None and self._already_fulfills_order(latest, requested):
                return await self.store.read(latest.id)
            try:
                return await order_work.run(job)
            finally:
                self.open_orders.latest_client_requests.pop(requested.id.key, None)

        self.open_orders.latest_client_requests[requested.id.key] = requested
        return attrs.evolve(order_work, run=issue_unless_duplicate, supersedes=True)

    def _already_fulfills_order(self, current: Certificate, requested: Certificate) -> bool:
        """Return True if the current certificate fulfills the order, which was repeated or whose leader has died.

        A client that missed the response orders again with the same key. A client that names the certificate as
        replaced has received it. A client that orders late in the lifetime needs a new one: some certificates are valid
        for less than an hour.
        """
        if current.acme_order == requested.acme_order:
            return True
        if requested.acme_replaces and requested.acme_replaces == current.serial:
            return False
        now = self.deps.clock.now()
        validity = get_validity_period(current)
        is_recent = abs(to_unix_milliseconds(now) - current.issued_at) < _DUPLICATE_ORDER_WINDOW_MS
        is_fresh = is_recent and validity is not None and now < validity.ari_deadline
        is_repeated = is_fresh and changes.is_same_client_request(current, requested)
        return is_repeated and self.deps.state.directives.get_requirements(current) == NO_REQUIREMENTS
