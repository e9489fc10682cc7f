"""Validates and starts the request for a new certificate."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    CertificateExists,
    InvalidRequest,
)
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token
from acme_manager.domain.certificates.certificate import (
    INTERNAL_TOKEN_HASH,
    RESERVED_OWNER_MESSAGE,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.limits.sizes import MAX_LABELS_PER_CERTIFICATE
from acme_manager.server.services.certificates.order_jobs import OrderJobs
from acme_manager.server.services.preflight.validation import (
    check_certificate_params,
    preparse_large_san_and_csr,
    reject_move_outside_update,
)
from acme_manager.server.services.runtime.jobs import CertificateJobSpec

SERVER_CALLER = Token(id=SERVER_OWNER, token_hash=INTERNAL_TOKEN_HASH, username=SERVER_OWNER, scope=COMBINABLE_SCOPES)
"""The caller for certificates of this server itself: it makes their keys whatever `common.server_managed_keys` says."""


class CertificateRequests(OrderJobs):
    """Requests certificates for callers."""

    async def wait_until_request_can_be_validated(self, id: CertificateId) -> None:
        """Like `wait_until_current`, but also wait for all other certificates if a rule for new names depends on them.

        These rules are the quota, the names that owners hold or serve, and the check for similar certificate names.
        """
        await self.wait_until_current(id)
        if not self._take_over.is_loading:
            return
        is_team = self._state.teams.get(id.owner) is not None or self._deps.settings.config.ui.oidc is not None
        has_new_name = bool(id.name) and not self._store.exists(id)
        has_protected_names = self._state.team_index.has_protected_names
        if is_team or has_protected_names or has_new_name:
            await self.wait_until_all_current()

    async def prepare_request(self, caller: Token, params: CertificateParams) -> CertificateId:
        """Do the slow steps that precede the validation of a request or an update. Return the certificate's ID."""
        await preparse_large_san_and_csr(params)
        id = certificate_id_from_params(caller, params)
        await self.wait_until_request_can_be_validated(id)
        return id

    async def request(self, caller: Token, params: CertificateParams) -> StoredCertificate:
        """Issue a new certificate. A second request for the same certificate gets the result of the first.

        Raises InvalidRequest, NameNotAllowed, CertificateExists, OperationInProgress, RateLimited and the errors of
        IssuanceService.issue.
        """
        id = await self.prepare_request(caller, params)
        return await self.validate_and_run(id, partial(self._build_request_work, caller, params))

    async def begin_request(self, caller: Token, params: CertificateParams) -> CertificateId:
        """Start issuing a new certificate, and return its identity. Raises the immediate errors of `request`."""
        id = await self.prepare_request(caller, params)
        return await self.validate_and_start(id, partial(self._build_request_work, caller, params))

    def _build_request_work(self, caller: Token, params: CertificateParams) -> CertificateJobSpec[StoredCertificate]:
        requested = self.validate_request_params(caller, params)
        self._authorization.authorize_certificate(caller, requested, request_approval=True)
        return self.build_order_work(caller, requested)

    def _reject_existing_certificate(self, caller: Token, certificate_id: CertificateId) -> None:
        existing = self._state.certificates.get(certificate_id.key)
        if existing is not None:
            raise CertificateExists(certificate_id.key, hidden=not caller.read_access.covers(existing))

    def validate_request_params(self, caller: Token, params: CertificateParams) -> Certificate:
        """Validate the request for a new certificate, and return the certificate. Team limits are not checked."""
        self._state.require_loaded()
        reject_move_outside_update(params)
        if params.labels.count(",") >= MAX_LABELS_PER_CERTIFICATE:
            # A client that resends the labels from an earlier release needs the conflict, to continue with an update.
            self._reject_existing_certificate(caller, certificate_id_from_params(caller, params))
        if not (params.key_type or params.csr):  # stored with the certificate, so that a later default changes nothing
            params = attrs.evolve(params, key_type=self._deps.settings.get_default_key_type(params.issuer))
        requested = check_certificate_params(caller, params, self._get_settings_for_caller(caller), self._deps.issuers)
        self._reject_existing_certificate(caller, requested.id)
        if is_server_certificate(requested) and caller is not SERVER_CALLER:
            raise InvalidRequest(f"invalid 'name' parameter: '{requested.name}' {RESERVED_OWNER_MESSAGE}", "name")
        self.validate_csr_key(requested.csr, requested.key)
        self.reject_confusable_name(caller, requested)
        return requested

    def check_limits(self, caller: Token, requested: Certificate) -> None:
        """Raise NameNotAllowed if the limits of the caller or the team refuse a certificate, even after an approval."""
        self._authorization.check_limits(caller, requested)
        self._authorization.check_deleted_certificate_limit(requested)

    def _get_settings_for_caller(self, caller: Token) -> CommonConfig:
        common = self._deps.settings.common
        return attrs.evolve(common, server_managed_keys=True) if caller is SERVER_CALLER else common

    def reject_confusable_name(self, caller: Token, requested: Certificate, *, ignored_key: str = "") -> None:
        """Raise InvalidRequest if the name could be confused with that of another certificate of the same owner."""
        for similar_name in self._state.namesakes.list_confusable_names(requested.id.key):
            similar_key = f"{requested.owner}/{similar_name}"
            if similar_key == ignored_key:
                continue
            similar = self._state.certificates.get(similar_key)
            is_visible = similar is not None and caller.read_access.covers(similar)
            problem = f"invalid 'name' parameter: '{requested.name}' is too similar to"
            if not is_visible:
                raise InvalidRequest(f"{problem} the name of another certificate: choose a different name", "name")
            raise InvalidRequest(
                f"{problem} the existing certificate '{similar_name}': update that certificate, or choose a "
                "different name",
                "name",
            )


def certificate_id_from_params(caller: Token, params: CertificateParams) -> CertificateId:
    """Return the ID of the caller's certificate that a request refers to."""
    return CertificateId(caller.username, params.issuer, params.domain, params.name)
