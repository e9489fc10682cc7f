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
    SINGLE_CERTIFICATE_PROTOCOLS,
    STARTTLS_PROTOCOLS,
    ProbeInconclusive,
    TlsHandshakeRefused,
    TlsUnavailable,
    close_session_gracefully,
    start_tls,
)
from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.discovery.pem_files import EXTENSION_PARSE_ERRORS
from acme_manager.domain.hosts.verification import (
    CertificateProperties,
    ServedNameStatus,
    classify_served_certificate,
    is_name_covered,
    shares_name,
)
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time
from acme_manager.errors import InvalidRequest
from acme_manager.net.errors import describe_connection_error
from acme_manager.net.tls import create_unverified_tls_context
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import map_concurrently
from acme_manager.util.files import MemoryFiles

_RSA = "RSA"
_ECDSA = "ECDSA"
_KEY_TYPE_BY_OID = {Key.RSAES_PKCS1_v1_5: _RSA, Key.RSASSA_PSS: _RSA, Key.EC_PUBLIC_KEY: _ECDSA}
_SIGNATURE_ALGORITHMS = {
    _RSA: ":".join(f"{scheme}+SHA{size}" for size in (256, 384, 512) for scheme in ("RSA-PSS", "RSA")),
    _ECDSA: "ECDSA+SHA256:ECDSA+SHA384:ECDSA+SHA512",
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
_MISSING_CHAIN_MESSAGE = (
    "sends the certificate without its intermediate CA certificate, so many clients reject the connection. Set "
    "`bundle: true` on the certificate to get both in one file"
)


class LeafCertificate(CertificateProperties, frozen=True):
    """A certificate that is installed or served. `key_type` is RSA or ECDSA, or empty for other keys."""

    pem: str = ""
    lacks_intermediate: bool = False  # served without its issuer's certificate; if installed: needs none
    client_only: bool = False  # its extended key usage excludes servers

    @classmethod
    def from_certificate(cls, certificate: x509.Certificate) -> LeafCertificate:
        """Return the leaf for a parsed certificate."""
        return cls(
            fingerprint=certificate.fingerprint(SHA256()),
            serial=f"{certificate.serial_number:x}",
            names=_extract_certificate_names(certificate),
            key_type=_KEY_TYPE_BY_OID.get(certificate.public_key_algorithm_oid, ""),
            begins=certificate.not_valid_before_utc,
            ends=certificate.not_valid_after_utc,
            issuer=_format_x509_name(certificate.issuer, NameOID.ORGANIZATION_NAME),
            self_signed=certificate.issuer == certificate.subject,
            pem=certificate.public_bytes(Encoding.PEM).decode(),
            client_only=_is_client_only(certificate),
        )

    @classmethod
    def from_pem_chain(cls, pem: str) -> LeafCertificate:
        """Return the leaf for an installed certificate with its chain (PEM). Raises ValueError."""
        leaf, *chain = x509.load_pem_x509_certificates(pem.encode())
        return replace(
            cls.from_certificate(leaf),
            lacks_intermediate=all(ca_certificate.issuer == ca_certificate.subject for ca_certificate in chain),
        )

    def describe_missing_chain(self, served: LeafCertificate, server: object) -> str:
        """Return a warning if `server` serves this installed certificate without its intermediate; otherwise ""."""
        return f"{server} {_MISSING_CHAIN_MESSAGE}" if served.lacks_intermediate and not self.lacks_intermediate else ""


def _extract_certificate_names(certificate: x509.Certificate) -> frozenset[str]:
    """Return the subject alternative names. Without any, return the common name, which some clients still accept."""
    try:
        alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError, *EXTENSION_PARSE_ERRORS):
        return frozenset({_format_x509_name(certificate.subject, NameOID.COMMON_NAME).lower()})
    return frozenset(str(name.value).lower() for name in alternatives)


def _format_x509_name(name: x509.Name, preferred: x509.ObjectIdentifier) -> str:
    attributes = name.get_attributes_for_oid(preferred)
    return str(attributes[0].value) if attributes else name.rfc4514_string()


def _is_client_only(certificate: x509.Certificate) -> bool:
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (x509.ExtensionNotFound, ValueError, *EXTENSION_PARSE_ERRORS):
        return False
    return set(usages) == {ExtendedKeyUsageOID.CLIENT_AUTH}


