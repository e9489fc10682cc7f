"""Verifies that a server serves the expected certificate, for each of its names and at each of its addresses."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from ipaddress import ip_address

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.tls_probe.advice import describe_check_failure
from acme_manager.common.tls_probe.handshake import ATTEMPT_TIMEOUT_SECONDS, is_ip_address, is_unanswered_probe
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.sampling import Answer, sample_address
from acme_manager.common.tls_probe.starttls import (
    SINGLE_CERTIFICATE_PROTOCOLS,
    ProbeInconclusive,
    TlsHandshakeRefused,
    TlsUnavailable,
)
from acme_manager.common.tls_probe.target import ProbeTarget, parse_probe_target
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS, TrustStore
from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.certificates.verdict import Verdict, VerdictCode
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.verification import (
    ServedNameStatus,
    classify_served_certificate,
    is_key_type_pair,
    shares_name,
)
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

RELOAD_WAIT_SECONDS = 10.0  # for a reloaded service, or a device after a deployment, to serve a new certificate
_OVERDUE_LIFETIME_DIVISOR = 10  # with a tenth of its lifetime left, a certificate is long overdue for renewal
NO_NAME = ""  # a handshake without a server name
_NAME_A_SITE = "the agent knows no site's name. To verify a site, put its name and port into `check`"
_DNS_NAME = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
INITIAL_RETRY_DELAY_SECONDS = 1.0  # doubles each time, because servers ban clients that fail too often
_MAX_RETRY_DELAY_SECONDS = 10.0  # or the last check could come after only half of a long timeout


class TlsProbeResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of probing a server for an expected certificate.

    If the result is not `ok`, `message` describes the fault. If it is `ok`, `message` may warn that some clients reject
    the connection. A server that can't be verified from this host is neither `ok` nor `is_failure`.
    """

    ok: bool  # the expected certificate is served
    unverified: bool = False
    silent: bool = False  # a failure without any answer, as from a service that is stopped or starting
    # clients reject the served certificate, whatever its dates are
    is_rejected: bool = msgspec.field(default=False, name="foreign")
    status: ServedNameStatus | None = None  # None: no certificate was seen
    message: str = ""
    notes: tuple[str, ...] = ()  # what was not verified, although no known use of the certificate was skipped
    serial: str = ""  # lower-case hex without separators
    fingerprint: str = ""  # the server's, if it is not the expected one
    not_after: datetime | None = None
    verdicts: tuple[Verdict, ...] = ()  # on the served certificates that have led to this result
    faults: tuple[ServiceFault, ...] = ()
    verified_sites: tuple[str, ...] = ()  # where the expected certificate is served, as `name:port[/protocol]`

    def list_faults(self) -> tuple[ServiceFault, ...]:
        """Return the failing places. A failure without further facts counts as one place."""
        if self.is_failure and not self.faults:
            return (ServiceFault(code=ServiceFaultCode.OTHER, message=self.message),)
        return self.faults

    @property
    def is_failure(self) -> bool:
        """True if the server was verified and does not serve the expected certificate."""
        return not (self.ok or self.unverified)

    @property
    def lacks_chain(self) -> bool:
        """True if a server sends the expected certificate with a chain that clients reject."""
        return any(fault.code == ServiceFaultCode.MISSING_CHAIN for fault in self.faults)


def select_worst_probe_result(results: Sequence[TlsProbeResult]) -> TlsProbeResult:
    """Return the worst result, with all notes and facts: an outage, another fault, or an unverified server."""
    worst = max(
        results,
        key=lambda result: (
            result.is_failure,
            result.status is ServedNameStatus.EXPIRED,
            result.is_rejected,
            result.lacks_chain,
            result.unverified,
        ),
    )
    faults = dict.fromkeys(fault for result in (worst, *results) for fault in result.list_faults())
    broken_chain = next((result for result in results if result.lacks_chain), None)
    if broken_chain and not worst.lacks_chain:
        worst = replace(worst, message=f"{broken_chain.message}; {worst.message}")
    notes = dict.fromkeys(note for result in results for note in result.notes)
    verdicts = dict.fromkeys(verdict for result in results for verdict in result.verdicts)
    sites = tuple(sorted({site for result in results for site in result.verified_sites}))
    return replace(worst, notes=tuple(notes), verdicts=tuple(verdicts), faults=tuple(faults), verified_sites=sites)


def format_verified_sites(name: str, port: int, protocol: str) -> tuple[str, ...]:
    """Return the entry of `verified_sites` for a requested name; nothing if visitors can't look the name up in DNS."""
    if name.startswith("*") or not list_hostnames_to_probe([name]):
        return ()
    return (str(ProbeTarget(host=name, port=port, protocol=protocol)),)


