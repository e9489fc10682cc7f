"""Issues the old certificates of a host, and the new certificates with their install commands."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from functools import cache

import trustme
from cryptography import x509

from acme_manager.common.util.clock import SystemClock
from tests.integration.health.fleet import ISSUER
from tests.integration.health.server import Server
from tests.integration.install.scenarios import OldCertificate
from tests.support.intermediate_ca import read_root
from tests.support.request_defaults import with_cli_defaults

_OWNER = {"owner": "web"}


@cache
def get_old_ca() -> trustme.CA:
    return trustme.CA()


@cache
def issue_old_certificate(certificate: OldCertificate, *, days: int = 60) -> str:
    """Return a certificate that expires in `days`, followed by its key."""
    now = SystemClock().now()
    issued = get_old_ca().issue_cert(
        *certificate.names,
        common_name=certificate.names[0],
        key_type=trustme.KeyType.RSA if certificate.key_type.startswith("rsa") else trustme.KeyType.ECDSA,
        not_before=now - timedelta(days=30),
        not_after=now + timedelta(days=days),
    )
    return (issued.cert_chain_pems[0].bytes() + issued.private_key_pem.bytes()).decode()


async def read_roots(server: Server) -> str:
    """Return the roots of the old and the new certificates."""
    new_root = await read_root(server.bao)
    return f"{new_root}\n{get_old_ca().cert_pem.bytes().decode()}"


async def issue_new_certificate(server: Server, certificate_id: str, names: Sequence[str], *, exists: bool) -> int:
    """Request a certificate with the CLI's defaults, or change its names. Return the serial number."""
    body = with_cli_defaults(name=certificate_id, issuer=ISSUER, domain=names[0], san=",".join(names[1:]))
    method = "PUT" if exists else "POST"
    if exists:
        body["allow_in_use"] = True
    response = await server.interfaces.client.request(method, "/api/v1/certificate", params=_OWNER, json=body)
    assert response.is_success, response.text
    return x509.load_pem_x509_certificate(response.json()["cert"].encode()).serial_number


async def remove_hosts(server: Server) -> None:
    """Remove all hosts from the server's list after an undo. The tokens stay, for the next install command."""
    for host in await server.interfaces.get("hosts"):
        path = f"/api/v1/hosts/{host['owner']}/{host['name']}?revoke_tokens=false"
        (await server.interfaces.client.delete(path)).raise_for_status()


async def create_install_command(server: Server, certificate_id: str) -> str:
    response = await server.interfaces.client.post("/api/v1/enrollments", params=_OWNER, json={"name": certificate_id})
    assert response.is_success, response.text
    return response.json()["unattended_command"]