async def fetch_leaf_by_handshake(
    connection: trio.SocketStream, server_name: str | None, protocol: str, key_type: str = ""
) -> LeafCertificate:
    """Return the leaf that a server presents. With `key_type`, request that key type, using at most TLS 1.2.

    Raises Trio's errors if the server presents no certificate.
    """
    tls = trio.SSLStream(
        connection, _build_permissive_tls_context(key_type), server_hostname=server_name, https_compatible=True
    )
    # The public API for this needs Python 3.13 and a successful handshake.
    get_chain = tls._ssl_object._sslobj.get_unverified_chain  # type: ignore[attr-defined]  # noqa: SLF001
    try:
        await tls.do_handshake()
    except trio.BrokenResourceError:
        if not get_chain():
            raise
    else:
        await close_session_gracefully(tls, protocol)
    der, *chain = (certificate.public_bytes(ENCODING_DER) for certificate in get_chain())
    leaf = x509.load_der_x509_certificate(der)
    return replace(
        LeafCertificate.from_certificate(leaf),
        lacks_intermediate=not any(leaf.issuer.public_bytes() in chain_der for chain_der in chain),
    )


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
    leaf = (
        LeafCertificate.from_certificate(x509.load_der_x509_certificate(completed.stdout)) if completed.stdout else None
    )
    if completed.returncode or (leaf is not None and leaf.key_type != key_type):
        raise OSError(f"{program.name} could not request the {key_type} certificate")
    return leaf


def _build_permissive_tls_context(key_type: str) -> ssl.SSLContext:
    """Return a context that accepts any protocol version and cipher: the server only has to send its certificate."""
    context = create_unverified_tls_context()
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    if key_type:
        context.maximum_version = ssl.TLSVersion.TLSv1_2  # up to which the cipher suites determine the type
    ciphers = f"a{key_type}" if key_type else "DEFAULT"
    context.set_ciphers(f"{ciphers}:@SECLEVEL=0")
    return context


T = TypeVar("T")

