"""Determines which owner and which certificate an API request is about, and whether the caller may act for them."""

from __future__ import annotations

import msgspec

from acme_manager.common.errors import AccessDenied, InvalidRequest, MissingScope
from acme_manager.domain.access.session import describe_invalid_owner_name
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.actions.access.owners import require_default_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery, OwnerParameter
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services


class OwnerQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string that names the owner of a certificate."""

    owner: OwnerParameter = ""


def parse_optional_owner(viewer: Viewer) -> str:
    """Return the query parameter `owner`; by default the token's owner, which is empty for the API key.

    Raises AccessDenied if a token names another owner, and InvalidRequest for a name that no owner can have.
    """
    owner = parse_query(OwnerQuery).owner
    if owner in {"", viewer.owner}:
        return viewer.owner
    if not viewer.can_see_owner(owner):
        raise AccessDenied(
            f"this token belongs to '{viewer.owner}', and can't act for another owner: remove the parameter 'owner', "
            "or use the admin API key"
        )
    validation_error = describe_invalid_owner_name(owner)
    if validation_error and owner not in current_services().access.owners.list_owners():
        raise InvalidRequest(f"'owner' {validation_error}", "owner")
    return owner


def parse_owner(viewer: Viewer) -> str:
    """Return the owner that a request is about. Raises AccessDenied, and as `require_default_owner` does."""
    return parse_optional_owner(viewer) or require_default_owner()


def authorize_and_set_request_owner(viewer: Viewer, scope: Scope) -> str:
    """Return the owner for which the caller uses a scope. Raises MissingScope, and as `parse_owner` does."""
    if not viewer.has_scope(scope):
        raise MissingScope(scope)
    owner = parse_owner(viewer)
    current_request().owner = owner
    return owner


def parse_certificate_lookup(owner: str) -> CertificateId:
    """Return the owner's certificate that the query string names. Raises InvalidRequest if it names none."""
    query = parse_query(CertificateLookupQuery)
    if not query.name and not (query.issuer and query.domain):
        raise InvalidRequest(
            "missing 'issuer' and 'domain', or 'name': specify the certificate with these query parameters",
            "domain" if query.issuer else "issuer",
        )
    return CertificateId(owner, query.issuer, query.domain, query.name)
