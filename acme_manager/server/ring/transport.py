"""The gossip sockets (UdpTcpTransport, which tests can replace), and encrypted messages on top of them."""

from __future__ import annotations

import errno
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

import attrs
import structlog
import trio

from acme_manager.server.ring.protocol.envelope import GossipEnvelope, Keyring
from acme_manager.server.ring.protocol.messages import Err, Message, parse_packet_untrusted
from acme_manager.server.ring.protocol.streams import StreamMessage, StreamMessageParser, encode_stream_message
from acme_manager.server.ring.types import Address, BadPacket, SendPacket

_log = structlog.get_logger(__name__)

MAX_INCOMING_STREAMS = 128  # simultaneous connections, as in memberlist; more are closed immediately
_MAX_DATAGRAM_BYTES = 65535  # recvfrom silently truncates a datagram that is longer than requested
_RECEIVE_BUFFER_BYTES = 4 * 2**20  # the default holds only about 90 full packets of a burst
_BUFFER_FULL_ERRNOS = frozenset({errno.EAGAIN, errno.ENOBUFS})
_MAX_BIND_ATTEMPTS = 10  # to find a port that is free for both protocols

ConnectionHandler = Callable[[trio.abc.Stream, Address], Awaitable[None]]


@attrs.define(kw_only=True, eq=False)
class TrafficCounters:
    """Counters of all traffic since startup."""

    packets_in: int = 0
    packets_out: int = 0
    bytes_in: int = 0  # of packets
    bytes_out: int = 0
    packet_errors: int = 0  # the kernel refused to send them
    packets_dropped: int = 0  # the packet errors that were due to a full send buffer
    streams_in: int = 0
    streams_out: int = 0
    streams_unopened: int = 0  # attempts to connect that failed
    stream_bytes_in: int = 0
    stream_bytes_out: int = 0
    streams_refused: int = 0  # too many at once
    streams_failed: int = 0  # broken, timed out or unreadable


class ConnectionAcceptor:
    """Runs the handlers of incoming connections, limits their number and duration, and catches their errors."""

    def __init__(self, traffic: TrafficCounters) -> None:
        self._traffic = traffic
        self._open_connections = 0

    async def __call__(self, handle: ConnectionHandler, timeout: float, stream: trio.abc.Stream, peer: Address) -> None:
        """Handle one connection. Never raises, since an error would end the listener."""
        self._traffic.streams_in += 1
        self._open_connections += 1
        try:
            if self._open_connections > MAX_INCOMING_STREAMS:
                self._traffic.streams_refused += 1
                return
            with trio.move_on_after(timeout) as scope:
                await handle(stream, peer)
            if scope.cancelled_caught:
                self._traffic.streams_failed += 1
        except Exception as error:  # noqa: BLE001 an error that a peer causes must only end its connection
            self._traffic.streams_failed += 1
            _log.info(
                "gossip connection from another node failed. No action is needed unless this recurs",
                peer=peer[0],
                error=str(error) or type(error).__name__,
            )
        finally:
            self._open_connections -= 1
            await trio.aclose_forcefully(stream)


