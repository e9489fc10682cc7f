"""Settings for a test name server, and a name server with scripted responses."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import attrs
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import trio
from trio.testing import MockClock

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import Token
from acme_manager.server.dns.challenge import TxtQueryResult
from acme_manager.server.dns.query import DnsServer as Server
from acme_manager.server.dns.responses import NO_RESPONSE_YET
from acme_manager.server.dns.solver import DnsProgressObserver
from tests.support.program import Address
from tests.support.servers.dns_server import DnsServer

CALLER = Token(id="t", token_hash="h", username="alice")


def environ(server: DnsServer) -> dict[str, str]:
    return {
        "RFC2136_NAMESERVER": f"{server.address}:{server.port}",
        "RFC2136_TSIG_KEY": server.key.name,
        "RFC2136_TSIG_SECRET": server.key.secret,
        "RFC2136_TSIG_ALGORITHM": f"{server.key.algorithm}.",
        "RFC2136_PROPAGATION_TIMEOUT": "60",
    }


def config(server: DnsServer) -> DnsConfig:
    return DnsConfig(resolvers=(server.at,), timeout=20.0, authoritative_port=server.port)


@attrs.define
class TimeoutSkippingObserver(DnsProgressObserver):
    """Skips the propagation timeout once all servers have responded, `showing` of them with the record."""

    clock: MockClock
    showing: int
    answers: dict[Server, TxtQueryResult] = attrs.field(factory=dict)

    def on_server_queried(self, name: str, server: Server, result: TxtQueryResult) -> None:
        self.answers[server] = result
        latest = self.answers.values()
        if NO_RESPONSE_YET not in latest and sum(response.has_all_values for response in latest) == self.showing:
            self.clock.jump(3600)


Script = Callable[[int, dns.message.Message], dns.message.Message | None]
"""Called with how many TXT questions there have been, and the question; None is silence."""


@asynccontextmanager
async def scripted(address: Address, script: Script) -> AsyncIterator[None]:
    """A UDP server whose answers a test writes."""
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
        await sock.bind(address)
        async with run_in_background(partial(_serve, sock, script)):
            yield


async def _serve(sock: trio.socket.SocketType, script: Script) -> None:
    txt_query_count = 0
    while True:
        wire, source = await sock.recvfrom(65535)
        query = dns.message.from_wire(wire)
        txt_query_count += query.question[0].rdtype == dns.rdatatype.TXT
        answer = script(txt_query_count, query)
        if answer is not None:
            await sock.sendto(answer.to_wire(), source)


def reply(
    query: dns.message.Message, *values: str, kind: str = "TXT", rcode: dns.rcode.Rcode = dns.rcode.NOERROR
) -> dns.message.Message:
    """An authoritative answer with records of one type, if that is what was asked for."""
    response = dns.message.make_response(query)
    response.flags |= dns.flags.AA
    response.set_rcode(rcode)
    question = query.question[0]
    if values and dns.rdatatype.to_text(question.rdtype) == kind:
        response.answer.append(dns.rrset.from_text(question.name, 5, "IN", kind, *values))
    return response
