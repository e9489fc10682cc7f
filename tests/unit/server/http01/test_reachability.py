"""Tests the HTTP-01 reachability check, on a loopback address whose port 80 is free."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import MagicMock

import pytest
import trio

from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import PROBE_TOKEN, RELAY_WITHOUT_SERVER
from acme_manager.domain.hosts.sync import NameChallenge
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.http01.reachability import check_http01_reachability, probe_name_challenge
from tests.support.loopback_address import ADDRESS, reserve_address

NAME = "www.example.test"
OWN_RESPONSE = str(ChallengeNotFound("is-this-acme-manager"))


@pytest.fixture(autouse=True)
async def reserved_address() -> AsyncIterator[None]:
    async with reserve_address():
        yield


@asynccontextmanager
async def web_server(status: str, body: str = "", *headers: str) -> AsyncIterator[list[str]]:
    """Serve the same response to every request, and yield the list of requests."""
    requests = list[str]()

    async def respond(stream: trio.SocketStream) -> None:
        requests.append((await stream.receive_some(4096)).decode())
        head = "\r\n".join([f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers])
        await stream.send_all(f"{head}\r\n\r\n{body}".encode())

    async with trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, respond, 80, host=ADDRESS))
        yield requests
        nursery.cancel_scope.cancel()


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="listens on port 80")


@needs_root
@pytest.mark.parametrize(
    ("status", "body", "headers", "ok", "expected_text"),
    [
        ("404 Not Found", f'{{"detail": "{OWN_RESPONSE}"}}', (), True, "reaches this server"),
        (
            "404 Not Found",
            "<h1>nginx</h1>",
            (),
            False,
            "does not forward the request to this server, but answers with status 404",
        ),
        ("502 Bad Gateway", RELAY_WITHOUT_SERVER.decode(), (), False, "can't reach this server"),
        ("200 OK", "Welcome!", (), False, "but answers with status 200"),
        ("301 Moved", "", ("Location: /.well-known/acme-challenge/",), False, "too many times"),
        (
            "301 Moved",
            "",
            (f"Location: https://www.elsewhere.test/a?token={PROBE_TOKEN}",),
            None,
            "redirects the challenge request to https://www.elsewhere.test",
        ),
        ("301 Moved", "", ("Location: https://www.elsewhere.test/blog/",), False, "without the challenge token"),
        ("301 Moved", "", (f"Location: https://{NAME}/",), None, "Connection refused"),
        ("nonsense", "", (), None, "is not HTTP/1.1"),
    ],
)
async def test_result_describes_the_responding_server(
    status: str, body: str, headers: tuple[str], ok: bool | None, expected_text: str
) -> None:
    async with web_server(status, body, *headers) as requests:
        result = await check_http01_reachability(NAME, [ADDRESS])
    assert (result.ok, expected_text in result.detail, ADDRESS in result.detail) == (ok, True, True), result
    assert requests[0].startswith(f"GET /.well-known/acme-challenge/is-this-acme-manager HTTP/1.1\r\nHost: {NAME}\r\n")


@needs_root
async def test_one_wrong_server_fails_the_check_and_no_response_is_inconclusive() -> None:
    async with web_server("404 Not Found", "nginx"):
        assert (await check_http01_reachability(NAME, [f"{ADDRESS.rpartition('.')[0]}.250", ADDRESS])).ok is False
    assert (await check_http01_reachability(NAME, [ADDRESS])).ok is None


async def test_link_local_address_is_not_probed(monkeypatch: pytest.MonkeyPatch) -> None:
    # Any probe would fail before connecting.
    monkeypatch.setattr("acme_manager.server.http01.reachability.HttpConnectionPool", None)
    result = await check_http01_reachability(NAME, ["fe80::1"])
    assert (result.ok, result.detail) == (None, "a CA can't connect to the address fe80::1")


@needs_root
@pytest.mark.parametrize(
    ("status", "location", "fault"),
    [
        ("404 Not Found", "", Http01Fault.NO_ROUTE),
        ("502 Bad Gateway", "", Http01Fault.ROUTE_FAILS),
        ("301 Moved", f"https://{NAME}/login", Http01Fault.REDIRECTED),
        ("301 Moved", "https://www.elsewhere.test/login", Http01Fault.REDIRECTED),
        ("301 Moved", f"https://www.elsewhere.test/.well-known/acme-challenge/{PROBE_TOKEN}", None),
    ],
)
async def test_failure_has_the_final_url_and_one_fix(status, location, fault):
    async with web_server(status, "", f"Location: {location}?session=secret"):
        result = await check_http01_reachability(NAME, [ADDRESS])
    assert result.fault is fault
    assert result.final_url == (location or f"http://{NAME}/.well-known/acme-challenge/is-this-acme-manager")
    assert "CNAME" not in result.remedy


@needs_root
async def test_port_is_closed_only_if_no_address_accepts_a_connection():
    other_address = f"{ADDRESS.rpartition('.')[0]}.250"
    addresses = (other_address, ADDRESS)
    assert (await check_http01_reachability(NAME, addresses)).closed_addresses == addresses
    async with web_server("nonsense"):
        assert (await check_http01_reachability(NAME, addresses)).closed_addresses == ()
    async with web_server("301 Moved", "", f"Location: https://{NAME}/"):  # port 443 is closed
        assert (await check_http01_reachability(NAME, addresses)).closed_addresses == ()


async def test_port_that_drops_packets_is_closed(monkeypatch, autojump_clock):
    async def wait_for_connection(_host, _port):
        await trio.sleep_forever()

    monkeypatch.setattr(trio, "open_tcp_stream", wait_for_connection)
    result = await check_http01_reachability(NAME, [ADDRESS])
    assert (result.ok, result.closed_addresses) == (None, (ADDRESS,))
    assert "does not answer" in result.detail


async def test_port_is_not_closed_if_this_server_has_no_route(monkeypatch):
    error = OSError(errno.ENETUNREACH, "Network is unreachable")
    monkeypatch.setattr(trio, "open_tcp_stream", MagicMock(side_effect=error))
    monkeypatch.setattr("acme_manager.server.http01.reachability._find_route_error", lambda _address: error)
    result = await check_http01_reachability(NAME, [ADDRESS])
    assert (result.ok, result.closed_addresses) == (None, ())


async def test_closed_port_suggests_cname_delegation():
    assert "CNAME delegation" in (await check_http01_reachability(NAME, [ADDRESS])).remedy


@needs_root
@pytest.mark.parametrize(
    ("status", "body", "ok"),
    [("200 OK", "value", True), ("404 Not Found", "value", False), ("200 OK", "a value", False)],
)
async def test_name_challenge_needs_exactly_the_value(status, body, ok):
    async with web_server(status, body):
        assert (await probe_name_challenge(NAME, ADDRESS, NameChallenge(token="token", value="value"))).ok is ok


async def test_server_without_an_ipv6_route_does_not_probe(monkeypatch):
    sockets = MagicMock()
    sockets.socket().__enter__().connect.side_effect = OSError(errno.ENETUNREACH, "Network is unreachable")
    sockets.socket().__exit__.return_value = False
    monkeypatch.setattr("acme_manager.server.http01.reachability.socket", sockets)
    monkeypatch.setattr("acme_manager.server.http01.reachability.HttpConnectionPool", None)
    result = await probe_name_challenge(NAME, "2001:db8::1", NameChallenge(token="token", value="value"))
    assert (result.ok, result.server_lacks_ipv6) == (None, True)
