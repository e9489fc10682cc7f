"""The fixture `site`, whose callers don't wait for a host."""

from __future__ import annotations

import pytest

from acme_manager.server.services.orders import host_csrs
from tests.fakes.storage import MemoryStorage
from tests.support.agent_node import open_agent_node
from tests.unit.host_keys.status.site import WWW, Site
from tests.unit.host_keys.world import World
from tests.unit.server.api.hosts.migrating_host import make_lookup
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.renewal.harness import MovingClock


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr(host_csrs, "_CALLER_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(host_csrs, "_RETRY_AFTER_SECONDS", 0.0)
    clock = MovingClock()
    async with (
        open_agent_node(lookup=make_lookup(WWW), clock=clock, storage=MemoryStorage(clock)) as node,
        serving(node.api.app) as server,
    ):
        node.api.harness.ca.now = clock.now
        world = World(node, tmp_path)
        yield Site(world, await world.install(), clock, server.url)
