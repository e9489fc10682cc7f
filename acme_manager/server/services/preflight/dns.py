"""Checks DNS before an order: challenge records, the addresses that the CA connects to, DNSSEC and CAA."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_network

import dns.rdtypes.ANY.CAA
import trio
from dns.rdatatype import CAA
from msgspec.structs import replace

from acme_manager.common.config.http_stores import BUILTIN_RESPONDERS
from acme_manager.common.errors import DnsFailed, InputRejected, InvalidRequest
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.orders.caa import CaaCheckResult, CaaRecord, CaaRecordSet, CaIdentity, evaluate_caa
from acme_manager.domain.orders.http_challenge import to_display_challenge_name
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.request_bodies import PreflightResult, merge_results_by_name
from acme_manager.server.dns.challenge import (
    DNS_ACCOUNT_01_TYPE,
    DNS_PERSIST_01_TYPE,
    list_name_and_parent_domains,
    split_challenge_type_and_provider,
)
from acme_manager.server.dns.lookup import DnsLookup, ResolvedRecords
from acme_manager.server.dns.preflight import HostedZoneCache, check_dns01_prerequisites, check_dns_persist_records
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http01.ca_request import parse_unmapped_address
from acme_manager.server.http01.reachability import ReachabilityCheck, ReachabilityResult
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.solvers import NO_CHALLENGE
from acme_manager.server.services.preflight.request import (
    CHECK_TIMEOUT_SECONDS,
    IssuerMetadataCache,
    PreflightRequest,
    collect_validation_failures,
)

_CAA_TIMEOUT_SECONDS = 5.0  # for all names together
_MAX_CONCURRENT_CAA_LOOKUPS = 32


async def evaluate_caa_for_names(
    lookup: DnsLookup, ca_metadata: IssuerMetadata, identifiers: Collection[Identifier], method: str
) -> dict[Identifier, CaaCheckResult]:
    """Return a CAA verdict for each DNS name. `method` is a challenge type.

    IP addresses have no CAA records (RFC 8738). The result is empty for a CA that requires no validation, because that
    CA does not query DNS.
    """
    if method == NO_CHALLENGE:
        return {}
    requester = CaIdentity(identities=ca_metadata.caa_identities, account=ca_metadata.account, method=method)
    names = [identifier for identifier in identifiers if identifier.type is IdentifierType.DNS]
    caa_sets = await resolve_caa_sets(lookup, {name.base for name in names})

    def evaluate_name(name: Identifier) -> CaaCheckResult:
        records = caa_sets[name.base]
        if isinstance(records, CaaRecordSet):
            return evaluate_caa(records, requester, wildcard=name.wildcard)
        return CaaCheckResult(
            allowed=None,
            reason=str(records),
            remedy="fix the CAA lookup at the domain's name servers: a CA does not issue while CAA queries fail",
        )

    return {name: evaluate_name(name) for name in names}


async def resolve_caa_sets(lookup: DnsLookup, names: Collection[str]) -> Mapping[str, CaaRecordSet | DnsFailed]:
    """Return the CAA set that applies to each name, or why it can't be determined. Names have no leading wildcard.

    An alias is followed to the records of its target; records above the target do not apply. A CA that can't look up
    the records does not issue either (RFC 8659 section 3 and the Baseline Requirements, 3.2.2.8).
    """
    timeout_error = DnsFailed(f"the name servers did not answer all CAA queries within {_CAA_TIMEOUT_SECONDS:g} s")
    caa_sets: dict[str, CaaRecordSet | DnsFailed] = dict.fromkeys(names, timeout_error)
    resolver = _CaaTreeResolver(lookup)

    async def resolve_caa_for_name(name: str) -> None:
        try:
            caa_sets[name] = await resolver.find_closest_caa_set(name)
        except DnsFailed as error:
            caa_sets[name] = error

    with trio.move_on_after(_CAA_TIMEOUT_SECONDS):
        await map_concurrently(resolve_caa_for_name, list(caa_sets), max_concurrency=_MAX_CONCURRENT_CAA_LOOKUPS)
    return caa_sets


class _CaaTreeResolver:
    """Searches the DNS tree upwards for the CAA records of many names. Common parents are queried only once."""

    def __init__(self, lookup: DnsLookup) -> None:
        self._lookup = lookup
        self._answers: dict[str, ResolvedRecords | DnsFailed] = {}
        self._query_done: dict[str, trio.Event] = {}

    async def find_closest_caa_set(self, name: str) -> CaaRecordSet:
        for candidate in list_name_and_parent_domains(name):
            answer = await self._query_caa_once(candidate)
            if isinstance(answer, DnsFailed):
                raise DnsFailed(str(answer), server=answer.server)
            if answer.data:
                return CaaRecordSet(at=answer.name, records=tuple(map(_convert_caa_rdata, answer.data)))
        return CaaRecordSet()

    async def _query_caa_once(self, name: str) -> ResolvedRecords | DnsFailed:
        if name in self._query_done:
            await self._query_done[name].wait()
            return self._answers[name]
        self._query_done[name] = trio.Event()
        try:
            self._answers[name] = await self._lookup.fetch_records(name, CAA)
        except DnsFailed as error:
            self._answers[name] = error
        self._query_done[name].set()
        return self._answers[name]


def _convert_caa_rdata(data: object) -> CaaRecord:
    assert isinstance(data, dns.rdtypes.ANY.CAA.CAA)
    return CaaRecord(flags=data.flags, tag=data.tag.decode("ascii"), value=data.value.decode("latin-1"))


_PRIVATE_NETWORKS = tuple(
    ip_network(network)
    for network in (
        "10.0.0.0/8",
        "100.64.0.0/10",
        "127.0.0.0/8",
        "169.254.0.0/16",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "::1/128",
        "fc00::/7",
        "fe80::/10",
    )
)


async def check_challenge_addresses(
    lookup: DnsLookup,
    identifiers: Collection[Identifier],
    method: str,
    issuer: IssuerMetadataCache | None,
    probe_http01: ReachabilityCheck | None = None,
) -> list[PreflightResult]:
    """Resolve the addresses that the CA will connect to for each name, and check that the CA can reach them.

    With `probe_http01`, also check that this server answers at these addresses.
    """
    port = 443 if method == "tls-alpn-01" else 80
    final_urls: dict[str, str] = {}  # by name

    async def check_addresses_of_name(identifier: Identifier) -> tuple[str, PreflightResult]:
        name = identifier.value
        if identifier.type is IdentifierType.IP:
            if is_private_address(name) and await is_public_ca(issuer):
                detail = "public CAs do not issue certificates for private IP addresses"
                return name, PreflightResult(
                    check=method, ok=False, detail=detail, remedy="choose an issuer that is a private CA"
                )
            return name, await probe_addresses(name, [name], f"the CA connects to this address on port {port}")
        try:
            resolved = await lookup.fetch_addresses(name)
        except DnsFailed as error:
            return name, PreflightResult(check=method, ok=None, detail=str(error))
        addresses = resolved.all
        if not addresses:
            detail = "the name has neither an A nor an AAAA record, so the CA can't connect to it"
            remedy = (
                f"add an A or AAAA record for {resolved.name} with the address of the server that answers the "
                "challenge, or use DNS-01, which needs DNS credentials for the zone. If the name is misspelled or "
                "retired, remove the name from the certificate"
            )
            return name, PreflightResult(
                check=method, ok=False, detail=detail, remedy=remedy, runbook_key=Http01Fault.NO_ADDRESS.value
            )
        if all(map(is_private_address, addresses)) and await is_public_ca(issuer):
            detail = (
                f"the name resolves only to private addresses ({', '.join(addresses)}), which a public CA can't reach"
            )
            remedy = "use a DNS-01 challenge (dns_challenge), unless the name has a public address in public DNS"
            return name, PreflightResult(check=method, ok=None, detail=detail, remedy=remedy)
        ipv6_hint = ""
        if resolved.ipv6 and resolved.ipv4:
            ipv6_hint = " (the CA prefers IPv6, so the IPv6 address must reach the same server)"
        detail = f"the CA connects to {', '.join(addresses)} on port {port}{ipv6_hint}"
        return name, await probe_addresses(name, addresses, detail)

    async def probe_addresses(name: str, addresses: Sequence[str], detail: str) -> PreflightResult:
        if probe_http01 is None:
            return PreflightResult(check=method, ok=True, detail=detail)
        probed = await probe_http01(name, addresses)
        final_urls[name] = probed.final_url
        return await _convert_probe_result(probed, method, detail, issuer)

    results = await map_concurrently(
        check_addresses_of_name, list(identifiers), max_concurrency=_MAX_CONCURRENT_LOOKUPS
    )
    return merge_results_by_name(_add_final_urls(results, final_urls))


async def _convert_probe_result(
    probed: ReachabilityResult, method: str, detail: str, issuer: IssuerMetadataCache | None
) -> PreflightResult:
    if probed.redirects_to_other_port and await is_public_ca(issuer) is False:
        probed = probed.for_private_ca()
    return PreflightResult(
        check=method,
        ok=probed.ok,
        detail=f"{detail}; {probed.detail}",
        remedy=probed.remedy,
        has_external_redirect=probed.has_external_redirect,
        runbook_key=probed.fault.value if probed.fault else "",
        reached_addresses=probed.reached_addresses,
        failed_address=probed.failed_address,
        closed_addresses=probed.closed_addresses,
    )


def _add_final_urls(
    results: Sequence[tuple[str, PreflightResult]], final_urls: Mapping[str, str]
) -> Iterator[tuple[str, PreflightResult]]:
    """Yield the results with their final URLs. Equal results get the first name's URL, so that they can be merged."""
    first_urls: dict[PreflightResult, str] = {}
    for name, result in results:
        url = first_urls.setdefault(result, final_urls.get(name, ""))
        yield name, replace(result, detail=f"{result.detail} (final URL: {url})") if url else result


