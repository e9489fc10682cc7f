"""`/api/v1/certificates`: search certificates by status, show their details, and download them as files."""

from __future__ import annotations

import math
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Annotated

import attrs
import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.portable.key_types import normalize_key_type
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import KeyedRow, Page, PageRequest
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.chain import ChainCertificate
from acme_manager.domain.certificates.labels import parse_label_filter
from acme_manager.domain.certificates.names import clean_pasted_name, normalize_name
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_traits import get_condition_label
from acme_manager.domain.health.health import Health, HealthLevel
from acme_manager.domain.health.reasons import parse_reason_filter
from acme_manager.domain.renewal.renewal_tests import RenewalTestResult
from acme_manager.domain.request_bodies import RenewParams
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.search import parse_pasted_serial
from acme_manager.domain.times import format_rfc3339, parse_rfc3339_to_milliseconds
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.certificates.copies import CopyUse, download_csr_copy, download_pem_part
from acme_manager.server.actions.certificates.deployments import query_deployments
from acme_manager.server.actions.certificates.details import read_chain_and_versions
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery, RenewalPlanResponse
from acme_manager.server.actions.certificates.private_keys import (
    download_as_pkcs12,
    download_key_as_pem,
    explain_unavailable_key,
    require_private_key_access,
)
from acme_manager.server.actions.certificates.table import make_certificates_csv
from acme_manager.server.actions.health import make_health_adapter
from acme_manager.server.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateReference,
    DeploymentResponse,
    DisplayStatusResponse,
    HealthResponse,
    SeverityLevel,
    build_certificate_reference,
    build_deployment_response,
    build_display_status,
    build_health_response,
    format_optional_time,
)
from acme_manager.server.api.certificates.deployments import PlaceResponse, build_place_response
from acme_manager.server.api.certificates.ownership import (
    OwnerQuery,
    authorize_and_set_request_owner,
    parse_certificate_lookup,
    parse_optional_owner,
    parse_owner,
)
from acme_manager.server.api.certificates.schemas import OrderAttemptResponse
from acme_manager.server.http_server.forwarding.forward import runs_on_leader, serve_on_leader
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.openapi import ANY_CALLER, WRITE_PROBLEMS, Csv, File, describe_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import (
    MAX_INTEGER_PARAMETER,
    describe_choices,
    describe_sort_choices,
    parse_query,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.http_server.responses.paging import PageQuery, Pager
from acme_manager.server.services.certificate_store.versions import CertificateVersion
from acme_manager.server.services.monitoring.catalogue.row import SORT_KEYS, WEAKNESSES, CatalogueRow
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry, CatalogueQuery

routes = Blueprint("certificate_search", __name__, url_prefix="/api/v1/certificates")

_FORMATS = ("json", "csv")
_KEY_SOURCES = ("server", "host")
_PEM_PARTS = ("leaf", "chain", "fullchain")
_SORT_KEYS_BY_FIELD = {"status": "condition"} | {key: key for key in SORT_KEYS if key != "condition"}
_PROPERTIES_BY_PARAMETER = {
    "owner": "owner",
    "issuer": "issuer",
    "issued_by": "issued_by",
    "key_type": "key_type",
    "key_source": "key",
    "challenge": "challenge",
    "profile": "profile",
    "acme_client": "client",
    "lifetime": "lifetime",
    "health": "health",
}
"""The catalogue's filter property for each query parameter."""
_MAX_LISTED_DEPLOYMENTS = 1000

_CHANGE_TIME_GETTERS = {
    **dict.fromkeys(
        ("condition", "expires", "issued", "due", "renewal_date", "renewal_count", "serial"), attrgetter("issued_at")
    ),
    "updated_at": attrgetter("updated_at"),
}
"""For each order in which a renewal moves a certificate: when the certificate last moved. Later pages leave out what
has moved since the first page. Otherwise a client that renews each listed certificate would never reach the end."""


class CertificateSearchQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/certificates`. A certificate must match all filters."""

    q: Annotated[str, Meta(description="Words in any name, the owner, issuer, labels, serial or fingerprint")] = ""
    owner: Annotated[str, Meta(description="Only this owner")] = ""
    domain: Annotated[str, Meta(description="Only this primary domain")] = ""
    name: Annotated[str, Meta(description="Only this `name`")] = ""
    issuer: Annotated[str, Meta(description="Only certificates that this issuer renews")] = ""
    issued_by: Annotated[str, Meta(description="Only certificates that this issuer has signed")] = ""
    status: Annotated[Sequence[ConditionCode], Meta(description="Only this status; repeat it for alternatives")] = ()
    health: Annotated[str, describe_choices("Only this health level", HealthLevel)] = ""
    reason: Annotated[str, Meta(description="Only with one of these health reasons, such as `failing,late`")] = ""
    label: Annotated[Sequence[str], Meta(description="Only this label (`key` or `key=value`); can be repeated")] = ()
    key_type: Annotated[str, Meta(description="Only this key type, such as `ec256` or `rsa2048`")] = ""
    key_source: Annotated[str, describe_choices("Who generated the private key", _KEY_SOURCES)] = ""
    serial: Annotated[str, Meta(description="Only this serial number, in hexadecimal with or without colons")] = ""
    fingerprint: Annotated[str, Meta(description="Only this `sha256` or `fingerprint`, with or without colons")] = ""
    expires_within: (
        Annotated[
            int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Only certificates that expire within this many days")
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    expires_after: Annotated[str, Meta(description="Only certificates that expire from this time on (RFC 3339)")] = ""
    expires_before: Annotated[str, Meta(description="Only certificates that expire up to this time (RFC 3339)")] = ""
    weakness: Annotated[str, describe_choices("Only certificates with this weakness", WEAKNESSES)] = ""
    challenge: Annotated[str, Meta(description="Only this challenge, such as `dns: route53`")] = ""
    profile: Annotated[str, Meta(description="Only this profile; `-` selects the issuer's default")] = ""
    acme_client: Annotated[str, Meta(description="Only certificates that this ACME client renews; `-` for none")] = ""
    lifetime: Annotated[str, Meta(description="Only this class of the inventory, such as `up to 100 days`")] = ""
    reported: Annotated[bool, Meta(description="Whether a host reports the certificate")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    sort: Annotated[
        str,
        describe_sort_choices("The field to sort by, `status` by default; `-` reverses the order", _SORT_KEYS_BY_FIELD),
    ] = ""
    format: Annotated[str, describe_choices("The format of the response; JSON by default", _FORMATS)] = ""


class CertificateSummary(CertificateReference, frozen=True, kw_only=True):
    """A certificate with its status. Times are in RFC 3339.

    - `names`: all wanted names, the primary name first.
    - `missing_names`: the wanted names that the current version lacks, because the CA has rejected them.
    - `health`: what clients get. `status` is only the most urgent condition of the certificate and its deployment.
    - `message`, `remedy`: a description of the status, and the recommended action if there is a problem.
    - `key_source`: who generated the private key: `server` or `host`.
    - `key_host`: the host whose agent holds the key and sends CSRs on request; otherwise empty.
    - `key_certified_at`: when the certificate got its first version with the current key; null if that is unknown.
    - `sha256`: the fingerprint that browsers show. `fingerprint` is the value that agents compare.
    - `renews_at`: when the next renewal is planned.
    - `hosts`: the number of hosts that report the certificate.
    """

    names: list[str]
    missing_names: list[str]
    health: HealthResponse
    display_status: DisplayStatusResponse
    status: ConditionCode
    status_label: str
    severity: SeverityLevel
    message: str
    remedy: str
    steps: Steps
    key_type: str
    key_source: str
    key_host: str
    key_certified_at: str | None
    serial: str
    fingerprint: str
    sha256: str
    issued_by: str
    issued_at: str | None
    expires_at: str | None
    renews_at: str | None
    labels: dict[str, str]
    challenge: str
    profile: str
    acme_client: str
    hosts: int


class CertificateDownloadResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The last download of a certificate by one caller. `program` is the caller's `User-Agent`."""

    by: str
    purpose: str
    address: str
    program: str
    at: str | None


class RenewalTestResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The last renewal test, daily or manual. `outcome` is `passed`, `failed` or `unknown`.

    A failure that puts the certificate at risk is also a reason in `health`, with its advice.
    """

    outcome: str
    tested_at: str
    failures: list[str]


class CertificateDetails(CertificateSummary, frozen=True, kw_only=True):
    """A certificate with its history and deployments, but without its private key.

    - `settings`: the stored record, as in `/api/v1/certificate/metadata`.
    - `places`: the first 1,000 hosts, endpoints, ACME clients and downloads that have a copy, problems first.
    - `deployments`: the first 1,000 hosts, the worst state first. `/api/v1/hosts?certificate=ID` lists all hosts.
    - `verified_hosts`: how many of the `online_hosts` serve the current version with its chain.
    - `renewal_test`: null if the renewal has not been tested, or the daily tests are turned off.
    - `tlsa`: the result of the DANE check for each name that has TLSA records.
    - `warnings`: why clients may reject the current version, such as a missing name or an incomplete chain.
    - `storage_error`: why `chain` or `versions` is empty, if storage could not be read.
    """

    settings: Certificate
    renewal: RenewalPlanResponse
    places: list[PlaceResponse]
    deployments: list[DeploymentResponse]
    verified_hosts: int
    online_hosts: int
    attempts: list[OrderAttemptResponse]
    versions: list[CertificateVersion]
    chain: list[ChainCertificate]
    downloads: list[CertificateDownloadResponse]
    renewal_test: RenewalTestResponse | None
    tlsa: dict[str, str]
    warnings: list[str]
    storage_error: str


class CertificateFileQuery(CertificateLookupQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/certificates/download`."""

    part: Annotated[str, describe_choices("The certificate, its chain, or by default both", _PEM_PARTS)] = ""


@attrs.frozen(kw_only=True)
class CopyUseParams(RenewParams):
    """The fields that all downloads of a copy share."""

    place: str = ""
    address: str = ""
    confirmed_addresses: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class Pkcs12Params(CopyUseParams):
    """The body of POST `/api/v1/certificates/pkcs12`: a certificate by `name`, or by `issuer` and `domain`.

    `password` protects the file. `legacy` selects the weak encryption that old Windows and Java versions need.
    `place` says where a person installs the file: an alert then names that place after each renewal. `address` adds a
    monitored endpoint for `place`, which needs the scope `create`. `confirmed_addresses` is as for any endpoint.
    """

    password: str = attrs.field(default="", repr=False)
    legacy: bool = False


@attrs.frozen(kw_only=True)
class KeyDownloadParams(CopyUseParams):
    """The body of POST `/api/v1/certificates/key`: a certificate by `name`, or by `issuer` and `domain`.

    With `combined`, the certificate and its chain follow the key.
    `place` says where a person installs the file: an alert then names that place after each renewal. `address` adds a
    monitored endpoint for `place`, which needs the scope `create`. `confirmed_addresses` is as for any endpoint.
    """

    combined: bool = False


@attrs.frozen(kw_only=True)
class CsrCopyParams(CopyUseParams):
    """The body of POST `/api/v1/certificates/download`: a certificate by `name`, or by `issuer` and `domain`.

    `part` is `leaf` or `fullchain`. `place`, `address` and `confirmed_addresses` are as for the download of a key.
    """

    part: str = "fullchain"


class KeyAccessResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the caller can download a certificate's private key. If not, `reason` says why."""

    downloadable: bool
    reason: str


class IssuerOption(msgspec.Struct, frozen=True, kw_only=True):
    """An issuer that the caller may use. `error` says why the CA is unavailable.

    `challenge` is the issuer's default challenge. `default` is true for the default issuer.
    """

    name: str
    default: bool
    is_private_ca: bool
    description: str
    challenge: str
    error: str
    paused_until: str | None
    profiles: dict[str, str]


class CertificateRequestOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The values that a certificate request can use.

    `dns_credentials` and `dns_providers` are values for `dns_challenge`. `owners` is empty for a token. If
    `server_keys` is false, every request needs a CSR.
    """

    issuers: list[IssuerOption]
    dns_credentials: list[str]
    dns_providers: list[str]
    http_challenges: list[str]
    owners: list[str]
    server_keys: bool


@routes.get("")
@describe_route(
    {200: (list[CertificateSummary], Csv)},
    query=CertificateSearchQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 503),
)
async def search_certificates() -> Response:
    """Search certificates.

    Returns the matching certificates with their status, the most urgent first. The admin API key sees the certificates
    of all owners. If the sort order depends on the latest issuance, as the default order does, the `next` links leave
    out the certificates that were issued or renewed after the first page.
    """
    viewer = await require_viewer()
    query = parse_query(CertificateSearchQuery)
    pager = Pager(sort=query.sort)
    select = _select_page_by_offset if pager.request.after is None else _select_page_after_cursor
    page = await select(viewer.read_access, _build_catalogue_query(query, pager.request), pager)
    if query.format == "csv":
        return make_certificates_csv(page.rows)
    adapt_health = make_health_adapter(viewer)
    summaries = (_build_certificate_summary(row, adapt_health(row.health), is_admin=viewer.admin) for row in page.rows)
    return pager.build_response(page, summaries)


@routes.get("/details")
@describe_route(
    {200: CertificateDetails}, query=CertificateLookupQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 503)
)
async def show_certificate_details() -> Response:
    """Show the details of a certificate.

    Specify `issuer` and `domain`, or `name`. Returns the status, the deployments, recent orders, stored versions and
    the chain. While storage is unavailable, the response lacks the versions and the chain.
    """
    viewer = await require_viewer()
    app_services = current_services()
    certificate_id = parse_certificate_lookup(parse_owner(viewer))
    certificate = app_services.certificates.actions.get_metadata(certificate_id, viewer.read_access)
    entry = await app_services.monitoring.catalogue.certificates.get_entry(certificate.id)
    stored = await read_chain_and_versions(certificate.id)
    deployments = await app_services.hosts.catalogue.query_deployments(certificate.id, limit=_MAX_LISTED_DEPLOYMENTS)
    places = await query_deployments(viewer, entry, PageRequest(limit=_MAX_LISTED_DEPLOYMENTS))
    downloads = [
        CertificateDownloadResponse(
            by=fetch.by,
            purpose=app_services.access.tokens.get_actor_purpose(fetch.by),
            address=fetch.address,
            program=fetch.program,
            at=format_optional_time(fetch.at),
        )
        for fetch in app_services.activity.fetches.latest_fetches(certificate.id)
    ]
    details = build_struct_from_attributes(
        CertificateDetails,
        _build_certificate_summary(entry, make_health_adapter(viewer)(entry.health), is_admin=viewer.admin),
        settings=certificate,
        renewal=app_services.renewal.plans.describe_renewal(certificate),
        places=list(map(build_place_response, places.rows)),
        deployments=[
            build_deployment_response(host.report.host, deployment) for host, deployment in deployments.deployments
        ],
        verified_hosts=entry.deployment.verified_hosts,
        online_hosts=entry.deployment.total_hosts,
        attempts=app_services.certificates.actions.get_visible_attempts(certificate.id, viewer.read_access),
        versions=stored.versions,
        chain=stored.chain,
        downloads=downloads,
        renewal_test=_build_renewal_test_response(app_services.orders.renewal_tests.get(certificate)),
        tlsa=dict(app_services.features.tlsa.build_dane_summary(certificate).statuses),
        warnings=stored.warnings,
        storage_error=stored.read_error,
    )
    return json_response(details)


def _build_renewal_test_response(result: RenewalTestResult | None) -> RenewalTestResponse | None:
    if result is None:
        return None
    return RenewalTestResponse(
        outcome=result.outcome.value, tested_at=format_rfc3339(result.tested_at), failures=result.describe_failures()
    )


@routes.get("/download")
@describe_route({200: File}, query=CertificateFileQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 503))
async def download_certificate() -> Response:
    """Download a certificate as a PEM file, without its private key.

    Specify `issuer` and `domain`, or `name`. A token needs the scope `read`.
    """
    viewer = await require_viewer()
    certificate_id = parse_certificate_lookup(authorize_and_set_request_owner(viewer, Scope.READ))
    return await download_pem_part(viewer, certificate_id, parse_query(CertificateFileQuery).part or "fullchain")


@routes.post("/download")
@describe_route(
    {200: File}, body=CsrCopyParams, query=OwnerQuery, security=ANY_CALLER, problems=(*WRITE_PROBLEMS, 403, 404, 409)
)
@runs_on_leader("certificate.download")
async def download_certificate_for_place() -> Response:
    """Download the certificate for your own CSR, and record where you install the file.

    A token needs the scope `read`. The token of an agent or an ACME client is refused.
    """
    viewer = await require_viewer()
    params = await read_json_body(CsrCopyParams, strict=True)
    certificate_id = params.to_certificate_id(authorize_and_set_request_owner(viewer, Scope.READ))
    current_request().set_audit_subject(certificate_id)
    use = CopyUse(params.place, params.address, params.confirmed_addresses)
    return await download_csr_copy(viewer, certificate_id, use, params.part)


@routes.get("/key-access")
@describe_route(
    {200: KeyAccessResponse}, query=CertificateLookupQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 503)
)
async def show_key_access() -> Response:
    """Check whether the caller can download a certificate's private key, without downloading the key."""
    viewer = await require_viewer()
    certificate_id = parse_certificate_lookup(parse_owner(viewer))
    certificate = current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
    reason = explain_unavailable_key(viewer, certificate)
    return json_response(KeyAccessResponse(downloadable=not reason, reason=reason))


@routes.post("/key")
@describe_route(
    {200: File},
    body=KeyDownloadParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 408, 413, 503),
)
@with_audit_action("key.download")
async def download_certificate_key() -> Response:
    """Download a certificate's private key as a PEM file.

    A token needs the scope `read`. An admin API key needs the setting `common.admin_key_downloads`.
    """
    viewer = await require_viewer()
    params = await read_json_body(KeyDownloadParams, strict=True)
    return await _serve_key_download(viewer, params, partial(download_key_as_pem, combined=params.combined))


