"""Determines whether a certificate is only for TLS clients, which changes the setup instructions for hosts."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import ChainCertificate
from acme_manager.server.http_server.requests.request import current_services


def is_client_only_chain(chain: Sequence[ChainCertificate]) -> bool:
    """Return True if the leaf can authenticate a TLS client, but not a server."""
    usages = chain[0].usages if chain else ()
    return "client auth" in usages and "server auth" not in usages


async def is_client_only_certificate(certificate: Certificate) -> bool:
    """Return True if a certificate is only for TLS clients; False also if storage can't be read."""
    try:
        with limit_storage_wait():
            return is_client_only_chain(await current_services().certificates.actions.get_chain(certificate.id))
    except AcmeManagerError:
        return False
