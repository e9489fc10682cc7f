"""Runs `acme-manager-client report`, and reads what the server has received."""

from __future__ import annotations

import attrs

from acme_manager.agent.cli.subcommands import AgentSubcommands
from tests.unit.agent.harness import Host


async def report(host: Host, *names: str, **environ: str) -> int:
    runner = attrs.evolve(host.runner(), environ=environ)
    return await AgentSubcommands(runner=runner).run("report", names)


def reported_certificates(host: Host) -> list[tuple[str, str]]:
    return [
        (discovered["place"], discovered["file"].partition(":")[2])
        for discovered in host.server.discovery_report["found"]
    ]
