"""`/api/v1/endpoints`: list, add, check and remove monitored endpoints."""

from __future__ import annotations

from functools import partial
from operator import attrgetter
from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.domain.endpoints.automatic import STANDARD_PORTS
from acme_manager.domain.endpoints.endpoint import EndpointParams
from acme_manager.domain.endpoints.state import ServedCertificate
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.health.health import HealthLevel
from acme_manager.domain.times import format_unix_seconds
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.endpoint_import import EndpointImportResponse, ImportEndpointsParams, import_endpoints
from acme_manager.server.actions.endpoints import (
    MonitorCertificateParams,
    check_endpoint,
    find_certificate,
    find_endpoint,
    find_visible_certificate_id,
    monitor_certificate,
    remove_endpoint,
    save_endpoint,
    search_endpoints,
)
from acme_manager.server.actions.lan_names import ConfirmLanNamesParams, confirm_lan_names
from acme_manager.server.actions.schemas import (
    CertificateReference,
    DisplayStatusResponse,
    HealthResponse,
    build_certificate_reference,
    build_display_status,
    build_health_response,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, API_KEY_SCHEME, WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import SearchParameter, describe_choices, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.features.endpoints.lan_names import LanName

routes = Blueprint("endpoints", __name__, url_prefix="/api/v1/endpoints")

_ORIGINS = ("manual", "automatic", "all")
_SAVE_PROBLEMS = (*WRITE_PROBLEMS, 403, 404, 409, 429)


class EndpointCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that an address serves. `names` is shortened for display."""

    names: str
    issuer: str
    serial: str
    sha256: str
    not_after: str
    managed_certificate: CertificateReference | None


class EndpointAddressResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The last result of one IP address. `address` is empty if the address is outside the allowed networks."""

    address: str
    certificate: EndpointCertificateResponse | None
    error: str
    skipped: bool


class EndpointResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a monitored endpoint, and the result of its last check. Times are in RFC 3339.

    `error` says why the last check has failed, and `failures` counts the failed checks in a row. `omitted_addresses` is
    the number of addresses beyond the limit of 16. `skipped_parts` describes everything that the last check has left
    out. `check_due` is true until a new or changed endpoint has been checked, and whenever the next check is due.

    The server has added an `automatic` endpoint for a name that an agent has verified. Until its first valid handshake,
    such an endpoint is `checked_only_on_host`, and affects no alert or health.
    """

    id: str
    title: str
    owner: str
    address: str
    starttls: str
    server_name: str
    agent: str
    certificate: str
    allow_untrusted: bool
    confirmed_addresses: list[str]
    health: HealthResponse
    display_status: DisplayStatusResponse
    expires_at: str | None
    checked_at: str | None
    next_check_at: str | None
    error: str
    failures: int
    addresses: list[EndpointAddressResponse]
    omitted_addresses: int
    skipped_parts: list[str]
    check_due: bool
    automatic: bool
    checked_only_on_host: bool


class MonitoredCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The endpoints for the names of a certificate. `skipped_names` are wildcards and SPIFFE IDs."""

    endpoints: list[EndpointResponse]
    skipped_names: list[str]


class LanNamesResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's names that resolve to the LAN, and the `ports` that a confirmation covers.

    `enabled` is false, and `names` is empty, if automatic endpoints or LAN confirmations are turned off.
    """

    enabled: bool
    names: list[LanName]
    ports: tuple[int, ...]


class LanNamesQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/endpoints/lan-names`."""

    certificate: Annotated[str, Meta(description="The ID of a managed certificate")] = ""


class EndpointsQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/endpoints`."""

    q: SearchParameter = ""
    owner: Annotated[str, Meta(description="Only the endpoints of this owner")] = ""
    certificate: Annotated[str, Meta(description="Only the endpoints of the managed certificate with this ID")] = ""
    health: Annotated[str, describe_choices("Only endpoints with this health", HealthLevel)] = ""
    # The CLI exports and prunes every endpoint that the default lists.
    origin: Annotated[str, describe_choices("Which endpoints to list; by default, manual", _ORIGINS)] = ""


@routes.get("")
@describe_route({200: list[EndpointResponse]}, query=EndpointsQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def list_endpoints() -> Response:
    """List the monitored endpoints, by owner and title."""
    viewer = await require_viewer()
    query = parse_query(EndpointsQuery)

    async def list_matches() -> list[EndpointStatus]:
        statuses = await search_endpoints(viewer, query.q, query.owner, query.certificate)
        if query.origin != "all":
            statuses = [status for status in statuses if status.endpoint.is_automatic == (query.origin == "automatic")]
        return [status for status in statuses if query.health in {"", status.health.level}]

    # The order ignores the health, because a check between two pages must not hide an endpoint from an export.
    return await paginate_as_json(
        list_matches, attrgetter("endpoint.owner", "endpoint.title"), partial(_build_endpoint_response, viewer)
    )


@routes.post("")
@describe_route(
    {200: EndpointResponse, 201: EndpointResponse}, body=EndpointParams, security=ANY_CALLER, problems=_SAVE_PROBLEMS
)
@runs_on_leader("endpoint.change")
async def add_endpoint() -> Response:
    """Monitor an endpoint, or replace its settings.

    A token needs the scope `create`, or `update` to change the settings. The first check follows in the background.
    """
    viewer = await require_viewer()
    status, is_new = await save_endpoint(viewer, await read_json_body(EndpointParams, strict=True))
    return json_response(_build_endpoint_response(viewer, status), 201 if is_new else 200)


@routes.post("/import")
@describe_route({200: EndpointImportResponse}, body=ImportEndpointsParams, security=ANY_CALLER, problems=_SAVE_PROBLEMS)
@runs_on_leader("endpoint.change")
async def import_endpoint_list() -> Response:
    """Monitor the addresses in a list or a CSV table.

    The usual ports of mail servers and databases imply STARTTLS. Invalid and existing addresses are skipped, with the
    reason. A token needs the scope `create`.
    """
    viewer = await require_viewer()
    return json_response(await import_endpoints(viewer, await read_json_body(ImportEndpointsParams, strict=True)))


@routes.post("/from-certificate")
@describe_route(
    {200: MonitoredCertificateResponse},
    body=MonitorCertificateParams,
    security=ANY_CALLER,
    problems=_SAVE_PROBLEMS,
)
@runs_on_leader("endpoint.monitor_certificate")
async def add_certificate_endpoints() -> Response:
    """Monitor all names of a managed certificate.

    Each endpoint must serve the certificate's current version. If one endpoint is refused, none is added.
    """
    viewer = await require_viewer()
    statuses, skipped = await monitor_certificate(viewer, await read_json_body(MonitorCertificateParams, strict=True))
    endpoints = [_build_endpoint_response(viewer, status) for status in statuses]
    return json_response(MonitoredCertificateResponse(endpoints=endpoints, skipped_names=list(skipped)))


@routes.get("/lan-names")
@describe_route(
    {200: LanNamesResponse}, query=LanNamesQuery, security=API_KEY_SCHEME, problems=(400, 401, 403, 404, 503)
)
async def list_lan_names() -> Response:
    """List the names of a certificate that resolve to LAN addresses. The server connects to none of the addresses."""
    viewer = Viewer.from_api_key(require_api_key())
    viewer.require_admin_or_auditor()
    certificate = find_certificate(viewer, parse_query(LanNamesQuery).certificate)
    return _build_lan_names_response(await current_services().features.endpoints.lan_names.preview(certificate))


@routes.post("/lan-names")
@describe_route(
    {200: LanNamesResponse},
    body=ConfirmLanNamesParams,
    security=API_KEY_SCHEME,
    problems=(*WRITE_PROBLEMS, 403, 404, 409),
)
@runs_on_leader("endpoint.confirm")
async def confirm_lan_addresses() -> Response:
    """Let automatic endpoints check names of a certificate at LAN addresses.

    The server connects only to those of the standard ports on which an agent has verified the name.
    """
    viewer = Viewer.from_api_key(require_api_key())
    params = await read_json_body(ConfirmLanNamesParams, strict=True)
    return _build_lan_names_response(await confirm_lan_names(viewer, params))


@routes.get("/<id>")
@describe_route({200: EndpointResponse}, security=ANY_CALLER, problems=(401, 403, 404, 503))
async def get_endpoint(id: str) -> Response:
    """Show a monitored endpoint, with the certificate of each address."""
    viewer = await require_viewer()
    return json_response(_build_endpoint_response(viewer, find_endpoint(viewer, id)))


@routes.post("/<id>/check")
@describe_route({200: EndpointResponse, 202: EndpointResponse}, security=ANY_CALLER, problems=(401, 403, 404, 429, 503))
@runs_on_leader("endpoint.check")
async def check_endpoint_now(id: str) -> Response:
    """Check an endpoint now.

    The response is 200 even if the check finds a problem, and can take a minute. If an agent checks the endpoint, the
    response is 202, and has the previous result. A token needs the scope `update`.
    """
    viewer = await require_viewer()
    status = await check_endpoint(viewer, id)
    return json_response(_build_endpoint_response(viewer, status), 202 if status.endpoint.agent else 200)


@routes.delete("/<id>")
@describe_route(
    {204: Nothing}, security=ANY_CALLER, problems=(401, 403, 404, 503), preview="GET /api/v1/endpoints/{id}"
)
@runs_on_leader("endpoint.remove")
async def delete_endpoint(id: str) -> Response:
    """Stop monitoring an endpoint. A token needs the scope `delete`."""
    await remove_endpoint(await require_viewer(), id)
    return Response(b"", 204)


def _build_lan_names_response(names: list[LanName]) -> Response:
    is_enabled = current_services().features.endpoints.lan_names.is_enabled
    return json_response(LanNamesResponse(enabled=is_enabled, names=names, ports=STANDARD_PORTS))


def _build_endpoint_response(viewer: Viewer, status: EndpointStatus) -> EndpointResponse:
    endpoint = status.endpoint
    state = status.state
    return EndpointResponse(
        id=endpoint.id,
        title=endpoint.title,
        owner=endpoint.owner,
        address=endpoint.address,
        starttls=endpoint.starttls,
        server_name=endpoint.server_name,
        agent=endpoint.agent,
        certificate=endpoint.certificate,
        allow_untrusted=endpoint.allow_untrusted,
        confirmed_addresses=list(endpoint.confirmed_addresses),
        health=build_health_response(status.health, is_admin=viewer.admin),
        display_status=build_display_status(status.display_status),
        expires_at=_format_time(state.expires_at),
        checked_at=_format_time(state.checked_at),
        next_check_at=_format_time(state.due_at),
        error=state.error,
        failures=state.failures,
        addresses=[
            EndpointAddressResponse(
                address=result.address,
                certificate=_build_certificate_response(viewer, result.certificate) if result.certificate else None,
                error=result.error,
                skipped=result.skipped,
            )
            for result in state.addresses
        ],
        omitted_addresses=state.omitted_addresses,
        skipped_parts=state.skipped_parts,
        automatic=endpoint.is_automatic,
        checked_only_on_host=status.is_checked_only_on_host,
        check_due=state.is_due(int(current_services().clock.now().timestamp())),
    )


def _build_certificate_response(viewer: Viewer, served: ServedCertificate) -> EndpointCertificateResponse:
    managed_id = find_visible_certificate_id(viewer, served.managed)
    return EndpointCertificateResponse(
        names=served.names,
        issuer=served.issuer,
        serial=served.serial,
        sha256=served.sha256,
        not_after=format_unix_seconds(served.not_after),
        managed_certificate=build_certificate_reference(managed_id) if managed_id else None,
    )


def _format_time(unix_seconds: int | None) -> str | None:
    return format_unix_seconds(unix_seconds) if unix_seconds else None
