"""The dependencies that all parts of an agent run share."""

from __future__ import annotations

from datetime import datetime

import msgspec

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.state.model import AgentState
from acme_manager.agent.state.state_file import AgentStateFile
from acme_manager.common.ports.clock import Clock
from acme_manager.domain.certificates.certificate import Certificate


class RunContext(msgspec.Struct, frozen=True):
    """The configuration and dependencies of one agent run. A `forced` run ignores all retry delays."""

    config: AgentConfig
    server_client: ServerClient
    state_file: AgentStateFile
    metrics: AgentMetrics
    clock: Clock
    forced: bool = False
    unforced_services: frozenset[str] = frozenset()  # the keys of the services whose hooks keep their backoff anyway
    unforced_destinations: bool = False  # deliveries keep their backoff too, unless they see a change themselves

    async def deletion_revokes(self, certificate: Certificate) -> bool:
        """Return True if deleting a certificate also revokes it. Without `revoke_on_delete`, the server decides."""
        if self.common.revoke_on_delete is not None:
            return self.common.revoke_on_delete
        return await self.server_client.deletion_revokes_by_default(certificate)

    @property
    def forces_deliveries(self) -> bool:
        """Whether this run repeats each incomplete delivery to a destination without delay."""
        return self.forced and not self.unforced_destinations

    @property
    def common(self) -> CommonSection:
        """The section `common` of the configuration."""
        return self.config.common

    @property
    def state(self) -> AgentState:
        """The agent's current state. Changes go through `state_file`."""
        return self.state_file.state

    @property
    def unix_now(self) -> float:
        """The current time in Unix seconds."""
        return self.clock.now().timestamp()

    @property
    def server_time(self) -> datetime:
        """The server's time if a server has responded, since this host's clock may be wrong; else the local time."""
        return self.server_client.server_time or self.clock.now()

    def certificate_files(self, identity: str) -> CertificateFiles:
        """Return a certificate's files on this host."""
        return CertificateFiles(
            common=self.common, identity=identity, configured=self.config.certificates_by_identity.get(identity)
        )
