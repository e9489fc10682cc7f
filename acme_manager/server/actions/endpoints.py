"""Searches, adds, checks and removes monitored endpoints for a viewer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import CertificateNotFound, InvalidRequest, NotFound
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.changes import describe_field_changes, describe_save
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, Certificate, CertificateId
from acme_manager.domain.certificates.names import collect_certificate_names, normalize_for_search
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.endpoints.endpoint import HTTPS_PORT, EndpointParams, MonitoredEndpoint, format_host_and_port
from acme_manager.domain.endpoints.status import EndpointStatus, split_monitorable_names
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.search import (
    SearchTerms,
    build_hidden_search_text,
    matches_search_terms,
    parse_search_terms,
)
from acme_manager.server.actions.access.owners import check_new_owner, require_default_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.audit.context import get_current_origin
from acme_manager.server.services.features.endpoints.validation import (
    parse_endpoint,
    require_allowed_address,
    require_covered_name,
)

_MAX_PORT = 65535


@attrs.frozen(kw_only=True)
class MonitorCertificateParams:
    """The body of POST `/api/v1/endpoints/from-certificate`.

    `certificate` is an ID: `OWNER/NAME` or `OWNER/ISSUER/DOMAIN`. The other settings apply to all of its endpoints.
    Of the `confirmed_addresses`, each endpoint gets the addresses that its name resolves to. An existing endpoint
    keeps its `starttls` and `allow_untrusted`, unless the request sets them.
    """

    certificate: str = ""
    port: int = HTTPS_PORT
    starttls: str = ""
    agent: str = ""
    allow_untrusted: bool = False
    confirmed_addresses: tuple[str, ...] = ()


def find_endpoint(viewer: Viewer, endpoint_id: str) -> EndpointStatus:
    """Return a visible endpoint. Raises NotAuthenticated and NotFound."""
    viewer.require_login()
    return current_services().features.endpoints.registry.get_status(viewer.read_access, endpoint_id)


async def search_endpoints(viewer: Viewer, text: str, owner: str, certificate_key: str) -> list[EndpointStatus]:
    """Return the visible endpoints that match a search text, and the filters that are not empty."""
    viewer.require_login()
    terms = parse_search_terms(text)
    statuses = await current_services().features.endpoints.registry.list_statuses(viewer.read_access)
    return [
        status
        async for status in CooperativeIterator(statuses)
        if owner in {"", status.endpoint.owner}
        and (not certificate_key or certificate_key in status.certificate_keys)
        and (not terms or _matches_search(status, terms))
    ]


def _matches_search(status: EndpointStatus, terms: SearchTerms) -> bool:
    addresses = (result.address for result in status.state.addresses)
    certificates = (f"{served.names} {served.issuer}" for served in status.state.certificates)
    text = normalize_for_search(" ".join((status.endpoint.qualified_title, *addresses, *certificates)))
    serials = build_hidden_search_text(served.serial for served in status.state.certificates)
    return matches_search_terms(terms, text, serials)


def list_certificate_endpoints(viewer: Viewer, certificate_key: str) -> list[EndpointStatus]:
    """Return the visible endpoints of a managed certificate, the worst health first."""
    registry = current_services().features.endpoints.registry
    statuses = registry.list_current_statuses_of_certificate(certificate_key)
    deployments = (status for status in statuses if is_visible_deployment(viewer, certificate_key, status))
    return sorted(deployments, key=lambda status: status.sort_key)


def is_visible_deployment(viewer: Viewer, certificate_key: str, status: EndpointStatus) -> bool:
    """Return True if an endpoint is a deployment of a certificate, and the viewer may see the endpoint."""
    if viewer.public or not status.is_deployment_of(certificate_key):
        return False
    return current_services().features.endpoints.registry.is_accessible(status.endpoint, viewer.read_access)


def find_visible_certificate_id(viewer: Viewer, certificate_key: str) -> CertificateId | None:
    """Return the ID of a managed certificate if the certificate exists, and the viewer may see it."""
    is_visible = bool(certificate_key) and current_services().certificates.actions.is_visible(
        viewer.read_access, certificate_key
    )
    return CertificateId.from_key(certificate_key) if is_visible else None


def can_change_endpoint(viewer: Viewer, scope: Scope, endpoint: MonitoredEndpoint) -> bool:
    """Return whether the viewer has a scope for an endpoint that the viewer's restrictions don't exclude."""
    registry = current_services().features.endpoints.registry
    return viewer.has_scope(scope, endpoint.owner) and registry.is_accessible(endpoint, viewer.write_access)


async def save_endpoint(
    viewer: Viewer, params: EndpointParams, *, may_replace: bool = True
) -> tuple[EndpointStatus, bool]:
    """Add an endpoint or, with `may_replace`, replace its settings. Return its status, and whether the endpoint is new.

    Raises AccessDenied, NotFound, InvalidRequest and the errors of `EndpointStore.save`.
    """
    services = current_services().features.endpoints
    owner = resolve_owner(viewer, params.owner)
    certificate_key = _complete_certificate_key(viewer, owner, params.certificate)
    endpoint = parse_endpoint(attrs.evolve(params, owner=owner, certificate=certificate_key))
    current_request().set_audit_subject(build_owned_subject(ObjectKind.ENDPOINT, endpoint.owner, endpoint.title))
    if not may_replace:
        _reject_other_settings(viewer, endpoint)
    (endpoint,) = await _authorize_endpoints(viewer, [endpoint])
    if endpoint.certificate:
        try:
            certificate = find_certificate(viewer, endpoint.certificate)
        except CertificateNotFound:
            certificate = None
        if certificate is None or certificate.key != endpoint.certificate:
            raise InvalidRequest("'certificate' is not the ID of a certificate: check the list", "certificate")
        require_covered_name(endpoint, certificate)
    previous = (await services.store.save(endpoint.owner, [endpoint], may_confirm=viewer.admin)).get(endpoint.key)
    before = None if previous is None else _get_audit_fields(previous)
    changes = describe_field_changes(before, _get_audit_fields(endpoint)) or "nothing"
    current_request().set_audit_detail(describe_save(changes, is_new=previous is None))
    return find_endpoint(viewer, endpoint.id), previous is None


def _reject_other_settings(viewer: Viewer, endpoint: MonitoredEndpoint) -> None:
    """Raise InvalidRequest if an endpoint is already monitored, with other settings."""
    _require_permission(viewer, Scope.CREATE, endpoint)
    saved = current_services().features.endpoints.registry.endpoints.get(endpoint.key)
    if saved is not None and replace(saved, confirmed_addresses=endpoint.confirmed_addresses) != endpoint:
        raise InvalidRequest(
            f"{endpoint.title} is already monitored, with other settings. To change the settings, open the endpoint in "
            "the list, and select Edit",
            "address",
        )


def build_endpoint_for_certificate(
    certificate: Certificate, address: str, confirmed_addresses: tuple[str, ...]
) -> MonitoredEndpoint:
    """Return an endpoint that must serve a certificate, and requests one of its names. Raises InvalidRequest."""
    endpoint = parse_endpoint(
        EndpointParams(
            owner=certificate.owner,
            address=address,
            certificate=certificate.key,
            confirmed_addresses=confirmed_addresses,
        )
    )
    if is_name_covered(collect_certificate_names(certificate.domain, certificate.san), endpoint.host):
        return endpoint
    hosts, _ = split_monitorable_names(certificate)
    if not hosts:
        raise InvalidRequest("the certificate is not valid for this 'address': use a name that it covers", "address")
    return replace(endpoint, server_name=hosts[0])


async def ensure_monitored(viewer: Viewer, endpoint: MonitoredEndpoint) -> str:
    """As a step of another audited request, add an endpoint unless it exists, and return its key.

    An agent's endpoint for the same address counts. Raises the errors of `save_endpoint`.
    """
    services = current_services()
    registry = services.features.endpoints.registry
    for saved in registry.endpoints.records_of_owner(endpoint.owner):
        if (saved.address, saved.requested_name) == (endpoint.address, endpoint.requested_name):
            registry.require_access(saved, viewer.read_access)
            if not set(endpoint.confirmed_addresses) <= set(saved.confirmed_addresses):
                raise InvalidRequest(
                    f"{saved.title} is already monitored: to confirm other addresses, save that endpoint again",
                    "confirmed_addresses",
                )
            return saved.key
    await add_endpoints_with_audit(viewer, [endpoint])
    return endpoint.key


async def add_endpoints_with_audit(viewer: Viewer, requested: Sequence[MonitoredEndpoint]) -> None:
    """Add new endpoints of one owner, each with its own audit entry. Raises the errors of `save_endpoint`."""
    services = current_services()
    endpoints = await _authorize_endpoints(viewer, requested)
    await services.features.endpoints.store.save(endpoints[0].owner, endpoints, may_confirm=viewer.admin)
    for endpoint in endpoints:
        services.audit.record_action(
            action="endpoint.change",
            subject=build_owned_subject(ObjectKind.ENDPOINT, endpoint.owner, endpoint.title),
            detail=describe_save(describe_field_changes(None, _get_audit_fields(endpoint)), is_new=True),
            **get_current_origin().to_entry_fields(),
        )


def find_certificate(viewer: Viewer, certificate_key: str) -> Certificate:
    """Return a visible managed certificate. Raises NotAuthenticated, InvalidRequest and CertificateNotFound."""
    viewer.require_login()
    if "/" not in certificate_key:
        owner = viewer.owner or current_services().access.owners.find_default_owner()
        if not (owner and certificate_key):
            raise InvalidRequest("'certificate' must be an ID: OWNER/NAME or OWNER/ISSUER/DOMAIN", "certificate")
        certificate_key = _complete_certificate_key(viewer, owner, certificate_key)
    certificate_id = CertificateId.from_key(certificate_key)
    return current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)


async def monitor_certificate(
    viewer: Viewer, params: MonitorCertificateParams
) -> tuple[Sequence[EndpointStatus], Sequence[str]]:
    """Save an endpoint for each name of a managed certificate. Return the endpoints, and the skipped names.

    Raises CertificateNotFound and the errors of `save_endpoint`.
    """
    validate_field_sizes(params)
    certificate = find_certificate(viewer, params.certificate)
    current_request().set_audit_subject(certificate)
    if not 0 < params.port <= _MAX_PORT:
        raise InvalidRequest(f"'port' must be a number from 1 to {_MAX_PORT}", "port")
    hosts, skipped = split_monitorable_names(certificate)
    if not hosts:
        raise InvalidRequest(
            f"{shorten_id(certificate.key)} has only wildcards or SPIFFE IDs: add an endpoint for each host that "
            "serves the certificate"
        )
    endpoints = []
    async for host in CooperativeIterator(hosts):
        settings = EndpointParams(
            owner=certificate.owner,
            address=format_host_and_port(host, params.port),
            starttls=params.starttls,
            agent=params.agent,
            certificate=certificate.key,
            allow_untrusted=params.allow_untrusted,
            confirmed_addresses=params.confirmed_addresses,
        )
        endpoints.append(_keep_saved_settings(parse_endpoint(settings)))
    endpoints = await _authorize_endpoints(viewer, endpoints)
    fields = {
        "port": str(params.port),
        "agent": params.agent,
        "hosts": hosts,
        "confirmed_addresses": params.confirmed_addresses,
    }
    current_request().set_audit_detail(describe_field_changes(None, fields))
    await current_services().features.endpoints.store.save(certificate.owner, endpoints, may_confirm=viewer.admin)
    return [find_endpoint(viewer, endpoint.id) for endpoint in endpoints], skipped


def _keep_saved_settings(endpoint: MonitoredEndpoint) -> MonitoredEndpoint:
    """Fill in the settings that a request for many endpoints leaves empty, if the endpoint is already monitored."""
    saved = current_services().features.endpoints.registry.endpoints.get(endpoint.key)
    if saved is None:
        return endpoint
    return replace(
        endpoint,
        starttls=endpoint.starttls or saved.starttls,
        allow_untrusted=endpoint.allow_untrusted or saved.allow_untrusted,
    )


async def check_endpoint(viewer: Viewer, endpoint_id: str) -> EndpointStatus:
    """Check an endpoint now, or have its agent check it soon. Raises NotFound, AccessDenied and RateLimited."""
    endpoint = _find_endpoint_to_change(viewer, Scope.UPDATE, endpoint_id)
    await current_services().features.endpoints.checker.check_now(endpoint)
    return find_endpoint(viewer, endpoint_id)


async def remove_endpoint(viewer: Viewer, endpoint_id: str) -> None:
    """Stop monitoring an endpoint. Raises NotFound, AccessDenied and the errors of `EndpointStore`."""
    endpoint = _find_endpoint_to_change(viewer, Scope.DELETE, endpoint_id)
    current_request().set_audit_detail(describe_field_changes(None, _get_audit_fields(endpoint)))
    await current_services().features.endpoints.store.remove(endpoint)


def _find_endpoint_to_change(viewer: Viewer, scope: Scope, endpoint_id: str) -> MonitoredEndpoint:
    endpoint = find_endpoint(viewer, endpoint_id).endpoint
    current_request().set_audit_subject(build_owned_subject(ObjectKind.ENDPOINT, endpoint.owner, endpoint.title))
    _require_permission(viewer, scope, endpoint)
    return endpoint


def _complete_certificate_key(viewer: Viewer, owner: str, text: str) -> str:
    """Return the ID of the owner's certificate with a name or primary domain. An ID or empty text is unchanged."""
    if not text or "/" in text:
        return text
    issuers = sorted({*current_services().settings.issuers, IMPORTED_ISSUER})
    ids = [CertificateId(owner, name=text), *(CertificateId(owner, issuer, text) for issuer in issuers)]
    matches = [match.key for match in filter(None, (find_visible_certificate(viewer, id) for id in ids))]
    if not matches:
        raise InvalidRequest("'certificate' is not the name or ID of a certificate: check the list", "certificate")
    if len(matches) > 1:
        raise InvalidRequest(f"'certificate' is ambiguous: specify one of {', '.join(matches)}", "certificate")
    return matches[0]


