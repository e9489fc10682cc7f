"""Finds the certificates that a command names, on the server and on this host."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import TypeVar

import attrs

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.site_changes.certificates import RETIRE_SITES_ADVICE, is_retired_by_sync
from acme_manager.agent.state.matching import certificate_identity, find_read_only_identities, match_server_certificates
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.state.state_file import AgentStateFile, open_state_file
from acme_manager.common.errors import InputRejected, NotFound
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import clean_pasted_name, parse_san_leniently

CertificateT = TypeVar("CertificateT", bound=Certificate | CertificateStateEntry)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class KnownCertificates:
    """The certificates in the configuration, in the state file and on the server, and a client to change them."""

    config: AgentConfig
    state_file: AgentStateFile
    server_client: ServerClient
    on_server: Mapping[str, Certificate]  # by identity

    def select_for_revocation(self, names: Sequence[str]) -> Collection[Certificate]:
        """Return the named certificates of the server. Raises NotFound and InputRejected."""
        selected = select_certificates_by_name(self.on_server, require_certificate_names(names))
        self.refuse_installed_certificates("revoke", selected)
        return selected.values()

    def refuse_installed_certificates(self, command: str, identities: Collection[str]) -> None:
        """Raise InputRejected if a command would change the certificate of an `install` entry on the server."""
        for identity in find_read_only_identities(self.config, self.on_server):
            if identity in identities:
                raise InputRejected(self._explain_refusal(command, identity))

    def _explain_refusal(self, command: str, identity: str) -> str:
        admin_command = shlex.join(["acme-manager", "certificate", command, self.on_server[identity].key])
        message = (
            f"this host only installs {identity}: run `{admin_command}`, or {command} the certificate in the web UI"
        )
        if command != "delete":
            return message
        removal = "remove its services with `acme-manager-client service remove SERVICE`"
        if is_retired_by_sync(self.config.certificates_by_identity.get(identity)):
            removal = RETIRE_SITES_ADVICE
        return f"{message}. To take the certificate off this host, {removal}"

    async def list_other_hosts_with(self, certificate: Certificate) -> Sequence[str]:
        """Return the sorted names of the other hosts that would lose a certificate."""
        hosts = await self.server_client.list_hosts_with_certificate(certificate)
        return sorted(set(hosts) - {get_reported_host_name()})


@asynccontextmanager
async def open_known_certificates(runner: AgentRunner, *, read_only: bool) -> AsyncIterator[KnownCertificates]:
    """Read the configuration, the state file and the server's list. Raises AcmeManagerError."""
    config = load_config_or_default(runner)
    state_file = await open_state_file(config.common, read_only=read_only)
    async with runner.open_server_client(config.common) as server_client:
        on_server = match_server_certificates(config, state_file.entries, await server_client.list_certificates())
        yield KnownCertificates(config=config, state_file=state_file, server_client=server_client, on_server=on_server)


def load_config_or_default(runner: AgentRunner) -> AgentConfig:
    """Return the configuration. Its file may be missing, because commands also work without a service."""
    path = Path(runner.flags.config_path)
    return load_agent_config(path, runner.environ).config if path.exists() else AgentConfig()


def connect_to_server(runner: AgentRunner) -> AbstractAsyncContextManager[ServerClient]:
    """Open a client for the API, with or without a configuration file."""
    return runner.open_server_client(load_config_or_default(runner).common)


async def list_named_certificates(server_client: ServerClient, names: Sequence[str]) -> Sequence[Certificate]:
    """Return the server's certificates with these names; without names, all of them. Raises NotFound."""
    certificates = await server_client.list_certificates()
    if not names:
        return sorted(certificates, key=certificate_identity)
    by_identity = {certificate_identity(certificate): certificate for certificate in certificates}
    return list(select_certificates_by_name(by_identity, names).values())


def select_certificates_by_name(
    certificates: Mapping[str, CertificateT], names: Sequence[str]
) -> Mapping[str, CertificateT]:
    """Select certificates by their identity here or on the server, or by an unambiguous domain. Raises NotFound."""
    selected: dict[str, CertificateT] = {}
    for name in names:
        if name in certificates:
            selected[name] = certificates[name]
            continue
        matches = [identity for identity in certificates if certificate_identity(certificates[identity]) == name]
        if not matches:
            matches = [
                identity
                for identity, certificate in certificates.items()
                if parse_san_leniently(clean_pasted_name(name.removeprefix(f"{certificate.issuer}/")))
                == parse_san_leniently(certificate.domain)
            ]
        if len(matches) != 1:
            quantity = "no certificate" if not matches else "more than one certificate"
            raise NotFound(
                f"this token has access to {quantity} '{name}': run `acme-manager-client list`, and specify "
                "one of the listed certificates as issuer/domain"
            )
        selected[matches[0]] = certificates[matches[0]]
    return selected


def require_certificate_names(names: Sequence[str]) -> Sequence[str]:
    """Return the names. Raises NotFound if there are none."""
    if not names:
        raise NotFound(
            "specify a certificate by name or as issuer/domain; `acme-manager-client list` shows the certificates"
        )
    return names
