"""Negotiates STARTTLS on connections that begin in plain text, with one short exchange per protocol."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import trio

from acme_manager.common.errors import AcmeManagerError

_MAX_MESSAGE_BYTES = 8192  # of one line or packet
_MAX_REPLY_LINES = 100
_LOGOUT_TIMEOUT_SECONDS = 2.0

_LDAP_REQUEST = bytes.fromhex("301d02010177188016") + b"1.3.6.1.4.1.1466.20037"  # RFC 4511 section 4.14.1
# The ID of an LDAPMessage in BER, then an ExtendedResponse: its size, and its resultCode.
_LDAP_RESPONSE = re.compile(rb"\x02.{2,5}?\x78(?:[\x00-\x7f]|\x81.|\x82..|\x83.{3}|\x84.{4})\x0a\x01(.)", re.DOTALL)
# first bytes of packets
_MYSQL_GREETING = 10
_MYSQL_ERROR = 0xFF
_MYSQL_AUTH_SWITCH = 0xFE
# capabilities: TLS; also protocol 4.1, and its kinds of logins
_MYSQL_TLS = 0x0800
_MYSQL_CLIENT = 0x88A00
_MYSQL_SETTINGS = bytes.fromhex("00000001 21") + bytes(23)  # maximum packet size, character set, filler
_MYSQL_REQUEST = _MYSQL_CLIENT.to_bytes(4, "little") + _MYSQL_SETTINGS  # SSLRequest
_MYSQL_WITHOUT_TLS = (_MYSQL_CLIENT & ~_MYSQL_TLS).to_bytes(4, "little") + _MYSQL_SETTINGS
_MYSQL_USER = b"acme-manager-check\0\0caching_sha2_password\0"  # no password, and the kind of login
_POSTGRES_REQUEST = bytes.fromhex("0000000804d2162f")  # SSLRequest: its length, and 80877103
# A TPKT header, an X.224 Connection Request, and an RDP Negotiation Request for TLS and both kinds of CredSSP. A server
# that requires Network Level Authentication refuses plain TLS, and CredSSP starts with a TLS handshake too.
_RDP_REQUEST = bytes.fromhex("03000013 0ee00000000000 010008000b000000")
_RDP_TPKT_VERSION = b"\x03\x00"
_RDP_CONNECTION_CONFIRM = 0xD0
_RDP_NEGOTIATION_RESPONSE = b"\x02"
_RDP_NEGOTIATION_FAILURE = b"\x03"
_RDP_TLS_NOT_ALLOWED = 2  # a failure code


class TlsUnavailable(AcmeManagerError):
    """The server refuses TLS, or does not speak the protocol."""


class TlsHandshakeRefused(TlsUnavailable):
    """The server refused the handshake. It may accept a handshake for another name or key type."""


class ProbeTimedOut(TlsUnavailable):
    """A probe has used up its total time, for example while it waited for the greeting before STARTTLS."""


class PlainTextAnswer(TlsUnavailable):
    """The server answered the handshake without TLS."""


class ProbeInconclusive(AcmeManagerError):
    """The server is busy or rejects this host, so the certificate that it serves to other clients is unknown."""


class _BufferedProtocolStream:
    """A connection that is read by lines or by byte counts. `name` is the domain that the certificate is for."""

    def __init__(self, stream: trio.abc.Stream, name: str = "", local_address: str = "") -> None:
        self._stream = stream
        self._buffer = bytearray()
        self.name = name
        self.local_address = local_address

    async def send_bytes(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def read_line(self) -> bytes:
        while b"\n" not in self._buffer:
            if len(self._buffer) > _MAX_MESSAGE_BYTES:
                raise TlsUnavailable("the server's answer is not a line of text")
            await self._fill_buffer()
        line, _, rest = bytes(self._buffer).partition(b"\n")
        self._buffer[:] = rest
        return line.rstrip(b"\r")

    async def read_exactly(self, byte_count: int) -> bytes:
        while len(self._buffer) < byte_count:
            await self._fill_buffer()
        data = bytes(self._buffer[:byte_count])
        del self._buffer[:byte_count]
        return data

    async def skip_past(self, delimiter: bytes) -> None:
        while delimiter not in self._buffer:
            if len(self._buffer) > _MAX_MESSAGE_BYTES:
                raise TlsUnavailable(f"the server's answer has no {delimiter.decode()!r}")
            await self._fill_buffer()
        del self._buffer[: self._buffer.index(delimiter) + len(delimiter)]

    async def expect_greeting(
        self, prefix: bytes, *, skip_prefix: bytes = b"", refusal_prefixes: tuple[bytes, ...]
    ) -> None:
        """Read the greeting like `expect_line`. Raises ProbeInconclusive if it begins with a refusal."""
        line = await self.read_line()
        if line.startswith(refusal_prefixes):
            raise ProbeInconclusive(f"the server answered {line[:80].decode(errors='replace')!r}")
        self._buffer[:0] = line + b"\n"
        await self.expect_line(prefix, skip_prefix=skip_prefix)

    async def expect_line(self, prefix: bytes, *, skip_prefix: bytes = b"") -> None:
        """Read up to the line that begins with `prefix`, skipping lines that begin with `skip_prefix`.

        Once a line has opened a multi-line reply (`220-`), any text may follow until its last line (RFC 959, 4.2).
        Raises TlsUnavailable.
        """
        in_multiline_reply = False
        for _ in range(_MAX_REPLY_LINES):
            line = await self.read_line()
            if line.startswith(prefix + b" ") or line == prefix:
                return
            if line.startswith(prefix + b"-"):
                in_multiline_reply = True
            if not in_multiline_reply and not (skip_prefix and line.startswith(skip_prefix)):
                raise TlsUnavailable(f"the server answered {line[:80].decode(errors='replace')!r}")
        raise TlsUnavailable("the server's answer has too many lines")

    async def _fill_buffer(self) -> None:
        octets = await self._stream.receive_some(4096)
        if not octets:
            raise TlsUnavailable("the server closed the connection before TLS")
        self._buffer += octets


_Negotiator = Callable[[_BufferedProtocolStream], Awaitable[None]]


def _make_line_based_starttls_negotiator(
    greeting_prefix: bytes, refusal_prefixes: tuple[bytes, ...], *steps: tuple[bytes, bytes, bytes]
) -> _Negotiator:
    """Return the STARTTLS negotiation for a line-based protocol.

    Each step is a command, the prefix of its success line, and the prefix of lines that may precede that line.
    """

    async def negotiate_starttls(connection: _BufferedProtocolStream) -> None:
        await connection.expect_greeting(
            greeting_prefix, skip_prefix=greeting_prefix + b"-", refusal_prefixes=refusal_prefixes
        )
        for command, success_prefix, skip_prefix in steps:
            await connection.send_bytes(command + b"\r\n")
            await connection.expect_line(success_prefix, skip_prefix=skip_prefix)

    return negotiate_starttls


async def _negotiate_smtp_starttls(connection: _BufferedProtocolStream) -> None:
    """Negotiate STARTTLS as an SMTP client (RFC 3207).

    Strict servers refuse a client name that is unqualified or not in DNS, so the probe sends its address instead
    (RFC 5321 section 4.1.4).
    """
    address = connection.local_address
    literal = f"[IPv6:{address}]" if ":" in address else f"[{address}]"
    negotiate = _make_line_based_starttls_negotiator(
        b"220", (b"4", b"5"), (f"EHLO {literal}".encode(), b"250", b"250-"), (b"STARTTLS", b"220", b"220-")
    )
    await negotiate(connection)


async def _negotiate_xmpp_starttls(connection: _BufferedProtocolStream) -> None:
    """Negotiate STARTTLS as an XMPP client (RFC 6120 section 5.4)."""
    stream = "xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' version='1.0'"
    await connection.send_bytes(f"<?xml version='1.0'?><stream:stream to='{connection.name}' {stream}>".encode())
    await connection.skip_past(b"</stream:features>")
    await connection.send_bytes(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>")
    await connection.skip_past(b"<proceed")
    await connection.skip_past(b">")


async def _negotiate_ldap_starttls(connection: _BufferedProtocolStream) -> None:
    """Negotiate LDAP StartTLS (RFC 4511 section 4.14)."""
    await connection.send_bytes(_LDAP_REQUEST)
    tag, size = await connection.read_exactly(2)
    if size & 0x80:
        size = int.from_bytes(await connection.read_exactly(size & 0x7F))
    if tag != 0x30 or size > _MAX_MESSAGE_BYTES:
        raise TlsUnavailable("the server's answer is not LDAP")
    response = _LDAP_RESPONSE.match(await connection.read_exactly(size))
    if response is None:
        raise TlsUnavailable("the server's answer is not a StartTLS response")
    if code := ord(response[1]):
        raise TlsUnavailable(f"the server refused StartTLS with result code {code}")


async def _negotiate_postgres_tls(connection: _BufferedProtocolStream) -> None:
    """Request TLS as in PostgreSQL's documentation, "Message Flow", SSL Session Encryption."""
    await connection.send_bytes(_POSTGRES_REQUEST)
    response = await connection.read_exactly(1)
    if response == b"E":
        raise ProbeInconclusive("the server answered with an error")
    if response != b"S":
        raise TlsUnavailable("the server does not support TLS")