@routes.post("/pkcs12")
@describe_route(
    {200: File}, body=Pkcs12Params, query=OwnerQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 408, 413, 503)
)
@with_audit_action("key.download")
async def download_certificate_as_pkcs12() -> Response:
    """Download a certificate with its private key as PKCS#12 (`.p12`, `.pfx`).

    A token needs the scope `read`. An admin API key needs the setting `common.admin_key_downloads`.
    """
    viewer = await require_viewer()
    params = await read_json_body(Pkcs12Params, strict=True)
    download = partial(download_as_pkcs12, password=params.password, legacy=params.legacy)
    return await _serve_key_download(viewer, params, download)


async def _serve_key_download(
    viewer: Viewer, params: CopyUseParams, download: Callable[[Viewer, CertificateId, CopyUse], Awaitable[Response]]
) -> Response:
    """Serve a token on this node. The leader stores a place, and the audit entry of an administrator's download."""
    use = CopyUse(params.place, params.address, params.confirmed_addresses)
    certificate_id = params.to_certificate_id(parse_optional_owner(viewer))
    current_request().set_audit_subject(certificate_id)
    if not (viewer.admin or use.place or use.address):
        return await download(viewer, certificate_id, use)
    require_private_key_access(viewer, certificate_id.owner)
    certificate_id = params.to_certificate_id(authorize_and_set_request_owner(viewer, Scope.READ))
    current_request().set_audit_subject(certificate_id)
    return await serve_on_leader(partial(download, viewer, certificate_id, use))