def get_fault_code(status: ServedNameStatus) -> ServiceFaultCode:
    """Return the code for a site that gets another certificate than the installed certificate."""
    if status is ServedNameStatus.FOREIGN:
        return ServiceFaultCode.WRONG_CERTIFICATE
    return ServiceFaultCode.EXPIRED if status is ServedNameStatus.EXPIRED else ServiceFaultCode.OUTDATED


def is_at_name(check: str, names: Collection[str]) -> bool:
    """Return True if the host of a `check` is among some names, or is below one of their wildcards."""
    return bool(check and names) and is_name_covered(names, normalize_name(parse_probe_target(check).host))


def make_unverified_result(reason: str) -> TlsProbeResult:
    """Return the result for a certificate whose verification failed."""
    return TlsProbeResult(ok=False, unverified=True, message=reason)


class _ProbeExpectation(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a probe expects, and the names to request."""

    leaf: LeafCertificate
    names: Sequence[str]  # to request, in this order
    required_name: str  # must get the leaf; other names may belong to other servers. Empty: any name will do
    site_names: Collection[str]  # must get a certificate that clients accept
    neighbors: Collection[LeafCertificate]
    now: datetime
    judge: CertificateJudge
    is_device: bool


def list_hostnames_to_probe(names: Iterable[str]) -> list[str]:
    """Return the host names among the names, followed by the wildcards. Addresses, URIs and patterns are left out.

    A wildcard is requested as it is written, which reaches the site for all names that have no site of their own.
    """
    dns_names = (name for name in names if _DNS_NAME.fullmatch(name) and not is_ip_address(name))
    return sorted(dns_names, key=lambda name: (name.startswith("*"), name))


def describe_unknown_sites(
    server: object, leaf: LeafCertificate, verified_names: Collection[str], site_names: Collection[str]
) -> str:
    """Return a note about the wildcards below which no name is known; empty if there is no such wildcard."""
    if not leaf.wildcards:
        return ""
    verified = sorted(name for name in verified_names if name and not name.startswith("*"))
    configured = [name for name in list_hostnames_to_probe(site_names) if not name.startswith("*")]
    wildcards = sorted(set(leaf.wildcards).difference(map(get_covering_wildcard, [*verified, *configured])))
    if not wildcards:
        return ""
    sites = format_truncated_name_list(verified) if verified else "names without a site of their own"
    return (
        f"{server} serves the certificate for {sites}. No site "
        f"below {format_truncated_name_list(wildcards)} was verified there: {_NAME_A_SITE}"
    )


def describe_skipped_names(server: object, names: Sequence[str]) -> str:
    """Describe the names that were not requested from a server."""
    return f"{server} was not asked for {format_truncated_name_list(names)}, to stay within its connection limits"


async def verify_served_certificate(  # noqa: PLR0913 most parameters are optional keywords
    check: ProbeTarget,
    expected: LeafCertificate | str,
    *,
    name: str,
    site_names: Collection[str] | None = None,
    retry_timeout: float = RELOAD_WAIT_SECONDS,
    neighbors: Collection[LeafCertificate] = (),
    now: datetime | None = None,
    trust: TrustStore = UNKNOWN_ROOTS,
    confirm: bool = False,
) -> TlsProbeResult:
    """Verify that a server serves the `expected` certificate (a leaf, or PEM), whose main name is `name`.

    The host in `check` must get the certificate if the certificate covers that host; otherwise the main name must. No
    other name of the certificate may get an outdated or expired certificate. `neighbors` are the certificates that are
    installed beside it, which may serve some of these names.

    `site_names` are the known names of the server's sites; None for a device, which has no sites. These names replace
    the main name, and must get a certificate that clients accept. If no site is known for a wildcard, and the default
    site has another certificate, the result is "not verified".

    After a reload, servers may serve the old certificate for a moment, so the check is retried for up to
    `retry_timeout` seconds. An incomplete chain is reported if the roots in `trust` are known.

    With `confirm`, a good result needs a series of good handshakes, because several servers may share the address.
    """
    leaf = LeafCertificate.from_pem_chain(expected) if isinstance(expected, str) else expected
    expectation = _build_probe_expectation(
        check, leaf, name, site_names, neighbors, now=now or SystemClock().now(), trust=trust
    )
    deadline = trio.current_time() + retry_timeout
    delay = INITIAL_RETRY_DELAY_SECONDS
    while True:
        result = await _verify_all_addresses(check, expectation, confirm=confirm)
        if not result.is_failure or trio.current_time() + delay > deadline:
            break
        await trio.sleep(delay)
        delay = min(2 * delay, _MAX_RETRY_DELAY_SECONDS)
    knows_site = expectation.required_name or expectation.site_names or site_names is None or check.application_protocol
    if result.is_rejected and leaf.wildcards and not (knows_site or leaf.client_only):
        return make_unverified_result(
            f"{check} serves another certificate by default, and no site below "
            f"{format_truncated_name_list(leaf.wildcards)} was verified: {_NAME_A_SITE}"
        )
    return result


def _build_probe_expectation(
    check: ProbeTarget,
    leaf: LeafCertificate,
    main_name: str,
    site_names: Collection[str] | None,
    neighbors: Collection[LeafCertificate],
    *,
    now: datetime,
    trust: TrustStore,
) -> _ProbeExpectation:
    neighbors = [neighbor for neighbor in neighbors if neighbor.fingerprint != leaf.fingerprint]
    taken_names = {name for neighbor in neighbors for name in neighbor.names}
    own_sites = {
        name
        for name in site_names or ()
        if name in leaf.names or (is_name_covered(leaf.names, name) and name not in taken_names)
    }
    names = list_hostnames_to_probe(leaf.names | own_sites)
    host = normalize_name(check.host)
    main_name = normalize_name(main_name).lower()
    has_own_certificate = bool(leaf.wildcards) and any(
        main_name in other.names and not other.wildcards for other in neighbors
    )
    required_name = ""
    if (
        is_name_covered(leaf.names, host)
        and list_hostnames_to_probe([host])
        and (host in leaf.names or host not in taken_names)
    ):
        required_name = host
    elif not names or (
        main_name in (own_sites or leaf.names) and not (main_name.startswith("*") or has_own_certificate)
    ):
        required_name = main_name
    if required_name:
        names = list(dict.fromkeys([required_name, *names]))
    if check.protocol in SINGLE_CERTIFICATE_PROTOCOLS:
        names = names[:1]
    return _ProbeExpectation(
        leaf=leaf,
        names=names,
        required_name=required_name,
        site_names=own_sites,
        neighbors=neighbors,
        now=now,
        judge=CertificateJudge(trust, now, [leaf, *neighbors]),
        is_device=site_names is None,
    )


async def _verify_all_addresses(check: ProbeTarget, expectation: _ProbeExpectation, *, confirm: bool) -> TlsProbeResult:
    """Verify a server as a visitor reaches it, and then at each of its addresses.

    Other addresses may serve another certificate, which only must be valid for the name and not expire soon.
    """
    targets = [check]
    if check.network_namespace is None:
        with suppress(OSError, ValueError), trio.move_on_after(ATTEMPT_TIMEOUT_SECONDS):
            address_infos = await trio.socket.getaddrinfo(check.host, check.port, type=socket.SOCK_STREAM)
            targets = [replace(check, address=str(address[0])) for *_, address in address_infos]
    if len(targets) == 1:
        return await _verify_names_on_server(targets[0], expectation, confirm=confirm)
    result = await _verify_names_on_server(check, expectation, confirm=False)
    if not result.ok:
        return result
    leaf = expectation.leaf
    overdue_threshold = expectation.now + (leaf.not_after - leaf.not_before) / _OVERDUE_LIFETIME_DIVISOR
    address_results = await map_concurrently(
        partial(_verify_names_on_server, expectation=expectation, confirm=confirm), targets
    )
    by_address = {
        target.address: address_result for target, address_result in zip(targets, address_results, strict=True)
    }
    reachable_versions = {ip_address(address).version for address in by_address if by_address[address].serial}
    results = [result]
    for address, address_result in by_address.items():
        if address_result.not_after:
            has_expected = any(verdict.serial == leaf.serial for verdict in address_result.verdicts)
            if has_expected or address_result.is_rejected or address_result.not_after < overdue_threshold:
                results.append(address_result)
        elif ip_address(address).version in reachable_versions:
            results.append(make_unverified_result(f"one address was not verified: {address_result.message}"))
        else:  # this host or the service may lack IPv6
            results.append(replace(result, notes=(f"one address was not verified: {address_result.message}",)))
    return select_worst_probe_result(results)


async def _verify_names_on_server(
    check: ProbeTarget, expectation: _ProbeExpectation, *, confirm: bool
) -> TlsProbeResult:
    """Request each name from one server. Return the first fault, or else the worst success."""
    successes: dict[str, TlsProbeResult] = {}
    failures: list[TlsProbeResult] = []
    for index, name in enumerate(expectation.names):
        if successes and check.application_protocol:  # mail and file servers limit the rate of connections
            ((verified_name, success),) = successes.items()
            note = (
                f"{describe_skipped_names(check, expectation.names[index:])}. Only {verified_name} was verified there: "
                "to verify another name, add that name and the port to `check`"
            )
            return replace(success, notes=(note,))
        is_site = name in expectation.site_names
        try:
            leaves = await _fetch_certificates_to_evaluate(check, name, expectation, confirm=confirm and not successes)
        except ProbeInconclusive as error:
            return TlsProbeResult(
                ok=False,
                unverified=True,
                message=f"{check}: can't be verified from this host: {describe_check_failure(check, error)}",
            )
        except TlsUnavailable as error:
            place = f"{check}, site {name}" if is_site else str(check)
            message = f"{place}: {describe_check_failure(check, error)}"
            fault = ServiceFault(code=ServiceFaultCode.OTHER, service=check.host, ports=(check.port,), message=message)
            failures.append(
                TlsProbeResult(ok=False, silent=is_unanswered_probe(error), message=message, faults=(fault,))
            )
            if name == expectation.required_name or is_site or not isinstance(error, TlsHandshakeRefused):
                return failures[-1]
            continue
        results = {leaf: _evaluate_served_certificate(check, name, leaf, expectation) for leaf in leaves}
        result = select_worst_probe_result(list(results.values()))
        is_stale = any(_is_stale_certificate(leaf, results[leaf], expectation) for leaf in leaves)
        if result.ok:
            successes[name] = result
        elif name == expectation.required_name or (is_site and result.is_rejected) or is_stale:
            return result
        else:
            failures.append(result)
    if not successes:
        return select_worst_probe_result(failures)
    result = select_worst_probe_result(list(successes.values()))
    unknown_sites = (
        ""
        if check.application_protocol
        else describe_unknown_sites(check, expectation.leaf, successes, expectation.site_names)
    )
    return replace(result, notes=(unknown_sites,)) if unknown_sites else result


async def _fetch_certificates_to_evaluate(
    check: ProbeTarget, name: str, expectation: _ProbeExpectation, *, confirm: bool
) -> list[LeafCertificate]:
    """Return the certificate to judge from each server at an address: if possible, that of the expected key type."""
    expected = expectation.leaf

    def select_key_types(default: LeafCertificate) -> Collection[str]:
        if default.not_after <= expectation.now:  # most clients get this certificate, whatever else the server has
            return ()
        return [expected.key_type] if is_key_type_pair(default, expected, name) else ()

    def needs_series(answer: Answer) -> bool:
        return confirm and answer[-1].fingerprint == expected.fingerprint

    request = partial(sample_address, check, needs_series=needs_series, select_key_types=select_key_types)
    try:
        sample = await request(name)
    except TlsHandshakeRefused:
        if not name.startswith("*"):
            raise
        sample = await request(NO_NAME)  # some TLS libraries reject an asterisk
    return [answer[-1] for answer in sample.answers]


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
        is_rejected=True,
        status=ServedNameStatus.FOREIGN,
        message=message,
        serial=served.serial,
        not_after=served.not_after,
        faults=(ServiceFault(code=ServiceFaultCode.OTHER, service=server, message=message, has_fix=True),),
    )


def _evaluate_served_certificate(
    check: ProbeTarget, name: str, served: LeafCertificate, expectation: _ProbeExpectation
) -> TlsProbeResult:
    expected = expectation.leaf
    status = classify_served_certificate(name, served, expected, expectation.now)
    verdict = expectation.judge.judge(served, name, expected)
    build_fault = partial(ServiceFault, service=check.host, ports=(check.port,), sites=(name,))
    if served.fingerprint == expected.fingerprint:
        if served.client_only:
            return replace(make_client_only_result(str(check), served), verdicts=(verdict,))
        served = replace(served, chain_fault=verdict.chain_fault)
        message = expected.describe_missing_chain(served, check, expectation.now, is_device=expectation.is_device)
        faults = (build_fault(code=ServiceFaultCode.MISSING_CHAIN, message=message, has_fix=True),) if message else ()
        return TlsProbeResult(
            ok=True,
            status=status,
            message=message,
            serial=served.serial,
            not_after=served.not_after,
            verdicts=(verdict,),
            faults=faults,
            verified_sites=format_verified_sites(name, check.port, check.protocol),
        )
    has_wrong_name = verdict.has(VerdictCode.WRONG_NAME)
    is_rejected_site = name in expectation.site_names and status is ServedNameStatus.FOREIGN and verdict.is_rejected
    issued_for = f" (issued for {format_truncated_name_list(sorted(served.names))})" if has_wrong_name else ""
    validity = "expired on" if status is ServedNameStatus.EXPIRED else "valid until"
    message = (
        f"{check} serves a different certificate for {name}{issued_for}: serial {served.serial}, {validity} "
        f"{format_utc_time(served.not_after)}, instead of serial {expected.serial}"
    )
    return TlsProbeResult(
        ok=False,
        is_rejected=has_wrong_name or is_rejected_site,
        status=status,
        message=message,
        serial=served.serial,
        fingerprint=hash_pem_text(served.pem),
        not_after=served.not_after,
        verdicts=(verdict,),
        faults=(build_fault(code=get_fault_code(status), message=message),),
    )