async def _negotiate_rdp_tls(connection: _BufferedProtocolStream) -> None:
    """Request TLS as a Remote Desktop client (MS-RDPBCGR sections 2.2.1.1 and 2.2.1.2)."""
    await connection.send_bytes(_RDP_REQUEST)
    header = await connection.read_exactly(11)  # TPKT and X.224
    size = int.from_bytes(header[2:4])
    is_confirmation = header.startswith(_RDP_TPKT_VERSION) and header[5] == _RDP_CONNECTION_CONFIRM
    if not (is_confirmation and len(header) <= size <= _MAX_MESSAGE_BYTES):
        raise TlsUnavailable("the server's answer is not RDP")
    negotiation = await connection.read_exactly(size - len(header))  # empty if the server predates TLS
    code = int.from_bytes(negotiation[4:8], "little")  # of the selected protocol, or of the failure
    if negotiation.startswith(_RDP_NEGOTIATION_FAILURE) and code != _RDP_TLS_NOT_ALLOWED:
        raise TlsUnavailable(f"the server refused TLS with RDP failure code {code}: check that it has a certificate")
    if not (negotiation.startswith(_RDP_NEGOTIATION_RESPONSE) and code):
        raise TlsUnavailable("the server does not offer TLS: set its RDP security layer to TLS or Negotiate")