def resolve_owner(viewer: Viewer, requested_owner: str) -> str:
    """Return the owner of new endpoints. Raises NotAuthenticated, NotFound and InvalidRequest."""
    viewer.require_login()
    owner = requested_owner or viewer.owner or require_default_owner()
    if not viewer.can_see_owner(owner):
        raise NotFound(f"the owner does not exist, or is not yours: add the endpoint for '{viewer.owner}'")
    check_new_owner(owner)
    return owner


async def _authorize_endpoints(viewer: Viewer, requested: Sequence[MonitoredEndpoint]) -> list[MonitoredEndpoint]:
    """Return the endpoints with their confirmed addresses, if the viewer may save them, and the server check them."""
    services = current_services().features.endpoints
    async for endpoint in CooperativeIterator(requested):
        services.registry.require_access(endpoint, viewer.write_access)
    endpoints = await services.confirmations.apply(requested, is_admin=viewer.admin)
    async for endpoint in CooperativeIterator(endpoints):
        _authorize_save(viewer, endpoint)
    await services.checker.require_allowed_name(endpoints)
    return endpoints


def _authorize_save(viewer: Viewer, endpoint: MonitoredEndpoint) -> None:
    services = current_services().features.endpoints
    saved = services.registry.endpoints.get(endpoint.key)
    is_edit = saved is not None
    if saved == endpoint:  # a repeated request, which may have added or edited the endpoint
        is_edit = viewer.has_scope(Scope.UPDATE, endpoint.owner)
    _require_permission(viewer, Scope.UPDATE if is_edit else Scope.CREATE, endpoint)
    require_allowed_address(endpoint, services.checker.get_address_policy(endpoint))


def _require_permission(viewer: Viewer, scope: Scope, endpoint: MonitoredEndpoint) -> None:
    current_services().features.endpoints.registry.require_access(endpoint, viewer.write_access)
    viewer.require_scope(scope, endpoint.owner, endpoint.qualified_title)


def _get_audit_fields(endpoint: MonitoredEndpoint) -> Mapping[str, str]:
    return {
        "address": endpoint.address,
        "starttls": endpoint.starttls,
        "certificate": endpoint.certificate,
        "allow_untrusted": "yes" if endpoint.allow_untrusted else "",
        "confirmed_addresses": ", ".join(endpoint.confirmed_addresses),
    }
