from __future__ import annotations

from functools import partial

import dns.message
import pytest
import trio
from dns.rdatatype import TXT
from trio.testing import MockClock

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.dns.query import DnsServer, NoDnsResponse, send_dns_query
from tests.integration.dns.servers import reply, scripted
from tests.support.program import LOOPBACK, free_port

NAME = "_acme-challenge.www.example.test"


async def test_lost_query_is_retried(forward_clock: MockClock) -> None:
    port = free_port()

    def script(count: int, query: dns.message.Message) -> dns.message.Message | None:
        if count == 2:
            return reply(query, "value")
        forward_clock.jump(20)
        return None

    async with scripted((LOOPBACK, port), script):
        answer = await send_dns_query(DnsServer(LOOPBACK, port), NAME, TXT, timeout=100.0)
    assert answer.answer


async def test_falls_back_to_tcp_when_udp_is_dropped(forward_clock: MockClock) -> None:
    port = free_port()

    def drop(_count: int, _query: dns.message.Message) -> None:
        forward_clock.jump(40)

    async def answer(stream: trio.SocketStream) -> None:
        query = dns.message.from_wire((await stream.receive_some())[2:])
        await stream.send_all(reply(query, "value").to_wire(prepend_length=True))

    async with (
        scripted((LOOPBACK, port), drop),
        run_in_background(partial(trio.serve_tcp, answer, port, host=LOOPBACK)),
    ):
        assert (await send_dns_query(DnsServer(LOOPBACK, port), NAME, TXT, timeout=100.0)).answer


async def test_response_with_wrong_id_is_ignored() -> None:
    port = free_port()

    def script(_count: int, query: dns.message.Message) -> dns.message.Message:
        answer = reply(query, "value")
        answer.id ^= 1
        return answer

    async with scripted((LOOPBACK, port), script):
        with pytest.raises(NoDnsResponse, match=r"did not respond within 0\.2 s"):
            await send_dns_query(DnsServer(LOOPBACK, port), NAME, TXT, timeout=0.2)


async def test_host_name_as_server_address_is_rejected() -> None:
    with pytest.raises(NoDnsResponse, match="not an IP address"):
        await send_dns_query(DnsServer("ns.example.test"), NAME, TXT, timeout=0.2)
