"""A server whose leader can change and whose storage can be restored, behind a network that can lose responses."""

from __future__ import annotations

import gzip
import math
from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import httpx
import pytest
import trio

from acme_manager.agent.server import client as client_module
from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import StorageUnavailable
from tests.fakes.single_node import SingleNode
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.hosts.migrating_host import make_lookup
from tests.unit.server.services.backup.helpers import create_backup_bytes, replace_data
from tests.unit.server.services.failover import Deployment, copy_map, lead

URL = "https://node.test"
SITES = ("shop.example.com", "blog.example.com")
_SETTLING_SECONDS = 2.0


@attrs.define(eq=False)
class Cluster:
    """Needs the fixture `autojump_clock`. The leader runs all its background tasks, and generates no keys."""

    nursery: trio.Nursery
    deployment: Deployment = attrs.field(factory=Deployment.create)
    api: Api = attrs.field(init=False)
    transcript: list[bytes] = attrs.field(factory=list)  # the agents' requests and responses, and the backups
    lost_path: str = ""  # the responses to requests for this path are lost
    _term: trio.CancelScope = attrs.field(init=False)
    _term_ended: trio.Event = attrs.field(init=False)

    async def start(self, shared_map=None) -> None:
        self._term = trio.CancelScope()
        self._term_ended = trio.Event()
        self.api = await self.nursery.start(self._lead, shared_map or {})
        await self.settle()

    async def _lead(self, shared_map, task_status) -> None:
        node = SingleNode()
        node.put_all(shared_map)
        with self._term:
            async with open_api(
                storage=self.deployment.storage,
                ca=self.deployment.ca,
                clock=self.deployment.clock,
                cluster=node,
                common=CommonConfig(server_managed_keys=False),
                lookup=make_lookup(*(f"www.{site}" for site in SITES)),
                load=False,
                lead=False,
            ) as api:
                if shared_map:
                    api.harness.state.loaded.set()
                async with lead(api.harness):
                    task_status.started(api)
                    await trio.sleep_forever()
        self._term_ended.set()

    async def stop(self, *, crashes=False) -> None:
        """End the leader's term. A leader that crashes can't clean up in storage."""
        self.deployment.storage.down = StorageUnavailable("the node has crashed") if crashes else None
        self._term.cancel()
        await self._term_ended.wait()
        self.deployment.storage.down = None

    async def change_leader(self, *, crashes=False) -> None:
        shared_map = copy_map(self.api.harness)
        await self.stop(crashes=crashes)
        await self.start(shared_map)

    async def back_up(self) -> bytes:
        backup = await create_backup_bytes(self.deployment.storage)
        self.transcript.append(gzip.decompress(backup))
        return backup

    async def restore(self, backup: bytes) -> None:
        """Restore a backup over the present data, and complete the review."""
        await self.stop()
        await replace_data(backup, self.deployment.storage)
        await self.start()
        await self.api.services.access.restore_reviews.complete_review()

    async def settle(self) -> None:
        await trio.sleep(_SETTLING_SECONDS)

    async def pass_time(self, duration: timedelta) -> None:
        """Move all clocks forward at once, so that each periodic task runs once."""
        trio.lowlevel.current_clock().jump(duration.total_seconds())
        await self.settle()

    async def call(self, method, path, **body):
        """Send an administrator's request, and return the response."""
        return await self.api.client.open(f"/api/v1{path}", method=method, json=body or None, headers=ADMIN)

    def find_certificate(self, uid: str):
        return next((found for found in self.api.harness.state.certificates.records() if found.uid == uid), None)


@attrs.frozen
class _Network(httpx.AsyncBaseTransport):
    cluster: Cluster

    async def handle_async_request(self, request):
        if request.url.path.endswith("/events"):
            return await self._open_event_stream(request)
        response = await httpx.ASGITransport(self.cluster.api.app).handle_async_request(request)
        content = b"".join([chunk async for chunk in response.stream])
        is_compressed = response.headers.get("content-encoding") == "gzip"
        self.cluster.transcript += [
            f"{request.url} {request.headers.raw}".encode(),
            request.content,
            gzip.decompress(content) if is_compressed else content,
        ]
        if self.cluster.lost_path and request.url.path.endswith(self.cluster.lost_path):
            raise httpx.ReadError("the response was lost")
        return httpx.Response(response.status_code, headers=response.headers, stream=httpx.ByteStream(content))

    async def _open_event_stream(self, request):
        """Return the response at once. httpx's transport would wait for the end of the stream."""
        sender, receiver = trio.open_memory_channel(math.inf)

        async def forward_messages(scope, receive, send):
            async def send_to_both(message):
                sender.send_nowait(message)
                await send(message)

            with sender:
                await self.cluster.api.app(scope, receive, send_to_both)

        self.cluster.nursery.start_soon(httpx.ASGITransport(forward_messages).handle_async_request, request)
        start = await receiver.receive()
        return httpx.Response(start["status"], headers=start["headers"], stream=_Body(receiver))


@attrs.frozen
class _Body(httpx.AsyncByteStream):
    messages: trio.MemoryReceiveChannel

    def __aiter__(self):
        return self

    async def __anext__(self) -> bytes:
        return (await anext(self.messages)).get("body", b"")


@asynccontextmanager
async def open_cluster():
    """Run a cluster, and send the requests of every agent in this process to its leader."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        await cluster.start()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(client_module, "ProxyAwareHttpTransport", lambda *_, **__: _Network(cluster))
            try:
                yield cluster
            finally:
                nursery.cancel_scope.cancel()
