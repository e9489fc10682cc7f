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
from cachetools import TTLCache
from dns.message import Message
from dns.rcode import SERVFAIL, Rcode
from dns.rdatatype import SOA, RdataType
from dns.rdatatype import to_text as type_text

from acme_manager.common.config.address import join_host_port
from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.concurrency import FastAcquire
from acme_manager.server.dns.responses import (
    describe_dnssec_failure,
    describe_inconclusive_response,
    get_referral_zone,
    is_usable_response,
)

_EDNS_PAYLOAD_BYTES = 1232  # passes every link without fragmentation
# Each attempt's share of the timeout, and whether it uses TCP: servers with rate limits drop UDP packets.
_ATTEMPTS = ((0.2, False), (0.4, False), (0.4, True))
_MAX_DATAGRAM_BYTES = 65535
_REACHABILITY_TTL_SECONDS = 300.0  # how long an address family is assumed to work
_MAX_CACHED_SERVERS = 4096
_FAILED_SERVER_TTL_SECONDS = 60.0  # how long a server without a useful response is queried last
_MIN_QUERY_TIMEOUT_SECONDS = 1.0
PROBE_TIMEOUT_DIVISOR = 4  # a quarter of the query timeout is enough to see whether a server is up
_MAX_CONCURRENT_QUERIES = 100
_FIREWALL_ADVICE = (  # many networks let only the resolvers query external servers
    "if a firewall lets this server query only its own resolvers, set ACME_MANAGER_DNS_PROPAGATIONDISABLEANS=true "
    "and ACME_MANAGER_DNS_PROPAGATIONRNS=true in the server's .env file"
)


@attrs.frozen(order=True)
class DnsServer:
    """A DNS server; `name` is the one in the zone's NS records."""

    address: str
    port: int = 53
    name: str = ""

    def __str__(self) -> str:
        address = join_host_port(self.address, self.port)
        return f"{self.name} ({address})" if self.name else address


class NoDnsResponse(Exception):
    """A server gave no usable response. The text continues a sentence that starts with the server."""


def _make_query(name: str, record_type: RdataType, *, recurse: bool, validated: bool) -> Message:
    """Return a query with EDNS. If `validated` is False, the query asks resolvers to skip DNSSEC validation."""
    flags = dns.flags.Flag(0)
    if recurse:
        flags |= dns.flags.RD
    if not validated:
        flags |= dns.flags.CD
    return dns.message.make_query(
        dns.name.from_text(name + "."), record_type, use_edns=0, payload=_EDNS_PAYLOAD_BYTES, flags=flags
    )


def _is_response(message: Message, query: Message) -> bool:
    """Return True if the message is the response to the query.

    Unlike dnspython's check, this accepts any error response without a question section: servers that can't read a
    query may omit the section.
    """
    if message.question:
        return query.is_response(message)
    return message.id == query.id and bool(message.flags & dns.flags.QR) and message.rcode() != Rcode.NOERROR


async def send_dns_query(
    server: DnsServer,
    name: str,
    record_type: RdataType,
    *,
    timeout: float,
    recurse: bool = False,
    validated: bool = True,
) -> Message:
    """Send a query, and repeat it if it gets lost. `timeout` covers all attempts. Raises NoDnsResponse.

    The socket is connected, so that a closed port is noticed immediately.
    """
    tcp = False
    try:
        query = _make_query(name, record_type, recurse=recurse, validated=validated)
        for share, tcp in _ATTEMPTS:
            with trio.move_on_after(timeout * share):
                return await _send_query_once(server, query, tcp=tcp)
    except OSError as error:
        if not tcp:
            raise NoDnsResponse(f"can't be reached: {error.strerror or error}") from error
    except (dns.exception.DNSException, EOFError) as error:
        raise NoDnsResponse(f"sent a response that is not a DNS message ({type(error).__name__})") from error
    except (ValueError, NotImplementedError) as error:
        raise NoDnsResponse("can't be queried: it is not an IP address") from error
    raise NoDnsResponse(f"did not respond within {timeout:g} s")


async def has_route(server: DnsServer) -> bool:
    """Return whether this host has a route to a server's network. Sends no packets."""
    try:
        with trio.socket.socket(dns.inet.af_for_address(server.address), socket.SOCK_DGRAM) as udp:
            await udp.connect((server.address, server.port))
    except OSError:
        return False
    return True


async def _send_query_once(server: DnsServer, query: Message, *, tcp: bool) -> Message:
    if not tcp:
        await trio.lowlevel.checkpoint_if_cancelled()
        with socket.socket(dns.inet.af_for_address(server.address), socket.SOCK_DGRAM) as plain_socket:
            udp = trio.socket.from_stdlib_socket(plain_socket)
            # Neither call can block on a new UDP socket, so Trio's versions would only add task switches.
            plain_socket.connect((server.address, server.port))
            plain_socket.send(query.to_wire())
            response = None
            while response is None:
                response = _parse_matching_response(await udp.recv(_MAX_DATAGRAM_BYTES), query)
        if not response.flags & dns.flags.TC:
            return response
    return await dns.asyncquery.tcp(query, server.address, port=server.port)


