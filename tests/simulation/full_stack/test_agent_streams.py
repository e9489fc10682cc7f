"""Real agents follow a cluster through event streams, while nodes and links fail."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest import mock

import attrs
import pytest
import trio

from acme_manager.agent.run.daemon import AgentService, watch_server_for_changes
from acme_manager.agent.server.connection import PreferredServerSelector
from acme_manager.agent.server.event_stream import EventStreamFollower
from acme_manager.common.util.concurrency import run_in_background
from tests.simulation.full_stack.cluster import ISSUER, run_scenario
from tests.simulation.full_stack.network import (
    ALL_PORTS,
    API_PORT,
    GOSSIP_PORT,
    STORAGE_PORT,
    HttpTransport,
)
from tests.simulation.full_stack.tokens import create_token
from tests.support.agent import Agent

CERTIFICATE = {"issuer": ISSUER, "domain": "host.example.com"}
FAILOVER_SECONDS = 100  # a missed heartbeat and the pause between two runs; the periodic run comes much later


@attrs.define
class Host:
    agent: Agent
    headers: dict[str, str]

    def read_certificate(self):
        with suppress(FileNotFoundError):
            return (self.agent.certificates / ISSUER / "host.example.com.crt").read_text().strip()


async def wait_until(condition, seconds):
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 virtual time
            await trio.sleep(0.25)


def list_streaming_nodes(cluster):
    return [node for node in cluster.nodes if node.server and node.server.services.hosts.streams.open_count]


@asynccontextmanager
async def run_agent(cluster, folder, nodes):
    """Run the agent's service until the block ends. The block starts when the agent has its certificate."""
    headers = await create_token(nodes[0], "web", ["create", "read", "update"])
    urls = ",".join(f"http://{node.host}:{API_PORT}/api/v1" for node in nodes)
    host = Host(Agent(url=urls, token=headers["Authorization"].removeprefix("Bearer "), folder=folder), headers)
    host.agent.configure(CERTIFICATE)
    runner = host.agent.runner("--client.check-config-interval=24h")
    rng = cluster.create_rng("agent")
    runner = attrs.evolve(runner, event_streams=EventStreamFollower(runner.list_tracker, runner.list_cache, rng))
    runner = attrs.evolve(runner, server_selector=PreferredServerSelector(seed=rng.randbytes(8)))
    service = AgentService(runner=runner, random=rng)

    async def serve():
        async with run_in_background(service.run_until_stopped):
            await watch_server_for_changes(runner.wait_for_server_change, runner.list_tracker, service.request_run)

    with (
        mock.patch("acme_manager.agent.server.client.ProxyAwareHttpTransport", partial(HttpTransport, cluster.network)),
        mock.patch.object(random, "uniform", rng.uniform),
    ):
        async with run_in_background(serve):
            await wait_until(host.read_certificate, 30)
            yield host


async def renew(cluster, host, nodes):
    """Renew the certificate through these nodes, and return the new PEM."""
    with trio.fail_after(60):
        while True:
            leader = await cluster.wait_for_leader(nodes)
            response = await leader.client.post("/api/v1/certificate/renew", json=CERTIFICATE, headers=host.headers)
            if response.status_code != 503:
                return response.raise_for_status().json()["cert"].strip()
            await trio.sleep(1)


@asynccontextmanager
async def inject_fault(cluster, node, fault):
    if isinstance(fault, tuple):
        is_cut = cluster.network.is_cut

        def is_cut_for_clients_too(source, to):
            return (to[0] == node.host and to[1] in fault) or is_cut(source, to)

        with cluster.block(node, fault), mock.patch.object(cluster.network, "is_cut", is_cut_for_clients_too):
            yield
        return
    if fault == "crash":
        cluster.crash(node)
    else:
        await cluster.stop(node)
    yield
    cluster.start(node)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
def test_no_renewal_is_missed_whatever_happens_to_the_node_of_the_stream(seed, tmp_path):
    async def scenario(cluster):
        faults = ["crash", "stop", (GOSSIP_PORT,), (GOSSIP_PORT, STORAGE_PORT), ALL_PORTS]
        cluster.rng.shuffle(faults)
        async with run_agent(cluster, tmp_path, cluster.rng.sample(cluster.nodes, 3)) as host:
            for fault in faults:
                await trio.sleep(cluster.rng.choice([0, 5, 55]))  # before a stream, in a short one or in a long one
                victim = cluster.rng.choice(list_streaming_nodes(cluster) or cluster.nodes)
                if cluster.rng.random() < 0.5:
                    await renew(cluster, host, cluster.nodes)
                async with inject_fault(cluster, victim, fault):
                    renewed = await renew(cluster, host, cluster.list_other_nodes(victim))
                    await wait_until(lambda renewed=renewed: host.read_certificate() == renewed, FAILOVER_SECONDS)
                await cluster.wait_until_healthy()

    run_scenario(scenario, seed)


def test_cut_off_node_sends_the_agent_away_and_all_nodes_notice_when_the_agent_stops(tmp_path):
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        first, second = cluster.list_other_nodes(leader)

        async def is_connected():
            response = await leader.client.get("/api/v1/certificate/reports", params=CERTIFICATE, headers=host.headers)
            (report,) = response.raise_for_status().json()
            return report.get("connected", False)

        async with run_agent(cluster, tmp_path, [first, second]) as host:
            await trio.sleep(5)
            assert list_streaming_nodes(cluster) == [first]
            with cluster.block(first, [GOSSIP_PORT]):
                await wait_until(lambda: list_streaming_nodes(cluster) == [second], 25)  # before the next heartbeat
                await trio.sleep(35)
                assert await is_connected()
        await trio.sleep(95)
        assert not await is_connected()

    run_scenario(scenario, 0)