RELOAD_WAIT_SECONDS = 10.0  # for a reloaded service, or a device after a deployment, to serve a new certificate
_ATTEMPT_TIMEOUT_SECONDS = 5.0  # to connect, and again for the handshake
_GREETING_TIMEOUT_SECONDS = 60.0  # before STARTTLS: servers may look up the client, or delay it on purpose
_PROTOCOL_BY_IMPLICIT_TLS_PORT = {465: "smtp", 990: "ftp", 993: "imap", 995: "pop3"}
_CLONE_NEWNET = 0x40000000  # for setns(2)
_NO_TLS_REASONS = {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNKNOWN_PROTOCOL"}  # OpenSSL's codes for plain text
_NO_TLS = "no TLS"
_OVERDUE_LIFETIME_DIVISOR = 10  # with a tenth of its lifetime left, a certificate is long overdue for renewal
_MAX_NAMES_PER_CHECK = 25
_WILDCARD_LABELS = ("www", "acme-manager-check")  # a site that often exists, and a name that has no site of its own
_DNS_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
INITIAL_RETRY_DELAY_SECONDS = 1.0  # doubles each time, because servers ban clients that fail too often


class ProbeTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A server to probe, as in `check: host:port[/protocol]`. Without a protocol, the connection starts with TLS."""

    host: str
    port: int
    protocol: str = ""
    network_namespace: Path | None = None  # of a container on this host
    address: str = ""  # one of the host's IP addresses; empty: any

    @property
    def application_protocol(self) -> str:
        """The protocol that follows the handshake, if known. It determines how the probe ends the session."""
        return self.protocol or _PROTOCOL_BY_IMPLICIT_TLS_PORT.get(self.port, "")

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        address_suffix = f" at {self.address}" if self.address not in {"", self.host} else ""
        return f"{host}:{self.port}{self.protocol and '/'}{self.protocol}{address_suffix}"


def parse_probe_target(text: str) -> ProbeTarget:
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
    if protocol and protocol not in STARTTLS_PROTOCOLS:
        raise InvalidRequest(
            f"'{protocol}' is not a supported STARTTLS protocol: use one of {', '.join(STARTTLS_PROTOCOLS)}, or omit "
            "the protocol for plain TLS",
            "check",
        )
    return ProbeTarget(host=host, port=port, protocol=protocol)


class TlsProbeResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of probing a server for an expected certificate.

    If the result is not `ok`, `message` describes the fault. If it is `ok`, `message` may warn that some clients reject
    the connection. A server that can't be verified from this host is neither `ok` nor `is_failure`.
    """

    ok: bool  # the expected certificate is served
    unverified: bool = False
    foreign: bool = False  # the served certificate is unrelated, not an earlier version of the expected one
    status: ServedNameStatus | None = None  # None: no certificate was seen
    message: str = ""
    serial: str = ""  # lower-case hex without separators
    fingerprint: str = ""  # the server's, if it is not the expected one
    not_after: datetime | None = None

    @property
    def is_failure(self) -> bool:
        """True if the server was verified and does not serve the expected certificate."""
        return not (self.ok or self.unverified)


class _ProbeExpectation(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a probe expects, and the names to request."""

    leaf: LeafCertificate
    names: Sequence[str]  # to request, in this order
    required_name: str  # must get the leaf; other names may belong to other servers. Empty: any name will do
    neighbors: Collection[LeafCertificate]
    now: datetime


def list_hostnames_to_probe(names: Iterable[str], taken_names: Collection[str] = ()) -> list[str]:
    """Return the host names that clients request for the names of a certificate, without addresses and URIs.

    A wildcard stands for sample names below it, except for `taken_names`, which belong to other certificates.
    """
    dns_names = sorted(name for name in names if _DNS_NAME.fullmatch(name) and not _is_ip_address(name))
    exact = [name for name in dns_names if not name.startswith("*")]
    wildcards = [name for name in dns_names if name.startswith("*")]
    samples = [wildcard.replace("*", label) for wildcard in wildcards for label in _WILDCARD_LABELS]
    return list(dict.fromkeys(exact + [sample for sample in samples if sample not in taken_names]))


async def verify_served_certificate(
    check: ProbeTarget,
    expected_pem: str,
    *,
    name: str,
    retry_timeout: float = RELOAD_WAIT_SECONDS,
    neighbors: Collection[LeafCertificate] = (),
    now: datetime | None = None,
) -> TlsProbeResult:
    """Verify that a server serves the certificate `expected_pem`, whose main name is `name`.

    The host in `check` must get the certificate if the certificate covers that host; otherwise the main name must. No
    other name of the certificate may get an outdated or expired certificate. `neighbors` are the certificates that are
    installed beside it, which may serve some of these names.

    After a reload, servers may serve the old certificate for a moment, so the check is retried for up to
    `retry_timeout` seconds. The chain is not validated, but a missing chain is reported.
    """
    expectation = _build_probe_expectation(
        check, LeafCertificate.from_pem_chain(expected_pem), name, neighbors, now or SystemClock().now()
    )
    deadline = trio.current_time() + retry_timeout
    delay = INITIAL_RETRY_DELAY_SECONDS
    while True:
        result = await _verify_all_addresses(check, expectation)
        if not result.is_failure or trio.current_time() + delay > deadline:
            return result
        await trio.sleep(delay)
        delay *= 2


def _build_probe_expectation(
    check: ProbeTarget, leaf: LeafCertificate, main_name: str, neighbors: Collection[LeafCertificate], now: datetime
) -> _ProbeExpectation:
    neighbors = [neighbor for neighbor in neighbors if neighbor.fingerprint != leaf.fingerprint]
    taken_names = {name for neighbor in neighbors for name in neighbor.names}
    names = list_hostnames_to_probe(leaf.names, taken_names)
    host = normalize_name(check.host)
    main_name = normalize_name(main_name).lower()
    required_name = ""
    if (
        is_name_covered(leaf.names, host)
        and list_hostnames_to_probe([host])
        and (host in leaf.names or host not in taken_names)
    ):
        required_name = host
    elif not names or (main_name in leaf.names and not main_name.startswith("*")):
        required_name = main_name
    if required_name:
        names = list(dict.fromkeys([required_name, *names]))
    limit = 1 if check.protocol in SINGLE_CERTIFICATE_PROTOCOLS else _MAX_NAMES_PER_CHECK
    return _ProbeExpectation(leaf=leaf, names=names[:limit], required_name=required_name, neighbors=neighbors, now=now)


async def fetch_served_certificate(check: ProbeTarget, name: str, key_type: str = "") -> LeafCertificate:
    """Return the certificate that a client gets for a name; with `key_type`, a client that accepts only such keys.

    Raises ProbeInconclusive, or TlsUnavailable with the reason if the client gets no certificate.
    """
    try:
        if key_type:
            return await _fetch_certificate_for_key_type(check, name, key_type)
        return await _connect_and_handshake(
            check, name, partial(fetch_leaf_by_handshake, protocol=check.application_protocol)
        )
    except trio.TooSlowError:
        raise TlsUnavailable(f"no answer within {_ATTEMPT_TIMEOUT_SECONDS:.0f} s") from None
    except trio.BrokenResourceError as error:
        description = _describe_probe_error(error)
        if description == _NO_TLS:
            raise TlsUnavailable(description) from error
        raise TlsHandshakeRefused(description) from error
    except (OSError, ValueError) as error:
        raise TlsUnavailable(_describe_probe_error(error)) from error


async def _fetch_certificate_for_key_type(check: ProbeTarget, name: str, key_type: str) -> LeafCertificate:
    if check.protocol == "mysql":  # MySQL has one certificate, and blocks hosts whose handshakes fail
        raise TlsHandshakeRefused(
            f"MySQL can serve only one certificate, so the agent can't verify an additional {key_type} certificate "
            "on it. Remove the MySQL 'check' from the certificate that MySQL does not use"
        )
    with suppress(trio.BrokenResourceError):
        return await _connect_and_handshake(
            check, name, partial(fetch_leaf_by_handshake, protocol=check.application_protocol, key_type=key_type)
        )
    try:  # the server may offer only TLS 1.3
        leaf = await _connect_and_handshake(
            check, name, partial(fetch_leaf_for_key_type_in_subprocess, key_type=key_type)
        )
    except (trio.TooSlowError, OSError) as error:
        raise ProbeInconclusive(
            "the server's default certificate has a different key type, and the agent could not request the "
            f"{key_type} certificate"
        ) from error
    if leaf is None:
        raise TlsHandshakeRefused(
            f"the checked service has no {key_type} certificate: add the certificate to the service's configuration, "
            "then reload the service"
        )
    return leaf


async def _verify_all_addresses(check: ProbeTarget, expectation: _ProbeExpectation) -> TlsProbeResult:
    """Verify a server as a visitor reaches it, and then at each of its addresses.

    Other addresses may serve another certificate, which only must be valid for the name and not expire soon.
    """
    targets = [check]
    if check.network_namespace is None:
        with suppress(OSError, ValueError), trio.move_on_after(_ATTEMPT_TIMEOUT_SECONDS):
            address_infos = await trio.socket.getaddrinfo(check.host, check.port, type=socket.SOCK_STREAM)
            targets = [replace(check, address=str(address[0])) for *_, address in address_infos]
    if len(targets) == 1:
        return await _verify_names_on_server(targets[0], expectation)
    result = await _verify_names_on_server(check, expectation)
    if not result.ok:
        return result
    leaf = expectation.leaf
    overdue_threshold = expectation.now + (leaf.ends - leaf.begins) / _OVERDUE_LIFETIME_DIVISOR
    for address_result in await map_concurrently(partial(_verify_names_on_server, expectation=expectation), targets):
        if (
            address_result.is_failure
            and address_result.not_after
            and (address_result.foreign or address_result.not_after < overdue_threshold)
        ):
            return address_result
    return result


async def _verify_names_on_server(check: ProbeTarget, expectation: _ProbeExpectation) -> TlsProbeResult:
    """Request each name from one server. Return the first fault, or else the first success."""
    successes: list[TlsProbeResult] = []
    failures: list[TlsProbeResult] = []
    for name in expectation.names:
        try:
            served = await _fetch_certificate_to_evaluate(check, name, expectation)
        except ProbeInconclusive as error:
            return TlsProbeResult(
                ok=False, unverified=True, message=f"{check}: can't be verified from this host: {error}"
            )
        except TlsUnavailable as error:
            failures.append(TlsProbeResult(ok=False, message=f"{check}: {error}"))
            if name == expectation.required_name or not isinstance(error, TlsHandshakeRefused):
                return failures[-1]
            continue
        result = _evaluate_served_certificate(check, name, served, expectation)
        if result.ok:
            successes.append(result)
        elif name == expectation.required_name or _is_stale_certificate(served, result, expectation):
            return result
        else:
            failures.append(result)
        if successes and check.application_protocol:  # mail and file servers limit the rate of connections
            break
    return (successes or failures)[0]


async def _fetch_certificate_to_evaluate(
    check: ProbeTarget, name: str, expectation: _ProbeExpectation
) -> LeafCertificate:
    """Return the certificate to judge for a name. A server may have one certificate for each key type."""
    default = await fetch_served_certificate(check, name)
    key_type = expectation.leaf.key_type
    if key_type in {"", default.key_type}:
        return default
    if classify_served_certificate(name, default, expectation.leaf, expectation.now) is ServedNameStatus.EXPIRED:
        return default  # most clients get this certificate, whatever else the server has
    try:
        return await fetch_served_certificate(check, name, key_type)
    except TlsHandshakeRefused:
        return default


def _is_stale_certificate(served: LeafCertificate, result: TlsProbeResult, expectation: _ProbeExpectation) -> bool:
    """Return True if a certificate is a fault even under a name that this server need not serve."""
    if any(served.fingerprint == neighbor.fingerprint for neighbor in expectation.neighbors):
        return False
    if result.status is ServedNameStatus.OUTDATED:
        return shares_name(served, expectation.leaf)
    return result.status is ServedNameStatus.EXPIRED


def _evaluate_served_certificate(
    check: ProbeTarget, name: str, served: LeafCertificate, expectation: _ProbeExpectation
) -> TlsProbeResult:
    expected = expectation.leaf
    status = classify_served_certificate(name, served, expected, expectation.now)
    if served.fingerprint == expected.fingerprint:
        message = expected.describe_missing_chain(served, check)
        return TlsProbeResult(ok=True, status=status, message=message, serial=served.serial, not_after=served.ends)
    foreign = not is_name_covered(served.names, name)
    issued_for = f" (issued for {format_truncated_name_list(sorted(served.names))})" if foreign else ""
    validity = "expired on" if status is ServedNameStatus.EXPIRED else "valid until"
    message = (
        f"{check} serves a different certificate for {name}{issued_for}: serial {served.serial}, {validity} "
        f"{format_utc_time(served.ends)}, instead of serial {expected.serial}"
    )
    return TlsProbeResult(
        ok=False,
        foreign=foreign,
        status=status,
        message=message,
        serial=served.serial,
        fingerprint=hash_pem_text(served.pem),
        not_after=served.ends,
    )


async def _connect_and_handshake(
    check: ProbeTarget, name: str, handshake: Callable[[trio.SocketStream, str | None], Awaitable[T]]
) -> T:
    """Connect, negotiate STARTTLS if needed, and call `handshake`.

    Raises ProbeInconclusive, TlsUnavailable and Trio's errors.
    """
    with trio.fail_after(_ATTEMPT_TIMEOUT_SECONDS):
        connection = await open_tcp_connection(check)
    async with connection:
        server_name = _to_sni_hostname(name)
        if check.protocol:
            with trio.move_on_after(_GREETING_TIMEOUT_SECONDS) as greeting:
                await start_tls(connection, check.protocol, server_name or name)
            if greeting.cancelled_caught:
                raise ProbeInconclusive(f"the server sent no greeting within {_GREETING_TIMEOUT_SECONDS:.0f} s")
        with trio.fail_after(_ATTEMPT_TIMEOUT_SECONDS):
            return await handshake(connection, server_name)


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
    if _is_ip_address(name) or "://" in name:
        return None
    return name.encode("idna").decode() or None


def _is_ip_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def _describe_probe_error(error: BaseException) -> str:
    """Describe the TLS or system error that Trio's exception wraps."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLError):
        return _NO_TLS if cause.reason in _NO_TLS_REASONS else f"TLS handshake failed: {cause.reason or cause}"
    return f"no answer: {describe_connection_error(error) or type(error).__name__}"
