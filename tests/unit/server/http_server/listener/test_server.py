from __future__ import annotations

import errno
import ssl
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import h2.config
import h2.connection
import httpx
import pytest
import trio
import trio.testing
import trustme
from hypercorn.config import Config
from hypercorn.trio import serve as stock_serve
from trio.testing import MockClock

from acme_manager.common.config.address import parse_listen_address
from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.util.sockets import open_listeners
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.http_server.app import ApiLimits
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from acme_manager.server.http_server.listener.server import (
    AdditionalTlsListener,
    get_connection_timeouts,
    run_http_server,
)
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.integration.site import eventually
from tests.support.program import free_port
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import SOON, open_server, reject_challenge_lookup, serving
from tests.unit.server.http_server.listener.raw_http import HEALTH, SHORT_TIMEOUT_SECONDS, closed_by_server, read_head

AMBIGUOUS_LENGTH_REQUESTS = (  # parsers may disagree on where these requests end
    (b"Content-Length: 0\r\nContent-Length: 34", b"400"),
    (b"Content-Length: 0, 34", b"400"),
    (b"Content-Length: +34", b"400"),
    (b"Content-Length : 34", b"400"),
    (b"Transfer-Encoding: gzip, chunked", b"501"),
    (b"Transfer-Encoding: chunked\r\nTransfer-Encoding: identity", b"501"),
    (b"X: y\rTransfer-Encoding: chunked", b"400"),
)


async def test_responses_have_no_server_header() -> None:
    async with open_server() as server, server.client() as client:
        response = await client.get("/health")
        assert response.text == "Server is healthy"
        assert "server" not in response.headers


async def test_connection_survives_rejection_before_body() -> None:
    head = b"POST /api/v1/certificate HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n"
    async with open_server() as server, await server.connect() as stream:
        await stream.send_all(head)
        await trio.sleep(0.05)  # the server rejects the request meanwhile, because it has no token
        await stream.send_all(b"{}" + HEALTH)
        received = await read_head(stream)
    assert received.startswith(b"HTTP/1.1 401")
    assert b"connection: close" not in received.lower()


async def test_connection_survives_success_before_an_unneeded_body() -> None:
    async with open_server() as server, await server.connect() as stream:
        authorization = server.api.token(machine="agent")["Authorization"]
        head = "POST /api/v1/sync/challenge HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n"
        head += f"Authorization: {authorization}\r\n\r\n"
        await stream.send_all(head.encode())
        await trio.sleep(0.2)  # the handler finishes meanwhile
        await stream.send_all(b"{}" + HEALTH.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        received = await closed_by_server(stream)
    assert received.count(b"HTTP/1.1 200") == 2


async def test_request_with_ambiguous_length_closes_connection() -> None:
    head = b"GET /health HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    async with open_server() as server, await server.connect() as stream:
        await stream.send_all(head + HEALTH)
        received = await closed_by_server(stream)
    assert received.count(b"HTTP/1.1 200") == 1


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (":8989", (None, 8989)),
        ("127.0.0.1:80", ("127.0.0.1", 80)),
        ("localhost:0", ("localhost", 0)),
        ("[::1]:443", ("::1", 443)),
        (":0", ("0.0.0.0", 0)),
    ],
)
def test_listen_addresses_are_parsed_like_go(text: str, expected: tuple[str | None, int]) -> None:
    assert parse_listen_address(text) == expected


@pytest.mark.parametrize("text", ["", "8989", "host", "host:", ":x", ":70000", "::1:443", ":-1"])
def test_a_bad_address_names_its_flag(text: str) -> None:
    with pytest.raises(ConfigInvalid, match=r"--server\.listen-address: '.*' is not an address such as ':8989'"):
        parse_listen_address(text)


