"""Checks with a TLS handshake which certificate a server serves, even if the server then rejects the client.

A server may have a certificate for each key type, and chooses by the client's preferences. A probe can therefore
request a key type.
"""

from __future__ import annotations

import ctypes
import re
import socket
import ssl
import subprocess
import sys
from _ssl import ENCODING_DER
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

import msgspec
import trio
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.oid import PublicKeyAlgorithmOID as Key
from msgspec.structs import replace

from acme_manager.agent.verification.starttls import (
    PROTOCOLS,
    SINGLE_CERTIFICATE_PROTOCOLS,
    HandshakeRefused,
    NoTls,
    Unseen,
    start_tls,
    take_leave,
)
from acme_manager.domain.keys import fingerprint
from acme_manager.domain.names import as_stored
from acme_manager.domain.pem_files import ODD_EXTENSIONS
from acme_manager.domain.request import listed
from acme_manager.domain.verification import CertificateFacts, NameStatus, covers, judge_name, shares_name
from acme_manager.errors import InvalidRequest
from acme_manager.net.errors import reason
from acme_manager.net.tls import any_server
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import together
from acme_manager.util.files import MemoryFiles

_RSA = "RSA"
_ECDSA = "ECDSA"
_KINDS = {Key.RSAES_PKCS1_v1_5: _RSA, Key.RSASSA_PSS: _RSA, Key.EC_PUBLIC_KEY: _ECDSA}
_ALGORITHMS = {
    _RSA: ":".join(f"{scheme}+SHA{size}" for size in (256, 384, 512) for scheme in ("RSA-PSS", "RSA")),
    _ECDSA: "ECDSA+SHA256:ECDSA+SHA384:ECDSA+SHA512",
}
_CONFIGURATION = """
openssl_conf = all
[all]
ssl_conf = ssl
[ssl]
system_default = contexts
[contexts]
SignatureAlgorithms = {}
"""
_ALONE = (
    "sends the certificate without its intermediate CA certificate, so many clients reject the connection. Set "
    "`bundle: true` on the certificate to get both in one file"
)


class Leaf(CertificateFacts, frozen=True):
    """A certificate that is installed or served. `key_type` is RSA or ECDSA, or empty for other keys."""

    pem: str = ""
    alone: bool = False  # served without its issuer's certificate; if installed: needs none
    client_only: bool = False  # its extended key usage excludes servers

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Leaf:
        """Return the leaf for a parsed certificate."""
        return cls(
            fingerprint=certificate.fingerprint(SHA256()),
            serial=f"{certificate.serial_number:x}",
            names=_names_of(certificate),
            key_type=_KINDS.get(certificate.public_key_algorithm_oid, ""),
            begins=certificate.not_valid_before_utc,
            ends=certificate.not_valid_after_utc,
            issuer=_display_name(certificate.issuer, NameOID.ORGANIZATION_NAME),
            self_signed=certificate.issuer == certificate.subject,
            pem=certificate.public_bytes(Encoding.PEM).decode(),
            client_only=_is_client_only(certificate),
        )

    @classmethod
    def installed(cls, pem: str) -> Leaf:
        """Return the leaf for an installed certificate with its chain (PEM). Raises ValueError."""
        leaf, *chain = x509.load_pem_x509_certificates(pem.encode())
        return replace(
            cls.of(leaf), alone=all(ca_certificate.issuer == ca_certificate.subject for ca_certificate in chain)
        )

    def lacks(self, shown: Leaf, place: object) -> str:
        """Return a warning if `server` serves this installed certificate without its intermediate; otherwise ""."""
        return f"{place} {_ALONE}" if shown.alone and not self.alone else ""


def _names_of(certificate: x509.Certificate) -> frozenset[str]:
    """Return the subject alternative names. Without any, return the common name, which some clients still accept."""
    try:
        alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError, *ODD_EXTENSIONS):
        return frozenset({_display_name(certificate.subject, NameOID.COMMON_NAME).lower()})
    return frozenset(str(name.value).lower() for name in alternatives)


def _display_name(name: x509.Name, preferred: x509.ObjectIdentifier) -> str:
    attributes = name.get_attributes_for_oid(preferred)
    return str(attributes[0].value) if attributes else name.rfc4514_string()


