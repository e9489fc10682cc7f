"""Reads and writes have separate connection limits."""

from __future__ import annotations

from collections import Counter
from functools import partial

import httpx
import trio
import trio.testing
from prometheus_client import CollectorRegistry

from acme_manager.common.config.vault import VaultConfig
from acme_manager.common.net.transport import DirectHttpTransport
from acme_manager.common.storage.vault import open_vault

RESPONSE = {
    "auth": {"client_token": "token", "lease_duration": 0},
    "data": {"options": {"version": "2"}, "version": 1, "data": {}, "metadata": {"version": 1}},
}


async def test_read_connections_admit_no_further_writes(monkeypatch, tmp_path):
    received = Counter[str]()
    released = trio.Event()

    async def respond(_pool, request):
        if request.url.path.endswith("/slow"):
            received[request.method] += 1
            await released.wait()
        return httpx.Response(200, json=RESPONSE)

    monkeypatch.setattr(DirectHttpTransport, "handle_async_request", respond)
    config = VaultConfig.for_embedded_storage(tmp_path / "socket", "role", "secret")
    async with open_vault(config, CollectorRegistry(), max_connections=2, read_connections=5) as storage:
        await storage.get("fast")
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(storage.get, "slow")
                nursery.start_soon(partial(storage.put, "slow", {}, expected=0))
            await trio.testing.wait_all_tasks_blocked()
            in_flight = dict(received)
            released.set()
    assert in_flight == {"GET": 5, "POST": 2}