async def test_ipv6_wildcard_includes_ipv4_like_go(monkeypatch: pytest.MonkeyPatch) -> None:
    async def listen(port: int, *, host: str | None, backlog: int | None) -> list[str]:
        await trio.lowlevel.checkpoint()
        if (host, port) == ("0.0.0.0", 81):
            raise OSError("the port is taken")
        return [f"{host} {port}"]

    monkeypatch.setattr(trio, "open_tcp_listeners", listen)
    places = [("::", 80), ("::", 81), ("::", 0), ("::1", 80), ("0.0.0.0", 80), (None, 80)]
    assert [await open_listeners(*place) for place in places] == [
        [":: 80", "0.0.0.0 80"],
        [":: 81"],
        [":: 0"],
        ["::1 80"],
        ["0.0.0.0 80"],
        ["None 80"],
    ]


async def test_port_in_use_error_names_flag() -> None:
    async with open_server() as server, open_api() as api:
        flags = Flags(listen_address=server.url.partition("//")[2])
        with pytest.raises(ConfigInvalid, match=r"--server\.listen-address: can't listen on"):
            await run_http_server(
                api.app,
                flags,
                trio.Event(),
                tls=ServerTlsManager(flags),
                find_challenge_certificate=reject_challenge_lookup,
            )


def test_timeouts_come_from_flags_and_zero_disables() -> None:
    assert get_connection_timeouts(Flags(http_read_timeout=900)) == ConnectionTimeouts(header=10.0, idle=900.0)
    assert get_connection_timeouts(Flags(http_read_header_timeout=0, http_read_timeout=7)).header == 7.0
    assert get_connection_timeouts(Flags(http_read_header_timeout=0, http_read_timeout=0)).idle == float("inf")


def test_keep_alive_outlasts_google_load_balancer() -> None:
    assert min(get_connection_timeouts(Flags(http_read_timeout=seconds)).idle for seconds in (0, 7, 300)) > 600


@pytest.mark.exhaustive
@pytest.mark.parametrize("sent", [b"", b"G", b"GET /health HTTP/1.1\r\nHost: x\r\n", HEALTH + b"GET /hea"])
async def test_incomplete_headers_time_out(sent: bytes) -> None:
    async with open_server(ConnectionTimeouts(header=SHORT_TIMEOUT_SECONDS)) as server:
        stream = await server.connect()
        if sent:
            await stream.send_all(sent)
        received = await closed_by_server(stream)
        assert (b"Server is healthy" in received) == sent.startswith(HEALTH)


async def test_trickled_headers_do_not_extend_timeout() -> None:
    async with open_server(ConnectionTimeouts(header=SHORT_TIMEOUT_SECONDS)) as server, trio.open_nursery() as nursery:
        stream = await server.connect()

        async def drip() -> None:
            for byte in HEALTH * 100:
                await stream.send_all(bytes([byte]))
                await trio.sleep(SHORT_TIMEOUT_SECONDS / 10)

        async def reader() -> None:
            assert await closed_by_server(stream) == b""
            nursery.cancel_scope.cancel()

        nursery.start_soon(reader)
        await drip()
        pytest.fail("the server took all of it")


async def test_idle_connections_close_after_idle_timeout(forward_clock: MockClock) -> None:
    async with open_server(ConnectionTimeouts(header=1000, idle=4000)) as server:
        stream = await server.connect()
        for passes in (3000, 4000):
            await stream.send_all(HEALTH)
            await read_head(stream)
            await trio.testing.wait_all_tasks_blocked()
            forward_clock.jump(passes)
        assert await closed_by_server(stream) == b""


@pytest.mark.exhaustive
async def test_idle_connections_do_not_delay_shutdown() -> None:
    async with open_server(ConnectionTimeouts(drain=60)) as server:
        streams = [await server.connect() for _ in range(50)]
        for stream in streams:
            await stream.send_all(HEALTH)
            await read_head(stream)
        server.stopping.set()
        with trio.fail_after(SOON):
            await server.stopped.wait()
        for stream in streams:
            assert await closed_by_server(stream) == b""


async def test_keep_alive_request_during_shutdown_is_served_then_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "acme_manager.server.http_server.listener.hypercorn_connection._SHUTDOWN_IDLE_GRACE_SECONDS", SOON
    )
    async with open_server() as server:
        used, fresh = await server.connect(), await server.connect()
        await used.send_all(HEALTH)
        assert b"connection: close" not in (await read_head(used)).lower()
        server.stopping.set()
        await trio.testing.wait_all_tasks_blocked(0.05)
        for stream in (used, fresh):
            await stream.send_all(HEALTH)
            received = await closed_by_server(stream)
            assert received.startswith(b"HTTP/1.1 200 ")
            assert b"connection: close" in received.lower()


