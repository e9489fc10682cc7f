"""Errors of a destination's program that can't be started."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.agent.config.model import Destination
from acme_manager.agent.destinations.program import DestinationProgram, DestinationProgramFailed
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.common.util.clock import SystemClock


async def test_unreadable_program_is_named_with_advice(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("acme_manager.agent.destinations.program.locate_shipped_plugin", lambda _name: tmp_path)
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    program = DestinationProgram(Destination(name="router", program="ssh"), runner)
    with pytest.raises(DestinationProgramFailed, match=r"can't be started: /.*: Is a directory; check") as failure:
        await program.run_action("deploy")
    assert await program.find_setup_error() == str(failure.value)
