"""The Go implementation's routes `/`, `/certificates` and `/tokens`.

Browsers are redirected to the web UI. API clients get the original JSON format.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from quart import Blueprint, Response

from acme_manager.common.errors import AdministratorsOnly
from acme_manager.server.actions.access.token_schemas import TokenResponse, token_to_json_without_hash
from acme_manager.server.actions.certificates.listing import LegacyCertificateListResponse
from acme_manager.server.http_server.openapi import API_KEY_SCHEME, BEARER_SCHEME, Nothing, describe_route
from acme_manager.server.http_server.requests.request import (
    API_KEY_CHALLENGE,
    current_request,
    current_services,
    is_browser_request,
    redirect_to_page,
)
from acme_manager.server.http_server.responses.json import json_response, stream_encoded_json_list
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.certificates.table import iter_legacy_certificate_records

LegacyTokenMapResponse = dict[str, TokenResponse]

routes = Blueprint("original", __name__)

_ERROR_STATUSES = (401, 403, 503)


@routes.get("/")
@describe_route({303: Nothing}, security=())
async def index() -> Response:
    """Redirect to the web UI."""
    external_url = current_services().settings.config.ui.external_url
    if current_request().is_proxied and urlsplit(external_url).path:
        # Some proxies send /acme (without a trailing slash) here, and a relative `ui/` would drop that prefix.
        return redirect_to_page(f"{external_url}/ui/")
    return redirect_to_page("ui/")


@routes.get("/certificates")
@describe_route(
    {200: LegacyCertificateListResponse, 303: Nothing},
    security=(API_KEY_SCHEME, BEARER_SCHEME),
    problems=_ERROR_STATUSES,
)
async def certificates() -> Response:
    """List certificates in the format of the original Go implementation.

    Each record includes the certificate's effective challenge. The API key returns all certificates, and a token
    returns its owner's certificates. If `ui.public_read` is set, unauthenticated requests also get all certificates.
    Browsers are redirected to the Certificates page.
    """
    if is_browser_request():
        return redirect_to_page("ui/certificates")
    viewer = await get_current_viewer()
    return stream_encoded_json_list(
        iter_legacy_certificate_records(current_services().certificates.actions.list(viewer.read_access), viewer)
    )


@routes.get("/tokens")
@describe_route({200: LegacyTokenMapResponse, 303: Nothing}, security=API_KEY_SCHEME, problems=_ERROR_STATUSES)
async def tokens() -> Response:
    """List tokens in the format of the original Go implementation.

    Returns all tokens by ID, but without their hashes. Requires the API key, unless `ui.public_read` is set. Browsers
    are redirected to the Tokens page.
    """
    if is_browser_request():
        return redirect_to_page("ui/tokens")
    current_request().challenge = API_KEY_CHALLENGE
    viewer = await get_current_viewer()
    if not viewer.sees_all:
        raise AdministratorsOnly
    return json_response(
        {
            token.id: token_to_json_without_hash(token, public=viewer.public)
            for token in current_services().access.tokens.list_tokens()
        }
    )
