"""Sends queries to DNS servers, each over UDP, then over TCP if the response does not fit, and says what these mean.

Names are strings: absolute, lower case, without the final dot.

A query is built here and sent over Trio's own socket; dnspython only reads the response. If dnspython did it all, a
query would take 50% more CPU time.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TypeVar

import attrs
import dns.asyncquery
import dns.exception
import dns.flags
import dns.inet
import dns.message
import dns.name
import dns.rdtypes.ANY.TXT
import msgspec
import trio
from dns.edns import EDEOption
from dns.flags import AA, RD
from dns.message import Message
from dns.name import Name
from dns.rcode import SERVFAIL, Rcode
from dns.rcode import to_text as rcode_text
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import CNAME, NS, OPT, SOA, TXT, RdataType
from dns.rdatatype import to_text as type_text
from dns.rrset import RRset

from acme_manager.config.address import join_host_port
from acme_manager.dns.challenge import ServerAnswer, within
from acme_manager.errors import DnsFailed
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import Turn

_VALUES_SHOWN = 3
_INTERCEPTED = "but not authoritatively: a DNS cache answers in its place"
_RCODES = {
    Rcode.NXDOMAIN: "reports that the name does not exist (NXDOMAIN)",
    Rcode.REFUSED: "refuses the query (REFUSED)",
    Rcode.SERVFAIL: "fails to answer the query (SERVFAIL)",
}


UNSEEN = ServerAnswer(complete=False, words="has not responded yet", silent=True)


def see(message: Message, wanted: Collection[str]) -> ServerAnswer:
    """Return whether a response to a TXT query has all of the wanted values, and what it has instead."""
    if said := silence(message):
        return ServerAnswer(complete=False, words=said, silent=True)
    found = list(_of_type(message.answer, TXT))
    shown = [value for rrset in found for value in txt_values(rrset)]
    values, ttl = frozenset(shown), max((rrset.ttl for rrset in found), default=0)
    needed = set(wanted)
    there = needed & values
    if there == needed:
        return ServerAnswer(complete=True, words="returns the record", values=values, ttl=ttl)
    lack = f"returns {len(there)} of {len(needed)} values" if there else _lack(message, shown)
    if message.flags & AA:
        return ServerAnswer(complete=False, words=lack, values=values, ttl=ttl)
    whose = "possibly from its cache" if message.flags & RD else _INTERCEPTED
    return ServerAnswer(complete=False, words=f"{lack}, {whose}", cached=True)


def silence(message: Message) -> str:
    """Return words for a response that says nothing about the name, empty for any other."""
    if not usable(message):
        return refusal(message)
    refers = not message.answer and any(_of_type(message.authority, NS)) and not any(_of_type(message.authority, SOA))
    return "refers to other servers, as it does not serve the zone" if refers and not message.flags & AA else ""


def unfit(message: Message) -> str:
    """Return why a response is not that of a server of the name's zone, in such words; empty if it is."""
    return silence(message) or ("" if message.flags & AA else f"responds, {_INTERCEPTED}")


def _lack(message: Message, shown: Sequence[str]) -> str:
    """Describe a usable response without the wanted values."""
    if message.rcode() != Rcode.NOERROR:
        return refusal(message)
    if not shown:
        aliases = [str(target) for rrset in _of_type(message.answer, CNAME) for target in _targets(rrset)]
        return f"returns a CNAME to {aliases[-1]}" if aliases else "returns no TXT record"
    more = f" and {len(shown) - _VALUES_SHOWN} more" if len(shown) > _VALUES_SHOWN else ""
    values = ", ".join(f"'{value[:60]}'" for value in shown[:_VALUES_SHOWN])
    return f"returns other values: {values}{more}"


def refusal(message: Message) -> str:
    """Describe a response code other than NOERROR, in words that continue a sentence that starts with the server."""
    code = message.rcode()
    return _RCODES.get(code, f"returns {rcode_text(code)}") + _reasons(message)