async def is_public_ca(issuer: IssuerMetadataCache | None) -> bool | None:
    """Return True if a CA is public, and None if that is unknown. Only public CAs have CAA identities."""
    with trio.move_on_after(CHECK_TIMEOUT_SECONDS / 2):
        ca_metadata = None if issuer is None else await issuer.get_metadata_or_error()
        if isinstance(ca_metadata, IssuerMetadata):
            return bool(ca_metadata.caa_identities)
    return None


def is_private_address(address: str) -> bool:
    """Return True for an address that a public CA can't reach."""
    parsed_address = parse_unmapped_address(address)
    return any(parsed_address in network for network in _PRIVATE_NETWORKS)


async def resolve_addresses(lookup: DnsLookup, identifier: Identifier) -> Sequence[str]:
    """Return the addresses to which a CA may connect for a name, IPv6 first. Raises DnsFailed."""
    if identifier.type is IdentifierType.IP:
        return [identifier.value]
    return await lookup.list_addresses(identifier.value)


_MAX_CONCURRENT_LOOKUPS = 16
_MAX_CHECKED_NAMES = 100  # no public CA accepts more
_DNSSEC_REMEDY = (
    "re-sign the zone, or correct the DS record in the parent zone: CAs do not issue for names that fail DNSSEC "
    "validation"
)
_HTTP01 = "http-01"
_TLS_ALPN = "tls-alpn-01"