async def test_response_without_body_is_sent() -> None:
    async with open_server() as server, server.client() as client:
        assert (await client.head("/health")).headers["Content-Length"] == "17"
        deleted = await client.delete("/api/v1/token/t-alice-", headers=ADMIN)
        assert deleted.status_code == 404
        server.api.token()
        assert (await client.delete("/api/v1/token/t-alice-", headers=ADMIN)).status_code == 204
        assert len((await client.get("/swagger/swagger-ui-bundle.js")).content) > 1_000_000


class BlockingCertificateService:
    """A certificate service whose reads block until the test releases them."""

    def __init__(self) -> None:
        self.started, self.go, self.cancelled = trio.Event(), trio.Event(), trio.Event()

    async def get(self, id: Any, _sight: Any) -> Any:
        self.started.set()
        try:
            await self.go.wait()
        except trio.Cancelled:
            self.cancelled.set()
            raise
        raise LookupError(id)


async def test_in_flight_request_completes_before_shutdown() -> None:
    slow = BlockingCertificateService()
    async with open_server(ConnectionTimeouts(drain=60), replaced={"certificates.actions": slow}) as server:
        stream = await server.connect()
        bearer = server.api.token()["Authorization"].encode()
        await stream.send_all(
            b"GET /api/v1/certificate/a HTTP/1.1\r\nHost: x\r\nAuthorization: " + bearer + b"\r\n\r\n"
        )
        await slow.started.wait()
        server.stopping.set()
        await trio.testing.wait_all_tasks_blocked(0.05)
        with pytest.raises(OSError, match="all attempts to connect"):
            await server.connect()
        slow.go.set()
        received = await closed_by_server(stream)
        assert received.startswith(b"HTTP/1.1 500 ")
        assert b"internal-error" in received


async def test_hanging_request_delays_shutdown_only_by_drain_timeout() -> None:
    slow = BlockingCertificateService()
    async with open_server(
        ConnectionTimeouts(drain=SHORT_TIMEOUT_SECONDS), replaced={"certificates.actions": slow}
    ) as server:
        stream = await server.connect()
        bearer = server.api.token()["Authorization"].encode()
        await stream.send_all(
            b"GET /api/v1/certificate/a HTTP/1.1\r\nHost: x\r\nAuthorization: " + bearer + b"\r\n\r\n"
        )
        await slow.started.wait()
        server.stopping.set()
        with trio.fail_after(SOON):
            await server.stopped.wait()
        assert slow.cancelled.is_set()


async def test_client_disconnect_cancels_read() -> None:
    slow = BlockingCertificateService()
    async with open_server(replaced={"certificates.actions": slow}) as server:
        stream = await server.connect()
        bearer = server.api.token()["Authorization"].encode()
        await stream.send_all(
            b"GET /api/v1/certificate/a HTTP/1.1\r\nHost: x\r\nAuthorization: " + bearer + b"\r\n\r\n"
        )
        await slow.started.wait()
        await stream.aclose()
        with trio.fail_after(SOON):
            await slow.cancelled.wait()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "limits",
    [ConnectionTimeouts(write=SHORT_TIMEOUT_SECONDS), ConnectionTimeouts(write=60, drain=SHORT_TIMEOUT_SECONDS)],
    ids=["write", "drain"],
)
async def test_client_that_does_not_read_response_is_disconnected(limits: ConnectionTimeouts) -> None:
    async with open_server(limits, ApiLimits(response_timeout=60)) as server:
        stream = await server.connect()
        stream.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_RCVBUF, 4096)
        await stream.send_all(b"GET /swagger/swagger-ui-bundle.js HTTP/1.1\r\nHost: x\r\n\r\n" * 20)
        await trio.sleep(2 * limits.write if limits.write < 1 else SHORT_TIMEOUT_SECONDS)
        server.stopping.set()
        with trio.fail_after(SOON):
            await server.stopped.wait()
        await stream.aclose()