@routes.get("/options")
@describe_route({200: CertificateRequestOptions}, security=ANY_CALLER, problems=(401, 403, 503))
async def list_request_options() -> Response:
    """List the issuers, profiles and challenges that a certificate request can use.

    A token needs the scope `create`.
    """
    viewer = await require_viewer()
    if not viewer.is_admin_or_auditor:
        viewer.require_scope(Scope.CREATE, viewer.owner, "")
    caller = viewer.get_acting_token(viewer.owner)
    choices = await current_services().certificates.request_choices.list_choices(
        caller, any_owner=viewer.is_admin_or_auditor
    )
    options = CertificateRequestOptions(
        issuers=[
            build_struct_from_attributes(IssuerOption, issuer, paused_until=issuer.paused) for issuer in choices.issuers
        ],
        dns_credentials=list(choices.credentials),
        dns_providers=list(choices.providers),
        http_challenges=list(choices.http),
        owners=list(choices.owners),
        server_keys=choices.server_keys,
    )
    return json_response(options)


async def _select_page_by_offset(
    access: CertificateAccessFilter, query: CatalogueQuery, pager: Pager
) -> Page[CatalogueEntry]:
    """Return a page without sorting the other pages, which most callers never read."""
    services = current_services()
    page = await services.monitoring.catalogue.certificates.query_page(access, query)
    if page.has_next_page and query.sort in _CHANGE_TIME_GETTERS:
        pager.newest = max(map(_CHANGE_TIME_GETTERS[query.sort], services.certificates.actions.list(access)), default=0)
    return page


