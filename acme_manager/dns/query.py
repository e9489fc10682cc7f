"""Sends queries to DNS servers: over UDP, then over TCP if the response is truncated or lost.

Names are strings: absolute, lower case, without the final dot.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress

import attrs
import dns.asyncquery
import dns.exception
import dns.flags
import dns.inet
import dns.message
import dns.name
import dns.rdtypes.ANY.TXT
import trio
from dns.message import Message
from dns.rcode import SERVFAIL, Rcode
from dns.rdatatype import SOA, RdataType
from dns.rdatatype import to_text as type_text

from acme_manager.config.address import join_host_port
from acme_manager.dns.responses import bogus, referral, silence, usable
from acme_manager.errors import DnsFailed
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import Turn

_PAYLOAD = 1232  # bytes that pass every link without fragmentation
# The shares of `patience` for each try, and whether it goes over TCP: servers that limit their rate drop packets.
_TRIES = ((0.2, False), (0.4, False), (0.4, True))
_LARGEST = 65535
_MEMORY = 300.0  # seconds for which it is known that an address family works
_MEMORIES = 4096
_MUTE = 60.0  # seconds for which a server that said nothing useful is queried last
_LEAST_PATIENCE = 1.0
HURRY = 4  # the share of the time for a query that is enough to see whether a server is there
_SOCKETS = 100  # concurrent queries
_BLOCKED = (  # many networks let only the resolvers query external servers
    "if a firewall lets this server query only its own resolvers, set ACME_MANAGER_DNS_PROPAGATIONDISABLEANS=true "
    "and ACME_MANAGER_DNS_PROPAGATIONRNS=true in the server's .env file"
)


@attrs.frozen(order=True)
class Server:
    """A DNS server; `name` is the one in the zone's NS records."""

    address: str
    port: int = 53
    name: str = ""

    def __str__(self) -> str:
        address = join_host_port(self.address, self.port)
        return f"{self.name} ({address})" if self.name else address


class NoReply(Exception):
    """A server gave no usable response. The text continues a sentence that starts with the server."""


def _make_query(name: str, kind: RdataType, *, recurse: bool, validated: bool) -> Message:
    """Return a query with EDNS. If `validated` is False, the query asks resolvers to skip DNSSEC validation."""
    flags = dns.flags.Flag(0)
    if recurse:
        flags |= dns.flags.RD
    if not validated:
        flags |= dns.flags.CD
    return dns.message.make_query(dns.name.from_text(name + "."), kind, use_edns=0, payload=_PAYLOAD, flags=flags)


def _is_response(message: Message, query: Message) -> bool:
    """Return True if the message is the response to the query.

    Unlike dnspython's check, this accepts any error response without a question section: servers that can't read a
    query may omit the section.
    """
    if message.question:
        return query.is_response(message)
    return message.id == query.id and bool(message.flags & dns.flags.QR) and message.rcode() != Rcode.NOERROR


async def ask(
    server: Server, name: str, kind: RdataType, *, patience: float, recurse: bool = False, validated: bool = True
) -> Message:
    """Send one query, and repeat it if it gets lost. `patience` is for all attempts, in seconds. Raises NoReply.

    The socket is connected, so that a closed port is noticed immediately.
    """
    tcp = False
    try:
        question = _make_query(name, kind, recurse=recurse, validated=validated)
        for share, tcp in _TRIES:
            with trio.move_on_after(patience * share):
                return await _exchange(server, question, tcp=tcp)
    except OSError as error:
        if not tcp:
            raise NoReply(f"can't be reached: {error.strerror or error}") from error
    except (dns.exception.DNSException, EOFError) as error:
        raise NoReply(f"sent a response that is not a DNS message ({type(error).__name__})") from error
    except (ValueError, NotImplementedError) as error:
        raise NoReply("can't be queried: it is not an IP address") from error
    raise NoReply(f"did not respond within {patience:g} s")


async def has_route(server: Server) -> bool:
    """Return whether this host has a way to a server's network, as far as it knows itself. Sends nothing."""
    try:
        with trio.socket.socket(dns.inet.af_for_address(server.address), socket.SOCK_DGRAM) as udp:
            await udp.connect((server.address, server.port))
    except OSError:
        return False
    return True


