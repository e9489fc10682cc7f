"""`/api/v1/certificate/check`, `/update/check` and `/prepare`: the dry runs of requests and updates."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import (
    CertificateId,
    CertificateParams,
)
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.request_bodies import (
    PreflightResult,
)
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.actions.certificates.duplicates import check_edit_for_duplicates, list_duplicate_warnings
from acme_manager.server.actions.certificates.lifetime_offer import build_lifetime_offer
from acme_manager.server.actions.certificates.rename import authorize_new_id
from acme_manager.server.actions.certificates.request_defaults import (
    complete_request,
    complete_update,
    find_host_advice,
    find_order_faults,
)
from acme_manager.server.actions.certificates.update_checks import check_update, find_update_faults
from acme_manager.server.api.certificates.ownership import (
    OwnerQuery,
)
from acme_manager.server.api.certificates.request_params import (
    UpdateCheckParams,
    authorize_and_read_new_request,
    authorize_and_read_params,
)
from acme_manager.server.api.certificates.schemas import (
    PreflightCheckResponse,
    PreflightReportResponse,
    PreparedRequestResponse,
)
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
)
from acme_manager.server.http_server.responses.json import (
    build_struct_from_attributes,
    json_response,
)
from acme_manager.server.services.certificates.new_certificates import certificate_id_from_params
from acme_manager.server.services.preflight.validation import reject_move_outside_update

routes = Blueprint("check", __name__, url_prefix="/api/v1/certificate")


@routes.post("/check")
@describe_route(
    {200: PreflightReportResponse},
    body=CertificateParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 408, 413, 500),
    is_dry_run=True,
)
async def check_certificate() -> Response:
    """Check a certificate request without ordering a certificate (dry run).

    The status is 200 even if checks fail: see `ok` in the response. The node that receives the request runs the checks,
    and changes nothing. Requires the scope `create`. The checks cover:

    - the request: the names (including likely typos), the CSR, and the token's permissions;
    - the CA: availability, profiles, and remaining rate limits;
    - the challenge: the DNS zone of each record and its provider, unresponsive name servers, CAA records, and DNSSEC
      errors;
    - the enrolled hosts: whether `acme-manager-client sync` on one of them is the way to the certificate.

    For `rfc2136`, the server sends a query signed with the TSIG key, which does not prove that the key may update the
    zone. The checks run in parallel, take at most 8 s each, and look up at most 100 names in DNS.
    """
    _, caller, params = await authorize_and_read_new_request()
    reject_move_outside_update(params)
    findings = await current_services().preflight.check_request(caller, params)
    for key in filter(None, current_request().ignored_fields.split(", ")):
        suggestion = format_did_you_mean(key, attrs.fields_dict(CertificateParams))
        findings.append(
            PreflightResult(check="request", ok=None, detail=f"unknown field '{key}' will be ignored{suggestion}")
        )
    return _build_check_report(findings)


def _build_check_report(
    findings: Sequence[PreflightResult], dns_challenge: str | msgspec.UnsetType = msgspec.UNSET
) -> Response:
    ok = all(finding.ok is not False for finding in findings)
    return json_response(
        PreflightReportResponse(ok=ok, findings=_convert_results(findings), dns_challenge=dns_challenge)
    )


@routes.post("/update/check")
@describe_route(
    {200: PreflightReportResponse},
    body=UpdateCheckParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 408, 413, 500, 503),
    is_dry_run=True,
)
async def check_certificate_update() -> Response:
    """Check an update without changing the certificate (dry run).

    Validates the update, and runs the checks of POST `/api/v1/certificate/check` if the update needs an order. The
    status is 200 even if these checks fail: see `ok` in the response. Requires the scope `update`.
    """
    viewer, caller, params = await authorize_and_read_params(UpdateCheckParams, Scope.UPDATE)
    actions = current_services().certificates.actions
    current = None
    if params.moved_from:
        current = actions.get_for_change(CertificateId.from_key(params.moved_from), caller)
        requested = actions.validate_changes(caller, params, current)
        if requested.key != current.key and current.renewer is not Renewer.PERSON:  # automation keeps the ID
            authorize_new_id(viewer, current, params)
            actions.check_new_id(caller, current, requested)
    update: CertificateParams = params
    notes: list[PreflightResult] = []
    if params.choose_challenge:
        edited = current or actions.get_for_change(certificate_id_from_params(caller, params), caller)
        update, notes = await complete_update(viewer, caller, params, edited)
    choice = update.dns_challenge if notes else msgspec.UNSET
    visible = current or find_visible_certificate(viewer, certificate_id_from_params(caller, params))
    duplicates = await check_edit_for_duplicates(viewer, params, visible) if visible else []
    if not params.blockers_only:
        return _build_check_report([*await check_update(caller, update, current), *duplicates, *notes], choice)
    faults = await find_update_faults(caller, update, current)
    return json_response(
        PreflightReportResponse(
            ok=not faults.blockers,
            findings=_convert_results(faults.blockers),
            risks=_convert_results([*faults.risks, *duplicates]),
            dns_challenge=choice,
        )
    )


def _convert_results(results: Sequence[PreflightResult]) -> list[PreflightCheckResponse]:
    return [build_struct_from_attributes(PreflightCheckResponse, result) for result in results]


@routes.post("/prepare")
@describe_route(
    {200: PreparedRequestResponse},
    body=CertificateParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 408, 413, 500, 503),
    is_dry_run=True,
)
async def prepare_certificate_request() -> Response:
    """Choose the issuer and the challenge of a request, as the web UI and the CLI do.

    Changes nothing: send the chosen values with the request. Requires the scope `create`.
    """
    viewer, caller, params = await authorize_and_read_params(CertificateParams, Scope.CREATE)
    reject_move_outside_update(params)
    params, notes = await complete_request(viewer, caller, params)
    faults = await find_order_faults(caller, params)
    host_advice = await find_host_advice(caller, params)
    return json_response(
        PreparedRequestResponse(
            issuer=params.issuer,
            dns_challenge=params.dns_challenge,
            notes=[note.detail for note in notes],
            lifetime=await build_lifetime_offer(viewer, caller, params),
            warnings=await list_duplicate_warnings(viewer, caller, params),
            blockers=_convert_results([*faults.blockers, *(advice for advice in host_advice if advice.ok is False)]),
            risks=_convert_results([*faults.risks, *(advice for advice in host_advice if advice.ok is None)]),
        )
    )
