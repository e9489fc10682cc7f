"""The agent's functions that `setup` needs on a new host: redeeming an enrollment token, and inspecting services."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

import httpx
from msgspec.structs import replace

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.host.listeners import find_tcp_listeners
from acme_manager.agent.server.client import HostEnrollment, ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.verification.evidence import NO_EVIDENCE
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS, WebServerConfigCache
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem

__all__ = [
    "WEB_SERVER_PROGRAMS",
    "EnrolledEntry",
    "HostEnrollment",
    "fetch_readable_certificates",
    "list_listening_addresses",
    "list_running_config_files",
    "record_left_out_names",
    "refresh_enrollment",
    "submit_enrollment_token",
]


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


def record_left_out_names(
    common: CommonSection, identity: str, names: Collection[str], misrouted: Collection[str]
) -> None:
    """Have verification report these names of a certificate until they are served. Raises OSError.

    The `misrouted` names already get the certificate from another site, and so need a site that lists them.
    """
    store = EvidenceStore()
    known = store.load(common).get(identity, NO_EVIDENCE)
    updated = replace(known, left_out_names=frozenset(names), misrouted_names=frozenset(misrouted))
    if updated != known:
        store.save(common, {identity: updated})


def list_listening_addresses(programs: Collection[str]) -> Collection[tuple[str, int]]:
    """Return the addresses and ports to which these programs have bound their sockets."""
    listeners = (listener for listener in find_tcp_listeners() if listener.program in programs and not listener.network)
    return {(listener.bound_address, listener.port) for listener in listeners}


def list_running_config_files(programs: Collection[str]) -> Sequence[Sequence[Path]]:
    """Return the files that verification reads for each instance of a web server, beginning with its main file.

    Instances in other network namespaces, and instances whose configuration is unknown, are left out.
    """
    listeners = [listener for listener in find_tcp_listeners() if listener.program in programs and not listener.network]
    configs = dict.fromkeys(WebServerConfigCache().read_configs(listeners).values())
    return [config.files.accessed_paths for config in configs if config.files.accessed_paths]
