"""The agent's event stream over real sockets: through reverse proxies, and to a host that vanishes."""

from __future__ import annotations

import ctypes
import socket
import struct

import pytest
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.server.client import open_server_client
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.event_stream import EventStreamFollower
from acme_manager.agent.server.list_cache import ServerListCache
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from tests.integration.api.documented_proxies import open_documented_proxy
from tests.support.tls import client_context
from tests.unit.server.api.hosts.long_polls import EMPTY_LIST_DIGEST, EVENTS, store_certificate
from tests.unit.server.api.socket_server import SOON, open_server
from tests.unit.server.http_server.listener.raw_http import build_request_head

pytestmark = pytest.mark.exhaustive

BUFFERING = {"gzip off;": "proxy_buffering on; proxy_ignore_headers X-Accel-Buffering;"}
SO_ATTACH_FILTER = 26
DROP_ALL_PACKETS = struct.pack("HBBI", 0x06, 0, 0, 0)  # the BPF instruction `ret #0`


async def wait_until(condition):
    with trio.fail_after(SOON):
        while not condition():  # noqa: ASYNC110 no event exists
            await trio.sleep(0.01)


@pytest.mark.parametrize(
    ("proxy", "changes"), [("nginx", {}), ("haproxy", {}), ("apache", {}), ("caddyfile", {}), ("nginx", BUFFERING)]
)
async def test_heartbeats_and_changes_reach_the_agent_through_a_proxy(proxy, changes, tmp_path):
    async with open_documented_proxy(proxy, tmp_path, changes) as (server, url):
        token = server.api.token()["Authorization"].removeprefix("Bearer ")
        settings = ServerConnectionSettings(urls=(f"{url}/api/v1",), token=token, tls=client_context())
        streams = server.api.services.hosts.streams
        tracker = ServerListTracker()
        cache = ServerListCache()
        follower = EventStreamFollower(tracker, cache)
        results = []
        async with open_server_client(settings, CommonSection()) as client:

            async def follow():
                results.append(await follower.wait_for_change(client, "web", bool, tracker.digest, 5 * SOON))

            tracker.record_list_read(await cache.fetch_list(client))
            async with run_in_background(follow):
                await wait_until(lambda: streams.open_count)
                if changes is BUFFERING:
                    await trio.sleep(0.2)
                    assert cache.reuse_list(client) is None
                else:
                    await wait_until(lambda: cache.reuse_list(client) is not None)
                store_certificate(server.api, "f")
                await wait_until(lambda: results)
            assert results[0].changed
            assert cache.reuse_list(client) is None


async def test_node_closes_the_stream_of_a_host_that_vanishes_without_closing_its_connection(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.hosts.streams.streams.HEARTBEAT_INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr("acme_manager.server.services.hosts.streams.streams._BATCH_SECONDS", 0.01)
    async with open_server(ConnectionTimeouts(acknowledgement=0.5, drain=1)) as server:
        connection = await server.connect()
        await connection.send_all(
            build_request_head(f"{EVENTS}?digest={EMPTY_LIST_DIGEST}&stream=600", server.api.token())
        )
        await wait_until(lambda: server.api.services.hosts.streams.open_count)
        program = ctypes.create_string_buffer(DROP_ALL_PACKETS)
        connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))
        await wait_until(lambda: not server.api.services.hosts.streams.open_count)
