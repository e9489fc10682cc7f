"""`/api/v1/certificate/renew/check`: the dry run of a renewal.

The dry run has its own route instead of a field, which an older server could ignore and then renew the certificate.
"""

from __future__ import annotations

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import AccessDenied
from acme_manager.domain.access.token import Scope
from acme_manager.domain.request_bodies import RenewParams
from acme_manager.server.actions.access.permissions import authenticate_api_caller
from acme_manager.server.api.certificates.ownership import OwnerQuery, authorize_and_set_request_owner
from acme_manager.server.api.certificates.schemas import PreflightCheckResponse, PreflightReportResponse
from acme_manager.server.http_server.forwarding.forward import serve_on_leader_or_locally
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.auth import require_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.services.impact.model import Impact

routes = Blueprint("renewal_check", __name__, url_prefix="/api/v1/certificate")

_LEADER_TIMEOUT_SECONDS = 15.0  # longer than the preflight checks take


@attrs.frozen(kw_only=True)
class RenewalCheckParams(RenewParams):
    """The certificate to check: either `name`, or `issuer` and `domain`.

    - `preflight`: set this to false to skip the checks of the CA, DNS, the challenge and rate limits.
    """

    preflight: bool = True


class RenewalCheckResponse(PreflightReportResponse, frozen=True, kw_only=True):
    """The results of a renewal's dry run. `ok` is false if any check failed.

    - `needs_confirmation`: the new version would be worse than the current version, and a person can accept that.
    - `lost_names`: the names in use for which the new version would not be valid.
    - `impact`: what a renewal with `allow_in_use` accepts; null if there is nothing to accept.
    """

    needs_confirmation: bool
    lost_names: list[str]
    impact: Impact | None


class AgentRenewalCheckResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The checks that have failed in a renewal's dry run. Inconclusive checks are no `failures`."""

    failures: list[PreflightCheckResponse]


@routes.post("/renew/check")
@describe_route(
    {200: RenewalCheckResponse},
    body=RenewalCheckParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 408, 413, 500, 503),
    is_dry_run=True,
)
async def check_renewal() -> Response:
    """Test a renewal without ordering a certificate (dry run).

    Runs the checks of POST `/api/v1/certificate/check` that apply to a renewal, and compares the planned version with
    the current version. The status is 200 even if checks fail: see `ok` in the response. Requires the scope `update`.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(RenewalCheckParams, strict=True)
    owner = authorize_and_set_request_owner(viewer, Scope.UPDATE)
    caller = None if viewer.admin else viewer.get_acting_token(owner)

    async def run_checks() -> Response:
        services = current_services()
        current = services.certificates.actions.get_for_change(params.to_certificate_id(owner), caller)
        preview = await services.renewal_previewer.preview(caller, current, preflight=params.preflight)
        return json_response(
            RenewalCheckResponse(
                ok=all(finding.ok is not False for finding in preview.findings),
                findings=[
                    build_struct_from_attributes(PreflightCheckResponse, finding) for finding in preview.findings
                ],
                needs_confirmation=preview.needs_confirmation,
                lost_names=list(preview.lost_names),
                impact=preview.impact,
            )
        )

    return await serve_on_leader_or_locally(run_checks, timeout_seconds=_LEADER_TIMEOUT_SECONDS)


@routes.post("/renew/check/agent")
@describe_route(
    {200: AgentRenewalCheckResponse},
    body=RenewParams,
    problems=(400, 401, 403, 404, 408, 413, 429, 500, 503),
    is_dry_run=True,
)
async def check_renewal_for_agent() -> Response:
    """Test the renewal of a certificate that an agent installs (dry run).

    Used by `acme-manager-client setup`. Runs the checks of POST `/api/v1/certificate/renew/check`, except for rate
    limits. Only the failures of HTTP-01, TLS-ALPN-01, CAA and DNSSEC have their details. Requires an agent's token that
    can read the certificate.
    """
    token = require_token(Scope.READ)
    params = await read_json_body(RenewParams, strict=True)
    if not token.rules.is_agent:
        raise AccessDenied("this route needs an agent's token: use POST /api/v1/certificate/renew/check instead")

    async def run_checks() -> Response:
        services = current_services()
        current = services.certificates.actions.get_metadata(
            params.to_certificate_id(token.username), token.read_access
        )
        failures = await services.renewal_previewer.list_failures_for_agent(current)
        return json_response(
            AgentRenewalCheckResponse(
                failures=[build_struct_from_attributes(PreflightCheckResponse, failure) for failure in failures]
            )
        )

    return await serve_on_leader_or_locally(run_checks, timeout_seconds=_LEADER_TIMEOUT_SECONDS)
