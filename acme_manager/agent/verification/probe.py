"""Verifies that a server serves the expected certificate, for each of its names and at each of its addresses."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.hosts.verification import (
    ServedNameStatus,
    classify_served_certificate,
    is_name_covered,
    shares_name,
)
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time
from acme_manager.tls_probe.handshake import ATTEMPT_TIMEOUT_SECONDS, fetch_served_certificate, is_ip_address
from acme_manager.tls_probe.leaf import LeafCertificate
from acme_manager.tls_probe.starttls import (
    SINGLE_CERTIFICATE_PROTOCOLS,
    ProbeInconclusive,
    TlsHandshakeRefused,
    TlsUnavailable,
)
from acme_manager.tls_probe.target import ProbeTarget
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import map_concurrently

RELOAD_WAIT_SECONDS = 10.0  # for a reloaded service, or a device after a deployment, to serve a new certificate
_OVERDUE_LIFETIME_DIVISOR = 10  # with a tenth of its lifetime left, a certificate is long overdue for renewal
_MAX_NAMES_PER_CHECK = 25
_CONFIRMING_HANDSHAKES = 20  # all of them miss one of two servers behind an address once in a million times
_CONFIRMING_HANDSHAKES_IF_RATE_LIMITED = 2  # for mail servers, file servers and databases
_CONFIRMATION_TIMEOUT_SECONDS = 30.0
_WILDCARD_LABELS = ("www", "acme-manager-check")  # a site that often exists, and a name that has no site of its own
_DNS_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
INITIAL_RETRY_DELAY_SECONDS = 1.0  # doubles each time, because servers ban clients that fail too often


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


def make_unverified_result(reason: str) -> TlsProbeResult:
    """Return the result for a certificate whose verification failed."""
    return TlsProbeResult(ok=False, unverified=True, message=reason)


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
    dns_names = sorted(name for name in names if _DNS_NAME.fullmatch(name) and not is_ip_address(name))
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
    confirm: bool = False,
) -> TlsProbeResult:
    """Verify that a server serves the certificate `expected_pem`, whose main name is `name`.

    The host in `check` must get the certificate if the certificate covers that host; otherwise the main name must. No
    other name of the certificate may get an outdated or expired certificate. `neighbors` are the certificates that are
    installed beside it, which may serve some of these names.

    After a reload, servers may serve the old certificate for a moment, so the check is retried for up to
    `retry_timeout` seconds. The chain is not validated, but a missing chain is reported.

    With `confirm`, a good result needs a series of good handshakes, because several servers may share the address.
    """
    expectation = _build_probe_expectation(
        check, LeafCertificate.from_pem_chain(expected_pem), name, neighbors, now or SystemClock().now()
    )
    deadline = trio.current_time() + retry_timeout
    delay = INITIAL_RETRY_DELAY_SECONDS
    while True:
        result = await _verify_all_addresses(check, expectation, confirm=confirm)
        if not result.is_failure or trio.current_time() + delay > deadline:
            return result
        await trio.sleep(delay)
        delay *= 2


async def _search_for_wrong_certificate(check: ProbeTarget, expectation: _ProbeExpectation) -> TlsProbeResult | None:
    """Repeat a successful check, and return the first result with a wrong certificate."""
    if expectation.required_name:
        expectation = replace(expectation, names=[expectation.required_name])
    handshakes = _CONFIRMING_HANDSHAKES_IF_RATE_LIMITED if check.application_protocol else _CONFIRMING_HANDSHAKES
    with trio.move_on_after(_CONFIRMATION_TIMEOUT_SECONDS):
        for _ in range(handshakes):
            result = await _verify_names_on_server(check, expectation)
            if not result.ok:
                return result if result.serial else None  # the server may limit the rate of connections
    return None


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


async def _verify_all_addresses(check: ProbeTarget, expectation: _ProbeExpectation, *, confirm: bool) -> TlsProbeResult:
    """Verify a server as a visitor reaches it, and then at each of its addresses.

    Other addresses may serve another certificate, which only must be valid for the name and not expire soon.
    """
    targets = [check]
    if check.network_namespace is None:
        with suppress(OSError, ValueError), trio.move_on_after(ATTEMPT_TIMEOUT_SECONDS):
            address_infos = await trio.socket.getaddrinfo(check.host, check.port, type=socket.SOCK_STREAM)
            targets = [replace(check, address=str(address[0])) for *_, address in address_infos]
    result = await _verify_names_on_server(targets[0] if len(targets) == 1 else check, expectation)
    if confirm and result.ok:
        result = await _search_for_wrong_certificate(targets[0], expectation) or result
    if len(targets) == 1 or not result.ok:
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


def make_client_only_result(server: str, served: LeafCertificate) -> TlsProbeResult:
    """Return the failure of a server that presents an installed certificate which is valid only for TLS clients."""
    message = (
        f"{server} serves a client certificate (no serverAuth in its extended key usage), so clients reject the "
        "connection. Get the certificate from an issuer for servers"
    )
    return TlsProbeResult(
        ok=False,
        foreign=True,
        status=ServedNameStatus.FOREIGN,
        message=message,
        serial=served.serial,
        not_after=served.ends,
    )


def _evaluate_served_certificate(
    check: ProbeTarget, name: str, served: LeafCertificate, expectation: _ProbeExpectation
) -> TlsProbeResult:
    expected = expectation.leaf
    status = classify_served_certificate(name, served, expected, expectation.now)
    if served.fingerprint == expected.fingerprint:
        if served.client_only:
            return make_client_only_result(str(check), served)
        message = expected.describe_missing_chain(served, check, expectation.now)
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
