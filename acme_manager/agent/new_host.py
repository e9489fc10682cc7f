"""The agent's functions that `setup` needs on a new host: redeeming an enrollment token, and probing a service."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import httpx
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.enrolled_entry import EnrolledEntry, choose_enrolled_entry
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.server.client import HostEnrollment, ServerClient, open_server_client
from acme_manager.agent.server.credentials import RenewedTokenStore, build_enrollment_connection_settings
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.server.report import get_reported_host_name
from acme_manager.agent.verification.listeners import find_tcp_listeners
from acme_manager.agent.verification.probe import verify_served_certificate
from acme_manager.agent.verification.services import LocalServiceProber
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS, WebServerConfigCache
from acme_manager.common.errors import NotAuthenticated
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.domain.certificates.certificate import Certificate

__all__ = [
    "WEB_SERVER_PROGRAMS",
    "EnrolledEntry",
    "HostEnrollment",
    "choose_enrolled_entry",
    "find_serving_error",
    "list_running_config_files",
    "submit_enrollment_token",
]


async def submit_enrollment_token(
    url: str, tls: AgentFlags, code: str, token: str = "", folder: Path | None = None, *, redeem: bool, setup_error: str
) -> HostEnrollment:
    """Return what an enrollment token grants. With `redeem`, this host uses it up, or reports `setup_error`.

    `token` is an API token that this host already has, and `folder` is where its agent keeps certificates. Raises the
    server's error if it refuses the enrollment token, and NotAuthenticated if it refuses the API token.
    """
    tokens = RenewedTokenStore().list_tokens(folder, token) if token else ()
    access = build_enrollment_connection_settings(f"{url}/api/v1", tls, tokens, os.environ)
    async with open_server_client(access, CommonSection()) as server_client:
        try:
            enrollment = await server_client.send_enrollment_request(
                code, get_reported_host_name() if redeem else "", setup_error
            )
            if redeem or not token:
                return enrollment
            return replace(enrollment, readable_certificates=await _list_readable_certificates(server_client))
        except ServerRejectedRequest as error:
            if error.status != httpx.codes.UNAUTHORIZED:
                raise
            raise NotAuthenticated(str(error)) from error


async def _list_readable_certificates(server_client: ServerClient) -> Sequence[Certificate]:
    try:
        return await server_client.list_certificates()
    except ServerRejectedRequest as error:
        if error.status != httpx.codes.FORBIDDEN:
            raise
        return ()  # the enrollment explains which token the host needs


async def find_serving_error(check: str, certificate: str, name: str, neighbor_files: Iterable[Path]) -> str:
    """Return why the service at `check` (`host:port`) does not present a certificate (PEM); empty if it does.

    `neighbor_files` are the service's certificates, which may serve some of the certificate's names instead.
    """
    neighbors = []
    for file in neighbor_files:
        with suppress(OSError, ValueError):  # an unreadable certificate excuses no name
            neighbors.append(LeafCertificate.from_pem_chain(await trio.Path(file).read_text(errors="replace")))
    target = parse_probe_target(check)
    sites = await LocalServiceProber().find_sites()
    result = await verify_served_certificate(
        target, certificate, name=name, site_names=sites.get_sites_at(target).names, neighbors=neighbors
    )
    return result.message if result.is_failure else ""


def list_running_config_files(programs: Collection[str]) -> Sequence[Sequence[Path]]:
    """Return the files that verification reads for each instance of a web server, beginning with its main file.

    Instances in other network namespaces, and instances whose configuration is unknown, are left out.
    """
    listeners = [listener for listener in find_tcp_listeners() if listener.program in programs and not listener.network]
    configs = dict.fromkeys(WebServerConfigCache().read_configs(listeners).values())
    return [config.files.accessed_paths for config in configs if config.files.accessed_paths]
