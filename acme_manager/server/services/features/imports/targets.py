"""Loads the certificate and the pending CSR that a request is about, and checks the caller's permissions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import CertificateExists, InvalidRequest, MissingScope
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    IMPORTED_ISSUER,
    REQUEST_FIELDS,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.domain.hosts.sharing import format_key_move_advice
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsr, PendingCsrStore
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.features.imports.orders import ManualOrders
from acme_manager.server.services.preflight.validation import (
    check_certificate_name,
    check_new_certificate_id,
    check_token_may_modify,
    preparse_large_san_and_csr,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job

T = TypeVar("T")


@attrs.frozen(kw_only=True)
class ImportTarget:
    """What storage has under a certificate's ID, with the version for check-and-set."""

    id: CertificateId
    current: StoredCertificate | None
    version: int
    pending: PendingCsr | None


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ImportTargets:
    """Applies the rules of ordinary requests to imports and CSRs. Runs on the leader."""

    deps: NodeDeps
    certificates: CertificateService
    store: CertificateStore
    authorization: CertificateAuthorizer
    orders: ManualOrders
    pending_csrs: PendingCsrStore

    async def run_as_job(self, caller: Token, id: CertificateId, work: Callable[[ImportTarget], Awaitable[T]]) -> T:
        """Run `work` while nothing else can change the certificate.

        Raises CertificateExists if the ID is hidden from the caller, and Conflict, InvalidRequest, MissingScope,
        NameNotAllowed and OperationInProgress.
        """
        self.orders.check_available()
        await self.certificates.wait_until_request_can_be_validated(id)
        id = self.certificates.resolve_id(id)
        check_certificate_name(id.name)
        check_new_certificate_id(id)

        async def load_and_run(_job: Job[T]) -> T:
            async with self.deps.jobs.record_locks.hold(id.key):
                return await work(await self._load(caller, id))

        job = CertificateJobSpec(id=id, signature=object(), run=load_and_run, quiet=True)
        return await self.certificates.validate_and_run(id, lambda: job)

    async def _load(self, caller: Token, id: CertificateId) -> ImportTarget:
        current, version = await self.store.read_version(id)
        pending = await self.pending_csrs.get(id)
        for existing in (current, pending):
            if existing is None:
                continue
            if not caller.read_access.covers(existing.certificate):
                raise CertificateExists(id.key, hidden=True)
            check_token_may_modify(caller, existing.certificate)
        scope = Scope.CREATE if current is None else Scope.UPDATE
        if not scope.is_granted_by(caller.scope):
            raise MissingScope(scope)
        if current is not None and current.certificate.key_token:
            raise InvalidRequest(
                f"an agent holds the key of {shorten_id(id.key)}, so no import can replace that certificate: choose a "
                f"different name. {format_key_move_advice(current.certificate)}",
                "name",
            )
        if current is not None and (
            not current.certificate.permits(CertificateAction.IMPORT) or is_server_certificate(current.certificate)
        ):
            raise InvalidRequest(
                f"{shorten_id(id.key)} belongs to an ACME client or to this server itself: choose a different name",
                "name",
            )
        return ImportTarget(id=id, current=current, version=version, pending=pending)

    async def validate_settings(
        self, caller: Token, target: ImportTarget, base: Certificate, **changes: Any
    ) -> Certificate:
        """Validate the settings of `base` with some changes, and return the certificate that they request."""
        if base.is_key_on_server and not self.deps.settings.common.server_managed_keys:
            raise InvalidRequest(
                "this server stores no private keys (common.server_managed_keys is false): let the host's agent "
                f"generate the key, with 'issuer: {IMPORTED_ISSUER}' in its configuration"
            )
        settings = {name: getattr(base, name) for name in REQUEST_FIELDS}
        settings |= {"name": target.id.name, "issuer": IMPORTED_ISSUER, "csr": base.csr, **changes}
        params = CertificateParams(**settings)
        await preparse_large_san_and_csr(params)
        if target.current is None:
            return self.certificates.validate_request_params(caller, params)
        requested = self.certificates.validate_changes(caller, params, replace(target.current.certificate, moved_to=""))
        return requested.with_renewal_issuer(IMPORTED_ISSUER)

    async def authorize_names(self, caller: Token, requested: Certificate, *, request_approval: bool) -> None:
        """Raise NameNotAllowed, NameOnHold or Conflict unless the caller may hold the certificate's names now."""
        self.certificates.reject_order_on_hold(caller, requested)
        self.authorization.check_deleted_certificate_limit(requested)
        async with sending_approval_requests():
            self.authorization.authorize_certificate(caller, requested, request_approval=request_approval)
