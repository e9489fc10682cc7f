"""The DNS server of development mode.

The server is authoritative for every zone. A zone is the last two labels of a name, every name exists, every address is
127.0.0.1, and TXT records are added by signed updates (RFC 2136, RFC 8945). That is enough for the built-in rfc2136
provider, for the propagation check, and for the CA.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rrset
import dns.tsig
import dns.update
import structlog
import trio
from dns.rdatatype import NS, SOA, TXT, A

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.common.util.sockets import receive_exactly
from acme_manager.server.dev.folder import LOOPBACK_HOST, DevModeFailed, find_free_tcp_port

_TTL_SECONDS = 1  # records may change at any moment, so they should not be cached
_EDNS_PAYLOAD_BYTES = 1232
_HEADER_BYTES = 12
_REFUSED_TYPES = frozenset({dns.rdatatype.AXFR, dns.rdatatype.IXFR})
_A_RECORD_ADDRESS = "127.0.0.1"
_log = structlog.get_logger(__name__)
_MAX_BIND_ATTEMPTS = 5
_MAX_UDP_RESPONSE_BYTES = 512  # unless the query allows more (RFC 1035 section 4.2.1)
_TCP_CONNECTION_TIMEOUT_SECONDS = 10.0  # for the whole connection


def get_zone_name(name: dns.name.Name) -> dns.name.Name:
    """Return the last two labels of a name (or as many as it has), followed by the root."""
    return dns.name.Name(name.labels[-3:])


class InMemoryDnsZones:
    """Answers DNS queries and updates for all zones, and stores their TXT records."""

    def __init__(self, key: dns.tsig.Key) -> None:
        self._keyring = {key.name: key}
        self._txt_records: dict[dns.name.Name, set[dns.rdata.Rdata]] = {}

    def respond_to_dns_message(self, wire: bytes, max_bytes: int = 65535) -> bytes | None:
        """Return the response to a message, within `max_bytes` or the size that the message allows with EDNS.

        `wire` is untrusted. Returns None for a message that is too short or is itself a response. Never raises.
        """
        if len(wire) < _HEADER_BYTES or wire[2] & 0x80:
            return None
        try:
            query = dns.message.from_wire(wire, keyring=self._keyring)
            response = dns.message.make_response(query, our_payload=_EDNS_PAYLOAD_BYTES)
            response.set_rcode(
                self._handle_dns_update(query)
                if isinstance(query, dns.update.UpdateMessage)
                else self._answer_dns_query(query, response)
            )
        except (dns.message.UnknownTSIGKey, dns.tsig.BadSignature, dns.tsig.BadTime, dns.tsig.BadKey):
            return _build_header_only_response(wire, dns.rcode.NOTAUTH)
        except dns.exception.DNSException:
            return _build_header_only_response(wire, dns.rcode.FORMERR)
        size_limit = max_bytes if max_bytes > 512 else max(max_bytes, query.payload)
        return response.to_wire(max_size=min(max(size_limit, 512), 65535), prefer_truncation=True)

    # --- questions -----------------------------------------------------------------------------------------------

    def _answer_dns_query(self, query: dns.message.Message, response: dns.message.Message) -> dns.rcode.Rcode:
        if query.opcode() != dns.opcode.QUERY:
            return dns.rcode.NOTIMP
        if len(query.question) != 1:
            return dns.rcode.FORMERR
        question = query.question[0]
        if question.rdclass != dns.rdataclass.IN or question.rdtype in _REFUSED_TYPES:
            return dns.rcode.REFUSED
        response.flags |= dns.flags.AA
        rrset = self._look_up_rrset(question.name, question.rdtype)
        if rrset is None:
            response.authority.append(_build_soa_record(get_zone_name(question.name)))
        else:
            response.answer.append(rrset)
        return dns.rcode.NOERROR

    def _look_up_rrset(self, name: dns.name.Name, record_type: dns.rdatatype.RdataType) -> dns.rrset.RRset | None:
        zone = get_zone_name(name)
        if record_type == TXT and self._txt_records.get(name):
            return dns.rrset.from_rdata_list(name, _TTL_SECONDS, sorted(self._txt_records[name]))
        # With an address for `_.NAME`, the preflight check would take the zone for a wildcard record, and warn.
        if record_type == A and not name.labels[0].startswith(b"_"):
            return dns.rrset.from_text(name, _TTL_SECONDS, "IN", "A", _A_RECORD_ADDRESS)
        if record_type == SOA and name == zone:
            return _build_soa_record(zone)
        if record_type == NS and name == zone:
            return dns.rrset.from_text(zone, _TTL_SECONDS, "IN", "NS", _format_name_in_zone(zone, "ns"))
        return None

    # --- updates -------------------------------------------------------------------------------------------------

    def _handle_dns_update(self, update: dns.update.UpdateMessage) -> dns.rcode.Rcode:
        if not update.had_tsig:
            return dns.rcode.REFUSED
        if len(update.zone) != 1:
            return dns.rcode.FORMERR
        zone = update.zone[0].name
        if zone != get_zone_name(zone) or update.zone[0].rdclass != dns.rdataclass.IN:
            return dns.rcode.NOTAUTH
        if update.prerequisite:
            return dns.rcode.REFUSED
        for change in update.update:  # apply all of an update or nothing (RFC 2136 section 3.4)
            if get_zone_name(change.name) != zone:
                return dns.rcode.NOTZONE
            if change.rdtype != TXT and not (change.rdtype == dns.rdatatype.ANY and change.deleting):
                return dns.rcode.REFUSED
        for change in update.update:
            self._apply_txt_record_change(change)
        return dns.rcode.NOERROR

    def _apply_txt_record_change(self, change: dns.rrset.RRset) -> None:
        if change.deleting == dns.rdataclass.ANY:
            self._txt_records.pop(change.name, None)
            return
        values = self._txt_records.setdefault(change.name, set())
        if change.deleting == dns.rdataclass.NONE:
            values.difference_update(change)
        else:
            values.update(change)
        if not values:
            del self._txt_records[change.name]


def _build_soa_record(zone: dns.name.Name) -> dns.rrset.RRset:
    names = f"{_format_name_in_zone(zone, 'ns')} {_format_name_in_zone(zone, 'hostmaster')}"
    return dns.rrset.from_text(zone, _TTL_SECONDS, "IN", "SOA", f"{names} 1 3600 600 86400 {_TTL_SECONDS}")


def _format_name_in_zone(zone: dns.name.Name, label: str) -> str:
    return dns.name.from_text(label, zone).to_text()


def _build_header_only_response(wire: bytes, rcode: dns.rcode.Rcode) -> bytes:
    """Return a response with only a header, for a message that can't be parsed or authenticated."""
    response = dns.message.Message(int.from_bytes(wire[:2]))
    response.flags = dns.flags.QR | (int.from_bytes(wire[2:4]) & 0x7800)
    response.set_rcode(rcode)
    return response.to_wire()