async def _select_page_after_cursor(
    access: CertificateAccessFilter, query: CatalogueQuery, pager: Pager
) -> Page[CatalogueEntry]:
    services = current_services()

    async def list_unmoved_rows() -> Sequence[KeyedRow[CatalogueRow]]:
        rows = await services.monitoring.catalogue.certificates.list_sorted_rows(access, query)
        get_change_time = _CHANGE_TIME_GETTERS.get(query.sort)
        if get_change_time is None:
            return rows
        return [
            (key, row)
            async for key, row in CooperativeIterator(rows)
            if get_change_time(row.certificate) <= pager.newest
        ]

    page = await pager.select_from_sorted(list_unmoved_rows, descending=query.descending)
    return page.with_rows(
        await services.monitoring.catalogue.certificates.build_entries(page.rows, services.clock.now())
    )


def _build_catalogue_query(query: CertificateSearchQuery, page: PageRequest) -> CatalogueQuery:
    """Translate the filters and the sort order for the catalogue. Raises InvalidRequest."""
    sort = query.sort or "status"
    properties = {
        name: getattr(query, parameter)
        for parameter, name in _PROPERTIES_BY_PARAMETER.items()
        if getattr(query, parameter)
    }
    if "key_type" in properties:
        properties["key_type"] = normalize_key_type(properties["key_type"])
    return CatalogueQuery(
        q=query.q,
        domain=normalize_name(clean_pasted_name(query.domain)) if query.domain else "",
        name=query.name,
        serial=parse_pasted_serial(query.serial) if query.serial else "",
        fingerprint=query.fingerprint.replace(":", "").lower(),
        conditions=frozenset(query.status),
        reasons=parse_reason_filter(query.reason),
        labels=parse_label_filter(query.label),
        expiring=None if query.expires_within is msgspec.UNSET else query.expires_within,
        expires=_parse_expiry_range(query.expires_after, query.expires_before),
        traits=properties,
        weakness=query.weakness,
        reported=None if query.reported is msgspec.UNSET else query.reported,
        sort=_SORT_KEYS_BY_FIELD[sort.removeprefix("-")],
        descending=sort.startswith("-"),
        offset=page.offset,
        limit=page.limit or sys.maxsize,
    )


