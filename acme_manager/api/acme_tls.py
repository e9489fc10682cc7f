"""tls-alpn-01 on a TLS listener (RFC 8737): a CA that offers `acme-tls/1` gets the certificate that proves a name.

Everybody else gets the server's own, even while one of the server's own names is being validated.
"""

from __future__ import annotations

import ssl
import tempfile
from collections.abc import Awaitable, Callable
from io import BytesIO
from typing import Any

import msgspec
import structlog
import trio
from typing_extensions import override

from acme_manager.errors import ChallengeNotFound

_log = structlog.get_logger(__name__)

PROTOCOL = "acme-tls/1"
_MAX_RECV = 16 * 1024
_THREADS = trio.CapacityLimiter(2)
_PATIENCE = 10.0  # seconds, for a whole validation

Certificates = Callable[[str], Awaitable[bytes]]
"""Returns the key and certificate for a server name, as PEM. Raises ChallengeNotFound."""
_HANDSHAKE, _CLIENT_HELLO = 22, 1
_SERVER_NAME, _ALPN = 0, 16
_LONGEST = 16 * 1024  # bytes in the message
_MOST_RECORDS = 8


class Replayed(trio.abc.Stream):
    """A connection whose first bytes have already been read, and are returned once more."""

    def __init__(self, stream: trio.SocketStream, seen: bytes) -> None:
        self._stream, self._seen = stream, seen
        self.socket = stream.socket  # Hypercorn reads the addresses from it

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if not self._seen:
            return await self._stream.receive_some(max_bytes)
        await trio.lowlevel.checkpoint()
        size = max_bytes or len(self._seen)
        first, self._seen = self._seen[:size], self._seen[size:]
        return first

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    @override
    async def aclose(self) -> None:
        await self._stream.aclose()


async def read_hello(stream: trio.SocketStream) -> tuple[ClientHello, Replayed]:
    """Return a client's first message, and the connection as if nothing had been read.

    If it is not a ClientHello, return an empty one and let TLS itself refuse it. Raises BrokenResourceError.
    """
    seen, hello = b"", ClientHello()
    while True:
        more = bytes(await stream.receive_some(_MAX_RECV))
        seen += more
        try:
            hello = read_client_hello(seen)
        except Incomplete:
            if more:
                continue
        except ValueError:
            pass
        return hello, Replayed(stream, seen)


def is_validation(hello: ClientHello) -> bool:
    """Return whether a CA is validating a name: it offers this protocol and no other."""
    return hello.protocols == (PROTOCOL.encode(),)


async def show_certificate(hello: ClientHello, stream: Replayed, certificates: Certificates) -> None:
    """Complete the handshake with the certificate that proves the name, then close the connection (section 4).

    Without a challenge for that name, close the connection immediately. Raises nothing of its own.
    """
    asked, outcome = hello.server_name, "shown"
    with trio.move_on_after(_PATIENCE) as scope:
        try:
            context = await trio.to_thread.run_sync(_context, await certificates(asked), limiter=_THREADS)
            secured: trio.SSLStream[Any] = trio.SSLStream(stream, context, server_side=True, https_compatible=True)
            await secured.do_handshake()
            await secured.aclose()
        except ChallengeNotFound:
            outcome = "no challenge is pending for this server name"
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            outcome = f"the client aborted the handshake: {error.__cause__ or error}"
        finally:
            await trio.aclose_forcefully(stream)
    _log.info(
        "tls-alpn-01 validation request received; outcome=shown means that the challenge certificate was presented. "
        "No action is needed unless an order for this server name fails",
        server_name=asked,
        outcome="timed out" if scope.cancelled_caught else outcome,
    )


def _context(certificate: bytes) -> ssl.SSLContext:
    """Return the TLS context for a validation. Runs in a thread, as Python's `ssl` reads keys only from files.

    The key may be on disk: it only proves a name, for a few seconds.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # RFC 8737 section 4
    context.set_alpn_protocols([PROTOCOL])
    with tempfile.NamedTemporaryFile() as file:
        file.write(certificate)
        file.flush()
        context.load_cert_chain(file.name)
    return context


# The first message of a TLS client is read here, since Python's `ssl` reveals the name but not the protocols before it
# chooses a certificate; tls-alpn-01 needs both.


class ClientHello(msgspec.Struct, frozen=True):
    """What the client asks for. Fields that it did not send are empty."""

    server_name: str = ""
    protocols: tuple[bytes, ...] = ()


class Incomplete(ValueError):
    """More data is needed."""


def read_client_hello(data: bytes) -> ClientHello:
    """Parse the start of a connection. Raises Incomplete, and ValueError if it is not a ClientHello."""
    body = _handshake(data)
    try:
        return _read_body(body)
    except (IndexError, UnicodeDecodeError) as error:
        raise ValueError("not a ClientHello") from error


def _handshake(data: bytes) -> bytes:
    """Return the body of the first handshake message, which may be spread over several records."""
    message, at = b"", 0
    for _ in range(_MOST_RECORDS + 1):
        if len(message) >= 4:
            length = int.from_bytes(message[1:4], "big")
            if message[0] != _CLIENT_HELLO or length > _LONGEST:
                raise ValueError("not a ClientHello")
            if len(message) >= 4 + length:
                return message[4 : 4 + length]
        if len(data) > at and data[at] != _HANDSHAKE:
            raise ValueError("not a TLS handshake")
        if len(data) < at + 5:
            raise Incomplete
        end = at + 5 + int.from_bytes(data[at + 3 : at + 5], "big")
        if end == at + 5:
            raise ValueError("an empty TLS record")
        message += data[at + 5 : end]
        if end > len(data):
            raise Incomplete
        at = end
    raise ValueError("a ClientHello in too many parts")


def _read_body(body: bytes) -> ClientHello:
    hello, name, protocols = BytesIO(body), "", list[bytes]()
    hello.seek(2 + 32)  # version and random
    for size in (1, 2, 1):  # session ID, cipher suites, compression methods
        _field(hello, size)
    extensions = BytesIO(_field(hello, 2) if hello.tell() < len(body) else b"")
    while kind := extensions.read(2):
        content = BytesIO(_field(extensions, 2))
        if int.from_bytes(kind, "big") == _SERVER_NAME:  # a list, with one host name at most (RFC 6066 section 3)
            names = BytesIO(_field(content, 2))
            name = _field(names, 2).decode("ascii") if names.read(1) == b"\0" else ""
        elif int.from_bytes(kind, "big") == _ALPN:
            offered, protocols = BytesIO(_field(content, 2)), []
            while offered.tell() < len(offered.getbuffer()):
                protocols.append(_field(offered, 1))
    return ClientHello(name, tuple(protocols))


def _field(source: BytesIO, size: int) -> bytes:
    """Read the content of a field that starts with its length. Raises IndexError if it is cut off."""
    length = source.read(size)
    content = source.read(int.from_bytes(length, "big"))
    if len(length) < size or len(content) < int.from_bytes(length, "big"):
        raise IndexError
    return content