@pytest.mark.exhaustive
async def test_slow_client_receives_complete_long_list() -> None:
    async with (
        open_server(settings=ApiLimits(response_timeout=SHORT_TIMEOUT_SECONDS)) as server,
        server.client() as client,
    ):
        for number in range(200):
            long = Certificate(owner="alice", issuer="a", domain=f"{number}.example", labels=f"note={'x' * 60_000}")
            server.api.harness.state.certificates.put(long.key, long)
        path = "/api/v1/certificate/metadata"
        async with client.stream("GET", path, headers=server.api.token()) as response:
            await trio.sleep(2 * SHORT_TIMEOUT_SECONDS)
            await response.aread()
        assert len(response.json()) == 200


async def test_pipelined_requests_do_not_delay_shutdown() -> None:
    async with open_server(ConnectionTimeouts(idle=600, drain=600)) as server:
        stream = await server.connect()
        await stream.send_all(b"GET /swagger/swagger-ui-bundle.js HTTP/1.1\r\nHost: x\r\n\r\n" * 20)
        assert await stream.receive_some(1)
        server.stopping.set()
        await closed_by_server(stream)
        with trio.fail_after(SOON):
            await server.stopped.wait()


async def test_connection_closed_by_client_is_released_immediately() -> None:
    async with open_server(ConnectionTimeouts(idle=600, drain=600)) as server:
        stream = await server.connect()
        await stream.send_all(HEALTH)
        await read_head(stream)
        await stream.send_eof()
        assert await closed_by_server(stream) == b""


async def test_oversized_body_is_rejected_with_or_without_content_length() -> None:
    async with open_server(settings=ApiLimits(max_body=1000)) as server, server.client() as client:
        announced = await client.post("/api/v1/token", content=b"x" * 1001, headers=ADMIN)
        assert (announced.status_code, announced.json()["type"]) == (413, "/problems/body-too-large")
        assert (await client.post("/api/v1/token", content=b"x" * 1000, headers=ADMIN)).status_code == 400

        stream = await server.connect()
        await stream.send_all(
            b"POST /api/v1/token HTTP/1.1\r\nHost: x\r\nX-API-Key: admin\r\nTransfer-Encoding: chunked\r\n\r\n"
            + b"64\r\n%b\r\n" % (b"x" * 100) * 30
        )
        assert (await closed_by_server(stream)).startswith(b"HTTP/1.1 413 ")


async def test_large_unread_body_closes_connection() -> None:
    async with open_server(ConnectionTimeouts(drain=60)) as server:
        stream = await server.connect()
        head = b"POST /api/v1/token HTTP/1.1\r\nHost: x\r\nContent-Length: 3000000\r\n\r\n"
        async with trio.open_nursery() as nursery:

            async def send() -> None:
                with suppress(trio.BrokenResourceError):
                    await stream.send_all(head + b"x" * 3_000_000)

            nursery.start_soon(send)
            assert (await closed_by_server(stream)).startswith(b"HTTP/1.1 401 ")
        server.stopping.set()
        with trio.fail_after(SOON):
            await server.stopped.wait()


async def test_a_body_that_does_not_arrive_in_time_is_a_408() -> None:
    async with open_server(settings=ApiLimits(body_timeout=SHORT_TIMEOUT_SECONDS)) as server:
        stream = await server.connect()
        await stream.send_all(
            b"POST /api/v1/token HTTP/1.1\r\nHost: x\r\nX-API-Key: admin\r\nContent-Length: 99\r\n\r\n{"
        )
        assert (await closed_by_server(stream)).startswith(b"HTTP/1.1 408 ")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /health HTTP/1.1\r\nHost: x\r\nX: " + b"y" * 40_000, b"431"),
        (b"nonsense\r\n\r\n", b"400"),
        (b"GET /health HTTP/1.1\r\n\r\n", b"400"),
        (b"GET /h\xff HTTP/1.1\r\nHost: x\r\n\r\n", b"400"),
        (b"GET health HTTP/1.1\r\nHost: x\r\n\r\n", b"400"),
        (b"GET /health HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n", b"400"),
        *(
            (b"GET /health HTTP/1.1\r\nHost: x\r\n" + length + b"\r\n\r\n", status)
            for length, status in AMBIGUOUS_LENGTH_REQUESTS
        ),
        (b"\x16\x03\x01\0\x05hello", b"400"),  # TLS on a plain HTTP port
    ],
)
async def test_non_http_data_is_rejected(sent: bytes, status: bytes) -> None:
    async with open_server() as server:
        stream = await server.connect()
        await stream.send_all(sent)
        assert (await closed_by_server(stream)).startswith(b"HTTP/1.1 " + status)


