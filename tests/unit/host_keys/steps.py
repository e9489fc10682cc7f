"""Steps that several tests of host keys share."""

from __future__ import annotations

from contextlib import asynccontextmanager

from acme_manager.agent.cli.subcommands import AgentSubcommands
from tests.unit.host_keys.cluster import SITES, open_cluster
from tests.unit.host_keys.machine import Machine
from tests.unit.host_keys.observer import Observer, read_served
from tests.unit.server.api.hosts.migrating_host import (
    SHOP,
)


async def accept_server_key(host, **flags):
    return await AgentSubcommands(runner=host.runner(**flags)).run("accept-server-key", [SHOP])


@asynccontextmanager
async def open_machine(tmp_path, *, is_pinned=False):
    async with open_cluster() as cluster:
        machine = Machine(cluster, tmp_path / "web", "web", SITES[0], is_pinned)
        await machine.install()
        yield machine


def serves_current_version(machine) -> bool:
    return read_served(machine) == Observer(machine.cluster).read_current_versions()[machine.uid]
