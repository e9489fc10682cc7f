"""Tests that a signal stops a serving node gracefully, and a starting node immediately."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest
import trio.testing

from acme_manager.common.config.model import CommonConfig, Config, Flags, VaultConfig
from acme_manager.server import app
from acme_manager.server.services.runtime.dependencies import NodeContext

CONFIG = Config(
    common=CommonConfig(),
    issuers={},
    vault=VaultConfig(url="http://127.0.0.1", role_id="", secret_id="", secret_engine="s", certificate_prefix="c"),
)


@pytest.mark.parametrize("listens", [False, True])
async def test_signal_cancels_startup_but_stops_serving_node_gracefully(
    monkeypatch: pytest.MonkeyPatch, listens: bool
) -> None:
    served = False

    async def run_node(_context: NodeContext, stopping: trio.Event, started: Callable[[object], None]) -> None:
        nonlocal served
        if listens:
            started(None)
        signal.raise_signal(signal.SIGTERM)
        await stopping.wait()
        await trio.testing.wait_all_tasks_blocked()
        served = True

    monkeypatch.setattr(app, "run_node", run_node)
    with trio.fail_after(30):
        await app.run_server_until_signal(CONFIG, Flags())
    assert served is listens
