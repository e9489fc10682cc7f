"""Provides the inputs of the host setup instructions: how hosts reach this server, and a certificate's key usage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from quart import current_app

from acme_manager.api.request import current_request, current_services
from acme_manager.api.tls import ServerTlsManager
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import ChainCertificate
from acme_manager.errors import AcmeManagerError
from acme_manager.storage.records import limit_storage_wait
from acme_manager.web.guides import ServerEndpoint
from acme_manager.web.page import TLS_EXTENSION, get_public_server_url, get_server_key_pin


def current_server_endpoint() -> ServerEndpoint:
    """Return how a host reaches this server on the path that the current request has taken."""
    tls = cast("ServerTlsManager | None", current_app.extensions.get(TLS_EXTENSION))
    # Behind a proxy that terminates TLS, the proxy presents the client certificate.
    requires_client_certificate = (
        tls is not None and tls.requires_client_certificate and not current_request().is_proxied
    )
    return ServerEndpoint(
        url=get_public_server_url(), pin=get_server_key_pin(), requires_client_certificate=requires_client_certificate
    )


def is_client_only_chain(chain: Sequence[ChainCertificate]) -> bool:
    """Return True if the leaf can authenticate a TLS client, but not a server."""
    usages = chain[0].usages if chain else ()
    return "client auth" in usages and "server auth" not in usages


async def is_client_only_certificate(certificate: Certificate) -> bool:
    """Return True if a certificate is only for TLS clients; False also if storage can't be read."""
    try:
        with limit_storage_wait():
            return is_client_only_chain(await current_services().certificates.get_chain(certificate.id))
    except AcmeManagerError:
        return False
