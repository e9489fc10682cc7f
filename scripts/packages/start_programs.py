"""Starts each program that ships with us, from the installation whose Python runs this file, and prints their names.

With `dns`, it also imports all modules of the server. These are the ways to call it:

    /usr/lib/acme-manager-server/bin/python3 -I start_programs.py dns
    /usr/lib/acme-manager-client/bin/python3 -I start_programs.py destinations

They are started as the server and the agent do it. One that does not start, or can't describe itself, is an error.
"""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages

import trio
from prometheus_client import CollectorRegistry

import acme_manager
from acme_manager.agent.config.model import Destination
from acme_manager.agent.destinations.program import DestinationProgram
from acme_manager.common.config.model import Plugin
from acme_manager.common.observability import logs
from acme_manager.common.plugin_runner import (
    SHIPPED_PLUGIN_INTERPRETER,
    PluginMetrics,
    PluginRunner,
    locate_shipped_plugin,
)
from acme_manager.common.util.clock import SystemClock


async def check_plugins_start(kind: str) -> None:
    """Start all programs of one kind."""
    logs.configure_logging("error", "logfmt")
    if kind == "dns":
        import_module("lexicon.client")
        for module in walk_packages(acme_manager.__path__, "acme_manager."):
            if not module.name.endswith("__main__"):
                import_module(module.name)
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    folder = locate_shipped_plugin("exec").parent
    files = sorted(path for path in (folder if kind == "dns" else folder / kind).iterdir() if path.is_file())
    is_working = _is_working_dns_plugin if kind == "dns" else _is_working_destination_plugin
    if broken := [path.name for path in files if not await is_working(runner, path)]:
        sys.exit(f"these programs for {kind} don't start: {', '.join(broken)}")
    print(*(path.name for path in files))


async def _is_working_dns_plugin(runner: PluginRunner, path: Path) -> bool:
    plugin = Plugin(name=path.name, path=path, timeout=60.0)
    result = await runner.run(plugin, "describe", ["describe"], interpreter=SHIPPED_PLUGIN_INTERPRETER)
    return bool(result.output.get("name") == path.name)


async def _is_working_destination_plugin(runner: PluginRunner, path: Path) -> bool:
    return await DestinationProgram(Destination(name=path.name, program=path.name), runner).supports_action("deploy")


if __name__ == "__main__":
    trio.run(check_plugins_start, *sys.argv[1:])
