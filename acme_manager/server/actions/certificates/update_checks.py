"""Runs the preflight checks of a new request for an edit that orders a certificate."""

from __future__ import annotations

import attrs

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.preflight.check import DnsFaults
from acme_manager.server.services.preflight.validation import preparse_large_san_and_csr


async def check_update(
    caller: Token, params: CertificateParams, current: Certificate | None = None
) -> list[PreflightResult]:
    """Return the results of all checks; none if the edit needs no order. Raises the edit's validation errors.

    Pass `current` if the certificate may not have the name in `params` yet.
    """
    ordered = await _plan_order(caller, params, current)
    if ordered is None:
        return []
    results = await current_services().preflight.check_request(
        caller, attrs.evolve(params, move_to=ordered.moved_to), ordered
    )
    # The advice about an existing certificate applies only to a new request.
    return [result for result in results if not (result.check == "certificate" and result.ok)]


async def find_update_faults(caller: Token, params: CertificateParams, current: Certificate | None = None) -> DnsFaults:
    """Like `check_update`, but return only the DNS faults."""
    ordered = await _plan_order(caller, params, current)
    if ordered is None:
        return DnsFaults()
    try:
        current_services().certificates.authorization.authorize_certificate(caller, ordered)
    except AcmeManagerError:
        return DnsFaults()  # the edit is refused, or waits for an approval
    return await current_services().preflight.find_dns_faults(caller, attrs.evolve(params, move_to=ordered.moved_to))


async def _plan_order(caller: Token, params: CertificateParams, current: Certificate | None) -> Certificate | None:
    await preparse_large_san_and_csr(params)
    actions = current_services().certificates.actions
    if not actions.find_changes_requiring_reissue(caller, params, current):
        return None
    if current is None:
        return actions.validate_update_params(caller, params)
    return actions.validate_changes(caller, params, current)