class UdpTcpTransport:
    """Packets, which may get lost, and streams: one unconnected UDP socket, and a TCP listener on the same port.

    Created by `bind`; a context manager. Takes IP addresses only; host names are not resolved here.

    Sending is not async: the kernel accepts a datagram at once or not at all. So a caller can act on a decision
    immediately, without a queue, and without checking again what may have changed in between.
    """

    def __init__(self, udp: socket.socket, listener: socket.socket) -> None:
        self.traffic = TrafficCounters()
        self._udp = udp
        self._reader = trio.socket.from_stdlib_socket(udp)
        self._listener = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
        self._acceptor = ConnectionAcceptor(self.traffic)
        self.address: Address = udp.getsockname()[:2]

    @classmethod
    def bind(cls, host: str, port: int) -> UdpTcpTransport:
        """Listen on an IP address. Port 0: any port that is free for both protocols. Raises OSError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        for attempt in range(_MAX_BIND_ATTEMPTS):
            listener = _create_bound_socket(family, socket.SOCK_STREAM, host, port)
            try:
                udp = _create_bound_socket(family, socket.SOCK_DGRAM, host, listener.getsockname()[1])
            except OSError as error:
                listener.close()
                if port or error.errno != errno.EADDRINUSE or attempt + 1 == _MAX_BIND_ATTEMPTS:
                    raise
            else:
                _enlarge_receive_buffer(udp)
                return cls(udp, listener)
        raise AssertionError("unreachable")

    def __enter__(self) -> UdpTcpTransport:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close both sockets; a waiting reader gets trio.ClosedResourceError."""
        self._reader.close()
        self._listener.socket.close()

    def send(self, to: Address, datagram: bytes) -> None:
        """Send a packet without waiting. A failure is only counted."""
        try:
            self._udp.sendto(datagram, to)
        except (OSError, OverflowError) as error:  # too long, no route, no buffer, invalid port: affects one peer
            self.traffic.packet_errors += 1
            if isinstance(error, OSError) and error.errno in _BUFFER_FULL_ERRNOS:
                self.traffic.packets_dropped += 1
        else:
            self.traffic.packets_out += 1
            self.traffic.bytes_out += len(datagram)

    async def receive(self) -> tuple[bytes, Address]:
        """Return the next packet and its source. One reader at a time. Raises OSError when the socket is lost."""
        datagram, source = await self._reader.recvfrom(_MAX_DATAGRAM_BYTES)
        self.traffic.packets_in += 1
        self.traffic.bytes_in += len(datagram)
        return datagram, source[:2]

    async def dial(self, to: Address) -> trio.abc.Stream:
        """Open a TCP connection. Raises OSError. The caller sets a timeout."""
        family = trio.socket.AF_INET6 if ":" in to[0] else trio.socket.AF_INET
        connection = trio.socket.socket(family, trio.socket.SOCK_STREAM)
        try:
            await connection.connect(to)
        except BaseException:
            connection.close()
            raise
        self.traffic.streams_out += 1
        return trio.SocketStream(connection)

    async def serve(self, handle: ConnectionHandler, timeout: float) -> None:
        """Pass every connection to `handle` for at most `timeout` seconds, then close it. Never returns."""

        async def handle_connection(stream: trio.SocketStream) -> None:
            try:
                peer: Address = stream.socket.getpeername()[:2]
            except OSError:  # already disconnected
                peer = ("", 0)
            await self._acceptor(handle, timeout, stream, peer)

        await trio.serve_listeners(handle_connection, [self._listener])


def _create_bound_socket(family: int, socket_type: int, host: str, port: int) -> socket.socket:
    sock = socket.socket(family, socket_type)
    try:
        sock.setblocking(False)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)  # a ring uses a single address family
        if socket_type == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
        if socket_type == socket.SOCK_STREAM:
            sock.listen(MAX_INCOMING_STREAMS)
    except BaseException:
        sock.close()
        raise
    return sock


def _enlarge_receive_buffer(udp: socket.socket) -> None:
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
    granted = udp.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2  # Linux doubles it for its own bookkeeping
    log = _log.warning if granted < _RECEIVE_BUFFER_BYTES // 2 else _log.debug
    log(
        "size of the UDP receive buffer for cluster gossip",
        granted=granted,
        asked=_RECEIVE_BUFFER_BYTES,
        hint="raise sysctl net.core.rmem_max; otherwise bursts of gossip packets are lost"
        if granted < _RECEIVE_BUFFER_BYTES
        else "",
    )


_READ_CHUNK_BYTES = 64 * 1024

SendReply = Callable[[StreamMessage], Awaitable[None]]
StreamRequestHandler = Callable[[StreamMessage, Address, SendReply], Awaitable[None]]


@attrs.define(eq=False)
class RejectedInputCounters:
    """Counters of rejected input since startup."""

    unauthenticated: int = 0  # packets without a valid key or label
    bad: int = 0  # packets that can't be read although the sender has the key, and unreadable streams


class _IncompleteStream(BadPacket):
    """A peer has closed the connection before the end of its message."""


