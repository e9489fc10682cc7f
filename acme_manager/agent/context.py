"""What the parts of a run work with."""

from __future__ import annotations

from datetime import datetime

import msgspec

from acme_manager.agent.config.model import ClientConfig
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.metrics import ClientMetrics
from acme_manager.agent.server.client import Manager
from acme_manager.agent.state.state_file import StateFile
from acme_manager.ports.clock import Clock


class Tools(msgspec.Struct, frozen=True):
    """The same for all parts of one run. If it is `forced`, nothing waits for its next try."""

    config: ClientConfig
    manager: Manager
    state_file: StateFile
    metrics: ClientMetrics
    clock: Clock
    forced: bool = False

    @property
    def now(self) -> float:
        """The time in Unix seconds."""
        return self.clock.now().timestamp()

    @property
    def server_time(self) -> datetime:
        """The time by the server's clock if a server has answered, since the clock of this host may be wrong."""
        return self.manager.date or self.clock.now()

    def files(self, identity: str) -> CertificateFiles:
        """Return a certificate's files on this host."""
        return CertificateFiles(common=self.config.common, identity=identity, wanted=self.config.wanted.get(identity))