def bogus(message: Message) -> str:
    """Describe the refusal of a resolver that would answer without DNSSEC validation, in such words."""
    return f"rejects the DNSSEC signatures (SERVFAIL, but it answers with validation disabled){_reasons(message)}"


def _reasons(message: Message) -> str:
    """Return the extended errors in a response (RFC 8914), to follow other words; empty if there are none."""
    found = [one for one in message.options if isinstance(one, EDEOption)]
    texts = (f"{one.code.name.replace('_', ' ').lower()} (extended error {int(one.code)})" for one in found)
    return "".join(f": {text}" for text in texts)


def usable(message: Message) -> bool:
    """Return whether the server gave information about the name, even if only that it does not exist."""
    return message.rcode() in {Rcode.NOERROR, Rcode.NXDOMAIN}


def alias_of(message: Message, name: str) -> str | None:
    """Return the target of a name's CNAME record in a response."""
    for rrset in _of_type(message.answer, CNAME):
        if plain(rrset.name) == name:
            return next(_targets(rrset), None)
    return None


def zone_of(message: Message, name: str) -> str | None:
    """Return the zone of a name if the response has the zone's SOA record, as an answer or as proof of a denial."""
    if alias_of(message, name) is not None:
        return None  # the SOA record belongs to the zone of the alias's target
    found = [plain(rrset.name) for rrset in _of_type([*message.answer, *message.authority], SOA)]
    return max((zone for zone in found if within(name, zone)), key=len, default=None)


def referral(message: Message, name: str, zone: str) -> str | None:
    """Return the zone below `zone` to which a server refers because it does not know the name itself."""
    if message.answer or any(_of_type(message.authority, SOA)):
        return None
    cuts = [plain(rrset.name) for rrset in _of_type(message.authority, NS)]
    return next((cut for cut in cuts if cut != zone and within(cut, zone) and within(name, cut)), None)


def delegated(message: Message, cut: str) -> list[str]:
    """Return the servers of a zone to which a response refers."""
    return [host for rrset in _of_type(message.authority, NS) if plain(rrset.name) == cut for host in _targets(rrset)]


def targets(message: Message, kind: RdataType) -> list[str]:
    """Return all records of one type in a response as text: names for NS, addresses for A."""
    return [str(data).rstrip(".").lower() for rrset in _of_type(message.answer, kind) for data in rrset]


def records_of(message: Message, name: str, kind: RdataType) -> tuple[Rdata, ...]:
    """Return a name's own records of one type in a response."""
    return tuple(data for rrset in _of_type(message.answer, kind) if plain(rrset.name) == name for data in rrset)


def serials(message: Message) -> set[str]:
    """Return the serial number of the zone that a response is from; nothing if the response has no SOA record."""
    return {str(soa).split()[2] for rrset in _of_type([*message.answer, *message.authority], SOA) for soa in rrset}


def txt_values(data: Iterable[Rdata]) -> Iterator[str]:
    """Return the values of those records that are TXT records."""
    return (
        b"".join(one.strings).decode("utf-8", "replace") for one in data if isinstance(one, dns.rdtypes.ANY.TXT.TXT)
    )


def plain(name: Name) -> str:
    """Return our spelling of a name; the root is empty."""
    return name.to_text(omit_final_dot=True).rstrip(".").lower()


def _of_type(section: list[RRset], kind: RdataType) -> Iterator[RRset]:
    return (rrset for rrset in section if rrset.rdtype == kind)


def _targets(rrset: RRset) -> Iterator[str]:
    return (plain(data.target) for data in rrset)


_PAYLOAD = 1232  # bytes that pass every link without fragmentation
_EDNS = struct.pack(">BHHIH", 0, OPT, _PAYLOAD, 0, 0)  # RFC 6891 section 6.1.2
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
T = TypeVar("T")
HostAndPort = tuple[str, int]
Talk = Callable[[trio.SocketStream], Awaitable[T]]

_IDLE = 2.0  # seconds; many servers close a connection that is idle for longer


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