async def _negotiate_mysql_tls(connection: _BufferedProtocolStream) -> None:
    """Request TLS as in MySQL's protocol documentation, "Connection Phase". MariaDB works the same way."""
    _, greeting = await _read_mysql_packet(connection)
    if greeting[0] == _MYSQL_ERROR:
        raise ProbeInconclusive(f"the server answered {greeting[3:83].decode(errors='replace')!r}")
    _, terminator, rest = greeting.partition(b"\0")  # the version, then a number, 8 random bytes and a zero
    if greeting[0] != _MYSQL_GREETING or not terminator:
        raise TlsUnavailable("the server's answer is not MySQL")
    if not int.from_bytes(rest[13:15], "little") & _MYSQL_TLS:
        with trio.move_on_after(_LOGOUT_TIMEOUT_SECONDS), suppress(TlsUnavailable, trio.BrokenResourceError):
            await _attempt_mysql_login(connection, 1, _MYSQL_WITHOUT_TLS)
        raise TlsUnavailable("the server does not support TLS")
    await connection.send_bytes(_encode_mysql_packet(1, _MYSQL_REQUEST))


async def _attempt_mysql_login(connection: _BufferedProtocolStream, packet_number: int, capabilities: bytes) -> None:
    """Attempt a login without a password, which the server refuses.

    The server counts connections that end before a login, and blocks a host after `max_connect_errors` of them.
    """
    await connection.send_bytes(_encode_mysql_packet(packet_number, capabilities + _MYSQL_USER))
    sequence_number, response = await _read_mysql_packet(connection)
    if response[0] == _MYSQL_AUTH_SWITCH:
        await connection.send_bytes(_encode_mysql_packet(sequence_number + 1, b""))
        await _read_mysql_packet(connection)


