"""The agent's metrics server responds to scrapes, and misbehaving clients do not disturb the agent."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from prometheus_client import CollectorRegistry, Gauge
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.monitoring.metrics_server import _LISTEN_RETRY_SECONDS, _MAX_CONNECTIONS, serve_metrics
from tests.support.program import WAIT_TIMEOUT_SECONDS, free_port
from tests.support.tls import client_context, server_files


@asynccontextmanager
async def serving(registry: CollectorRegistry | None = None, **flags: Any) -> AsyncIterator[int]:
    """Run the metrics server, and yield its port."""
    registry, port = registry or CollectorRegistry(), free_port()
    in_flight = Gauge("in_flight", "Requests", registry=registry)
    given = AgentFlags(listen_address=f"127.0.0.1:{port}", **flags)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_metrics, given, registry, in_flight)
            await until_it_listens(port)
            yield port
            nursery.cancel_scope.cancel()


async def until_it_listens(port: int) -> None:
    while True:
        try:
            return await (await trio.open_tcp_stream("127.0.0.1", port)).aclose()
        except OSError:
            await trio.sleep(0.01)


async def sent(port: int, *parts: bytes) -> bytes:
    """Return all bytes received until the server closes the connection."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        for part in parts:
            await stream.send_all(part)
        return b"".join([bytes(part) async for part in stream])


async def test_only_metrics_are_served() -> None:
    async with (
        serving() as port,
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS
        ) as client,
    ):
        answer = await client.get("/metrics?name[]=up")
        assert answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
        assert "\nin_flight 1.0\n" in answer.text  # this one
        head = await client.head("/metrics")
        assert (head.status_code, head.headers["content-length"], head.text) == (200, str(len(answer.content)), "")
        assert (await client.get("/")).status_code == 404
        assert (await client.post("/metrics", content=b"x" * 100_000)).status_code == 404
        assert (await client.get("/metrics")).text == answer.text


async def test_tls_uses_the_current_certificate_files(tmp_path: Path) -> None:
    files = server_files(tmp_path)
    async with serving(tls_cert_file=str(files.chain), tls_key_file=str(files.key)) as port:
        assert not (await sent(port, b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n")).startswith(b"HTTP")
        async with httpx.AsyncClient(verify=client_context(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
            assert "in_flight" in (await client.get(f"https://localhost:{port}/metrics")).text
        renewed = server_files(tmp_path).chain.read_text()
        assert renewed.startswith(await trio.to_thread.run_sync(ssl.get_server_certificate, ("127.0.0.1", port)))


async def test_two_requests_at_once_get_two_answers() -> None:
    requests = b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n" + b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
    async with serving() as port:
        answers = await sent(port, requests)
    assert [answers.count(status_line) for status_line in (b"HTTP/1.1 200 ", b"HTTP/1.1 404 ")] == [1, 1]


@pytest.mark.parametrize(
    ("raw_request", "status"), [(b"hello\r\n\r\n", b"400"), (b"GET / HTTP/1.1\r\nx: " + b"x" * 20_000, b"431")]
)
async def test_malformed_request_is_rejected(raw_request: bytes, status: bytes) -> None:
    async with serving() as port:
        assert (await sent(port, raw_request)).split()[1] == status


async def test_silent_client_times_out() -> None:
    async with serving(http_read_header_timeout=1) as port:
        assert await sent(port, b"GET /met") == b""


async def test_idle_client_gets_the_longer_timeout_until_it_begins_a_request(forward_clock: MockClock) -> None:
    async with (
        serving(http_read_header_timeout=5) as port,
        await trio.open_tcp_stream("127.0.0.1", port) as stream,
    ):
        for _ in range(2):
            await stream.send_all(b"HEAD /metrics HTTP/1.1\r\nhost: x\r\n\r\n")
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
            await wait_all_tasks_blocked()
            forward_clock.jump(6)
        await stream.send_all(b"GET /met")
        await wait_all_tasks_blocked()
        forward_clock.jump(6)
        assert await stream.receive_some() == b""


@pytest.mark.exhaustive
async def test_client_that_reads_nothing_does_not_delay_the_shutdown() -> None:
    registry = CollectorRegistry()
    Gauge("large", "x" * 20_000_000, registry=registry)
    async with AsyncExitStack() as left_open, serving(registry) as port:
        stream = await left_open.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
        await stream.send_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
        await wait_all_tasks_blocked()


@pytest.mark.exhaustive
@pytest.mark.parametrize("tls", [False, True])
async def test_idle_connections_are_evicted_for_new_connections(tmp_path: Path, tls: bool) -> None:
    files = server_files(tmp_path)
    flags = {"tls_cert_file": str(files.chain), "tls_key_file": str(files.key)} if tls else {}
    async with (
        serving(http_read_header_timeout=10 * WAIT_TIMEOUT_SECONDS, **flags) as port,
        AsyncExitStack() as left_open,
    ):
        first, *_others = [
            await left_open.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
            for _ in range(_MAX_CONNECTIONS)
        ]
        url = f"{'https' if tls else 'http'}://localhost:{port}/metrics"
        async with httpx.AsyncClient(verify=client_context(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
            assert (await client.get(url)).status_code == 200
            assert await first.receive_some() == b""
            assert (await client.get(url)).status_code == 200


async def test_failing_collector_stops_neither_server_nor_agent() -> None:
    class Broken(CollectorRegistry):
        def collect(self) -> Any:
            raise RuntimeError("no value")

    async with (
        serving(Broken()) as port,
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS
        ) as client,
    ):
        assert (await client.get("/metrics")).status_code == 500
        assert (await client.get("/")).status_code == 404


async def test_address_in_use_is_reported_and_retried(
    forward_clock: MockClock, capsys: pytest.CaptureFixture[str]
) -> None:
    (taken,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = taken.socket.getsockname()[1]
    registry = CollectorRegistry()
    in_flight = Gauge("in_flight", "Requests", registry=registry)
    with trio.fail_after(_LISTEN_RETRY_SECONDS + WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_metrics, AgentFlags(listen_address=f"127.0.0.1:{port}"), registry, in_flight)
            while "endpoint can't be started" not in capsys.readouterr().out:  # noqa: ASYNC110 a log has no events
                await trio.sleep(0.01)
            await taken.aclose()
            forward_clock.jump(_LISTEN_RETRY_SECONDS)
            await until_it_listens(port)
            nursery.cancel_scope.cancel()