async def _exchange(server: Server, question: Message, *, tcp: bool) -> Message:
    if not tcp:
        with trio.socket.socket(dns.inet.af_for_address(server.address), socket.SOCK_DGRAM) as udp:
            await udp.connect((server.address, server.port))
            await udp.send(question.to_wire())
            while (answer := _read(await udp.recv(_LARGEST), question)) is None:
                pass
        if not answer.flags & dns.flags.TC:
            return answer
    return await dns.asyncquery.tcp(question, server.address, port=server.port)


def _read(octets: bytes, question: Message) -> Message | None:
    """Return the response, or None for a packet that isn't one: anybody can send us packets."""
    try:
        message = dns.message.from_wire(octets)
    except (dns.exception.DNSException, ValueError):
        return None
    return message if _is_response(message, question) else None


class RefusedName(DnsFailed):
    """Servers have replied, but only with errors, which may be about this name alone."""


class Queries:
    """Queries to several servers, one after the other: who has said nothing useful a moment ago comes last.

    There is one per process: it knows which servers are silent, and limits the sockets.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout  # seconds for all servers together
        self._mute = ExpiringCache[bool](_MUTE, _MEMORIES)  # by server
        self._reached = ExpiringCache[bool](_MEMORY, 2)  # whether name servers answer, by the family of their addresses
        self._sockets = trio.CapacityLimiter(_SOCKETS)

    async def ask(
        self, server: Server, name: str, kind: RdataType, *, recurse: bool, among: int = 1, validated: bool = True
    ) -> Message:
        """Send one query to one of `among` servers, which share the configured timeout. Raises NoReply."""
        patience = max(self._timeout / among, min(_LEAST_PATIENCE, self._timeout))
        async with Turn(self._sockets):
            return await ask(server, name, kind, patience=patience, recurse=recurse, validated=validated)

    async def reaches(self, server: Server) -> bool:
        """Return whether name servers can be reached at such an address: a host may have a route that leads nowhere."""
        family = _family(server)
        if self._reached.get(family):
            return True
        if await has_route(server):
            with suppress(NoReply):
                await self.ask(server, server.name, SOA, recurse=False, among=HURRY)
                self._reached.put(family, True)
                return True
        return False

    async def first_usable(
        self, servers: Sequence[Server], name: str, kind: RdataType, *, recurse: bool = False, zone: str | None = None
    ) -> Message:
        """Query one server after the other; `zone` is what they should serve. Raises DnsFailed with what each said."""
        said: list[str] = []
        replied, cause = False, ""
        for server in self.by_silence(servers):
            try:
                answer = await self.ask(server, name, kind, recurse=recurse, among=len(servers))
            except NoReply as error:
                self._mute.put(str(server), True)
                self._reached.forget(_family(server))
                said.append(f"{server} {error}")
                continue
            lost = zone is not None and silence(answer) and referral(answer, name, zone) is None
            if usable(answer) and not lost:
                return answer
            self._mute.put(str(server), True)
            replied, words = True, silence(answer)
            if recurse and answer.rcode() == SERVFAIL and await self._is_bogus(server, name, kind, len(servers)):
                words, cause = bogus(answer), "dnssec"
            said.append(f"{server} {words}")
        what = f"the {type_text(kind)} record of {name or 'the root'} can't be looked up: {'; '.join(said)}"
        if not recurse and not replied:
            what = f"{what}; {_BLOCKED}"
        failure = RefusedName if replied and not cause else DnsFailed
        raise failure(what, server=str(servers[0]), cause=cause)

    def by_silence(self, servers: Sequence[Server]) -> Sequence[Server]:
        """Return the servers in the order in which to query them."""
        return sorted(servers, key=lambda one: self._mute.get(str(one)) or False)

    async def _is_bogus(self, server: Server, name: str, kind: RdataType, among: int) -> bool:
        """Return whether a resolver that has failed does answer without DNSSEC validation."""
        try:
            return usable(await self.ask(server, name, kind, recurse=True, among=among, validated=False))
        except NoReply:
            return False


def _family(server: Server) -> str:
    return "IPv6" if ":" in server.address else "IPv4"