class _Question(msgspec.Struct, frozen=True):
    name: dns.name.Name
    kind: RdataType
    recurse: bool
    validated: bool = True  # whether a resolver may refuse to answer because of DNSSEC
    id: int = msgspec.field(default_factory=lambda: int.from_bytes(os.urandom(2)))

    def to_wire(self) -> bytes:
        """Return the query in wire format (RFC 1035 section 4.1), with EDNS."""
        flags = (dns.flags.RD if self.recurse else 0) | (0 if self.validated else dns.flags.CD)
        head = struct.pack(">6H", self.id, flags, 1, 0, 0, 1)
        return b"".join([head, self.name.to_wire() or b"", struct.pack(">2H", self.kind, IN), _EDNS])

    def answered_by(self, message: Message) -> bool:
        """Return whether a message is the response to this query. Servers that can't read a query may omit it."""
        asked = [(one.name, one.rdtype) for one in message.question]
        right = asked == [(self.name, self.kind)] or (not asked and message.rcode() != 0)
        return message.id == self.id and bool(message.flags & dns.flags.QR) and right


async def ask(
    server: Server, name: str, kind: RdataType, *, patience: float, recurse: bool = False, validated: bool = True
) -> Message:
    """Send one query, and repeat it if it gets lost. `patience` is for all attempts, in seconds. Raises NoReply.

    The socket is connected, so that a closed port is noticed immediately.
    """
    tcp = False
    try:
        question = _Question(dns.name.from_text(name + "."), kind, recurse, validated)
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


async def _exchange(server: Server, question: _Question, *, tcp: bool) -> Message:
    wire = question.to_wire()
    if not tcp:
        with trio.socket.socket(dns.inet.af_for_address(server.address), socket.SOCK_DGRAM) as udp:
            await udp.connect((server.address, server.port))
            await udp.send(wire)
            while (answer := _read(await udp.recv(_LARGEST), question)) is None:
                pass
        if not answer.flags & dns.flags.TC:
            return answer
    return await dns.asyncquery.tcp(dns.message.from_wire(wire), server.address, port=server.port)


def _read(octets: bytes, question: _Question) -> Message | None:
    """Return the response, or None for a packet that isn't one: anybody can send us packets."""
    try:
        message = dns.message.from_wire(octets)
    except (dns.exception.DNSException, ValueError):
        return None
    return message if question.answered_by(message) else None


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


class KeptStreams:
    """TCP connections that dynamic updates use in turn. Outside of `lasting`, each is closed after its use."""

    def __init__(self) -> None:
        self._users = 0
        self._idle: dict[HostAndPort, list[tuple[float, trio.SocketStream]]] = {}

    @contextmanager
    def lasting(self) -> Iterator[None]:
        """Keep connections until the last of these blocks ends."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                for _, stream in [one for kept in self._idle.values() for one in kept]:
                    stream.socket.close()
                self._idle.clear()

    async def use(self, place: HostAndPort, talk: Talk[T]) -> T:
        """Return what `talk` returns, which has a connection to itself. Raises what that raises, and OSError.

        It may be called again: a server can close an idle connection at the very moment when it is used.
        """
        if (kept := self._kept(place)) is not None:
            with suppress(OSError, trio.BrokenResourceError):
                return await self._use(place, kept, talk)
        return await self._use(place, await trio.open_tcp_stream(*place), talk)

    async def _use(self, place: HostAndPort, stream: trio.SocketStream, talk: Talk[T]) -> T:
        try:
            result = await talk(stream)
        except BaseException:
            stream.socket.close()
            raise
        if self._users:
            self._idle.setdefault(place, []).append((trio.current_time() + _IDLE, stream))
        else:
            stream.socket.close()
        return result

    def _kept(self, place: HostAndPort) -> trio.SocketStream | None:
        """Return an idle connection, unless the server may close it, or has: then it is readable."""
        kept = self._idle.get(place, [])
        while kept:
            until, stream = kept.pop(0)  # the oldest, so that none stays open that is needed no more
            with suppress(OSError):
                if trio.current_time() < until and not stream.socket.is_readable():
                    return stream
            stream.socket.close()
        return None
