"""Probes every address of a monitored endpoint. The server and the agent differ only in their address policy."""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection
from functools import partial
from ipaddress import ip_address
from itertools import chain, zip_longest

import trio

from acme_manager.common.net.errors import is_missing_dns_record, iter_error_chain
from acme_manager.common.tls_probe.advice import describe_endpoint_failure
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.common.tls_probe.leaf import ECDSA, RSA, LeafCertificate
from acme_manager.common.tls_probe.sampling import Answer, sample_address
from acme_manager.common.tls_probe.starttls import STARTTLS_PROTOCOLS, ProbeInconclusive, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.util.concurrency import BurstLimiter, flatten_exception_group, map_concurrently
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.endpoints.address_policy import AddressPolicy, IpAddress
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import (
    MAX_ADDRESSES_PER_ENDPOINT,
    MAX_CHAIN_CHARACTERS,
    NAME_NOT_FOUND_ERROR,
    AddressProbeReport,
    EndpointProbeReport,
)

MAX_CONCURRENT_PROBES = 32
_RESOLUTION_TIMEOUT_SECONDS = 15.0
_HANDSHAKE_TIMEOUT_SECONDS = 15.0  # the management cards of appliances have slow processors
_ADDRESS_TIMEOUT_SECONDS = 20.0  # includes the greeting before STARTTLS
_SMTP_GREETING_DELAY_SECONDS = 20.0  # in addition: mail servers delay their greeting to detect spam programs
_NO_IPV6_ROUTE = (
    "the checking host has no IPv6 route. A wrong AAAA record can break renewals, so have an agent with IPv6 check the "
    "endpoint (--agent). Otherwise, verify the AAAA record, and monitor an IPv4 address with a server name "
    "(--server-name) instead"
)
_NO_ROUTE_ERRORS = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