def _parse_expiry_range(after: str, before: str) -> tuple[float, float] | None:
    """Return the first and the last expiry time in Unix seconds, or None if the query string limits neither."""
    if not (after or before):
        return None
    first = parse_rfc3339_to_milliseconds(after, "expires_after") / 1000
    last = parse_rfc3339_to_milliseconds(before, "expires_before") / 1000 if before else math.inf
    return first, last


def _build_certificate_summary(entry: CatalogueEntry, health: Health, *, is_admin: bool) -> CertificateSummary:
    certificate = entry.certificate
    condition = entry.condition
    names = split_comma_list(f"{certificate.domain},{certificate.san}")
    return CertificateSummary(
        **msgspec.structs.asdict(build_certificate_reference(certificate)),
        names=list(dict.fromkeys(names)),
        missing_names=list(map(str, certificate.missing_identifiers)),
        health=build_health_response(health, is_admin=is_admin),
        display_status=build_display_status(entry.status),
        status=condition.code,
        status_label=get_condition_label(condition.code),
        severity=SEVERITY_LEVELS[condition.severity],
        message=condition.sentence,
        remedy=condition.render_advice(is_admin=is_admin),
        steps=condition.select_steps(is_admin=is_admin),
        key_type=entry.key_type,
        key_source="server" if certificate.is_key_on_server else "host",
        key_host=current_services().orders.key_holders.find_host_name(certificate.key_token),
        key_certified_at=format_optional_time(certificate.key_certified_at),
        serial=certificate.serial,
        fingerprint=certificate.fingerprint,
        sha256=certificate.leaf_sha256,
        issued_by=certificate.actual_issuer,
        issued_at=format_optional_time(certificate.issued_at),
        expires_at=format_optional_time(certificate.expires),
        renews_at=format_optional_time(entry.plan.due) if entry.plan else None,
        labels=dict(entry.labels),
        challenge=entry.challenge,
        profile=certificate.profile,
        acme_client=certificate.acme_client,
        hosts=current_services().hosts.reports.count_hosts_with_certificate(certificate.id),
    )
