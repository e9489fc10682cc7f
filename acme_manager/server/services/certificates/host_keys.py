"""The actions for certificates whose key is on a host: order one, accept its host's CSRs, and move its key."""

from __future__ import annotations

from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    AccessDenied,
    AcmeManagerError,
    CertificateNotFound,
    Conflict,
    InvalidRequest,
    OrderInProgress,
)
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    encode_quoted_text,
)
from acme_manager.domain.certificates.keys import csrs_have_same_key, parse_csr, validate_csr_names
from acme_manager.domain.hosts.key_exchange import CLONE_ADVICE, HostCsrParams, resolve_key_type
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.orders.host_csrs import HostCsrExchange, read_csr_key_type
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec

# For a machine without the key, whether that is the clone or the original: the token never gives it a key again.
_REINSTALL_ADVICE = (
    "Run a new install command (`acme-manager host add`) on this host, which gives it its own token and certificates"
)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostKeyActions:
    """Runs on the leader. A host needs no scope other than `read`: it can change neither names nor settings."""

    deps: NodeDeps
    certificates: CertificateService
    authorization: CertificateAuthorizer
    exchange: HostCsrExchange
    token_users: TokenUsers

    async def begin_request(self, caller: Token, params: CertificateParams, key_token: str) -> CertificateId:
        """Start the first order of a certificate, for the CSR in `params`. Raises as `CertificateService.request`."""

        def build_work() -> CertificateJobSpec[StoredCertificate]:
            requested = self.certificates.validate_request_params(caller, params)
            requested = replace(requested, key_token=key_token, reuse_key=bool(params.reuse_key))
            self.authorization.authorize_certificate(caller, requested, request_approval=True)
            return self.certificates.build_order_work(caller, requested)

        return await self.certificates.validate_and_start(
            await self.certificates.prepare_request(caller, params), build_work
        )

    async def assign_token(self, certificate: Certificate, token_id: str) -> None:
        """Record the token of a host that has ordered a certificate before it had that token. Raises storage errors."""

        def assign(stored: StoredCertificate) -> StoredCertificate | None:
            if stored.certificate.key_token != certificate.key_token:
                return None
            updated_at = max(to_unix_milliseconds(self.deps.clock.now()), stored.certificate.updated_at + 1)
            return attrs.evolve(
                stored, certificate=replace(stored.certificate, key_token=token_id, updated_at=updated_at)
            )

        await self.certificates.modify_record(certificate.id, assign)

    def build_key_move(
        self, caller: Token, id: CertificateId, key_token: str, *, csr: str = "", confirmed_key: str = ""
    ) -> CertificateJobSpec[StoredCertificate]:
        """Return the order that gives a certificate a key on the host with `key_token`, or (empty) on the server.

        Without a `csr`, the order asks the host. `confirmed_key` is the hash of the key that may replace a pinned key.
        The caller of this method decides whether the host may get the certificate.
        """
        current = self.certificates.get_for_change(id, caller)
        if not (key_token or self.deps.settings.common.server_managed_keys):
            raise InvalidRequest("this server generates no keys: set `common.server_managed_keys: true` first")
        requested = self._build_request(current, key_token, csr)
        self.authorization.authorize_certificate(caller, requested)
        work = self._build_work(caller, current, requested, "the key gets another holder", confirmed_key)
        return attrs.evolve(work, supersedes=True)

    async def get_readable_certificate(self, token: Token, uid: str) -> Certificate:
        """Return the certificate with a UID, if the token may read it. Raises CertificateNotFound, Unavailable."""
        await self.certificates.wait_until_all_current()
        await self.deps.state.uid_index.ensure_built()
        return self._find_readable(token, uid)

    async def accept_csr(self, token: Token, current: Certificate, params: HostCsrParams) -> StoredCertificate | None:
        """Accept a host's CSR, and return the version that was ordered with it; None if nothing was ordered.

        Raises AccessDenied, CertificateNotFound, Conflict, InvalidRequest and the errors of an order.
        """
        parse_csr(params.csr)
        self.certificates.validate_csr_key(params.csr, current.key)
        if current.serial != params.serial:  # the host may have missed the response to its first attempt
            is_fulfilled = current.key_token == token.id and csrs_have_same_key(current.csr, params.csr)
            return await self.certificates.get(current.id, token.read_access) if is_fulfilled else None
        if not params.request_id:
            if params.subset_csrs:
                raise InvalidRequest("`subset_csrs` only answer a `csr_request`: omit the field", "subset_csrs")
            return await self.certificates.validate_and_run(current.id, partial(self._build_recovery, token, params))
        request = self.exchange.find_request(current, token.id)
        if request is None or request.id != params.request_id:
            return None
        if not request.keeps_key and (request.is_awaited or not params.has_current_key):
            try:
                self._reject_clone(token, current, params)
            except Conflict as error:
                self.exchange.record_refused_answer(current, str(error))
                raise
        job = await self.exchange.accept_answer(current, request, params, token)
        try:
            return None if job is None else await self.exchange.wait_for_version(job, current.ref.uid)
        except OrderInProgress:
            raise
        except AcmeManagerError:  # whoever has started the order gets the error, and the host has done its part
            return None

    def _find_readable(self, token: Token, uid: str) -> Certificate:
        if Scope.READ.is_granted_by(token.scope):
            for certificate in reversed(self.deps.state.uid_index.find_prepared(uid)):
                if token.read_access.covers(certificate):
                    return certificate
        raise CertificateNotFound(uid)

    def _build_recovery(self, token: Token, params: HostCsrParams) -> CertificateJobSpec[StoredCertificate]:
        """Return the order for a host that can't use the current version, after a restore of the host or the server."""
        current = self._find_readable(token, params.uid)
        if current.key_token != token.id:
            raise AccessDenied(
                f"another host holds the key of {current.key}, so this host needs a certificate of its own: run "
                "'sudo acme-manager-client sync' on this host"
            )
        self._reject_clone(token, current, params)
        self.certificates.reject_revoked_key(params.csr)
        requested = self._build_request(current, token.id, params.csr)
        return self._build_work(token, current, requested, f"{params.host} can't use the current version")

    def _reject_clone(self, token: Token, current: Certificate, params: HostCsrParams) -> None:
        """Raise Conflict if a new key on the sender's machine could take the certificate from another machine.

        A machine without the current key is refused even if the other machine is offline: it may be the clone.
        """
        is_cloned = self.exchange.has_other_machine(current, params.machine_id)
        if not params.has_current_key:
            is_cloned = is_cloned or self.token_users.may_be_cloned(token, params.host, params.machine_id)
        if is_cloned:
            advice = CLONE_ADVICE if params.has_current_key else _REINSTALL_ADVICE
            raise Conflict(
                f"{current.key} gets no new key from this host, because another machine may use the same certificate "
                f"or the token {token.id}. {advice}"
            )

    def _build_request(self, current: Certificate, key_token: str, csr: str) -> Certificate:
        requested = replace(self.certificates.validate_renewal(current), key_token=key_token)
        if not csr:
            return requested
        parsed_csr = parse_csr(csr)
        if set(parsed_csr.names) == set(current.issued_identifiers):  # any other CSR must have all wanted names
            requested = replace(requested, missing_names=current.missing_names)
        validate_csr_names(parsed_csr, requested.issued_identifiers)
        if read_csr_key_type(csr) != resolve_key_type(requested.key_type):
            raise InvalidRequest(f"the CSR needs a key of the type '{resolve_key_type(requested.key_type)}'", "csr")
        self.certificates.validate_csr_key(csr, current.key)
        self.exchange.reject_replaced_key(csr, current)
        return replace(requested, quoted_csr=encode_quoted_text(csr))

    def _build_work(
        self, caller: Token, current: Certificate, requested: Certificate, reason: str, confirmed_key: str = ""
    ) -> CertificateJobSpec[StoredCertificate]:
        revoke = self.deps.state.directives.get_requirements(current).revoke
        work = self.certificates.build_order_work(
            caller, requested, revoke=revoke, reason=reason, confirmed_key=confirmed_key
        )
        # An order that waits for a CSR may be for the same request, and must not be joined: it lacks this CSR.
        public_key = parse_csr(requested.csr).public_key_info if requested.csr else b""
        return attrs.evolve(work, signature=(work.signature, public_key))
