"""The relay accepts only challenge requests, within limits, and exits when idle."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack, asynccontextmanager
from http import HTTPStatus

import pytest
import trio
from trio.testing import open_stream_to_socket_listener, wait_all_tasks_blocked

from acme_manager.agent.relay import listener
from acme_manager.agent.relay.name_challenges import publish_name_challenge
from acme_manager.agent.relay.upstream import RelayResponse
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, NAME_CHALLENGE_PREFIX, PASS_MARKER, PROBE_TOKEN

TOKEN = "a-_Z" * 11
TARGET = ACME_CHALLENGE_PATH + TOKEN
MARKED = f"{TARGET}?{PASS_MARKER}"


def format_request(target=TARGET, method="GET", headers=""):
    return f"{method} {target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n".encode()


@asynccontextmanager
async def open_relay(status=HTTPStatus.OK, **options):
    """Yield a function that connects to a relay, and the tokens that the relay has passed on."""
    tokens = []

    async def fetch(token):
        tokens.append(token)
        return RelayResponse(status, b"response")

    async def connect():
        return await streams.enter_async_context(await open_stream_to_socket_listener(sockets[0]))

    sockets = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with trio.fail_after(10 * listener.IDLE_TIMEOUT_SECONDS):
        async with AsyncExitStack() as streams, trio.open_nursery() as nursery:
            nursery.start_soon(listener.RelayListener(fetch, **options).serve_until_idle, sockets)
            yield connect, tokens
            nursery.cancel_scope.cancel()


async def send(stream, request):
    await stream.send_all(request)
    return int((await stream.receive_some()).split()[1])


async def test_relay_passes_on_only_a_get_for_a_well_formed_token():
    statuses = {
        format_request(method="HEAD"): 307,
        format_request(MARKED, method="POST"): 405,
        format_request("a:443", method="CONNECT"): 405,
        format_request("/metrics"): 404,
        format_request(f"{TARGET}/../../../metrics"): 404,
        format_request(f"{TARGET}%2f"): 404,
        format_request(f"{TARGET}?a=b"): 404,
        format_request(f"{TARGET}{'a' * 300}"): 307,
        format_request(f"{ACME_CHALLENGE_PATH}short"): 307,
        format_request(MARKED, headers="Content-Length: 5\r\n"): 400,
        format_request(MARKED, headers="Transfer-Encoding: chunked\r\n"): 400,
        format_request(MARKED, headers="User-Agent: acme-manager-relay\r\n"): 508,
        format_request(headers=f"Cookie: {'a' * 9000}\r\n"): 431,
        b"\x16\x03\x01": 400,
        format_request(headers="Connection: upgrade\r\nUpgrade: h2c\r\n") + format_request(): 200,
        f"GET {ACME_CHALLENGE_PATH}{PROBE_TOKEN} HTTP/1.0\r\n\r\n".encode(): 200,
    }
    async with open_relay() as (connect, tokens):
        await (await connect()).aclose()
        for request, status in statuses.items():
            assert await send(await connect(), request) == status, request
    assert tokens == [TOKEN, PROBE_TOKEN]


@pytest.mark.parametrize("status", [HTTPStatus.NOT_FOUND, HTTPStatus.BAD_GATEWAY])
async def test_token_without_a_response_is_redirected_once_and_the_probe_never(status):
    async with open_relay(status) as (connect, _):
        stream = await connect()
        await stream.send_all(format_request(headers="X-Forwarded-Host: evil.test\r\n"))
        head = (await stream.receive_some()).decode().splitlines()
        assert head[0].split()[1] == "307"
        assert f"Location: {MARKED}" in head
        for target in (MARKED, ACME_CHALLENGE_PATH + PROBE_TOKEN):
            assert await send(await connect(), format_request(target)) == status


async def test_relay_answers_only_its_own_current_name_challenges_and_passes_on_none(tmp_path):
    first, second, foreign = (NAME_CHALLENGE_PREFIX + letter * 43 for letter in "abc")
    async with open_relay(challenge_folder=tmp_path) as (connect, tokens):

        async def fetch(token):
            stream = await connect()
            await stream.send_all(format_request(ACME_CHALLENGE_PATH + token))
            head, body = (await stream.receive_some()).decode().split("\r\n\r\n")
            return body if head.split()[1] == "200" else int(head.split()[1])

        with publish_name_challenge(tmp_path, first, "one"), publish_name_challenge(tmp_path, second, "two"):
            assert [await fetch(token) for token in (first, second, foreign)] == ["one", "two", 404]
            assert (tmp_path / first).stat().st_mode & 0o777 == 0o644
            os.utime(tmp_path / first, (0, 0))  # as long after a killed command
            assert await fetch(first) == 404
            with publish_name_challenge(tmp_path, foreign, "three"):
                assert sorted(file.name for file in tmp_path.iterdir()) == [second, foreign]
        assert await fetch(second) == 404
    assert (tokens, list(tmp_path.iterdir())) == ([], [])


def test_name_challenge_is_not_written_outside_its_folder(tmp_path):
    with pytest.raises(InvalidRequest, match="invalid token"), publish_name_challenge(tmp_path / "relay", "../a", "b"):
        pass
    assert not list(tmp_path.iterdir())


async def test_silent_clients_do_not_lock_out_the_ca(monkeypatch, mock_clock):
    monkeypatch.setattr(listener, "MAX_CONNECTIONS", 2)
    async with open_relay() as (connect, _):
        oldest = await connect()
        await wait_all_tasks_blocked()
        slow = await connect()
        await slow.send_all(b"GET /")
        assert await send(await connect(), format_request()) == 200
        assert await oldest.receive_some() == b""
        mock_clock.jump(listener.CLIENT_TIMEOUT_SECONDS)
        assert await slow.receive_some() == b""


async def test_relay_exits_only_when_idle(mock_clock):
    async with open_relay() as (connect, _):
        for _ in range(3):
            assert await send(await connect(), format_request()) == 200
            await wait_all_tasks_blocked()
            mock_clock.jump(listener.IDLE_TIMEOUT_SECONDS - 1)
        mock_clock.jump(1)
        await wait_all_tasks_blocked()
        with pytest.raises(OSError, match="Bad file descriptor"):
            await connect()