async def test_no_listener_upgrades_protocol(ca: trustme.CA) -> None:
    context, trust = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ssl.create_default_context()
    ca.issue_cert("127.0.0.1").configure_cert(context)
    ca.configure_trust(trust)

    async def present() -> ssl.SSLContext:
        return context

    address = f"127.0.0.1:{free_port()}"
    async with open_api() as api:
        door = AdditionalTlsListener(
            setting="acme_server.listen_address", address=address, app=api.app, get_ssl_context=present
        )
        async with serving(api.app, more=[door]) as server:
            for url in (server.url, f"https://{address}"):
                async with httpx.AsyncClient(verify=trust, trust_env=False, timeout=SOON) as client:
                    headers = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
                    response = await client.get(f"{url}/health", headers=headers)
                    assert (response.status_code, response.http_version) == (200, "HTTP/1.1")


async def test_port_without_certificate_sends_tls_alert() -> None:
    async def absent() -> None:
        return None

    port = free_port()
    async with open_api() as api:
        door = AdditionalTlsListener(setting="", address=f"127.0.0.1:{port}", app=api.app, get_ssl_context=absent)
        async with serving(api.app, more=[door]), await trio.open_tcp_stream("127.0.0.1", port) as stream:
            with pytest.raises(trio.BrokenResourceError) as refused:
                await trio.SSLStream(stream, create_unverified_tls_context()).do_handshake()
    assert "alert internal error" in str(refused.value.__cause__)


async def test_non_ascii_url_is_decoded_as_curl_sends_it() -> None:
    async with open_server() as server:
        stream = await server.connect()
        await stream.send_all("GET /health?q=bücher HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert (await read_head(stream)).startswith(b"HTTP/1.1 200 ")


async def test_error_in_one_connection_does_not_affect_others() -> None:
    async with open_server() as server, server.client() as client:
        # Hypercorn decodes an HTTP/2 path as ASCII and does not catch what that raises.
        connection = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding=None))
        connection.initiate_connection()
        head: list[tuple[str, str | bytes]] = [
            (":method", "GET"),
            (":scheme", "http"),
            (":authority", "x"),
            (":path", b"/\xff"),
        ]
        connection.send_headers(1, head, end_stream=True)
        stream = await server.connect()
        await stream.send_all(connection.data_to_send())
        await closed_by_server(stream)
        assert (await client.get("/health")).status_code == 200


@pytest.fixture
def ca(tmp_path: Path) -> trustme.CA:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    server = authority.issue_cert("127.0.0.1")
    server.cert_chain_pems[0].write_to_path(str(tmp_path / "server.pem"))
    server.private_key_pem.write_to_path(str(tmp_path / "server.key"))
    return authority


def tls_flags(folder: Path, **more: Any) -> Flags:
    return Flags(tls_cert_file=str(folder / "server.pem"), tls_key_file=str(folder / "server.key"), **more)


async def test_tls_serves_trusting_clients_and_survives_garbage(ca: trustme.CA, tmp_path: Path) -> None:
    trust = ssl.create_default_context()
    ca.configure_trust(trust)
    async with open_server(flags=tls_flags(tmp_path)) as server, server.client(verify=trust) as client:
        assert server.url.startswith("https://")
        stream = await server.connect()
        await stream.send_all(HEALTH)
        await closed_by_server(stream)
        assert (await client.get("/health")).status_code == 200