def _parse_matching_response(packet: bytes, query: Message) -> Message | None:
    """Parse a packet as the response to a query. Return None for any other packet, which anyone could send."""
    try:
        message = dns.message.from_wire(packet)
    except (dns.exception.DNSException, ValueError):
        return None
    return message if _is_response(message, query) else None


class DnsQueryRejected(DnsFailed):
    """The servers have responded, but only with errors, which may concern only the queried name."""


class FailoverDnsClient:
    """Queries several servers in turn. Servers that recently gave no useful response are tried last.

    There is one client per process, which remembers the failed servers and limits the number of sockets.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout  # seconds for all servers together
        self._failed_servers = TTLCache[str, bool](_MAX_CACHED_SERVERS, _FAILED_SERVER_TTL_SECONDS, trio.current_time)
        # The keys are "IPv4" and "IPv6".
        self._reachable_families = TTLCache[str, bool](2, _REACHABILITY_TTL_SECONDS, trio.current_time)
        self._sockets = trio.CapacityLimiter(_MAX_CONCURRENT_QUERIES)

    async def query_server(
        self,
        server: DnsServer,
        name: str,
        record_type: RdataType,
        *,
        recurse: bool,
        server_count: int = 1,
        validated: bool = True,
    ) -> Message:
        """Query one of `server_count` servers, which share the configured timeout. Raises NoDnsResponse."""
        timeout = max(self._timeout / server_count, min(_MIN_QUERY_TIMEOUT_SECONDS, self._timeout))
        async with FastAcquire(self._sockets):
            return await send_dns_query(
                server, name, record_type, timeout=timeout, recurse=recurse, validated=validated
            )

    async def can_reach_address_family(self, server: DnsServer) -> bool:
        """Return whether name servers can be reached in this server's address family. A route may lead nowhere."""
        family = _get_address_family(server)
        if self._reachable_families.get(family):
            return True
        if await has_route(server):
            with suppress(NoDnsResponse):
                await self.query_server(server, server.name, SOA, recurse=False, server_count=PROBE_TIMEOUT_DIVISOR)
                self._reachable_families[family] = True
                return True
        return False

    async def query_with_failover(
        self,
        servers: Sequence[DnsServer],
        name: str,
        record_type: RdataType,
        *,
        recurse: bool = False,
        zone: str | None = None,
    ) -> Message:
        """Query the servers in turn, and return the first usable response. `zone` is the zone they should serve.

        Raises DnsFailed with the result of each server.
        """
        failures: list[str] = []
        has_response = False
        cause = ""
        for server in self.sort_failed_servers_last(servers):
            try:
                response = await self.query_server(
                    server, name, record_type, recurse=recurse, server_count=len(servers)
                )
            except NoDnsResponse as error:
                self._failed_servers[str(server)] = True
                self._reachable_families.pop(_get_address_family(server), None)
                failures.append(f"{server} {error}")
                continue
            is_lame = (
                zone is not None
                and describe_inconclusive_response(response)
                and get_referral_zone(response, name, zone) is None
            )
            if is_usable_response(response) and not is_lame:
                return response
            self._failed_servers[str(server)] = True
            has_response = True
            description = describe_inconclusive_response(response)
            if (
                recurse
                and response.rcode() == SERVFAIL
                and await self._is_dnssec_failure(server, name, record_type, len(servers))
            ):
                description = describe_dnssec_failure(response)
                cause = "dnssec"
            failures.append(f"{server} {description}")
        message = (
            f"the {type_text(record_type)} record of {name or 'the root'} can't be looked up: {'; '.join(failures)}"
        )
        if not recurse and not has_response:
            message = f"{message}; {_FIREWALL_ADVICE}"
        error_class = DnsQueryRejected if has_response and not cause else DnsFailed
        raise error_class(message, server=str(servers[0]), cause=cause)

    def sort_failed_servers_last(self, servers: Sequence[DnsServer]) -> Sequence[DnsServer]:
        """Return the servers in the order in which to query them."""
        return sorted(servers, key=lambda server: self._failed_servers.get(str(server)) or False)

    async def _is_dnssec_failure(self, server: DnsServer, name: str, record_type: RdataType, server_count: int) -> bool:
        """Return whether a resolver that has failed answers when DNSSEC validation is disabled."""
        try:
            return is_usable_response(
                await self.query_server(
                    server, name, record_type, recurse=True, server_count=server_count, validated=False
                )
            )
        except NoDnsResponse:
            return False


def _get_address_family(server: DnsServer) -> str:
    return "IPv6" if ":" in server.address else "IPv4"
