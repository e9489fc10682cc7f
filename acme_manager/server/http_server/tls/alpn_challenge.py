"""Answers tls-alpn-01 validations on a TLS listener (RFC 8737).

A CA that offers `acme-tls/1` gets the challenge certificate. All other clients get the server's certificate, even while
one of the server's own names is being validated.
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

from acme_manager.common.errors import ChallengeNotFound

_log = structlog.get_logger(__name__)

ACME_TLS_PROTOCOL = "acme-tls/1"
_MAX_RECEIVE_BYTES = 16 * 1024
_THREAD_LIMITER = trio.CapacityLimiter(2)
_VALIDATION_TIMEOUT_SECONDS = 10.0

ChallengeCertificateLookup = Callable[[str], Awaitable[bytes]]
"""Returns the key and certificate for a server name, as PEM. Raises ChallengeNotFound."""
_HANDSHAKE_RECORD_TYPE = 22
_CLIENT_HELLO_MESSAGE_TYPE = 1
_SERVER_NAME_EXTENSION = 0
_ALPN_EXTENSION = 16
_MAX_CLIENT_HELLO_BYTES = 16 * 1024
_MAX_CLIENT_HELLO_RECORDS = 8


class PrefixReplayStream(trio.abc.Stream):
    """A stream that returns the bytes already read from a connection again, and then the rest of the connection."""

    def __init__(self, stream: trio.SocketStream, prefix: bytes) -> None:
        self._stream = stream
        self._prefix = prefix
        self.socket = stream.socket  # Hypercorn reads the addresses from it

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if not self._prefix:
            return await self._stream.receive_some(max_bytes)
        await trio.lowlevel.checkpoint()
        size = max_bytes or len(self._prefix)
        chunk = self._prefix[:size]
        self._prefix = self._prefix[size:]
        return chunk

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    @override
    async def aclose(self) -> None:
        await self._stream.aclose()


async def peek_client_hello(stream: trio.SocketStream) -> tuple[ClientHello, PrefixReplayStream]:
    """Return the client's ClientHello, and a stream that replays the bytes that were read.

    If the first message is not a ClientHello, return an empty ClientHello and let the TLS handshake refuse the
    connection. Raises BrokenResourceError.
    """
    received = b""
    hello = ClientHello()
    while True:
        chunk = bytes(await stream.receive_some(_MAX_RECEIVE_BYTES))
        received += chunk
        try:
            hello = parse_client_hello(received)
        except IncompleteClientHello:
            if chunk:
                continue
        except ValueError:
            pass
        return hello, PrefixReplayStream(stream, received)


def is_tls_alpn_validation(hello: ClientHello) -> bool:
    """Return whether the client is a validating CA, which offers `acme-tls/1` and no other protocol."""
    return hello.protocols == (ACME_TLS_PROTOCOL.encode(),)


async def serve_tls_alpn_challenge(
    hello: ClientHello, stream: PrefixReplayStream, find_certificate: ChallengeCertificateLookup
) -> None:
    """Complete the handshake with the challenge certificate, then close the connection (RFC 8737 section 4).

    If no challenge is pending for the server name, close the connection immediately. Raises nothing of its own.
    """
    server_name = hello.server_name
    outcome = "shown"
    with trio.move_on_after(_VALIDATION_TIMEOUT_SECONDS) as scope:
        try:
            context = await trio.to_thread.run_sync(
                _create_challenge_ssl_context, await find_certificate(server_name), limiter=_THREAD_LIMITER
            )
            tls_stream: trio.SSLStream[Any] = trio.SSLStream(stream, context, server_side=True, https_compatible=True)
            await tls_stream.do_handshake()
            await tls_stream.aclose()
        except ChallengeNotFound:
            outcome = "no challenge is pending for this server name"
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            outcome = f"the client aborted the handshake: {error.__cause__ or error}"
        finally:
            await trio.aclose_forcefully(stream)
    _log.info(
        "tls-alpn-01 validation request received; outcome=shown means that the challenge certificate was presented. "
        "No action is needed unless an order for this server name fails",
        server_name=server_name,
        outcome="timed out" if scope.cancelled_caught else outcome,
    )


def _create_challenge_ssl_context(key_and_certificate_pem: bytes) -> ssl.SSLContext:
    """Return the TLS context for a validation.

    Runs in a thread, because Python's `ssl` reads keys only from files. Writing the key to disk is harmless: the key
    only answers one challenge, for a few seconds.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # RFC 8737 section 4
    context.set_alpn_protocols([ACME_TLS_PROTOCOL])
    with tempfile.NamedTemporaryFile() as file:
        file.write(key_and_certificate_pem)
        file.flush()
        context.load_cert_chain(file.name)
    return context