@asynccontextmanager
async def run_dev_nameserver(key: dns.tsig.Key, preferred_port: int = 0) -> AsyncIterator[tuple[str, int]]:
    """Serve DNS during the block. Yields the address and the port, which is `preferred_port` if that is free.

    Raises DevModeFailed if no port is free for both UDP and TCP.
    """
    udp, listener = await _bind_udp_and_tcp(preferred_port)
    zones = InMemoryDnsZones(key)
    with udp:
        async with listener:
            loops = (
                partial(_serve_dns_over_udp, udp, zones),
                partial(trio.serve_listeners, partial(_serve_dns_tcp_connection, zones), [listener]),
            )
            async with run_in_background(*loops):
                yield LOOPBACK_HOST, int(udp.getsockname()[1])


async def _bind_udp_and_tcp(preferred_port: int) -> tuple[trio.socket.SocketType, trio.SocketListener]:
    """Bind a port for both protocols: one that is free for UDP may be taken for TCP, so try several."""
    for attempt in range(_MAX_BIND_ATTEMPTS):
        udp = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM)
        try:
            await udp.bind((LOOPBACK_HOST, find_free_tcp_port(preferred_port if attempt == 0 else 0)))
            [listener] = await trio.open_tcp_listeners(udp.getsockname()[1], host=LOOPBACK_HOST)
        except OSError:
            udp.close()
        else:
            return udp, listener
    raise DevModeFailed(
        f"can't start the development name server: found no port on {LOOPBACK_HOST} that is free for both UDP and "
        "TCP; try again"
    )


async def _serve_dns_over_udp(udp: trio.socket.SocketType, zones: InMemoryDnsZones) -> None:
    while True:
        try:
            wire, source = await udp.recvfrom(65535)
            response = zones.respond_to_dns_message(wire, _MAX_UDP_RESPONSE_BYTES)
            if response is not None:
                await udp.sendto(response, source)
        except OSError as error:  # failing to answer one client is no reason to stop
            _log.debug("DNS answer not sent", error=str(error))


async def _serve_dns_tcp_connection(zones: InMemoryDnsZones, stream: trio.SocketStream) -> None:
    """Handle one connection: each message is preceded by its length in two bytes (RFC 1035 section 4.2.2)."""
    async with stream:
        with trio.move_on_after(_TCP_CONNECTION_TIMEOUT_SECONDS):
            try:
                while True:
                    length = int.from_bytes(await receive_exactly(stream, 2))
                    response = zones.respond_to_dns_message(await receive_exactly(stream, length))
                    if not response:
                        break
                    await stream.send_all(len(response).to_bytes(2) + response)
            except (trio.BrokenResourceError, ConnectionResetError):
                return
