"""The Go implementation's routes `/`, `/certificates` and `/tokens`.

Browsers are redirected to the web UI. API clients get the original JSON format.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from quart import Blueprint, Response

from acme_manager.api.listing import OriginalCertificatesAnswer
from acme_manager.api.openapi import API_KEY, BEARER, Nothing, describe
from acme_manager.api.request import API_KEY_CHALLENGE, current_request, is_browser, lead_to, services
from acme_manager.api.responses import answer, answer_lines
from acme_manager.api.tokens import OriginalTokensAnswer, without_hash
from acme_manager.errors import AdministratorsOnly
from acme_manager.web.certificates import original_lines
from acme_manager.web.viewer import find_viewer

routes = Blueprint("original", __name__)

_PROBLEMS = (401, 403, 503)


@routes.get("/")
@describe({303: Nothing}, security=())
async def index() -> Response:
    """Redirect to the web UI."""
    external_url = services().settings.config.ui.external_url
    if current_request().is_proxied and urlsplit(external_url).path:
        # Some proxies send /acme (without a trailing slash) here, and a relative `ui/` would drop that prefix.
        return lead_to(f"{external_url}/ui/")
    return lead_to("ui/")


@routes.get("/certificates")
@describe({200: OriginalCertificatesAnswer, 303: Nothing}, security=(API_KEY, BEARER), problems=_PROBLEMS)
async def certificates() -> Response:
    """List certificates in the format of the original Go implementation.

    Each record includes the certificate's effective challenge. The API key returns all certificates, and a token
    returns its owner's certificates. If `ui.public_read` is set, unauthenticated requests also get all certificates.
    Browsers are redirected to the Certificates page.
    """
    if is_browser():
        return lead_to("ui/certificates")
    viewer = await find_viewer()
    return answer_lines(original_lines(services().certificates.list(viewer.read_access), viewer))


@routes.get("/tokens")
@describe({200: OriginalTokensAnswer, 303: Nothing}, security=API_KEY, problems=_PROBLEMS)
async def tokens() -> Response:
    """List tokens in the format of the original Go implementation.

    Returns all tokens by ID, but without their hashes. Requires the API key, unless `ui.public_read` is set. Browsers
    are redirected to the Tokens page.
    """
    if is_browser():
        return lead_to("ui/tokens")
    current_request().challenge = API_KEY_CHALLENGE
    viewer = await find_viewer()
    if not viewer.sees_all:
        raise AdministratorsOnly
    return answer({token.id: without_hash(token, public=viewer.public) for token in services().tokens.list()})
