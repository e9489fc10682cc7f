"""The requests that redeem an enrollment token, and that bring an earlier enrollment up to date."""

from __future__ import annotations

from collections.abc import Sequence

import httpx
from msgspec.structs import replace

from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.server.client import HostEnrollment, ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem


async def submit_enrollment_token(
    server_client: ServerClient, code: str, *, redeem: bool, setup_error: str
) -> HostEnrollment:
    """Return what an enrollment token grants. With `redeem`, this host uses it up, or reports `setup_error`.

    Raises the server's error if it refuses the enrollment token, or the API token that this host already has.
    """
    enrollment = await server_client.send_enrollment_request(
        code, get_reported_host_name() if redeem else "", setup_error
    )
    if redeem or not any(server_client.tokens):
        return enrollment
    return replace(enrollment, readable_certificates=await fetch_readable_certificates(server_client))


async def fetch_readable_certificates(server_client: ServerClient) -> Sequence[Certificate]:
    """Return the certificates that the client's API token can read. Raises AcmeManagerError."""
    try:
        return await server_client.list_certificates()
    except ServerRejectedRequest as error:
        if error.status != httpx.codes.FORBIDDEN:
            raise
        return ()  # the enrollment explains which token the host needs


def refresh_enrollment(enrollment: HostEnrollment, readable: Sequence[Certificate]) -> HostEnrollment:
    """Return an earlier enrollment with the certificate's current names and key type. Raises Conflict."""
    if enrollment.trusted_issuer:
        return enrollment
    name = get_entry_file_stem(enrollment.entry)
    for certificate in readable:
        if certificate.key == f"{enrollment.owner}/{name}":
            return replace(
                enrollment,
                names=list(map(str, certificate.identifiers)),
                key_type=encryption_to_key_type(certificate.encryption),
                readable_certificates=readable,
                needs_route=enrollment.needs_route and not certificate.dns_challenge,
            )
    raise Conflict(f"this host can no longer read the certificate '{name}': run a new install command")
