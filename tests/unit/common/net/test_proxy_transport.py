"""Tests that proxy errors are attributed to the proxy, and that a wrong password can't lock the proxy account."""

from __future__ import annotations

import ssl
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio
import trustme

from acme_manager.agent.server.errors import describe_unexpected_response
from acme_manager.common.net.errors import iter_error_chain
from acme_manager.common.net.proxy_transport import _get_proxy_auth_state
from acme_manager.common.net.tls import ReloadingSslContext, create_client_tls_context
from acme_manager.common.net.transport import ProxyAwareHttpTransport
from acme_manager.common.util.files import write_text_atomically
from tests.unit.common.net.fake_proxy import AUTH_REQUIRED, FakeProxy, fake_proxy, proxy_error_for


async def test_rejected_proxy_password_is_not_sent_again_for_an_hour() -> None:
    async with fake_proxy() as proxy:
        message = await proxy_error_for(proxy.variable())
        assert message.startswith(
            f"final: HTTPS_PROXY specifies the proxy localhost:{proxy.port}, which rejects the user"
        )
        assert await proxy_error_for(proxy.variable(), "https://vault.example") == message
        assert await proxy_error_for(proxy.variable(), "http://vault.example") == message.replace(
            "HTTPS_PROXY", "http_proxy"
        )
        assert proxy.passwords == 1

        await proxy_error_for(proxy.variable("svc-acme:another@"))
        assert proxy.passwords == 2

        _get_proxy_auth_state(proxy.variable()["HTTPS_PROXY"]).rejected_until = trio.current_time()
        await proxy_error_for(proxy.variable())
        assert proxy.passwords == 3


async def test_concurrent_connections_send_a_wrong_password_once() -> None:
    async with fake_proxy() as proxy, trio.open_nursery() as nursery:
        for number in range(9):
            nursery.start_soon(proxy_error_for, proxy.variable(), f"https://host{number}.example")
    assert proxy.passwords == 1


async def test_rejected_password_is_sent_once_for_plain_http() -> None:
    async with fake_proxy() as proxy:
        for _ in range(2):
            assert "rejects the user name and password" in await proxy_error_for(
                proxy.variable(), "http://vault.example"
            )
        assert proxy.passwords == 1


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (AUTH_REQUIRED, "final: {}, which requires a user name and password (407 Proxy Authentication Required)"),
        ("403 No <b>way</b>", "final: {}, which denies access to ca.example:443 (403 Forbidden): allow this"),
        ("499 Odd", "final: {}, which denies access to ca.example:443 (499): allow this"),
        ("502 Bad Gateway", "passing: {}, which can't reach ca.example:443 (502 Bad Gateway); list ca.example in NO"),
    ],
)
async def test_proxy_refusal_is_attributed_to_the_proxy(status: str, expected: str) -> None:
    async with fake_proxy(status) as proxy:
        prefix = f"HTTPS_PROXY specifies the proxy localhost:{proxy.port}"
        assert (await proxy_error_for(proxy.variable(""))).startswith(expected.format(prefix))


@pytest.mark.parametrize("status", ["403 Forbidden", "503 Service Unavailable"])
async def test_plain_http_error_mentions_possible_proxy_response(status: str) -> None:
    async with fake_proxy(status) as proxy:
        transport = ProxyAwareHttpTransport(
            create_client_tls_context(), proxy.variable(""), max_connections=1, idle_timeout=5
        )
        async with httpx.AsyncClient(transport=transport) as client:
            response = await client.get("http://acme.example/api/v1/token/self")
    assert describe_unexpected_response(response) == (
        f"http://acme.example/api/v1/token/self answered with nothing (HTTP status {status[:3]}); http_proxy specifies "
        f"the proxy localhost:{proxy.port}, which may have answered itself; list acme.example in NO_PROXY if it can be "
        "reached directly"
    )


async def test_unreachable_proxy_is_named() -> None:
    async with fake_proxy() as proxy:
        pass
    for url in ("https://ca.example", "http://ca.example"):
        message = await proxy_error_for(proxy.variable(), url)
        assert message.startswith("passing: ")
        assert (
            message.endswith(
                f"_PROXY specifies the proxy localhost:{proxy.port}, which can't be reached: Connection refused"
            )
            or "http_proxy" in message
        )


async def test_a_proxy_that_speaks_tls_is_trusted_with_the_roots_of_the_connection() -> None:
    ca = trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("localhost").configure_cert(server)
    async with fake_proxy("403 Forbidden", server) as proxy:
        environ = proxy.variable("", "https")
        trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        message = await proxy_error_for(environ)
        assert (
            "whose TLS certificate is not trusted (unable to get local issuer certificate); add its issuer's" in message
        )
        ca.configure_trust(trusting)
        assert "which denies access to ca.example:443" in await proxy_error_for(environ, tls=trusting)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_proxied", [False, True])