async def _read_mysql_packet(connection: _BufferedProtocolStream) -> tuple[int, bytes]:
    """Return the next packet's sequence number and its payload, which is not empty."""
    *size, number = await connection.read_exactly(4)
    if not 0 < int.from_bytes(size, "little") <= _MAX_MESSAGE_BYTES:
        raise TlsUnavailable("the server's answer is not MySQL")
    return number, await connection.read_exactly(int.from_bytes(size, "little"))


def _encode_mysql_packet(sequence_number: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([sequence_number]) + payload


_NEGOTIATORS: Mapping[str, _Negotiator] = {
    "smtp": _negotiate_smtp_starttls,
    # RFC 9051 section 6.2.1.
    "imap": _make_line_based_starttls_negotiator(b"* OK", (b"* BYE",), (b"a STARTTLS", b"a OK", b"* ")),
    "pop3": _make_line_based_starttls_negotiator(b"+OK", (b"-ERR",), (b"STLS", b"+OK", b"")),  # RFC 2595 section 4
    "ldap": _negotiate_ldap_starttls,
    "postgres": _negotiate_postgres_tls,
    "mysql": _negotiate_mysql_tls,
    # RFC 4217 section 4.
    "ftp": _make_line_based_starttls_negotiator(b"220", (b"4", b"5"), (b"AUTH TLS", b"234", b"234-")),
    "xmpp": _negotiate_xmpp_starttls,
    "rdp": _negotiate_rdp_tls,
}

STARTTLS_PROTOCOLS = tuple(_NEGOTIATORS)
SINGLE_CERTIFICATE_PROTOCOLS = frozenset({"ldap", "mysql", "postgres", "rdp"})  # servers ignore the requested name


async def start_tls(stream: trio.SocketStream, protocol: str, name: str) -> None:
    """Negotiate STARTTLS up to the start of the handshake. `name` is the domain that the certificate is for.

    Raises TlsUnavailable, ProbeInconclusive and the stream's errors.
    """
    await _NEGOTIATORS[protocol](_BufferedProtocolStream(stream, name, stream.socket.getsockname()[0]))


_LOGOUT_COMMANDS = {"smtp": b"QUIT\r\n", "imap": b"a LOGOUT\r\n", "pop3": b"QUIT\r\n", "ftp": b"QUIT\r\n"}


async def close_session_gracefully(tls: trio.SSLStream[Any], protocol: str) -> None:
    """End the session after the handshake like a normal client. Otherwise services log errors, or ban this host."""
    with trio.move_on_after(_LOGOUT_TIMEOUT_SECONDS), suppress(TlsUnavailable, trio.BrokenResourceError):
        if protocol == "mysql":
            await _attempt_mysql_login(_BufferedProtocolStream(tls), 2, _MYSQL_REQUEST)
        elif logout_command := _LOGOUT_COMMANDS.get(protocol):
            await tls.send_all(logout_command)
            while await tls.receive_some(4096):
                pass
        await tls.unwrap()  # drains pending data, which would otherwise make the kernel send a reset