class EndpointProber:
    """Resolves an endpoint's name once, and connects to exactly the addresses that a policy has allowed."""

    def __init__(self) -> None:
        # Slow name servers must not occupy the threads that all other work shares.
        self._resolver_threads = trio.CapacityLimiter(2 * MAX_CONCURRENT_PROBES)
        self._bursts = BurstLimiter()

    async def probe(
        self,
        endpoint: MonitoredEndpoint,
        policy: AddressPolicy,
        confirmed: Collection[str] = (),
        key_types: Collection[str] = (),
    ) -> EndpointProbeReport:
        """Return what each address serves. Failures are a part of the report.

        `confirmed` has the SHA-256 fingerprints of the certificates for which one handshake is enough. `key_types` are
        requested too, if the default certificate has another key type.
        """
        if endpoint.starttls not in {"", *STARTTLS_PROTOCOLS}:
            return EndpointProbeReport(error=f"STARTTLS for '{endpoint.starttls}' needs a newer release")
        try:
            with trio.fail_after(_RESOLUTION_TIMEOUT_SECONDS):
                addresses = _alternate_families(await self.resolve(endpoint.host))
        except trio.TooSlowError:
            return EndpointProbeReport(error=f"DNS did not answer within {_RESOLUTION_TIMEOUT_SECONDS:.0f} s")
        except (OSError, ValueError) as error:
            if is_missing_dns_record(error):
                return EndpointProbeReport(error=NAME_NOT_FOUND_ERROR)
            return EndpointProbeReport(error=f"the name can't be resolved: {error}")
        selected = addresses[:MAX_ADDRESSES_PER_ENDPOINT]
        probe_address = partial(self._probe_address, endpoint, policy, confirmed, {RSA, ECDSA}.intersection(key_types))
        reports_by_address = await map_concurrently(probe_address, selected)
        # Each address gets a place in the report before any address gets a second place.
        turns = chain.from_iterable(zip_longest(*reports_by_address))
        reports = [report for report in turns if report is not None][:MAX_ADDRESSES_PER_ENDPOINT]
        return EndpointProbeReport(addresses=tuple(reports), omitted_addresses=len(addresses) - len(selected))

    async def resolve(self, host: str) -> set[IpAddress]:
        """Return the IPv4 and IPv6 addresses of a host. Raises OSError and ValueError."""
        if is_ip_address(host):
            return {ip_address(host)}
        address_infos = await trio.to_thread.run_sync(
            partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM),
            limiter=self._resolver_threads,
            abandon_on_cancel=True,
        )
        return {ip_address(socket_address[0]) for *_, socket_address in address_infos}

    async def _probe_address(
        self,
        endpoint: MonitoredEndpoint,
        policy: AddressPolicy,
        confirmed: Collection[str],
        key_types: Collection[str],
        address: IpAddress,
    ) -> list[AddressProbeReport]:
        """Return a report for each chain that an address serves, or one report with the error."""
        await self._bursts.wait_for_turn()
        refusal = policy.explain_refusal(address)
        if refusal:
            return [AddressProbeReport(error=refusal, skipped=True)]
        target = ProbeTarget(
            host=str(address), port=endpoint.port, protocol=endpoint.starttls, min_timeout=_HANDSHAKE_TIMEOUT_SECONDS
        )
        report = partial(AddressProbeReport, address=target.host)
        describe_failure = partial(describe_endpoint_failure, target, endpoint.requested_name)
        timeout = _ADDRESS_TIMEOUT_SECONDS + (_SMTP_GREETING_DELAY_SECONDS if endpoint.starttls == "smtp" else 0)
        default_leaves: list[LeafCertificate] = []

        def select_key_types(default: LeafCertificate) -> Collection[str]:
            default_leaves.append(default)
            return key_types if is_name_covered(default.names, endpoint.requested_name) else ()

        def list_leaves(answer: Answer) -> list[LeafCertificate]:
            default, *others = (
                answer  # for a key type that the site lacks, a server may send another site's certificate
            )
            return [default, *(leaf for leaf in others if is_name_covered(leaf.names, endpoint.requested_name))]

        try:
            sample = await sample_address(
                target,
                endpoint.requested_name,
                needs_series=lambda answer: any(
                    leaf.fingerprint.hex() not in confirmed for leaf in list_leaves(answer)
                ),
                select_key_types=select_key_types,
                answer_timeout=timeout,
            )
        except (TlsUnavailable, ProbeInconclusive) as error:
            if default_leaves:
                unchecked = report(
                    error=f"the certificate of the other key type was not checked: {error}", skipped=True
                )
                return [_build_chain_report(target.host, default_leaves[0]), unchecked]
            if address.version == 6 and _is_missing_route(error) and not _has_ipv6_route(address, endpoint.port):
                return [report(error=_NO_IPV6_ROUTE, skipped=True)]
            return [report(error=describe_failure(error))]
        except UNREADABLE_X509:
            return [report(error="the certificate can't be parsed")]
        leaves = dict.fromkeys(leaf for answer in sample.answers for leaf in list_leaves(answer))
        return [_build_chain_report(target.host, leaf) for leaf in leaves]


def _build_chain_report(address: str, leaf: LeafCertificate) -> AddressProbeReport:
    pem = leaf.pem + leaf.chain_pem
    if len(pem) > MAX_CHAIN_CHARACTERS:
        return AddressProbeReport(address=address, error=f"the chain is larger than {MAX_CHAIN_CHARACTERS // 1024} KiB")
    return AddressProbeReport(address=address, chain=pem)


def _alternate_families(addresses: set[IpAddress]) -> list[IpAddress]:
    """Sort the addresses so that any limit leaves addresses of both IP versions."""
    families = (sorted((address for address in addresses if address.version == version), key=int) for version in (4, 6))
    return [address for address in chain.from_iterable(zip_longest(*families)) if address is not None]


def _is_missing_route(error: BaseException) -> bool:
    causes = (leaf for cause in iter_error_chain(error) for leaf in flatten_exception_group(cause))
    return any(isinstance(cause, OSError) and cause.errno in _NO_ROUTE_ERRORS for cause in causes)


def _has_ipv6_route(address: IpAddress, port: int) -> bool:
    """Return True if this host can send to an address, so that "no route" came from a router and concerns the address.

    Connecting a UDP socket only consults the routing table. A public address needs a public source address.
    """
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as udp_socket:
            udp_socket.connect((str(address), port))
            source = ip_address(udp_socket.getsockname()[0])
    except OSError:
        return False
    return source.is_global or not address.is_global