async def check_challenge_setup(
    requested: Certificate,
    identifiers: Sequence[Identifier],
    issuers: IssuerRegistry,
    dns: DnsSolverFactory,
    issuer: IssuerMetadataCache | None = None,
    probe_http01: ReachabilityCheck | None = None,
    *,
    hosted_zones: HostedZoneCache | None = None,
) -> list[PreflightResult]:
    """Check that a certificate's challenge and its provider exist, and check the DNS records of each name.

    With `issuer`, also check that the CA can reach the addresses; with `probe_http01`, that this server answers there.
    """
    if not identifiers:
        return []  # another check reports invalid names
    await issuers.refresh_automatic_challenge(requested)
    dns_challenge, responder = issuers.resolve_challenges(requested)
    method = _get_challenge_type(dns_challenge, responder)
    if method == NO_CHALLENGE:
        return [PreflightResult(check="challenge", ok=True, detail="this CA requires no domain validation")]
    results = collect_validation_failures("challenge", issuers.solver_for, requested)
    if not results:
        provider = split_challenge_type_and_provider(dns_challenge)[1]
        detail = f"{method} with '{provider or to_display_challenge_name(responder) or dns_challenge}'"
        results = [PreflightResult(check="challenge", ok=True, detail=detail)]
    if len(identifiers) > _MAX_CHECKED_NAMES:
        results.append(
            PreflightResult(check="challenge", ok=None, detail=f"only the first {_MAX_CHECKED_NAMES} names are checked")
        )
    names = identifiers[:_MAX_CHECKED_NAMES]
    if not dns_challenge:
        # Other web servers only answer for a real token.
        probe = probe_http01 if method == _HTTP01 and responder in BUILTIN_RESPONDERS else None
        # A wildcard requires dns-01, which is already reported. No address record can change that.
        hosts = [name for name in names if not name.wildcard]
        return [*results, *await check_challenge_addresses(dns.lookup, hosts, method, issuer, probe)]
    if method == DNS_PERSIST_01_TYPE:
        return results  # check_persistent_validation checks the rest
    dns_names = [name for name in names if name.type is IdentifierType.DNS]
    try:
        solver = dns.create_solver(split_challenge_type_and_provider(dns_challenge)[1], requested.owner)
    except InputRejected:  # no such provider, or it can't be set up: already reported
        return results
    account = (await issuers.get(requested.issuer).fetch_metadata()).account if method == DNS_ACCOUNT_01_TYPE else ""
    return [*results, *await check_dns01_prerequisites(dns, solver, dns_names, account, hosted_zones)]