def _is_client_only(certificate: x509.Certificate) -> bool:
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (x509.ExtensionNotFound, ValueError, *ODD_EXTENSIONS):
        return False
    return set(usages) == {ExtendedKeyUsageOID.CLIENT_AUTH}


async def shown(connection: trio.SocketStream, server_name: str | None, protocol: str, key_type: str = "") -> Leaf:
    """Return the leaf that a server presents. With `key_type`, request that key type, using at most TLS 1.2.

    Raises Trio's errors if the server presents no certificate.
    """
    tls = trio.SSLStream(connection, _context(key_type), server_hostname=server_name, https_compatible=True)
    # The public API for this needs Python 3.13 and a successful handshake.
    get_chain = tls._ssl_object._sslobj.get_unverified_chain  # type: ignore[attr-defined]  # noqa: SLF001
    try:
        await tls.do_handshake()
    except trio.BrokenResourceError:
        if not get_chain():
            raise
    else:
        await take_leave(tls, protocol)
    der, *chain = (certificate.public_bytes(ENCODING_DER) for certificate in get_chain())
    leaf = x509.load_der_x509_certificate(der)
    return replace(Leaf.of(leaf), alone=not any(leaf.issuer.public_bytes() in chain_der for chain_der in chain))


async def shown_by_any_version(connection: trio.SocketStream, server_name: str | None, key_type: str) -> Leaf | None:
    """Return the server's leaf for a key type, also with TLS 1.3, or None if it has no such certificate.

    Raises OSError if the key type can't be requested, for example because OpenSSL ignores its configuration file.
    """
    program = Path(__file__).with_name("handshake_program.py")
    with MemoryFiles() as files:
        openssl_config = files.add(_CONFIGURATION.format(_ALGORITHMS[key_type]).encode())
        completed = await trio.run_process(
            [sys.executable, "-IS", str(program), server_name or ""],
            stdin=connection.socket.fileno(),
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
            env={"OPENSSL_CONF": openssl_config},
            pass_fds=files.descriptors,
            check=False,
        )
    leaf = Leaf.of(x509.load_der_x509_certificate(completed.stdout)) if completed.stdout else None
    if completed.returncode or (leaf is not None and leaf.key_type != key_type):
        raise OSError(f"{program.name} could not request the {key_type} certificate")
    return leaf


def _context(key_type: str) -> ssl.SSLContext:
    """Return a context that accepts any protocol version and cipher: the server only has to send its certificate."""
    context = any_server()
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    if key_type:
        context.maximum_version = ssl.TLSVersion.TLSv1_2  # up to which the cipher suites determine the type
    ciphers = f"a{key_type}" if key_type else "DEFAULT"
    context.set_ciphers(f"{ciphers}:@SECLEVEL=0")
    return context


T = TypeVar("T")

