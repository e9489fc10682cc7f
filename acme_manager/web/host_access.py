"""Provides the inputs of the host setup instructions: how hosts reach this server, and a certificate's key usage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from quart import current_app

from acme_manager.api.request import current_request, services
from acme_manager.api.tls import Tls
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import Link
from acme_manager.errors import AcmeManagerError
from acme_manager.storage.records import in_time
from acme_manager.web.guides import ServerEndpoint
from acme_manager.web.page import TLS, server_address, shown_key


def server_endpoint() -> ServerEndpoint:
    """Return how a host reaches this server on the path that the current request has taken."""
    tls = cast("Tls | None", current_app.extensions.get(TLS))
    # Behind a proxy that terminates TLS, the proxy presents the client certificate.
    requires_client_certificate = (
        tls is not None and tls.requires_client_certificate and not current_request().is_proxied
    )
    return ServerEndpoint(
        url=server_address(), pin=shown_key(), requires_client_certificate=requires_client_certificate
    )


def chain_is_client_only(chain: Sequence[Link]) -> bool:
    """Return True if the leaf can authenticate a TLS client, but not a server."""
    usages = chain[0].usages if chain else ()
    return "client auth" in usages and "server auth" not in usages


async def is_client_only(certificate: Certificate) -> bool:
    """Return True if a certificate is only for TLS clients; False also if storage can't be read."""
    try:
        with in_time():
            return chain_is_client_only(await services().certificates.chain(certificate.id))
    except AcmeManagerError:
        return False
