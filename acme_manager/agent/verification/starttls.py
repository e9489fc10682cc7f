"""Negotiates STARTTLS on connections that begin in plain text, with one short exchange per protocol."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import trio

from acme_manager.errors import AcmeManagerError

_LONGEST_LINE = 8192  # of one line or packet
_MOST_LINES = 100
_LEAVE = 2.0

_LDAP_REQUEST = bytes.fromhex("301d02010177188016") + b"1.3.6.1.4.1.1466.20037"  # RFC 4511 section 4.14.1
# The ID of an LDAPMessage in BER, then an ExtendedResponse: its size, and its resultCode.
_LDAP_ANSWER = re.compile(rb"\x02.{2,5}?\x78(?:[\x00-\x7f]|\x81.|\x82..|\x83.{3}|\x84.{4})\x0a\x01(.)", re.DOTALL)
# first bytes of packets
_MYSQL_GREETING = 10
_MYSQL_ERROR = 0xFF
_MYSQL_OTHER_LOGIN = 0xFE
# capabilities: TLS; also protocol 4.1, and its kinds of logins
_MYSQL_TLS = 0x0800
_MYSQL_CLIENT = 0x88A00
_MYSQL_SETTINGS = bytes.fromhex("00000001 21") + bytes(23)  # maximum packet size, character set, filler
_MYSQL_REQUEST = _MYSQL_CLIENT.to_bytes(4, "little") + _MYSQL_SETTINGS  # SSLRequest
_MYSQL_WITHOUT_TLS = (_MYSQL_CLIENT & ~_MYSQL_TLS).to_bytes(4, "little") + _MYSQL_SETTINGS
_MYSQL_USER = b"acme-manager-check\0\0caching_sha2_password\0"  # no password, and the kind of login
_POSTGRES_REQUEST = bytes.fromhex("0000000804d2162f")  # SSLRequest: its length, and 80877103


class NoTls(AcmeManagerError):
    """The server refuses TLS, or does not speak the protocol."""


class HandshakeRefused(NoTls):
    """The server refused the handshake. It may accept a handshake for another name or key type."""


class Unseen(AcmeManagerError):
    """The server is busy or rejects this host, so the certificate that it serves to other clients is unknown."""


class _Conversation:
    """A connection that is read by lines or by byte counts. `name` is the domain that the certificate is for."""

    def __init__(self, stream: trio.abc.Stream, name: str = "") -> None:
        self._stream = stream
        self._read = bytearray()
        self.name = name

    async def say(self, octets: bytes) -> None:
        await self._stream.send_all(octets)

    async def line(self) -> bytes:
        while b"\n" not in self._read:
            if len(self._read) > _LONGEST_LINE:
                raise NoTls("the server's answer is not a line of text")
            await self._more()
        line, _, rest = bytes(self._read).partition(b"\n")
        self._read[:] = rest
        return line.rstrip(b"\r")

    async def octets(self, number: int) -> bytes:
        while len(self._read) < number:
            await self._more()
        data = bytes(self._read[:number])
        del self._read[:number]
        return data

    async def until(self, text: bytes) -> None:
        while text not in self._read:
            if len(self._read) > _LONGEST_LINE:
                raise NoTls(f"the server's answer has no {text.decode()!r}")
            await self._more()
        del self._read[: self._read.index(text) + len(text)]

    async def greeting(self, start: bytes, *, after: bytes = b"", refusals: tuple[bytes, ...]) -> None:
        """Read the greeting like `expect_line`. Raises ProbeInconclusive if it begins with a refusal."""
        line = await self.line()
        if line.startswith(refusals):
            raise Unseen(f"the server answered {line[:80].decode(errors='replace')!r}")
        self._read[:0] = line + b"\n"
        await self.line_of(start, after=after)

    async def line_of(self, start: bytes, *, after: bytes = b"") -> None:
        """Read up to the line that begins with `prefix`, skipping lines that begin with `skip_prefix`.

        Once a line has opened a multi-line reply (`220-`), any text may follow until its last line (RFC 959, 4.2).
        Raises TlsUnavailable.
        """
        in_multiline_reply = False
        for _ in range(_MOST_LINES):
            line = await self.line()
            if line.startswith(start + b" ") or line == start:
                return
            if line.startswith(start + b"-"):
                in_multiline_reply = True
            if not in_multiline_reply and not (after and line.startswith(after)):
                raise NoTls(f"the server answered {line[:80].decode(errors='replace')!r}")
        raise NoTls("the server's answer has too many lines")

    async def _more(self) -> None:
        octets = await self._stream.receive_some(4096)
        if not octets:
            raise NoTls("the server closed the connection before TLS")
        self._read += octets


_Dialogue = Callable[[_Conversation], Awaitable[None]]


def _in_lines(ready: bytes, refusals: tuple[bytes, ...], *steps: tuple[bytes, bytes, bytes]) -> _Dialogue:
    """Return the STARTTLS negotiation for a line-based protocol.

    Each step is a command, the prefix of its success line, and the prefix of lines that may precede that line.
    """

    async def negotiate_starttls(connection: _Conversation) -> None:
        await connection.greeting(ready, after=ready + b"-", refusals=refusals)
        for command, success_prefix, skip_prefix in steps:
            await connection.say(command + b"\r\n")
            await connection.line_of(success_prefix, after=skip_prefix)

    return negotiate_starttls


async def _xmpp(with_server: _Conversation) -> None:
    """Negotiate STARTTLS as an XMPP client (RFC 6120 section 5.4)."""
    stream = "xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' version='1.0'"
    await with_server.say(f"<?xml version='1.0'?><stream:stream to='{with_server.name}' {stream}>".encode())
    await with_server.until(b"</stream:features>")
    await with_server.say(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>")
    await with_server.until(b"<proceed")
    await with_server.until(b">")


async def _ldap(with_server: _Conversation) -> None:
    """Negotiate LDAP StartTLS (RFC 4511 section 4.14)."""
    await with_server.say(_LDAP_REQUEST)
    tag, size = await with_server.octets(2)
    if size & 0x80:
        size = int.from_bytes(await with_server.octets(size & 0x7F))
    if tag != 0x30 or size > _LONGEST_LINE:
        raise NoTls("the server's answer is not LDAP")
    response = _LDAP_ANSWER.match(await with_server.octets(size))
    if response is None:
        raise NoTls("the server's answer is not a StartTLS response")
    if code := ord(response[1]):
        raise NoTls(f"the server refused StartTLS with result code {code}")


async def _postgres(with_server: _Conversation) -> None:
    """Request TLS as in PostgreSQL's documentation, "Message Flow", SSL Session Encryption."""
    await with_server.say(_POSTGRES_REQUEST)
    response = await with_server.octets(1)
    if response == b"E":
        raise Unseen("the server answered with an error")
    if response != b"S":
        raise NoTls("the server does not support TLS")


