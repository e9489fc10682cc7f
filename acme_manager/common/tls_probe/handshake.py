"""Fetches a server's certificate with a TLS handshake, even if the server then rejects the client.

A server may have a certificate for each key type, and chooses by the client's preferences. A probe can therefore
request a key type.
"""

from __future__ import annotations

import ctypes
import socket
import ssl
import subprocess
import sys
from _ssl import ENCODING_DER
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import TypeVar
from weakref import WeakSet

import trio
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.net.errors import describe_connection_error, iter_error_chain
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.tls_probe.leaf import ECDSA, RSA, LeafCertificate
from acme_manager.common.tls_probe.starttls import (
    PlainTextAnswer,
    ProbeInconclusive,
    TlsHandshakeRefused,
    TlsUnavailable,
    close_session_gracefully,
    start_tls,
)
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.util.files import MemoryFiles

TLS_VERSIONS = {"TLS 1.3": ssl.TLSVersion.TLSv1_3, "TLS 1.2": ssl.TLSVersion.TLSv1_2}  # that clients still use
_OP_LEGACY_SERVER_CONNECT = 0x4  # the ssl module has this constant since Python 3.12
_HANDSHAKE_RECORD = 22
_CERTIFICATE_REQUEST = 13  # the type of a handshake message
_SIGNATURE_ALGORITHMS = {
    RSA: ":".join(f"{scheme}+SHA{size}" for size in (256, 384, 512) for scheme in ("RSA-PSS", "RSA")),
    ECDSA: "ECDSA+SHA256:ECDSA+SHA384:ECDSA+SHA512",
}
_OPENSSL_CONFIG_TEMPLATE = """
openssl_conf = all
[all]
ssl_conf = ssl
[ssl]
system_default = contexts
[contexts]
SignatureAlgorithms = {}
"""

TlsStream = trio.SSLStream[trio.SocketStream]


async def fetch_leaf_by_handshake(
    connection: trio.SocketStream, server_name: str | None, protocol: str, key_type: str = ""
) -> LeafCertificate:
    """Return the leaf that a server presents. With `key_type`, request that key type, using at most TLS 1.2.

    Raises Trio's errors if the server presents no certificate.
    """
    tls = trio.SSLStream(
        connection, _get_permissive_tls_context(key_type), server_hostname=server_name, https_compatible=True
    )
    return await _complete_handshake(tls, partial(close_session_gracefully, protocol=protocol))


async def _complete_handshake(tls: TlsStream, use_session: Callable[[TlsStream], Awaitable[None]]) -> LeafCertificate:
    # The public API for this needs Python 3.13 and a successful handshake.
    get_chain = tls._ssl_object._sslobj.get_unverified_chain  # type: ignore[attr-defined]  # noqa: SLF001
    try:
        await tls.do_handshake()
    except trio.BrokenResourceError:
        if not get_chain():
            raise
    else:
        await use_session(tls)
    finally:
        # Trio's reference cycle would keep OpenSSL's buffers, about 100 kB, until a garbage collection.
        tls._handshook = None  # type: ignore[assignment]  # noqa: SLF001 there is no public API
    return _parse_sent_chain([certificate.public_bytes(ENCODING_DER) for certificate in get_chain()])


def _parse_sent_chain(chain: Sequence[bytes]) -> LeafCertificate:
    """Return the leaf of a chain in DER. The other certificates are kept as they are, even if they are malformed."""
    leaf_der, *ca_ders = chain
    leaf = LeafCertificate.from_certificate(x509.load_der_x509_certificate(leaf_der))
    return replace(leaf, chain_pem="".join(map(ssl.DER_cert_to_PEM_cert, ca_ders)))


async def fetch_leaf_for_key_type_in_subprocess(
    connection: trio.SocketStream, server_name: str | None, key_type: str
) -> LeafCertificate | None:
    """Return the server's leaf for a key type, also with TLS 1.3, or None if it has no such certificate.

    Raises OSError if the key type can't be requested, for example because OpenSSL ignores its configuration file.
    """
    program = Path(__file__).with_name("handshake_program.py")
    with MemoryFiles() as files:
        openssl_config = files.create_file(_OPENSSL_CONFIG_TEMPLATE.format(_SIGNATURE_ALGORITHMS[key_type]).encode())
        completed = await trio.run_process(
            [sys.executable, "-IS", str(program), server_name or ""],
            stdin=connection.socket.fileno(),
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
            env={"OPENSSL_CONF": openssl_config},
            pass_fds=files.descriptors,
            check=False,
        )
    chain = [bytes.fromhex(line) for line in completed.stdout.decode().splitlines()]
    leaf = _parse_sent_chain(chain) if chain else None
    if completed.returncode or (leaf is not None and leaf.key_type != key_type):
        raise OSError(f"{program.name} could not request the {key_type} certificate")
    return leaf


