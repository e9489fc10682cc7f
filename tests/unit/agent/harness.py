"""A temporary host for agent tests. The fixture `host` connects its agent to the fake server."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest
import yaml
from prometheus_client import CollectorRegistry

from acme_manager.agent.cli.certificate_delete import list_possible_uses
from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.agent.operations import access_release
from acme_manager.agent.run import runner as runner_module
from acme_manager.agent.run.runner import AgentRunner, AgentRunResult
from acme_manager.agent.setup.enrollment import installed as installed_enrollments
from acme_manager.agent.state.model import AgentState, serialize_state_file
from acme_manager.common.storage import vault
from acme_manager.domain.access.token import encode_bearer_token
from tests.fakes.storage import MemoryStorage
from tests.unit.agent.fake_server import START, Server


@attrs.define
class Hands:
    """A clock that tests advance manually."""

    at: datetime = START

    def now(self) -> datetime:
        return self.at


class Vault(MemoryStorage):
    """Storage that counts how often it was opened."""

    opened = 0

    @asynccontextmanager
    async def maintain_login(self) -> AsyncIterator[None]:
        yield


@attrs.define(kw_only=True)
class Host:
    """A host with an agent."""

    folder: Path
    server: Server = attrs.field(factory=Server)
    clock: Hands = attrs.field(factory=Hands)
    flags: Mapping[str, Any] = attrs.field(factory=dict)  # for every runner
    vault: Vault = attrs.field(init=False)
    registry: CollectorRegistry = attrs.field(factory=CollectorRegistry)
    metrics: AgentMetrics = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.vault = Vault(self.clock)
        self.metrics = AgentMetrics(self.registry, self.clock.now)

    @property
    def certificates(self) -> Path:
        return self.folder / "certificates"

    def configure(
        self,
        *certificates: Mapping[str, Any],
        backup: bool = False,
        destinations: Sequence[Mapping[str, Any]] = (),
        **common: Any,
    ) -> None:
        content: dict[str, Any] = {
            "common": {
                "certificate_deploy": True,
                "certificate_dir": str(self.certificates),
                "certificate_backup": backup,
                **common,
            },
            "certificate": list(certificates),
            "destinations": list(destinations),
        }
        vault = {"url": "https://vault", "role_id": "r", "secret_id": "s", "secret_engine": "e"}
        content["storage"] = {"vault": {**vault, "certificate_prefix": "certificates"}}
        self.write(yaml.safe_dump(content))

    def write(self, text: str, name: str = "client-config.yml") -> None:
        """Write a configuration file, with a modification time one hour in the past."""
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o600)  # it has secrets, and a test's folder may be open to all
        before = (self.clock.at - timedelta(hours=1)).timestamp()
        os.utime(self.folder / name, (before, before))

    def runner(self, **flags: Any) -> AgentRunner:
        given = {
            "config_path": str(self.folder / "client-config.yml"),
            "manager_token": encode_bearer_token("t", "s"),
            **self.flags,
            **flags,
        }
        return AgentRunner(
            flags=AgentFlags(**given), environ={"PATH": "/usr/bin:/bin"}, metrics=self.metrics, clock=self.clock
        )

    async def run(self, *, forced: bool = False, cleanup: bool = False, **flags: Any) -> AgentRunResult:
        return await self.runner(**flags).plan_and_apply(forced=forced, cleanup=cleanup)

    async def delete(self, *names: str, **flags: Any) -> int:
        """Run the command `delete`, which searches the host's folder for the readers of files."""
        runner = self.runner(**{"yes": True, **flags})
        list_uses = partial(list_possible_uses, self.folder, Path(runner.flags.config_path))
        return await AgentSubcommands(runner=runner).delete(names, list_uses)

    def only_with(self, identity: str) -> str:
        """Return a command that fails with every version of a certificate but the present one."""
        path = self.certificates / f"{identity}.crt"
        (self.folder / "accepted").write_text(path.read_text())
        return f"cmp -s {self.folder}/accepted {path}"

    def lose(self, name: str) -> None:
        """Delete a file of a certificate, and all its stored copies."""
        for path in list(self.certificates.rglob(Path(name).name)):
            path.unlink()

    def text(self, name: str) -> str:
        return (self.certificates / name).read_text()

    def counted(self, metric: str, /, **labels: str) -> float:
        return self.registry.get_sample_value(f"acme_manager_{metric}", labels) or 0.0


def fill(disk: pytest.MonkeyPatch) -> None:
    """Simulate a disk that has space for certificates, but not for recording their deployment state."""

    def write(notes: AgentState) -> str:
        if notes.destination_deliveries or any(deployment.attempts for deployment in notes.deployments.values()):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return serialize_state_file(notes)

    disk.setattr("acme_manager.agent.state.state_file.serialize_state_file", write)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host(folder=tmp_path)

    @asynccontextmanager
    async def open_manager(*_: Any) -> AsyncIterator[Server]:
        yield made.server

    @asynccontextmanager
    async def open_vault(*_: Any, **__: Any) -> AsyncIterator[Vault]:
        made.vault.opened += 1
        yield made.vault

    monkeypatch.setattr(runner_module, "open_server_client", open_manager)
    monkeypatch.setattr(access_release, "open_server_client", open_manager)
    monkeypatch.setattr(installed_enrollments, "open_server_client", open_manager)
    monkeypatch.setattr(vault, "open_vault", open_vault)
    return made