# This module parses the ClientHello itself. Before a certificate is chosen, Python's `ssl` reveals the server name but
# not the ALPN protocols, and tls-alpn-01 needs both.


class ClientHello(msgspec.Struct, frozen=True):
    """The server name (SNI) and ALPN protocols of a TLS ClientHello. Fields that the client did not send are empty."""

    server_name: str = ""
    protocols: tuple[bytes, ...] = ()


class IncompleteClientHello(ValueError):
    """More bytes are needed to parse the ClientHello."""


def parse_client_hello(data: bytes) -> ClientHello:
    """Parse the first bytes of a connection. Raises IncompleteClientHello, or ValueError if they are no ClientHello."""
    body = _reassemble_handshake_body(data)
    try:
        return _parse_client_hello_body(body)
    except (IndexError, UnicodeDecodeError) as error:
        raise ValueError("not a ClientHello") from error


def _reassemble_handshake_body(data: bytes) -> bytes:
    """Return the body of the first handshake message, which may be spread over several records."""
    message = b""
    offset = 0
    for _ in range(_MAX_CLIENT_HELLO_RECORDS + 1):
        if len(message) >= 4:
            length = int.from_bytes(message[1:4], "big")
            if message[0] != _CLIENT_HELLO_MESSAGE_TYPE or length > _MAX_CLIENT_HELLO_BYTES:
                raise ValueError("not a ClientHello")
            if len(message) >= 4 + length:
                return message[4 : 4 + length]
        if len(data) > offset and data[offset] != _HANDSHAKE_RECORD_TYPE:
            raise ValueError("not a TLS handshake")
        if len(data) < offset + 5:
            raise IncompleteClientHello
        end = offset + 5 + int.from_bytes(data[offset + 3 : offset + 5], "big")
        if end == offset + 5:
            raise ValueError("an empty TLS record")
        message += data[offset + 5 : end]
        if end > len(data):
            raise IncompleteClientHello
        offset = end
    raise ValueError("a ClientHello in too many parts")


def _parse_client_hello_body(body: bytes) -> ClientHello:
    hello = BytesIO(body)
    server_name = ""
    protocols = list[bytes]()
    hello.seek(2 + 32)  # version and random
    for size in (1, 2, 1):  # session ID, cipher suites, compression methods
        _read_length_prefixed_field(hello, size)
    extensions = BytesIO(_read_length_prefixed_field(hello, 2) if hello.tell() < len(body) else b"")
    while extension_type := extensions.read(2):
        content = BytesIO(_read_length_prefixed_field(extensions, 2))
        # The extension is a list, with one host name at most (RFC 6066 section 3).
        if int.from_bytes(extension_type, "big") == _SERVER_NAME_EXTENSION:
            names = BytesIO(_read_length_prefixed_field(content, 2))
            server_name = _read_length_prefixed_field(names, 2).decode("ascii") if names.read(1) == b"\0" else ""
        elif int.from_bytes(extension_type, "big") == _ALPN_EXTENSION:
            offered = BytesIO(_read_length_prefixed_field(content, 2))
            protocols = []
            while offered.tell() < len(offered.getbuffer()):
                protocols.append(_read_length_prefixed_field(offered, 1))
    return ClientHello(server_name, tuple(protocols))


def _read_length_prefixed_field(source: BytesIO, prefix_bytes: int) -> bytes:
    """Read the content of a field that starts with its length. Raises IndexError if the field is truncated."""
    length_prefix = source.read(prefix_bytes)
    content = source.read(int.from_bytes(length_prefix, "big"))
    if len(length_prefix) < prefix_bytes or len(content) < int.from_bytes(length_prefix, "big"):
        raise IndexError
    return content
