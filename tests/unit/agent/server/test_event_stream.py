"""The agent's service against a real API in virtual time: which requests it saves, and which it must not save."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial

import attrs
import httpx
import pytest
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.run.daemon import AgentService, watch_server_for_changes
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.server.event_stream import EventStreamFollower
from acme_manager.agent.server.list_cache import ServerListCache
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import CertificateId
from tests.simulation.full_stack.cluster import _run_without_thread
from tests.support.agent import agent_of
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.event_streams import LIST, open_node
from tests.unit.server.api.hosts.long_polls import EVENTS

pytestmark = pytest.mark.exhaustive

CERTIFICATE = CertificateId("alice", "test", "example.com")


class NetworkPath(httpx.AsyncBaseTransport):
    """The network path to the node, which counts requests. Each request gets one of `behaviors`."""

    def __init__(self, network, behaviors):
        self.requests = Counter()
        self._network = network
        self._choose_behavior = partial(random.Random(0).choice, behaviors)

    async def handle_async_request(self, request):
        self.requests[request.url.path] += 1
        behavior = self._choose_behavior()
        if behavior == "older server":
            request.url = request.url.copy_remove_param("stream")
        response = await self._network.send_request(request)
        if behavior == "older server":
            response.headers.pop("List-Version", None)
        if behavior == "buffering":
            try:
                with trio.fail_after(request.extensions["timeout"]["read"]):
                    await response.aread()
            finally:
                await response.aclose()
        return response


@pytest.fixture
def open_host(tmp_path, monkeypatch):
    @asynccontextmanager
    async def open_host(*behaviors):
        async with open_node() as node:
            path = NetworkPath(node.network, behaviors or ["direct"])
            monkeypatch.setattr("acme_manager.agent.server.client.ProxyAwareHttpTransport", lambda *_, **__: path)
            monkeypatch.setattr(trio.to_thread, "run_sync", _run_without_thread)
            token = node.api.token()["Authorization"].removeprefix("Bearer ")
            agent = agent_of(tmp_path, str(node.client.base_url), token)
            agent.configure({"issuer": "test", "domain": "example.com"})
            runner = attrs.evolve(agent.runner(), clock=node.api.services.clock)
            service = AgentService(runner=runner, random=random.Random(0))
            async with run_in_background(service.run_until_stopped) as nursery:
                nursery.start_soon(
                    watch_server_for_changes, runner.wait_for_server_change, runner.list_tracker, service.request_run
                )
                await trio.sleep(400)
                path.requests.clear()
                yield node, path.requests, agent.certificates / "test"

    return open_host


async def test_idle_agent_sends_only_a_stream_request_every_half_hour_and_its_hourly_report(open_host, autojump_clock):
    async with open_host() as (_, requests, _):
        await trio.sleep(3600)
        assert requests.pop(EVENTS) <= 3
        assert requests.pop(LIST, 0) <= 1  # a run can fall between two streams
        assert requests == {"/api/v1/certificate/report": 1}


async def test_idle_agent_repeats_its_report_when_the_server_asks(open_host, monkeypatch, autojump_clock):
    async with open_host() as (node, requests, _):
        monkeypatch.setattr(node.api.services.hosts.reports.machines, "is_report_due", lambda _agent: True)
        await trio.sleep(400)
        assert requests["/api/v1/certificate/report"] == 1


@pytest.mark.parametrize("behaviors", [["direct"], ["older server"], ["buffering"], ["direct", "older server"]])
async def test_renewal_is_installed_immediately_on_any_path(open_host, behaviors, autojump_clock):
    async with open_host(*behaviors) as (node, requests, folder):
        for pause in (40, 100, 700):
            await trio.sleep(pause)
            previous = (folder / "example.com.crt").read_text()
            await node.api.harness.certificates.renew(CERTIFICATE, "due")
            await trio.sleep(2)
            assert (folder / "example.com.crt").read_text() != previous
        if "direct" not in behaviors:
            assert requests[LIST] == 5  # three renewals and two periodic runs


async def test_agent_fetches_the_list_before_it_changes_anything(open_host, autojump_clock):
    async with open_host() as (_, requests, folder):
        (folder / "example.com.crt").unlink()
        await trio.sleep(300)
        assert (folder / "example.com.crt").exists()
        assert requests[LIST] == 1


async def test_idle_agent_learns_that_a_bulk_operation_needs_a_new_key(open_host, autojump_clock):
    async with open_host() as (node, _, folder):
        previous = (folder / "example.com.key").read_text()
        body = {"names": ["example.com"], "reason": "keyCompromise", "revoke": True}
        response = await node.client.post("/api/v1/operations/replace", json=body, headers=ADMIN)
        assert response.is_success, response.text
        await trio.sleep(300)
        assert (folder / "example.com.key").read_text() != previous


async def test_idle_agent_learns_that_its_token_is_due_for_renewal(open_host, monkeypatch, autojump_clock):
    async with open_host() as (node, requests, _):
        monkeypatch.setattr(type(node.api.services.access.tokens), "is_renewal_due", lambda *_: True)
        await trio.sleep(300)
        assert requests["/api/v1/token/self/renew"] == 1


async def test_agent_with_a_revoked_token_does_not_rely_on_its_kept_list(open_host, autojump_clock):
    async with open_host() as (node, requests, _):
        node.api.harness.state.tokens.remove("t-alice-")
        await trio.sleep(300)
        assert requests[LIST]


def follow_canned_stream(body, requests, seed=0):
    """Return a function that waits for a change on two servers, which answer every request with this body."""

    def respond(request):
        requests.append((request.url.host, trio.current_time()))
        return httpx.Response(200, headers={"Content-Type": "text/event-stream"}, content=body)

    settings = ServerConnectionSettings(urls=("http://a.test", "http://b.test"), token="t")
    client = ServerClient(settings, CommonSection(), httpx.AsyncClient(transport=httpx.MockTransport(respond)))
    follower = EventStreamFollower(ServerListTracker(), ServerListCache(), random.Random(seed))
    return partial(follower.wait_for_change, client, "web", lambda redeliveries: "fw" in redeliveries, "", 50)


async def test_interrupted_agents_move_to_the_next_server_at_different_times(autojump_clock):
    delays = []
    for seed in range(30):
        requests = []
        wait_for_change = follow_canned_stream(
            b'data: {"digest":"","time":1,"reconnect_within":30}\n\n', requests, seed
        )
        await wait_for_change()
        await wait_for_change()
        times = dict(requests)
        delays.append(times["b.test"] - times["a.test"])
    assert {delay // 10 for delay in delays} == {0, 1, 2}


async def test_heartbeat_carries_a_redelivery_request(autojump_clock):
    wait_for_change = follow_canned_stream(b'data: {"digest":"","time":1,"redeliver":{"fw":7}}\n\n', [])
    assert (await wait_for_change()).redeliver == {"fw": 7}


@pytest.mark.parametrize("body", [b"", b"data: {", b'data: {"digest":1}\n\n', b"<html>"])
async def test_unreadable_stream_counts_as_an_unavailable_server(body, autojump_clock):
    with pytest.raises(ServerUnavailable, match="without a readable event"):
        await follow_canned_stream(body, [])()