@pytest.mark.parametrize(("scheme", "expected_loads"), [("http", 0), ("https", 1)])
async def test_roots_are_loaded_once_in_a_thread_and_only_for_tls(
    scheme: str, expected_loads: int, is_proxied: bool
) -> None:
    ca = trustme.CA()
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("localhost").configure_cert(server_tls)
    loading_threads = []

    def load_roots() -> ssl.SSLContext:
        loading_threads.append(threading.current_thread())
        return ssl.create_default_context(cadata=ca.cert_pem.bytes().decode())

    async with fake_proxy("403 Forbidden", server_tls if scheme == "https" else None) as server:
        environ = server.variable("", scheme) if is_proxied else {}
        host = "ca.example" if is_proxied else f"localhost:{server.port}"
        transport = ProxyAwareHttpTransport(ReloadingSslContext(load_roots), environ, max_connections=3, idle_timeout=0)

        async def send_request() -> None:
            with suppress(httpx.ProxyError):
                await client.get(f"{scheme}://{host}")

        async with httpx.AsyncClient(transport=transport) as client, trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(send_request)
    assert len(loading_threads) == expected_loads
    assert threading.current_thread() not in loading_threads


@pytest.mark.parametrize("trust_store", ["the system's", "the connection's"])
async def test_a_proxy_s_new_ca_is_trusted_without_a_restart_once_its_root_is_installed(
    trust_store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    roots = tmp_path / "roots"
    ca.issue_cert("localhost").configure_cert(server)
    write_text_atomically(roots, trustme.CA().cert_pem.bytes().decode())
    if trust_store == "the system's":
        monkeypatch.setenv("SSL_CERT_FILE", str(roots))
    tls = (
        create_client_tls_context()
        if trust_store == "the system's"
        else ReloadingSslContext(partial(create_client_tls_context, roots), roots)
    )
    async with fake_proxy("403 Forbidden", server) as proxy:
        transport = ProxyAwareHttpTransport(tls, proxy.variable("", "https"), max_connections=1, idle_timeout=0)
        async with httpx.AsyncClient(transport=transport) as client:
            with pytest.raises(httpx.ProxyError, match="is not trusted"):
                await client.get("https://ca.example")
            write_text_atomically(roots, ca.cert_pem.bytes().decode())
            with pytest.raises(httpx.ProxyError, match="denies access"):
                await client.get("https://ca.example")


async def test_the_certificate_of_a_proxy_is_not_taken_for_that_of_the_server() -> None:
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("localhost").configure_cert(server)
    async with (
        fake_proxy("403 Forbidden", server) as proxy,
        httpx.AsyncClient(
            transport=ProxyAwareHttpTransport(
                create_client_tls_context(), proxy.variable("", "https"), max_connections=1, idle_timeout=0
            )
        ) as client,
    ):
        with pytest.raises(httpx.ProxyError) as caught:
            await client.get("https://ca.example")
    assert not [error for error in iter_error_chain(caught.value) if isinstance(error, ssl.SSLError)]


async def test_tls_intercepting_proxy_is_trusted_with_its_ca() -> None:
    ca = trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ca.issue_cert("ca.example").configure_cert(server)
    ca.configure_trust(trusting)

    async def serve(stream: trio.SocketStream) -> None:
        async with stream:
            assert (await stream.receive_some(65536)).startswith((b"CONNECT ca.example:443 ", b"CONNECT alias.example"))
            await stream.send_all(b"HTTP/1.1 200 Connection established\r\n\r\n")
            inside = trio.SSLStream(stream, server, server_side=True, https_compatible=True)
            with suppress(trio.BrokenResourceError):  # the client does not trust it
                await inside.receive_some(65536)
                await inside.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        environ = FakeProxy(port=listeners[0].socket.getsockname()[1]).variable()
        async with httpx.AsyncClient(
            transport=ProxyAwareHttpTransport(create_client_tls_context(), environ, max_connections=1, idle_timeout=0)
        ) as client:
            with pytest.raises(httpx.ConnectError, match=r"^its TLS certificate is not trusted \(unable to get"):
                await client.get("https://ca.example/dir")
        async with httpx.AsyncClient(
            transport=ProxyAwareHttpTransport(trusting, environ, max_connections=1, idle_timeout=0)
        ) as client:
            assert (await client.get("https://ca.example/dir")).text == "ok"
        named = ReloadingSslContext(lambda: trusting, server_name="ca.example")
        async with httpx.AsyncClient(
            transport=ProxyAwareHttpTransport(named, environ, max_connections=1, idle_timeout=0)
        ) as client:
            assert (await client.get("https://alias.example/dir")).text == "ok"
        nursery.cancel_scope.cancel()
