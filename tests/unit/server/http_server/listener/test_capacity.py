"""Tests a node's connection limits, and which clients are served when a limit is reached."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import pytest
import structlog.testing
import trio

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import compute_certificates_digest
from acme_manager.server.http_server.listener.capacity import ConnectionLimits
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import SOON, Server, open_server
from tests.unit.server.http_server.listener.raw_http import HEALTH, build_request_head, closed_by_server, read_head

SMALL = ConnectionLimits(max_connections=12, spare_connections=2, max_requests=8, max_requests_per_owner=5)
WAIT = f"/api/v1/events?wait=300&digest={compute_certificates_digest([])}"


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ConnectionLimits, "for_current_process", lambda: SMALL)


@pytest.mark.parametrize("files", [64, 400, 1024, 4096, 65_536, 1_048_576])
def test_limits_reserve_file_descriptors_and_cap_owner_below_half(files: int) -> None:
    limits = ConnectionLimits.from_open_file_limit(files)
    assert files - limits.max_connections - limits.spare_connections >= min(900, files * 2 // 5)
    assert limits.max_requests_per_owner < limits.max_connections / 2 < limits.max_requests < limits.max_connections
    if files >= 4096:
        assert limits.max_requests_per_owner > 1000, "hosts of one owner that all follow one node"


def test_two_nodes_hold_ten_thousand_agents() -> None:
    assert 2 * ConnectionLimits.from_open_file_limit(65_536).max_requests > 10_000


@asynccontextmanager
async def open_long_polls(
    server: Server, headers: Mapping[str, str], count: int
) -> AsyncIterator[list[trio.SocketStream]]:
    """Open `count` connections that long-poll for a change."""
    before = server.api.served("acme_manager_http_requests_in_flight") or 0
    streams = [await server.connect() for _ in range(count)]
    for stream in streams:
        await stream.send_all(build_request_head(WAIT, headers))
    with trio.fail_after(SOON):
        while server.api.served("acme_manager_http_requests_in_flight") != before + count:  # noqa: ASYNC110 a metric
            await trio.sleep(0.01)
    yield streams


@pytest.mark.exhaustive
async def test_other_clients_are_served_when_owner_reaches_limit() -> None:
    async with open_server() as server, server.client() as client:
        alice, bob = server.api.token(), server.api.token(username="bob")
        async with open_long_polls(server, alice, SMALL.max_requests_per_owner) as streams:
            for headers in (alice, server.api.token(Scope.READ)):  # the limit applies to all tokens of the owner
                refused = await client.get(WAIT, headers=headers)
                assert (refused.status_code, refused.json()["type"]) == (503, "/problems/busy")
                assert refused.headers["Retry-After"] == "10"
                assert "'alice' has reached the limit of 5 concurrent requests" in refused.json()["detail"]
            for path, headers in (("/health", {}), ("/ready", {}), ("/api/v1/token", ADMIN), ("/api/v1/events", bob)):
                assert (await client.get(path, headers=headers)).status_code == 200, path
            async with open_long_polls(server, bob, SMALL.max_requests - SMALL.max_requests_per_owner):
                carol = server.api.token(username="carol")
                assert (await client.get(WAIT, headers=carol)).status_code == 503
                assert (await client.get("/api/v1/token", headers=ADMIN)).status_code == 200
            await streams[0].aclose()
            with trio.fail_after(SOON):
                while (await client.get("/api/v1/token/self", headers=alice)).status_code != 200:  # noqa: ASYNC110
                    await trio.sleep(0.01)


async def test_new_connection_evicts_longest_idle_connection() -> None:
    async with open_server() as server:
        idle = [await server.connect() for _ in range(SMALL.max_connections)]
        for stream in idle:
            await stream.send_all(HEALTH)
            await read_head(stream)
        for oldest in idle[:3]:
            newest = await server.connect()
            await newest.send_all(HEALTH)
            await read_head(newest)
            assert await closed_by_server(oldest) == b""
        await idle[3].send_all(HEALTH)
        await read_head(idle[3])


@pytest.mark.exhaustive
async def test_full_node_asks_tokens_to_retry_and_serves_health() -> None:
    async with open_server() as server:
        owners = [server.api.token(username=name) for name in ("alice", "bob")]
        async with open_long_polls(server, owners[0], 4), open_long_polls(server, owners[1], 4):
            silent = [await server.connect() for _ in range(SMALL.max_connections - 8)]
            for path, headers, status in (
                ("/api/v1/certificate/metadata", owners[0], b"503"),
                ("/health", {}, b"200"),
                ("/api/v1/token", ADMIN, b"200"),
            ):
                connection = await server.connect()
                await connection.send_all(build_request_head(path, headers))
                response = await closed_by_server(connection)
                assert response.startswith(b"HTTP/1.1 " + status), response
                assert b"connection: close" in response.lower()
            with structlog.testing.capture_logs() as lines:
                spare = [await server.connect() for _ in range(SMALL.spare_connections)]
                for _ in range(2):
                    assert await closed_by_server(await server.connect()) == b""
            assert ["reached its connection limit" in line["event"] for line in lines] == [True]
            assert len({*silent, *spare}) == SMALL.max_connections - 8 + SMALL.spare_connections
