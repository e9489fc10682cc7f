"""`/api/v1/issuers` and `/ratelimits`: the CAs that a caller may use, their health, and rate limit usage."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.server.actions.issuers import IssuerResponse, build_issuer_responses, make_issuer_filter
from acme_manager.server.actions.limits import RateLimitUsageResponse, build_rate_limit_usage_response
from acme_manager.server.http_server.openapi import API_KEY_SCHEME, BEARER_SCHEME, File, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import require_token_or_api_key
from acme_manager.server.http_server.requests.request import current_services, is_browser_request, redirect_to_page
from acme_manager.server.http_server.responses.json import (
    TRANSFER_TIMEOUT_SECONDS,
    json_response,
)

routes = Blueprint("issuers", __name__, url_prefix="/api/v1/issuers")

rate_limit_routes = Blueprint("rate_limits", __name__)


RateLimitUsageListResponse = list[RateLimitUsageResponse]


IssuerListResponse = list[IssuerResponse]


@routes.get("")
@describe_route({200: IssuerListResponse}, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(401, 503))
async def list_issuers() -> Response:
    """List issuers.

    The admin API key sees all issuers. A token sees only the issuers that it may use. Rate limit usage per domain or
    name is shown only with the admin API key, because the names may belong to other owners.
    """
    caller = require_token_or_api_key()
    return json_response(
        [
            issuer
            for issuer, _, _ in await build_issuer_responses(make_issuer_filter(caller), include_names=caller is None)
        ]
    )


@routes.get("/<name>/trust")
@describe_route({200: TrustBundle}, security=(), problems=(404, 503))
async def show_trust_bundle(name: str) -> Response:
    """Get the trust bundle of a private CA.

    Returns the root certificates, the intermediates and the CRLs, in PEM, of an issuer of the type `vault-pki`.
    """
    return json_response(await current_services().features.private_cas.get_trust_bundle(name))


@routes.get("/<name>/root.crt")
@describe_route({200: File}, security=(), problems=(404, 503))
async def download_root_certificate(name: str) -> Response:
    """Download the root certificates of a private CA.

    Returns one PEM file with a content type that makes phones, browsers and Windows offer to install it.
    """
    bundle = await current_services().features.private_cas.get_trust_bundle(name)
    return Response(bundle.roots, content_type="application/x-x509-ca-cert")


@routes.get("/<name>/crl.pem")
@describe_route({200: File}, security=(), problems=(404, 503))
async def download_crl_bundle(name: str) -> Response:
    """Download the CRLs of a private CA.

    Returns one PEM file with the certificate revocation lists of the roots and intermediates, for servers that verify
    client certificates. The CRLs expire, so download the file daily.
    """
    bundle = await current_services().features.private_cas.get_trust_bundle(name)
    headers = {"Content-Disposition": 'attachment; filename="crl.pem"'}
    response = Response(bundle.revoked, headers=headers, content_type="application/x-pem-file")
    response.timeout = TRANSFER_TIMEOUT_SECONDS
    return response


@rate_limit_routes.get("/ratelimits")
@describe_route(
    {200: RateLimitUsageListResponse, 303: Nothing}, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(401, 503)
)
async def rate_limits() -> Response:
    """Show the usage of this server's order rate limits.

    Returns the number of recent orders per certificate. The admin API key sees all certificates, and a token sees only
    its owner's certificates. Browsers are redirected to the Rate limits page.
    """
    if is_browser_request():
        return redirect_to_page("ui/ratelimits")
    caller = require_token_or_api_key()
    now = current_services().clock.now()
    access = caller.read_access if caller else ALL_CERTIFICATES
    return json_response(
        [build_rate_limit_usage_response(usage, now) for usage in current_services().limits.rate_limits.list(access)]
    )