def _get_challenge_type(dns_challenge: str, http_challenge: str) -> str:
    """Return the type of the challenges that will be used."""
    if dns_challenge:
        return split_challenge_type_and_provider(dns_challenge)[0]
    return {"": NO_CHALLENGE, _TLS_ALPN: _TLS_ALPN}.get(http_challenge, _HTTP01)


async def check_dnssec(request: PreflightRequest, dns: DnsSolverFactory) -> list[PreflightResult]:
    """Return a result for each name whose DNSSEC signatures our resolvers reject.

    An empty result proves nothing, because few resolvers validate signatures.
    """

    async def check_dnssec_of_name(name: str) -> tuple[str, PreflightResult] | None:
        try:
            await dns.lookup.check_dnssec_signatures(name)
        except DnsFailed as error:
            if error.cause == "dnssec":
                return name, PreflightResult(check="dnssec", ok=False, detail=str(error), remedy=_DNSSEC_REMEDY)
        return None

    bases = {name.base for name in request.names[:_MAX_CHECKED_NAMES] if name.type is IdentifierType.DNS}
    return merge_results_by_name(
        filter(
            None, await map_concurrently(check_dnssec_of_name, sorted(bases), max_concurrency=_MAX_CONCURRENT_LOOKUPS)
        )
    )


async def check_caa_records(
    request: PreflightRequest, issuer: IssuerMetadataCache, issuers: IssuerRegistry, dns: DnsSolverFactory
) -> list[PreflightResult]:
    """Check that CAA records let the CA issue for each name, to our account and with the method that will be used."""
    method = ""
    await issuers.refresh_automatic_challenge(request.certificate)
    with suppress(InvalidRequest):  # reported by check_challenge_setup
        method = _get_challenge_type(*issuers.resolve_challenges(request.certificate))
    verdicts = await evaluate_caa_for_names(
        dns.lookup, await issuer.require_metadata(), request.names[:_MAX_CHECKED_NAMES], method
    )
    return merge_results_by_name(
        (
            str(name),
            PreflightResult(
                check="caa", ok=verdict.allowed, detail=verdict.reason, remedy=verdict.remedy, record=verdict.record
            ),
        )
        for name, verdict in verdicts.items()
    )


async def check_persistent_validation(
    request: PreflightRequest, issuer: IssuerMetadataCache, issuers: IssuerRegistry, dns: DnsSolverFactory, clock: Clock
) -> list[PreflightResult]:
    """Check each name's persistent validation record, and return the record to create where it is missing.

    Returns nothing for other challenge types.
    """
    dns_challenge = ""
    with suppress(InvalidRequest):  # reported by check_challenge_setup
        dns_challenge, _ = issuers.resolve_challenges(request.certificate)
    if dns_challenge != DNS_PERSIST_01_TYPE:
        return []
    ca_metadata = await issuer.require_metadata()
    if not ca_metadata.caa_identities:
        return [
            PreflightResult(
                check=DNS_PERSIST_01_TYPE,
                ok=None,
                detail="the required TXT record is not known yet: this CA specifies it only after an order is placed",
            )
        ]
    names = [name for name in request.names[:_MAX_CHECKED_NAMES] if name.type is IdentifierType.DNS]
    return await check_dns_persist_records(dns.lookup, names, ca_metadata, clock.now())