def _build_permissive_tls_context(key_type: str) -> ssl.SSLContext:
    """Return a context that accepts any protocol version and cipher: the server only has to send its certificate."""
    context = create_unverified_tls_context()
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.options |= _OP_LEGACY_SERVER_CONNECT  # many appliances lack secure renegotiation (RFC 5746)
    if key_type:
        context.maximum_version = ssl.TLSVersion.TLSv1_2  # up to which the cipher suites determine the type
    ciphers = f"a{key_type}" if key_type else "ALL:!aNULL"  # anonymous cipher suites have no certificate
    context.set_ciphers(f"{ciphers}:@SECLEVEL=0")
    return context


_get_permissive_tls_context = cache(_build_permissive_tls_context)

T = TypeVar("T")


ATTEMPT_TIMEOUT_SECONDS = 5.0  # to connect, and again for the handshake


_GREETING_TIMEOUT_SECONDS = 60.0  # before STARTTLS: servers may look up the client, or delay it on purpose


_CLONE_NEWNET = 0x40000000  # for setns(2)


_NO_TLS_REASONS = {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNKNOWN_PROTOCOL"}  # OpenSSL's codes for plain text


PROXY_HEADER = b"PROXY TCP4 127.0.0.1 127.0.0.1 1024 443\r\n"  # Apache fails on the shorter `PROXY UNKNOWN`
_NO_TLS = "no TLS"
_NO_ANSWER = "no answer"


async def fetch_served_certificate(check: ProbeTarget, name: str, key_type: str = "") -> LeafCertificate:
    """Return the certificate that a client gets for a name; with `key_type`, a client that accepts only such keys.

    Raises ProbeInconclusive, or TlsUnavailable with the reason if the client gets no certificate.
    """
    with _translate_probe_errors(check):
        if key_type:
            return await _fetch_certificate_for_key_type(check, name, key_type)
        return await _connect_and_handshake(
            check, name, partial(fetch_leaf_by_handshake, protocol=check.application_protocol)
        )


async def inspect_handshake(
    check: ProbeTarget, name: str, version: ssl.TLSVersion, use_session: Callable[[TlsStream], Awaitable[None]]
) -> tuple[LeafCertificate, bool]:
    """Return the certificate for one TLS version, and whether the server requests a client certificate.

    `use_session` runs after a successful handshake, and within the handshake's timeout. Raises TlsUnavailable.
    """
    context, asked_connections = _get_inspecting_tls_context(version)

    async def handshake(connection: trio.SocketStream, server_name: str | None) -> tuple[LeafCertificate, bool]:
        tls = trio.SSLStream(connection, context, server_hostname=server_name, https_compatible=True)
        leaf = await _complete_handshake(tls, use_session)
        return leaf, tls._ssl_object in asked_connections  # noqa: SLF001 there is no public API

    with _translate_probe_errors(check):
        return await _connect_and_handshake(check, name, handshake)


@cache  # a new context would add a quarter to the CPU time of each handshake
def _get_inspecting_tls_context(version: ssl.TLSVersion) -> tuple[ssl.SSLContext, Container[ssl.SSLObject]]:
    """Return a context for one TLS version, and its connections whose server has requested a client certificate."""
    asked_connections = WeakSet[ssl.SSLObject]()

    def record_message(
        tls: ssl.SSLObject, _direction: str, _version: int, record: int, message: int, _data: bytes
    ) -> None:
        if (record, message) == (_HANDSHAKE_RECORD, _CERTIFICATE_REQUEST):
            asked_connections.add(tls)

    context = _build_permissive_tls_context("")
    context.minimum_version = version
    context.maximum_version = version
    context._msg_callback = record_message  # type: ignore[attr-defined]  # noqa: SLF001 there is no public API
    return context, asked_connections


@contextmanager
def _translate_probe_errors(check: ProbeTarget) -> Iterator[None]:
    try:
        yield
    except trio.TooSlowError:
        raise TlsUnavailable(f"{_NO_ANSWER} within {_get_timeout(check):.0f} s") from None
    except trio.BrokenResourceError as error:
        description = _describe_probe_error(error)
        if description == _NO_TLS:
            raise PlainTextAnswer(description) from error
        raise TlsHandshakeRefused(description) from error
    except (OSError, ValueError) as error:
        raise TlsUnavailable(_describe_probe_error(error)) from error


async def fetch_tls12_certificate(check: ProbeTarget, name: str, key_type: str) -> LeafCertificate:
    """Return the certificate that a client gets if it accepts only one key type, and at most TLS 1.2.

    Unlike `fetch_served_certificate`, this starts no process after a refusal. Raises the same errors.
    """
    with _translate_probe_errors(check):
        return await _handshake_with_cipher_suites(check, name, key_type)


async def _handshake_with_cipher_suites(check: ProbeTarget, name: str, key_type: str) -> LeafCertificate:
    handshake = partial(fetch_leaf_by_handshake, protocol=check.application_protocol, key_type=key_type)
    return await _connect_and_handshake(check, name, handshake)


async def _fetch_certificate_for_key_type(check: ProbeTarget, name: str, key_type: str) -> LeafCertificate:
    if check.protocol == "mysql":  # MySQL has one certificate, and blocks hosts whose handshakes fail
        raise TlsHandshakeRefused(
            f"MySQL can serve only one certificate, so the agent can't verify an additional {key_type} certificate "
            "on it. Remove the MySQL 'check' from the certificate that MySQL does not use"
        )
    with suppress(trio.BrokenResourceError):
        return await _handshake_with_cipher_suites(check, name, key_type)
    try:  # the server may offer only TLS 1.3
        leaf = await _connect_and_handshake(
            check, name, partial(fetch_leaf_for_key_type_in_subprocess, key_type=key_type)
        )
    except (trio.TooSlowError, OSError) as error:
        raise ProbeInconclusive(
            "the server's default certificate has a different key type, and the probe could not request the "
            f"{key_type} certificate"
        ) from error
    if leaf is None:
        raise TlsHandshakeRefused(
            f"the checked service has no {key_type} certificate: add the certificate to the service's configuration, "
            "then reload the service"
        )
    return leaf


async def _connect_and_handshake(
    check: ProbeTarget, name: str, handshake: Callable[[trio.SocketStream, str | None], Awaitable[T]]
) -> T:
    """Connect, negotiate STARTTLS if needed, and call `handshake`.

    Raises ProbeInconclusive, TlsUnavailable and Trio's errors.
    """
    with trio.fail_after(_get_timeout(check)):
        connection = await open_tcp_connection(check)
    async with connection:
        server_name = _to_sni_hostname(name)
        if check.proxy_protocol:
            await connection.send_all(PROXY_HEADER)
        if check.protocol:
            with trio.move_on_after(_GREETING_TIMEOUT_SECONDS) as greeting:
                await start_tls(connection, check.protocol, server_name or name)
            if greeting.cancelled_caught:
                raise ProbeInconclusive(f"the server sent no greeting within {_GREETING_TIMEOUT_SECONDS:.0f} s")
        with trio.fail_after(_get_timeout(check)):
            return await handshake(connection, server_name)


def _get_timeout(check: ProbeTarget) -> float:
    return max(ATTEMPT_TIMEOUT_SECONDS, check.min_timeout)


async def open_tcp_connection(check: ProbeTarget) -> trio.SocketStream:
    """Connect to a probe target, from inside its network namespace if it is a container. Raises OSError."""
    if check.network_namespace is None:
        return await trio.open_tcp_stream(check.address or check.host, check.port)
    connection = trio.socket.from_stdlib_socket(
        await trio.to_thread.run_sync(_create_socket_in_namespace, check.network_namespace, check.host)
    )
    try:
        await connection.connect((check.host, check.port))
    except BaseException:
        connection.close()
        raise
    return trio.SocketStream(connection)


def _create_socket_in_namespace(namespace: Path, host: str) -> socket.socket:
    """Create a socket in another network namespace. Only the calling thread enters it, and leaves it again."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net", "rb") as original, namespace.open("rb") as target:  # noqa: PTH123 the same in both
        if libc.setns(target.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "can't enter the container's network namespace")
        try:
            return socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        finally:
            libc.setns(original.fileno(), _CLONE_NEWNET)


def _to_sni_hostname(name: str) -> str | None:
    """Return the server name to send. Addresses and URIs are not sent (RFC 6066, 3)."""
    if is_ip_address(name) or "://" in name:
        return None
    return name.encode("idna").decode() or None


def is_ip_address(name: str) -> bool:
    """Return True if the name is an IPv4 or IPv6 address."""
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def is_unanswered_probe(error: TlsUnavailable | ProbeInconclusive) -> bool:
    """Return True if a failed probe says nothing about the server's certificates, unlike a TLS alert or plain text."""
    is_closed = any(isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError) for cause in iter_error_chain(error))
    return is_closed or isinstance(error, ProbeInconclusive) or str(error).startswith(_NO_ANSWER)


def _describe_probe_error(error: BaseException) -> str:
    """Describe the TLS or system error that Trio's exception wraps."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLError):
        return _NO_TLS if cause.reason in _NO_TLS_REASONS else f"TLS handshake failed: {cause.reason or cause}"
    return f"{_NO_ANSWER}: {describe_connection_error(error) or type(error).__name__}"
