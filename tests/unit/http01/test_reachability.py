"""Where port 80 of a name leads, on an address of this machine where nothing else has it."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from acme_manager.errors import ChallengeNotFound
from acme_manager.http01.reachability import check_http01_reachability

NAME = "www.example.test"
ADDRESS = f"127.{os.getpid() >> 16 & 127 | 64}.{os.getpid() >> 8 & 255}.{os.getpid() & 127 | 2}"
OURS = str(ChallengeNotFound("is-this-acme-manager"))


@asynccontextmanager
async def web_server(status: str, body: str = "", *headers: str) -> AsyncIterator[list[str]]:
    """Answers everything like that. Yields the requests."""
    asked = list[str]()

    async def answer(stream: trio.SocketStream) -> None:
        asked.append((await stream.receive_some(4096)).decode())
        head = "\r\n".join([f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers])
        await stream.send_all(f"{head}\r\n\r\n{body}".encode())

    async with trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, answer, 80, host=ADDRESS))
        yield asked
        nursery.cancel_scope.cancel()


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="listens on port 80")


@needs_root
@pytest.mark.parametrize(
    ("status", "body", "headers", "ok", "words"),
    [
        ("404 Not Found", f'{{"detail": "{OURS}"}}', (), True, "reaches this server"),
        ("404 Not Found", "<h1>nginx</h1>", (), False, "reaches a different server, which answers with status 404"),
        ("200 OK", "Welcome!", (), False, "which answers with status 200"),
        ("301 Moved", "", ("Location: /.well-known/acme-challenge/",), False, "too many times"),
        (
            "301 Moved",
            "",
            ("Location: https://www.elsewhere.test/a?b",),
            None,
            "redirects the challenge request to https://www.elsewhere.test",
        ),
        ("301 Moved", "", (f"Location: https://{NAME}/",), None, "Connection refused"),
        ("nonsense", "", (), None, "is not HTTP/1.1"),
    ],
)
async def test_who_answers_is_told(status: str, body: str, headers: tuple[str], ok: bool | None, words: str) -> None:
    async with web_server(status, body, *headers) as asked:
        found, told = await check_http01_reachability(NAME, [ADDRESS])
    assert (found, words in told, ADDRESS in told) == (ok, True, True), told
    assert asked[0].startswith(f"GET /.well-known/acme-challenge/is-this-acme-manager HTTP/1.1\r\nHost: {NAME}\r\n")


@needs_root
async def test_one_address_that_leads_elsewhere_is_enough_and_silence_is_not() -> None:
    async with web_server("404 Not Found", "nginx"):
        assert (await check_http01_reachability(NAME, [f"{ADDRESS.rpartition('.')[0]}.250", ADDRESS]))[0] is False
    assert (await check_http01_reachability(NAME, [ADDRESS]))[0] is None


async def test_addresses_that_no_ca_reaches_are_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.http01.reachability.HttpConnectionPool", None)  # whoever asks fails before that
    assert await check_http01_reachability(NAME, ["fe80::1"]) == (None, "a CA can't connect to the address fe80::1")
