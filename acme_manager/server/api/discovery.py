"""`/api/v1/discovery`: list, import, assign, ignore and delete discovered certificates.

Scanners submit certificates through the routes in hosts/agents.py.
"""

from __future__ import annotations

import base64
import enum
from collections.abc import Iterator, Mapping
from functools import partial
from operator import attrgetter
from typing import Annotated

import attrs
import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.key_types import normalize_key_type
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.discovery.discovered import WEB_UI_REPORTER, DiscoveredCertificateStatus
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.text.go_json import stream_object_with_list
from acme_manager.domain.times import format_rfc3339, format_unix_seconds, parse_timestamp
from acme_manager.server.actions.access.permissions import Viewer, authenticate_api_caller, require_viewer
from acme_manager.server.actions.discovery import (
    DEFAULT_IGNORE_PERIOD,
    DiscoveryImportResponse,
    assign_discovered_certificate,
    delete_discovered_certificate,
    get_discovery_badge,
    ignore_discovered_certificate,
    import_discovered_certificates,
    make_discovery_csv,
    search_discovered_certificates,
)
from acme_manager.server.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateReference,
    SeverityLevel,
    build_optional_reference,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import (
    ANY_CALLER,
    API_KEY_SCHEME,
    WRITE_PROBLEMS,
    Csv,
    Nothing,
    describe_route,
)
from acme_manager.server.http_server.requests.auth import require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import (
    MAX_INTEGER_PARAMETER,
    SearchParameter,
    describe_choices,
    parse_query,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response, stream_encoded_json, stream_encoded_json_list
from acme_manager.server.http_server.responses.paging import NestedPageQuery, Pager
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry
from acme_manager.server.services.monitoring.reports.weaknesses import list_weakness_codes

routes = Blueprint("discovered_certificates", __name__, url_prefix="/api/v1/discovery")

_FORMATS = ("json", "csv")
_WEAKNESSES = ("short_rsa", "long_life")


class DiscoveredStatus(enum.StrEnum):
    """The relation of a discovered certificate to the managed certificates.

    `replaced`: this server manages a newer certificate for the same names. `outdated`: the certificate was renewed, but
    clients still get this older one.
    """

    UNMANAGED = "unmanaged"
    IGNORED = "ignored"
    MANAGED = "managed"
    REPLACED = "replaced"
    OUTDATED = "outdated"


_STATUSES_BY_VERDICT: Mapping[DiscoveredCertificateStatus, DiscoveredStatus] = {
    DiscoveredCertificateStatus.UNMANAGED: DiscoveredStatus.UNMANAGED,
    DiscoveredCertificateStatus.IGNORED: DiscoveredStatus.IGNORED,
    DiscoveredCertificateStatus.MANAGED: DiscoveredStatus.MANAGED,
    DiscoveredCertificateStatus.OUTDATED: DiscoveredStatus.OUTDATED,
}


class DiscoveredLocation(msgspec.Struct, frozen=True, kw_only=True):
    """Where a certificate was found: at an `endpoint` or in a `file`. The `source` belongs to `owner`."""

    endpoint: str
    file: str
    program: str
    source: str
    owner: str
    first_seen_at: str
    last_seen_at: str


class IgnoreRuleResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Why, by whom and until when a discovered certificate is ignored."""

    reason: str
    by: str
    until: str


class DiscoveredCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A discovered certificate. `issuer` is the name of the CA in the certificate. Times are in RFC 3339.

    `location_count` is the number of all locations, even if `nested_limit` has shortened the list.
    `owner` is the assigned owner, or else an owner whose source has found the certificate; it can be empty.
    `revoked` is true if this server has recorded a revocation. The server does not ask the CAs of other certificates.
    """

    id: str
    names: list[str]
    owner: str
    status: DiscoveredStatus
    severity: SeverityLevel
    issuer: str
    serial: str
    key_type: str
    weaknesses: list[str]
    not_before: str
    not_after: str
    revoked: bool
    managed_certificate: CertificateReference | None
    ignored: IgnoreRuleResponse | None
    location_count: int
    locations: list[DiscoveredLocation]


class DiscoveryQuery(NestedPageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/discovery`."""

    q: SearchParameter = ""
    status: Annotated[str, describe_choices("Only certificates with this status", DiscoveredStatus)] = ""
    weakness: Annotated[str, describe_choices("Only certificates with this weakness", _WEAKNESSES)] = ""
    key_type: Annotated[str, Meta(description="Only this key type, such as `ec256` or `rsa2048`")] = ""
    owner: Annotated[str, Meta(description="Only certificates with this owner")] = ""
    expires_within: (
        Annotated[
            int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Only certificates that expire within this many days")
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    format: Annotated[str, describe_choices("The format of the response; JSON by default", _FORMATS)] = ""


@attrs.frozen(kw_only=True)
class IgnoreCertificateParams:
    """The body of POST `/api/v1/discovery/{id}/ignore`.

    `reason` is required. `until` is a date or an RFC 3339 time; the default is one year from now.
    """

    reason: str = ""
    until: str = ""


@attrs.frozen(kw_only=True)
class AssignCertificateParams:
    """The body of PUT `/api/v1/discovery/{id}/owner`. An empty `owner` removes the assignment."""

    owner: str = ""


@attrs.frozen(kw_only=True)
class ImportCertificatesParams:
    """The body of POST `/api/v1/discovery/import`: the content of one file.

    Send a text file (PEM, or the XML output of nmap) in `text`, or a binary file (DER, PKCS#7) in `base64`.
    """

    text: str = ""
    base64: str = ""


@routes.get("")
@describe_route(
    {200: (list[DiscoveredCertificateResponse], Csv)},
    query=DiscoveryQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 503),
)
async def list_discovered_certificates() -> Response:
    """List discovered certificates.

    The most urgent certificates come first. A token sees the certificates that have its owner's names, or that its
    owner's agents and scanners have found.
    """
    viewer = await require_viewer()
    query = parse_query(DiscoveryQuery)
    key_type = normalize_key_type(query.key_type)
    days = None if query.expires_within is msgspec.UNSET else query.expires_within

    async def list_matches() -> list[DiscoveryEntry]:
        return [
            entry
            async for entry in CooperativeIterator(
                await search_discovered_certificates(
                    viewer, query.q, query.weakness, owner=query.owner, expires_within_days=days
                )
            )
            if query.status in {"", _get_status(entry)}
            and key_type in {"", encryption_to_key_type(entry.about.encryption)}
        ]

    pager = Pager()
    page = await pager.select(list_matches, attrgetter("sort_key"))
    if query.format == "csv":
        return await make_discovery_csv(viewer, page.rows)
    reclassify = partial(current_services().features.discovery.reclassify_for_viewer, access=viewer.read_access)
    entries = (_encode_entry(reclassify(entry), query.nested_limit or None) for entry in page.rows)
    return pager.add_headers(page, stream_encoded_json_list(entries))


@routes.get("/<id>")
@describe_route({200: DiscoveredCertificateResponse}, security=ANY_CALLER, problems=(401, 403, 404, 503))
async def get_discovered_certificate(id: str) -> Response:
    """Show a discovered certificate, and where it was found."""
    return await _build_certificate_response(await require_viewer(), id)


@routes.post("/<id>/ignore")
@describe_route(
    {200: DiscoveredCertificateResponse},
    body=IgnoreCertificateParams,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404),
)
@runs_on_leader("finding.leave")
async def ignore_certificate(id: str) -> Response:
    """Ignore a discovered certificate.

    The certificate and its renewals cause no alerts until the given date. A token needs the scope `update`, and all
    names in the certificate must belong to its owner.
    """
    viewer = await require_viewer()
    params = await read_json_body(IgnoreCertificateParams, strict=True)
    validate_field_sizes(params)
    now = current_services().clock.now()
    until = params.until or format_rfc3339(now + DEFAULT_IGNORE_PERIOD)
    if not params.reason.strip():
        raise InvalidRequest("missing 'reason': say why the certificate needs no attention", "reason")
    if parse_timestamp(until) is None:
        raise InvalidRequest(f"'until' must be a date such as 2030-01-31, not '{until[:40]}'", "until")
    await ignore_discovered_certificate(viewer, id, params.reason.strip(), until)
    return await _build_certificate_response(viewer, id)


@routes.put("/<id>/owner")
@describe_route(
    {200: DiscoveredCertificateResponse},
    body=AssignCertificateParams,
    security=API_KEY_SCHEME,
    problems=(*WRITE_PROBLEMS, 403, 404, 409),
)
@runs_on_leader("finding.assign")
async def assign_discovered_owner(id: str) -> Response:
    """Assign a discovered certificate to an owner, who then sees the certificate and gets its alerts."""
    viewer = Viewer.from_api_key(require_api_key())
    params = await read_json_body(AssignCertificateParams, strict=True)
    validate_field_sizes(params)
    await assign_discovered_certificate(viewer, id, params.owner)
    return await _build_certificate_response(viewer, id)


@routes.delete("/<id>")
@describe_route(
    {204: Nothing}, security=ANY_CALLER, problems=(401, 403, 404, 503), preview="GET /api/v1/discovery/{id}"
)
@runs_on_leader("finding.delete")
async def delete_discovered(id: str) -> Response:
    """Delete a discovered certificate from the list, until a source reports the certificate again.

    A token needs the scope `delete`, and removes only the locations that its owner's sources have reported.
    """
    await delete_discovered_certificate(await require_viewer(), id)
    return Response(b"", 204)


@routes.post("/import")
@describe_route(
    {200: DiscoveryImportResponse},
    body=ImportCertificatesParams,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 409),
)
@runs_on_leader("finding.add")
async def import_certificates() -> Response:
    """Import the certificates in a file as discovered certificates.

    CA certificates and expired certificates are skipped. Any scope except `view` is sufficient, including `report`.
    """
    viewer = authenticate_api_caller()
    content = _decode_file_content(await read_json_body(ImportCertificatesParams, strict=True))
    reporter = viewer.token.id if viewer.token else WEB_UI_REPORTER
    return json_response(await import_discovered_certificates(viewer, content, reporter=reporter))


def _decode_file_content(params: ImportCertificatesParams) -> bytes:
    if bool(params.text) == bool(params.base64):
        raise InvalidRequest("send the file's content in either 'text' or 'base64'", "text")
    if params.text:
        return params.text.encode(errors="replace")
    try:
        return base64.b64decode("".join(params.base64.split()), validate=True)
    except ValueError:
        raise InvalidRequest("'base64' is not valid base64: encode the file with 'base64 FILE'", "base64") from None


async def _build_certificate_response(viewer: Viewer, certificate_id: str) -> Response:
    entry = await current_services().features.discovery.get_discovered_certificate(viewer.read_access, certificate_id)
    return stream_encoded_json(_encode_entry(entry))


def _get_status(entry: DiscoveryEntry) -> DiscoveredStatus:
    return DiscoveredStatus.REPLACED if entry.replaced else _STATUSES_BY_VERDICT[entry.verdict]


def _encode_entry(entry: DiscoveryEntry, max_locations: int | None = None) -> Iterator[bytes]:
    """Encode an entry while it is sent, because a certificate can have tens of thousands of locations."""
    details = entry.about
    ignored = None
    if entry.ignore_rule is not None and entry.verdict is DiscoveredCertificateStatus.IGNORED:
        until = format_unix_seconds(entry.ignore_rule.until)
        ignored = IgnoreRuleResponse(reason=entry.ignore_rule.reason, by=entry.ignore_rule.by, until=until)
    locations = (
        DiscoveredLocation(
            endpoint=observation.place,
            file=observation.file,
            program=observation.program,
            source=observation.by,
            owner=observation.owner,
            first_seen_at=format_unix_seconds(observation.since),
            last_seen_at=format_unix_seconds(observation.seen_at),
        )
        for observation in entry.observations[:max_locations]
    )
    severity, _label = get_discovery_badge(entry)
    response = DiscoveredCertificateResponse(
        id=details.certificate,
        names=list(entry.names),
        owner=entry.owner,
        status=_get_status(entry),
        severity=SEVERITY_LEVELS[severity],
        issuer=details.issuer,
        serial=details.serial,
        key_type=encryption_to_key_type(details.encryption) or details.encryption.lower(),
        weaknesses=list_weakness_codes(entry),
        not_before=format_unix_seconds(details.not_before),
        not_after=format_unix_seconds(details.not_after),
        revoked=entry.revoked,
        managed_certificate=build_optional_reference(entry.managed_key),
        ignored=ignored,
        location_count=len(entry.observations),
        locations=[],
    )
    return stream_object_with_list(response, locations)
