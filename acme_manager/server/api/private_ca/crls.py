"""`/crl/`: the CRL distribution points of the private CA."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.domain.private_ca.crl_location import CRL_PATH
from acme_manager.server.http_server.openapi import File, describe_route
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import TRANSFER_TIMEOUT_SECONDS
from acme_manager.server.services.issuers.published_crls import find_crl

routes = Blueprint("crls", __name__)

_CRL_CACHE_SECONDS = 60


@routes.get(f"{CRL_PATH}<key_id>.crl")
@describe_route({200: File}, security=(), problems=(404, 502, 503))
async def download_crl(key_id: str) -> Response:
    """Download a CRL of a private CA.

    Returns the certificate revocation list, in DER, of the CA whose subject key identifier is `key_id` (hexadecimal).
    Certificates contain this URL as their CRL distribution point. CRLs are signed, so this route also works without
    TLS.
    """
    with limit_storage_wait():  # a TLS client is waiting, while reading a long CRL can't have a short timeout
        await current_services().access.freshness.catch_up_with_storage()
    crl = await find_crl(current_services().issuers, key_id)
    headers = {"Cache-Control": f"max-age={_CRL_CACHE_SECONDS}"}
    response = Response(crl, headers=headers, content_type="application/pkix-crl")
    response.timeout = TRANSFER_TIMEOUT_SECONDS
    return response
