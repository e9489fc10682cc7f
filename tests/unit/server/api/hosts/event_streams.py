"""A node that serves event streams in virtual time."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

import attrs
import httpx
import trio

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.hosts.event_stream import parse_stream_line
from tests.simulation.full_stack.network import API_PORT, HttpTransport, Network, call_asgi_app
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.hosts.long_polls import EMPTY_LIST_DIGEST, EVENTS
from tests.unit.server.services.harness import FixedClock

NODE_HOST = "192.0.2.1"
LIST = "/api/v1/certificate/metadata"


class VirtualClock(FixedClock):
    def now(self):
        return super().now() + timedelta(seconds=trio.current_time())


@attrs.define
class Stream:
    status: int = 0
    events: list = attrs.field(factory=list)
    times: list = attrs.field(factory=list)
    has_ended: bool = False
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)


@attrs.define
class Node:
    api: Api
    network: Network
    client: httpx.AsyncClient
    nursery: trio.Nursery

    async def open_stream(self, headers, **parameters):
        stream = Stream()
        self.nursery.start_soon(self._read, stream, headers, {"digest": EMPTY_LIST_DIGEST, "stream": 600, **parameters})
        await trio.sleep(1)
        return stream

    async def _read(self, stream, headers, parameters):
        with stream.scope:
            async with self.client.stream("GET", EVENTS, params=parameters, headers=headers) as response:
                stream.status = response.status_code
                async for line in response.aiter_lines():
                    if event := parse_stream_line(line):
                        stream.events.append(event)
                        stream.times.append(trio.current_time())
        stream.has_ended = True


def set_members(api, monkeypatch, *numbers):
    """Make the cluster list other nodes, which use TLS."""
    members = [{"name": f"n{number}", "state": "ACTIVE", "url": f"https://10.0.0.{number}:8989"} for number in numbers]
    for number in numbers:
        api.harness.cluster.put(f"member/n{number}/tls", b"certificate")
    own_member = {"name": api.harness.cluster.name, "state": "ACTIVE"}
    monkeypatch.setattr(api.harness.cluster, "describe_members", lambda: [own_member, *members])


@asynccontextmanager
async def open_node(scheme="http"):
    async def serve(scope, receive, send):
        await api.app({**scope, "scheme": scheme}, receive, send)

    network = Network(random.Random(0))
    client = httpx.AsyncClient(base_url=f"http://{NODE_HOST}:{API_PORT}", transport=HttpTransport(network), timeout=60)
    async with (
        open_api(clock=VirtualClock()) as api,
        network.listen((NODE_HOST, API_PORT), partial(call_asgi_app, serve)),
        client,
        run_in_background(api.services.hosts.streams.presence.publish_forever) as nursery,
    ):
        yield Node(api, network, client, nursery)