async def _mysql(with_server: _Conversation) -> None:
    """Request TLS as in MySQL's protocol documentation, "Connection Phase". MariaDB works the same way."""
    _, greeting = await _mysql_packet(with_server)
    if greeting[0] == _MYSQL_ERROR:
        raise Unseen(f"the server answered {greeting[3:83].decode(errors='replace')!r}")
    _, terminator, rest = greeting.partition(b"\0")  # the version, then a number, 8 random bytes and a zero
    if greeting[0] != _MYSQL_GREETING or not terminator:
        raise NoTls("the server's answer is not MySQL")
    if not int.from_bytes(rest[13:15], "little") & _MYSQL_TLS:
        with trio.move_on_after(_LEAVE), suppress(NoTls, trio.BrokenResourceError):
            await _mysql_login(with_server, 1, _MYSQL_WITHOUT_TLS)
        raise NoTls("the server does not support TLS")
    await with_server.say(_mysql_packed(1, _MYSQL_REQUEST))


async def _mysql_login(with_server: _Conversation, packet_number: int, capabilities: bytes) -> None:
    """Attempt a login without a password, which the server refuses.

    The server counts connections that end before a login, and blocks a host after `max_connect_errors` of them.
    """
    await with_server.say(_mysql_packed(packet_number, capabilities + _MYSQL_USER))
    sequence_number, response = await _mysql_packet(with_server)
    if response[0] == _MYSQL_OTHER_LOGIN:
        await with_server.say(_mysql_packed(sequence_number + 1, b""))
        await _mysql_packet(with_server)


async def _mysql_packet(with_server: _Conversation) -> tuple[int, bytes]:
    """Return the next packet's sequence number and its payload, which is not empty."""
    *size, number = await with_server.octets(4)
    if not 0 < int.from_bytes(size, "little") <= _LONGEST_LINE:
        raise NoTls("the server's answer is not MySQL")
    return number, await with_server.octets(int.from_bytes(size, "little"))


def _mysql_packed(number: int, content: bytes) -> bytes:
    return len(content).to_bytes(3, "little") + bytes([number]) + content


_DIALOGUES: Mapping[str, _Dialogue] = {
    # RFC 3207
    "smtp": _in_lines(b"220", (b"4", b"5"), (b"EHLO localhost", b"250", b"250-"), (b"STARTTLS", b"220", b"220-")),
    "imap": _in_lines(b"* OK", (b"* BYE",), (b"a STARTTLS", b"a OK", b"* ")),  # RFC 9051 section 6.2.1
    "pop3": _in_lines(b"+OK", (b"-ERR",), (b"STLS", b"+OK", b"")),  # RFC 2595 section 4
    "ldap": _ldap,
    "postgres": _postgres,
    "mysql": _mysql,
    "ftp": _in_lines(b"220", (b"4", b"5"), (b"AUTH TLS", b"234", b"234-")),  # RFC 4217 section 4
    "xmpp": _xmpp,
}

PROTOCOLS = tuple(_DIALOGUES)
SINGLE_CERTIFICATE_PROTOCOLS = frozenset({"ldap", "mysql", "postgres"})  # their servers ignore the requested name


async def start_tls(stream: trio.abc.Stream, protocol: str, name: str) -> None:
    """Negotiate STARTTLS up to the start of the handshake. `name` is the domain that the certificate is for.

    Raises TlsUnavailable, ProbeInconclusive and the stream's errors.
    """
    await _DIALOGUES[protocol](_Conversation(stream, name))


_FAREWELLS = {"smtp": b"QUIT\r\n", "imap": b"a LOGOUT\r\n", "pop3": b"QUIT\r\n", "ftp": b"QUIT\r\n"}


async def take_leave(tls: trio.SSLStream[Any], protocol: str) -> None:
    """End the session after the handshake like a normal client. Otherwise services log errors, or ban this host."""
    with trio.move_on_after(_LEAVE), suppress(NoTls, trio.BrokenResourceError):
        if protocol == "mysql":
            await _mysql_login(_Conversation(tls), 2, _MYSQL_REQUEST)
        elif logout_command := _FAREWELLS.get(protocol):
            await tls.send_all(logout_command)
            while await tls.receive_some(4096):
                pass
        await tls.unwrap()  # drains pending data, which would otherwise make the kernel send a reset