class GossipMessageTransport:
    """Sends and receives memberlist messages.

    With `awaits_keyring`, nothing is sent or accepted before `set_keyring`: packets are dropped, and streams wait.
    """

    def __init__(self, transport: UdpTcpTransport, envelope: GossipEnvelope, *, awaits_keyring: bool = False) -> None:
        self._envelope = envelope
        self._has_keyring = trio.Event()
        if not awaits_keyring:
            self._has_keyring.set()
        self.unreadable_peers = set[Address]()  # have answered their last request with another key or label
        self.rejections = RejectedInputCounters()
        self._transport = transport

    @property
    def accepts_plaintext(self) -> bool:
        """Whether unencrypted messages are accepted, so that senders are not authenticated."""
        return self._has_keyring.is_set() and self._envelope.keyring.accepts_plaintext

    @property
    def sends_plaintext(self) -> bool:
        """Whether outgoing messages are unencrypted."""
        return self._has_keyring.is_set() and not self._envelope.keyring.encrypts

    def set_keyring(self, keyring: Keyring) -> None:
        """Use these keys from the next message on."""
        self._envelope = attrs.evolve(self._envelope, keyring=keyring)
        self._has_keyring.set()

    def send_packet(self, packet: SendPacket) -> None:
        """Wrap and send a packet. Delivery is not guaranteed."""
        if self._has_keyring.is_set():
            self._transport.send(packet.to, self._envelope.wrap_packet(packet.payload))

    async def receive_messages(self) -> tuple[list[Message], Address]:
        """Return the messages and the source of the next readable packet."""
        while True:
            datagram, source = await self._transport.receive()
            if not self._has_keyring.is_set():
                continue
            try:
                payload = self._envelope.unwrap_packet_untrusted(datagram)
            except BadPacket:
                self.rejections.unauthenticated += 1
                continue
            try:
                return parse_packet_untrusted(payload), source
            except BadPacket:
                self.rejections.bad += 1

    async def send_request(self, to: Address, request: StreamMessage) -> StreamMessage:
        """Send a request over a new connection, and return the reply. Raises OSError or BadPacket; has no timeout."""
        envelope = await self._wait_for_envelope()
        try:
            connection = await self._transport.dial(to)
        except BaseException:  # also if it takes too long
            self._transport.traffic.streams_unopened += 1
            self.unreadable_peers.discard(to)
            raise
        async with connection as stream:
            try:
                await self._write_and_count_bytes(stream, envelope.wrap_stream(encode_stream_message(request)))
                reply = await self._read_stream_message(stream, StreamMessageParser(envelope, from_initiator=False))
            except trio.BrokenResourceError as error:
                raise ConnectionError(str(error.__cause__ or "the connection broke")) from error
            except _IncompleteStream:
                raise
            except BadPacket:
                self.unreadable_peers.add(to)
                raise
        self.unreadable_peers.discard(to)
        if isinstance(reply, Err):
            raise BadPacket(f"the peer answered: {reply.error}")
        return reply

    async def serve_requests(self, handle_request: StreamRequestHandler, timeout: float) -> None:
        """Handle every TCP request from other nodes, each within `timeout` seconds. Never returns."""

        async def handle_connection(stream: trio.abc.Stream, peer: Address) -> None:
            envelope = await self._wait_for_envelope()
            reader = StreamMessageParser(envelope, from_initiator=True)

            async def send_reply(message: StreamMessage) -> None:
                await self._write_and_count_bytes(
                    stream, envelope.wrap_reply(encode_stream_message(message), reader.label)
                )

            try:
                request = await self._read_stream_message(stream, reader)
            except BadPacket as error:
                self.rejections.bad += 1
                parse_error = error
            else:
                await handle_request(request, peer, send_reply)
                return
            with suppress(trio.BrokenResourceError):
                await send_reply(Err(error=str(parse_error)))
            raise parse_error

        await self._transport.serve(handle_connection, timeout)

    async def _wait_for_envelope(self) -> GossipEnvelope:
        if not self._has_keyring.is_set():
            await self._has_keyring.wait()
        return self._envelope

    async def _write_and_count_bytes(self, stream: trio.abc.Stream, data: bytes) -> None:
        await stream.send_all(data)
        self._transport.traffic.stream_bytes_out += len(data)

    async def _read_stream_message(self, stream: trio.abc.Stream, parser: StreamMessageParser) -> StreamMessage:
        while chunk := await stream.receive_some(_READ_CHUNK_BYTES):
            self._transport.traffic.stream_bytes_in += len(chunk)
            message = parser.feed_untrusted(bytes(chunk))
            if message is not None:
                return message
        raise _IncompleteStream("the stream ended before the message was complete")
