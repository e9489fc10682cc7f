"""The places where a certificate is deployed, and `/api/v1/certificate/forget-copy`."""

from __future__ import annotations

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.domain.access.token import Scope
from acme_manager.domain.deployments.deployment import Evidence, PlaceKind, Replacer
from acme_manager.domain.request_bodies import RenewParams
from acme_manager.server.actions.access.permissions import authenticate_api_caller
from acme_manager.server.actions.certificates.copies import mark_copy_unused
from acme_manager.server.actions.certificates.deployments import DeploymentRow
from acme_manager.server.actions.schemas import DisplayStatusResponse, build_display_status, format_optional_time
from acme_manager.server.api.certificates.ownership import OwnerQuery, authorize_and_set_request_owner
from acme_manager.server.api.certificates.request_params import set_request_certificate_names
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.bodies import read_json_body

routes = Blueprint("certificate_deployments", __name__, url_prefix="/api/v1/certificate")


class PlaceResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A place with a copy of a certificate. Times are in RFC 3339.

    - `serial`, `expires_at`: of the version in the place; empty and null if that version is unknown.
    - `observed`: true if the evidence is a handshake or an agent's report. Otherwise, the deployment is assumed.
    """

    place: str
    kind: PlaceKind
    display_status: DisplayStatusResponse
    serial: str
    expires_at: str | None
    replaced_by: Replacer
    evidence: Evidence
    observed: bool
    last_seen: str | None


@attrs.frozen(kw_only=True)
class ForgetCopyParams(RenewParams):
    """The body of POST `/api/v1/certificate/forget-copy`: a certificate by `name`, or by `issuer` and `domain`.

    `place` is as in the `places` of `/api/v1/certificates/details`.
    """

    place: str = ""


def build_place_response(row: DeploymentRow) -> PlaceResponse:
    """Return a row of the deployment list for the API."""
    deployment = row.deployment
    return PlaceResponse(
        place=deployment.place,
        kind=deployment.kind,
        display_status=build_display_status(row.status),
        serial=deployment.serial,
        expires_at=format_optional_time(deployment.expires_at),
        replaced_by=deployment.replacer,
        evidence=deployment.evidence,
        observed=deployment.evidence.is_observed,
        last_seen=format_optional_time(deployment.last_seen),
    )


@routes.post("/forget-copy")
@describe_route(
    {204: Nothing},
    body=ForgetCopyParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409),
    preview="GET /api/v1/certificates/details",
)
@runs_on_leader("certificate.forget_copy")
async def forget_copy() -> Response:
    """Mark a downloaded file of a certificate as no longer used.

    The file gets no more reminders, until the next download for its location. Requires the scope `update`. The
    token of an agent or an ACME client is refused.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(ForgetCopyParams, strict=True)
    set_request_certificate_names(params.issuer, params.domain, params.name, include_empty=False)
    owner = authorize_and_set_request_owner(viewer, Scope.UPDATE)
    await mark_copy_unused(viewer, params.to_certificate_id(owner), params.place)
    return Response(b"", 204)
