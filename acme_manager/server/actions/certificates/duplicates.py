"""Finds the existing certificates that make a new request unnecessary."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from operator import itemgetter

from acme_manager.common.errors import InvalidRequest, Unavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.certificates.names import collect_certificate_names, parse_identifier
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.certificates.new_certificates import certificate_id_from_params


def find_same_certificate(viewer: Viewer, caller: Token, params: CertificateParams) -> Certificate | None:
    """Return the visible certificate that already has the requested ID."""
    if Scope.READ not in caller.scope:
        return None
    return find_visible_certificate(viewer, certificate_id_from_params(caller, params))


async def find_covering_certificates(viewer: Viewer, domains: Iterable[str]) -> list[tuple[Certificate, float]]:
    """Return the valid certificates that cover all domains, with their remaining seconds, longest first."""
    names = []
    async for domain in CooperativeIterator(domains):
        with suppress(InvalidRequest):  # the preflight check reports an invalid name
            names.append(parse_identifier(domain))
    services = current_services()
    now = services.clock.now()
    certificates = await services.certificates.actions.find_covering_names(names, viewer.read_access)
    still_valid = []
    async for certificate in CooperativeIterator(certificates):
        validity = get_validity_period(certificate)
        if validity and validity.end > now:
            still_valid.append((certificate, (validity.end - now).total_seconds()))
    return sorted(still_valid, key=itemgetter(1), reverse=True)


async def list_duplicate_warnings(viewer: Viewer, caller: Token, params: CertificateParams) -> list[str]:
    """Return a warning if certificates with other IDs already cover all names of a new request."""
    if Scope.READ not in caller.scope or find_same_certificate(viewer, caller, params):
        return []
    return await _describe_duplicates(viewer, params)


async def check_edit_for_duplicates(
    viewer: Viewer, params: CertificateParams, current: Certificate
) -> list[PreflightResult]:
    """Return a warning if an edit gives a certificate other names, all of which another certificate covers."""
    if collect_certificate_names(params.domain, params.san) == collect_certificate_names(current.domain, current.san):
        return []
    remedy = "use that certificate, unless you need a second certificate for the same names"
    warnings = await _describe_duplicates(viewer, params, current.key) if viewer.has_scope(Scope.READ) else []
    return [PreflightResult(check="certificate", ok=None, detail=warning, remedy=remedy) for warning in warnings]


async def _describe_duplicates(viewer: Viewer, params: CertificateParams, ignored_key: str = "") -> list[str]:
    try:
        covering = await find_covering_certificates(viewer, [params.domain, *split_comma_list(params.san)])
    except Unavailable:  # the preflight check reports that the node is still loading
        return []
    keys = [certificate.key for certificate, _ in covering if certificate.key != ignored_key]
    if not keys:
        return []
    ids = format_truncated_name_list(map(shorten_id, keys))
    return [f"a certificate for these domains already exists: {ids}"]
