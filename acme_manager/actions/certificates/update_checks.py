"""Runs the preflight checks of a new request for an edit that orders a certificate."""

from __future__ import annotations

from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.errors import AcmeManagerError
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.preflight.validation import preparse_large_san_and_csr


async def check_update(caller: Token, params: CertificateParams) -> list[PreflightResult]:
    """Return the results of all checks; none if the edit needs no order. Raises the edit's validation errors."""
    if not await _needs_order(caller, params):
        return []
    results = await current_services().preflight.check_request(caller, params)
    # The advice about an existing certificate applies only to a new request.
    return [result for result in results if not (result.check == "certificate" and result.ok)]


async def find_update_blockers(caller: Token, params: CertificateParams) -> list[PreflightResult]:
    """Return why the CA would refuse an edit's order. Raises the edit's validation errors."""
    if not await _needs_order(caller, params):
        return []
    actions = current_services().certificates.actions
    try:
        actions.authorization.authorize_certificate(caller, actions.validate_update_params(caller, params))
    except AcmeManagerError:
        return []  # the edit is refused, or waits for an approval
    return await current_services().preflight.find_blockers(caller, params)


async def _needs_order(caller: Token, params: CertificateParams) -> bool:
    await preparse_large_san_and_csr(params)
    return bool(current_services().certificates.actions.find_changes_requiring_reissue(caller, params))
