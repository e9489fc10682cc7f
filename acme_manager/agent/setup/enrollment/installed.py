"""Asks the server about the certificates that this host installs, with the settings of the agent's service."""

from __future__ import annotations

import os
from collections.abc import Mapping

from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.server.client import HostEnrollment, open_server_client
from acme_manager.agent.server.connection import PreferredServerSelector
from acme_manager.agent.server.credentials import RenewedTokenStore, apply_tls_variables, load_connection_settings
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import read_agent_flags
from acme_manager.agent.state.matching import match_server_certificates
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import encryption_to_key_type


async def fetch_installed_enrollments(
    places: AgentInstallation, selector: PreferredServerSelector
) -> Mapping[str, HostEnrollment]:
    """Return an enrollment for each installed certificate, by identity. Raises AcmeManagerError."""
    environ = dict(os.environ)
    flags = apply_tls_variables(read_agent_flags(places, environ), environ)
    config = places.load_config(pull_only=flags.pull_only)
    record = (await open_state_file(config.common, read_only=True)).entries
    settings = load_connection_settings(flags, environ, config.common.certificate_dir, RenewedTokenStore())
    async with open_server_client(settings, config.common, selector) as server_client:
        readable = await server_client.list_certificates()
    return {
        identity: HostEnrollment(
            owner=certificate.owner,
            names=list(map(str, certificate.identifiers)),
            entry={"issuer": certificate.issuer, "domain": certificate.domain, "name": certificate.name},
            token="",
            key_type=encryption_to_key_type(certificate.encryption),
            uid=certificate.ref.uid,
            readable_certificates=readable,
            has_foreign_key=_has_foreign_key(certificate),
        )
        for identity, certificate in match_server_certificates(config, record, readable).items()
        if identity in config.certificates_by_identity or config.installs_all
    }


def _has_foreign_key(certificate: Certificate) -> bool:
    return bool(certificate.key_token) and isinstance(certificate, ListedCertificate) and not certificate.is_key_holder