RELOAD = 10.0  # for a reloaded service, or a device after a deployment, to serve a new certificate
_ATTEMPT = 5.0  # to connect, and again for the handshake
_GREETING = 60.0  # before STARTTLS: servers may look up the client, or delay it on purpose
_WITHIN_TLS = {465: "smtp", 990: "ftp", 993: "imap", 995: "pop3"}
_NETWORK = 0x40000000  # for setns(2)
_PLAIN = {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNKNOWN_PROTOCOL"}  # OpenSSL's codes for plain text
_NO_TLS = "no TLS"
_LAST = 10  # with a tenth of its lifetime left, a certificate is long overdue for renewal
_MAX_NAMES_PER_CHECK = 25
_WILDCARD_LABELS = ("www", "acme-manager-check")  # a site that often exists, and a name that has no site of its own
_DNS_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
PAUSE = 1.0  # doubles each time, because servers ban clients that fail too often


class ServiceCheck(msgspec.Struct, frozen=True, kw_only=True):
    """A server to probe, as in `check: host:port[/protocol]`. Without a protocol, the connection starts with TLS."""

    host: str
    port: int
    protocol: str = ""
    network: Path | None = None  # of a container on this host
    address: str = ""  # one of the host's IP addresses; empty: any

    @property
    def spoken(self) -> str:
        """The protocol that follows the handshake, if known. It determines how the probe ends the session."""
        return self.protocol or _WITHIN_TLS.get(self.port, "")

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        address_suffix = f" at {self.address}" if self.address not in {"", self.host} else ""
        return f"{host}:{self.port}{self.protocol and '/'}{self.protocol}{address_suffix}"


def parse_check(text: str) -> ServiceCheck:
    """Parse the value of `check`. Raises InvalidRequest."""
    host_and_port, _, protocol = text.partition("/")
    try:
        parts = urlsplit(f"//{host_and_port}")
        host = parts.hostname
        port = parts.port
    except ValueError:
        host = port = None
    if not host or not port or "@" in host_and_port:
        raise InvalidRequest(
            f"'{text}' is not in the form host:port[/protocol], as in 'localhost:443' or '[::1]:25/smtp'", "check"
        )
    if protocol and protocol not in PROTOCOLS:
        raise InvalidRequest(
            f"'{protocol}' is not a supported STARTTLS protocol: use one of {', '.join(PROTOCOLS)}, or omit the "
            "protocol for plain TLS",
            "check",
        )
    return ServiceCheck(host=host, port=port, protocol=protocol)


class ProbeResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of probing a server for an expected certificate.

    If the result is not `ok`, `message` describes the fault. If it is `ok`, `message` may warn that some clients reject
    the connection. A server that can't be verified from this host is neither `ok` nor `is_failure`.
    """

    ok: bool  # the expected certificate is served
    unseen: bool = False
    foreign: bool = False  # the served certificate is unrelated, not an earlier version of the expected one
    status: NameStatus | None = None  # None: no certificate was seen
    why: str = ""
    serial: str = ""  # lower-case hex without separators
    fingerprint: str = ""  # the server's, if it is not the expected one
    not_after: datetime | None = None

    @property
    def wrong(self) -> bool:
        """True if the server was verified and does not serve the expected certificate."""
        return not (self.ok or self.unseen)


class _Expectation(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a probe expects, and the names to request."""

    leaf: Leaf
    names: Sequence[str]  # to request, in this order
    required_name: str  # must get the leaf; other names may belong to other servers. Empty: any name will do
    neighbors: Collection[Leaf]
    now: datetime


def hostnames(names: Iterable[str], taken: Collection[str] = ()) -> list[str]:
    """Return the host names that clients request for the names of a certificate, without addresses and URIs.

    A wildcard stands for sample names below it, except for `taken_names`, which belong to other certificates.
    """
    dns_names = sorted(name for name in names if _DNS_NAME.fullmatch(name) and not _is_address(name))
    exact = [name for name in dns_names if not name.startswith("*")]
    wildcards = [name for name in dns_names if name.startswith("*")]
    samples = [wildcard.replace("*", label) for wildcard in wildcards for label in _WILDCARD_LABELS]
    return list(dict.fromkeys(exact + [sample for sample in samples if sample not in taken]))


async def probe(
    check: ServiceCheck,
    expected: str,
    *,
    name: str,
    patience: float = RELOAD,
    neighbors: Collection[Leaf] = (),
    now: datetime | None = None,
) -> ProbeResult:
    """Verify that a server serves the certificate `expected_pem`, whose main name is `name`.

    The host in `check` must get the certificate if the certificate covers that host; otherwise the main name must. No
    other name of the certificate may get an outdated or expired certificate. `neighbors` are the certificates that are
    installed beside it, which may serve some of these names.

    After a reload, servers may serve the old certificate for a moment, so the check is retried for up to
    `retry_timeout` seconds. The chain is not validated, but a missing chain is reported.
    """
    expectation = _expectation_for(check, Leaf.installed(expected), name, neighbors, now or SystemClock().now())
    deadline = trio.current_time() + patience
    delay = PAUSE
    while True:
        result = await _verify_all_addresses(check, expectation)
        if not result.wrong or trio.current_time() + delay > deadline:
            return result
        await trio.sleep(delay)
        delay *= 2


def _expectation_for(
    check: ServiceCheck, leaf: Leaf, main_name: str, neighbors: Collection[Leaf], now: datetime
) -> _Expectation:
    neighbors = [neighbor for neighbor in neighbors if neighbor.fingerprint != leaf.fingerprint]
    taken_names = {name for neighbor in neighbors for name in neighbor.names}
    names = hostnames(leaf.names, taken_names)
    host = as_stored(check.host)
    main_name = as_stored(main_name).lower()
    required_name = ""
    if covers(leaf.names, host) and hostnames([host]) and (host in leaf.names or host not in taken_names):
        required_name = host
    elif not names or (main_name in leaf.names and not main_name.startswith("*")):
        required_name = main_name
    if required_name:
        names = list(dict.fromkeys([required_name, *names]))
    limit = 1 if check.protocol in SINGLE_CERTIFICATE_PROTOCOLS else _MAX_NAMES_PER_CHECK
    return _Expectation(leaf=leaf, names=names[:limit], required_name=required_name, neighbors=neighbors, now=now)


async def look(check: ServiceCheck, name: str, key_type: str = "") -> Leaf:
    """Return the certificate that a client gets for a name; with `key_type`, a client that accepts only such keys.

    Raises ProbeInconclusive, or TlsUnavailable with the reason if the client gets no certificate.
    """
    try:
        if key_type:
            return await _look_for_key_type(check, name, key_type)
        return await _ask(check, name, partial(shown, protocol=check.spoken))
    except trio.TooSlowError:
        raise NoTls(f"no answer within {_ATTEMPT:.0f} s") from None
    except trio.BrokenResourceError as error:
        description = _reason(error)
        if description == _NO_TLS:
            raise NoTls(description) from error
        raise HandshakeRefused(description) from error
    except (OSError, ValueError) as error:
        raise NoTls(_reason(error)) from error


async def _look_for_key_type(check: ServiceCheck, name: str, key_type: str) -> Leaf:
    if check.protocol == "mysql":  # MySQL has one certificate, and blocks hosts whose handshakes fail
        raise HandshakeRefused(
            f"MySQL can serve only one certificate, so the agent can't verify an additional {key_type} certificate "
            "on it. Remove the MySQL 'check' from the certificate that MySQL does not use"
        )
    with suppress(trio.BrokenResourceError):
        return await _ask(check, name, partial(shown, protocol=check.spoken, key_type=key_type))
    try:  # the server may offer only TLS 1.3
        leaf = await _ask(check, name, partial(shown_by_any_version, key_type=key_type))
    except (trio.TooSlowError, OSError) as error:
        raise Unseen(
            "the server's default certificate has a different key type, and the agent could not request the "
            f"{key_type} certificate"
        ) from error
    if leaf is None:
        raise HandshakeRefused(
            f"the checked service has no {key_type} certificate: add the certificate to the service's configuration, "
            "then reload the service"
        )
    return leaf


async def _verify_all_addresses(check: ServiceCheck, expectation: _Expectation) -> ProbeResult:
    """Verify a server as a visitor reaches it, and then at each of its addresses.

    Other addresses may serve another certificate, which only must be valid for the name and not expire soon.
    """
    targets = [check]
    if check.network is None:
        with suppress(OSError, ValueError), trio.move_on_after(_ATTEMPT):
            address_infos = await trio.socket.getaddrinfo(check.host, check.port, type=socket.SOCK_STREAM)
            targets = [replace(check, address=str(address[0])) for *_, address in address_infos]
    if len(targets) == 1:
        return await _verify_names(targets[0], expectation)
    result = await _verify_names(check, expectation)
    if not result.ok:
        return result
    leaf = expectation.leaf
    overdue_threshold = expectation.now + (leaf.ends - leaf.begins) / _LAST
    for address_result in await together(partial(_verify_names, expectation=expectation), targets):
        if (
            address_result.wrong
            and address_result.not_after
            and (address_result.foreign or address_result.not_after < overdue_threshold)
        ):
            return address_result
    return result


async def _verify_names(check: ServiceCheck, expectation: _Expectation) -> ProbeResult:
    """Request each name from one server. Return the first fault, or else the first success."""
    successes: list[ProbeResult] = []
    failures: list[ProbeResult] = []
    for name in expectation.names:
        try:
            served = await _served_for(check, name, expectation)
        except Unseen as error:
            return ProbeResult(ok=False, unseen=True, why=f"{check}: can't be verified from this host: {error}")
        except NoTls as error:
            failures.append(ProbeResult(ok=False, why=f"{check}: {error}"))
            if name == expectation.required_name or not isinstance(error, HandshakeRefused):
                return failures[-1]
            continue
        result = _result_for(check, name, served, expectation)
        if result.ok:
            successes.append(result)
        elif name == expectation.required_name or _is_left_over(served, result, expectation):
            return result
        else:
            failures.append(result)
        if successes and check.spoken:  # mail and file servers limit the rate of connections
            break
    return (successes or failures)[0]


async def _served_for(check: ServiceCheck, name: str, expectation: _Expectation) -> Leaf:
    """Return the certificate to judge for a name. A server may have one certificate for each key type."""
    default = await look(check, name)
    key_type = expectation.leaf.key_type
    if key_type in {"", default.key_type}:
        return default
    if judge_name(name, default, expectation.leaf, expectation.now) is NameStatus.EXPIRED:
        return default  # most clients get this certificate, whatever else the server has
    try:
        return await look(check, name, key_type)
    except HandshakeRefused:
        return default


def _is_left_over(served: Leaf, result: ProbeResult, expectation: _Expectation) -> bool:
    """Return True if a certificate is a fault even under a name that this server need not serve."""
    if any(served.fingerprint == neighbor.fingerprint for neighbor in expectation.neighbors):
        return False
    if result.status is NameStatus.OUTDATED:
        return shares_name(served, expectation.leaf)
    return result.status is NameStatus.EXPIRED


def _result_for(check: ServiceCheck, name: str, served: Leaf, expectation: _Expectation) -> ProbeResult:
    expected = expectation.leaf
    status = judge_name(name, served, expected, expectation.now)
    if served.fingerprint == expected.fingerprint:
        message = expected.lacks(served, check)
        return ProbeResult(ok=True, status=status, why=message, serial=served.serial, not_after=served.ends)
    foreign = not covers(served.names, name)
    issued_for = f" (issued for {listed(sorted(served.names))})" if foreign else ""
    validity = "expired on" if status is NameStatus.EXPIRED else "valid until"
    message = (
        f"{check} serves a different certificate for {name}{issued_for}: serial {served.serial}, {validity} "
        f"{served.ends:%Y-%m-%d %H:%M} UTC, instead of serial {expected.serial}"
    )
    return ProbeResult(
        ok=False,
        foreign=foreign,
        status=status,
        why=message,
        serial=served.serial,
        fingerprint=fingerprint(served.pem),
        not_after=served.ends,
    )


async def _ask(check: ServiceCheck, name: str, ask: Callable[[trio.SocketStream, str | None], Awaitable[T]]) -> T:
    """Connect, negotiate STARTTLS if needed, and call `handshake`.

    Raises ProbeInconclusive, TlsUnavailable and Trio's errors.
    """
    with trio.fail_after(_ATTEMPT):
        connection = await connect(check)
    async with connection:
        server_name = _server_name(name)
        if check.protocol:
            with trio.move_on_after(_GREETING) as greeting:
                await start_tls(connection, check.protocol, server_name or name)
            if greeting.cancelled_caught:
                raise Unseen(f"the server sent no greeting within {_GREETING:.0f} s")
        with trio.fail_after(_ATTEMPT):
            return await ask(connection, server_name)


async def connect(check: ServiceCheck) -> trio.SocketStream:
    """Connect to a probe target, from inside its network namespace if it is a container. Raises OSError."""
    if check.network is None:
        return await trio.open_tcp_stream(check.address or check.host, check.port)
    connection = trio.socket.from_stdlib_socket(await trio.to_thread.run_sync(_socket_in, check.network, check.host))
    try:
        await connection.connect((check.host, check.port))
    except BaseException:
        connection.close()
        raise
    return trio.SocketStream(connection)


def _socket_in(network: Path, host: str) -> socket.socket:
    """Create a socket in another network namespace. Only the calling thread enters it, and leaves it again."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net", "rb") as original, network.open("rb") as target:  # noqa: PTH123 the same in both
        if libc.setns(target.fileno(), _NETWORK):
            raise OSError(ctypes.get_errno(), "can't enter the container's network namespace")
        try:
            return socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        finally:
            libc.setns(original.fileno(), _NETWORK)


def _server_name(name: str) -> str | None:
    """Return the server name to send. Addresses and URIs are not sent (RFC 6066, 3)."""
    if _is_address(name) or "://" in name:
        return None
    return name.encode("idna").decode() or None


def _is_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def _reason(error: BaseException) -> str:
    """Describe the TLS or system error that Trio's exception wraps."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLError):
        return _NO_TLS if cause.reason in _PLAIN else f"TLS handshake failed: {cause.reason or cause}"
    return f"no answer: {reason(error) or type(error).__name__}"
