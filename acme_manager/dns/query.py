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

_PAYLOAD = 1232  # passes every link without fragmentation
# Each attempt's share of the timeout, and whether it uses TCP: servers with rate limits drop UDP packets.
_TRIES = ((0.2, False), (0.4, False), (0.4, True))
_LARGEST = 65535
_MEMORY = 300.0  # how long an address family is assumed to work
_MEMORIES = 4096
_MUTE = 60.0  # how long a server without a useful response is queried last
_LEAST_PATIENCE = 1.0
HURRY = 4  # a quarter of the query timeout is enough to see whether a server is up
_SOCKETS = 100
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
    """Send a query, and repeat it if it gets lost. `timeout` covers all attempts. Raises NoDnsResponse.

    The socket is connected, so that a closed port is noticed immediately.
    """
    tcp = False
    try:
        query = _make_query(name, kind, recurse=recurse, validated=validated)
        for share, tcp in _TRIES:
            with trio.move_on_after(patience * share):
                return await _exchange(server, query, tcp=tcp)
    except OSError as error:
        if not tcp:
            raise NoReply(f"can't be reached: {error.strerror or error}") from error
    except (dns.exception.DNSException, EOFError) as error:
        raise NoReply(f"sent a response that is not a DNS message ({type(error).__name__})") from error
    except (ValueError, NotImplementedError) as error:
        raise NoReply("can't be queried: it is not an IP address") from error
    raise NoReply(f"did not respond within {patience:g} s")


async def has_route(server: Server) -> bool:
    """Return whether this host has a route to a server's network. Sends no packets."""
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
            response = None
            while response is None:
                response = _read(await udp.recv(_LARGEST), question)
        if not response.flags & dns.flags.TC:
            return response
    return await dns.asyncquery.tcp(question, server.address, port=server.port)


def _read(octets: bytes, question: Message) -> Message | None:
    """Parse a packet as the response to a query. Return None for any other packet, which anyone could send."""
    try:
        message = dns.message.from_wire(octets)
    except (dns.exception.DNSException, ValueError):
        return None
    return message if _is_response(message, question) else None


class RefusedName(DnsFailed):
    """The servers have responded, but only with errors, which may concern only the queried name."""


class Queries:
    """Queries several servers in turn. Servers that recently gave no useful response are tried last.

    There is one client per process, which remembers the failed servers and limits the number of sockets.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout  # seconds for all servers together
        self._mute = ExpiringCache[bool](_MUTE, _MEMORIES)
        self._reached = ExpiringCache[bool](_MEMORY, 2)  # "IPv4" and "IPv6"
        self._sockets = trio.CapacityLimiter(_SOCKETS)

    async def ask(
        self, server: Server, name: str, kind: RdataType, *, recurse: bool, among: int = 1, validated: bool = True
    ) -> Message:
        """Query one of `server_count` servers, which share the configured timeout. Raises NoDnsResponse."""
        timeout = max(self._timeout / among, min(_LEAST_PATIENCE, self._timeout))
        async with Turn(self._sockets):
            return await ask(server, name, kind, patience=timeout, recurse=recurse, validated=validated)

    async def reaches(self, server: Server) -> bool:
        """Return whether name servers can be reached in this server's address family. A route may lead nowhere."""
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
        """Query the servers in turn, and return the first usable response. `zone` is the zone they should serve.

        Raises DnsFailed with the result of each server.
        """
        failures: list[str] = []
        has_response = False
        cause = ""
        for server in self.by_silence(servers):
            try:
                response = await self.ask(server, name, kind, recurse=recurse, among=len(servers))
            except NoReply as error:
                self._mute.put(str(server), True)
                self._reached.forget(_family(server))
                failures.append(f"{server} {error}")
                continue
            is_lame = zone is not None and silence(response) and referral(response, name, zone) is None
            if usable(response) and not is_lame:
                return response
            self._mute.put(str(server), True)
            has_response = True
            description = silence(response)
            if recurse and response.rcode() == SERVFAIL and await self._is_bogus(server, name, kind, len(servers)):
                description = bogus(response)
                cause = "dnssec"
            failures.append(f"{server} {description}")
        message = f"the {type_text(kind)} record of {name or 'the root'} can't be looked up: {'; '.join(failures)}"
        if not recurse and not has_response:
            message = f"{message}; {_BLOCKED}"
        error_class = RefusedName if has_response and not cause else DnsFailed
        raise error_class(message, server=str(servers[0]), cause=cause)

    def by_silence(self, servers: Sequence[Server]) -> Sequence[Server]:
        """Return the servers in the order in which to query them."""
        return sorted(servers, key=lambda server: self._mute.get(str(server)) or False)

    async def _is_bogus(self, server: Server, name: str, kind: RdataType, among: int) -> bool:
        """Return whether a resolver that has failed answers when DNSSEC validation is disabled."""
        try:
            return usable(await self.ask(server, name, kind, recurse=True, among=among, validated=False))
        except NoReply:
            return False


def _family(server: Server) -> str:
    return "IPv6" if ":" in server.address else "IPv4"