async def test_a_renewed_certificate_is_served_without_a_restart(
    ca: trustme.CA, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.server.http_server.tls.contexts._POLL_INTERVAL_SECONDS", 0.01)
    chain = tmp_path / "server.pem"
    async with open_server(flags=tls_flags(tmp_path)) as server:
        port = int(server.url.rpartition(":")[2])

        async def served() -> str:
            return await trio.to_thread.run_sync(ssl.get_server_certificate, ("127.0.0.1", port))

        first = chain.read_text()
        assert await served() == first
        chain.write_text("half of it")
        await trio.sleep(0.1)  # time for a reload, which must keep the old certificate
        assert await served() == first
        renewed = ca.issue_cert("127.0.0.1")
        renewed.private_key_pem.write_to_path(str(tmp_path / "server.key"))
        renewed.cert_chain_pems[0].write_to_path(str(chain))

        async def is_served() -> bool:
            return await served() == chain.read_text()

        await eventually(is_served)


@pytest.mark.exhaustive
async def test_client_ca_admits_only_its_clients(ca: trustme.CA, tmp_path: Path) -> None:
    flags = tls_flags(tmp_path, tls_client_ca_file=str(tmp_path / "ca.pem"))
    stranger, authorized = ssl.create_default_context(), ssl.create_default_context()
    for context in (stranger, authorized):
        ca.configure_trust(context)
    ca.issue_cert("client@example.com").configure_cert(authorized)
    trustme.CA().issue_cert("client@example.com").configure_cert(stranger)
    async with open_server(flags=flags) as server:
        async with server.client(verify=authorized) as client:
            assert (await client.get("/health")).status_code == 200
        async with server.client(verify=stranger) as client:
            with pytest.raises(httpx.TransportError):
                await client.get("/health")


@pytest.mark.parametrize(
    ("change", "flag"),
    [
        ({"tls_key_file": ""}, "--server.tls-cert-file"),
        ({"tls_cert_file": "/nowhere.pem"}, "--server.tls-cert-file"),
        ({"tls_client_ca_file": "/nowhere.pem"}, "--server.tls-client-ca-file"),
        ({"tls_cert_file": "", "tls_key_file": "", "tls_client_ca_file": "x"}, "--server.tls-client-ca-file"),
    ],
)
def test_unusable_tls_file_error_names_flag(ca: trustme.CA, tmp_path: Path, change: dict[str, Any], flag: str) -> None:
    with pytest.raises(ConfigInvalid, match=flag.replace(".", r"\.")):
        ServerTlsManager(attrs.evolve(tls_flags(tmp_path), **change))


async def test_idle_connections_close_under_hypercorn_worker() -> None:
    config = Config()
    config.bind, config.errorlog, config.keep_alive_timeout = ["127.0.0.1:0"], None, SHORT_TIMEOUT_SECONDS
    stop = trio.Event()
    async with open_api() as api, trio.open_nursery() as nursery:
        start = partial(stock_serve, api.app, config, shutdown_trigger=stop.wait)
        (url,) = await nursery.start(start)
        stream = await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2]))
        async with stream:
            await stream.send_all(HEALTH)
            await read_head(stream)
            assert await closed_by_server(stream) == b""
        stop.set()


async def test_too_many_connections_is_logged_once_per_minute(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    accept, tried = trio.SocketListener.accept, trio.Event()
    left = 3

    async def accept_later(listener: trio.SocketListener) -> trio.SocketStream:
        nonlocal left
        if left:
            left -= 1
            raise OSError(errno.EMFILE, "Too many open files")
        tried.set()
        return await accept(listener)

    monkeypatch.setattr(trio.SocketListener, "accept", accept_later)
    async with open_server() as server, server.client() as client:
        await tried.wait()
        assert (await client.get("/health")).is_success
    (line,) = (record.getMessage() for record in caplog.records if record.name == "trio.serve_listeners")
    assert line.startswith("new connections can't be accepted and have to wait; ")
    assert line.endswith("Too many open files")
