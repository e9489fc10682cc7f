"""Checks DNS before an order: challenge records, the addresses that the CA connects to, DNSSEC and CAA."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from itertools import chain

import dns.rdtypes.ANY.CAA
import trio
from dns.rdatatype import AAAA, CAA, A

from acme_manager.config.http_stores import OWN
from acme_manager.dns.challenge import ACCOUNT_TYPE, PERSIST_TYPE, enclosing, split_method
from acme_manager.dns.lookup import Lookup, Records
from acme_manager.dns.preflight import look_at_grants, look_at_records
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.caa import Asker, CaaRecord, CaaSet, CaaVerdict, evaluate
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.names import Identifier, IdentifierType
from acme_manager.domain.request import Finding, merged
from acme_manager.errors import DnsFailed, InvalidRequest, Rejected
from acme_manager.http01.reachability import LeadsHere
from acme_manager.ports.clock import Clock
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.services.issuers.solvers import NO_PROOF
from acme_manager.services.preflight.request import PATIENCE, AskedIssuer, Question, complaints
from acme_manager.util.concurrency import together

_PATIENCE = 5.0  # for all names together
_CLIMBS = 32


async def judge_caa(
    lookup: Lookup, facts: IssuerFacts, identifiers: Collection[Identifier], method: str
) -> dict[Identifier, CaaVerdict]:
    """Return a CAA verdict for each DNS name. `method` is a challenge type.

    IP addresses have no CAA records (RFC 8738). The result is empty for a CA that requires no validation, because that
    CA does not query DNS.
    """
    if method == NO_PROOF:
        return {}
    requester = Asker(identities=facts.caa_identities, account=facts.account, method=method)
    names = [identifier for identifier in identifiers if identifier.type is IdentifierType.DNS]
    caa_sets = await find_caa(lookup, {name.base for name in names})

    def evaluate_name(name: Identifier) -> CaaVerdict:
        records = caa_sets[name.base]
        if isinstance(records, CaaSet):
            return evaluate(records, requester, wildcard=name.wildcard)
        return CaaVerdict(
            allowed=None,
            why=str(records),
            remedy="fix the CAA lookup at the domain's name servers: a CA does not issue while CAA queries fail",
        )

    return {name: evaluate_name(name) for name in names}


async def find_caa(lookup: Lookup, names: Collection[str]) -> Mapping[str, CaaSet | DnsFailed]:
    """Return the CAA set that applies to each name, or why it can't be determined. Names have no leading wildcard.

    An alias is followed to the records of its target; records above the target do not apply. A CA that can't look up
    the records does not issue either (RFC 8659 section 3 and the Baseline Requirements, 3.2.2.8).
    """
    timeout_error = DnsFailed(f"the name servers did not answer all CAA queries within {_PATIENCE:g} s")
    caa_sets: dict[str, CaaSet | DnsFailed] = dict.fromkeys(names, timeout_error)
    resolver = _Climb(lookup)

    async def resolve_caa_for_name(name: str) -> None:
        try:
            caa_sets[name] = await resolver.nearest(name)
        except DnsFailed as error:
            caa_sets[name] = error

    with trio.move_on_after(_PATIENCE):
        await together(resolve_caa_for_name, list(caa_sets), at_once=_CLIMBS)
    return caa_sets


class _Climb:
    """Searches the DNS tree upwards for the CAA records of many names. Common parents are queried only once."""

    def __init__(self, lookup: Lookup) -> None:
        self._lookup = lookup
        self._answers: dict[str, Records | DnsFailed] = {}
        self._asked: dict[str, trio.Event] = {}

    async def nearest(self, name: str) -> CaaSet:
        for candidate in enclosing(name):
            answer = await self._ask(candidate)
            if isinstance(answer, DnsFailed):
                raise DnsFailed(str(answer), server=answer.server)
            if answer.data:
                return CaaSet(at=answer.name, records=tuple(map(_record, answer.data)))
        return CaaSet()

    async def _ask(self, name: str) -> Records | DnsFailed:
        if name in self._asked:
            await self._asked[name].wait()
            return self._answers[name]
        self._asked[name] = trio.Event()
        try:
            self._answers[name] = await self._lookup.records(name, CAA)
        except DnsFailed as error:
            self._answers[name] = error
        self._asked[name].set()
        return self._answers[name]


def _record(data: object) -> CaaRecord:
    assert isinstance(data, dns.rdtypes.ANY.CAA.CAA)
    return CaaRecord(flags=data.flags, tag=data.tag.decode("ascii"), value=data.value.decode("latin-1"))


_REMEDIES = {
    True: "",
    False: (
        "configure the web server at that address to proxy /.well-known/acme-challenge/ to ACME Manager "
        "(see HTTP-01 in the manual)"
    ),
    None: (
        "test from outside your network: http://NAME/.well-known/acme-challenge/x must answer \"challenge id 'x' not "
        'found"'
    ),
}
_PRIVATE = tuple(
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


async def look_at_addresses(
    lookup: Lookup,
    identifiers: Collection[Identifier],
    method: str,
    issuer: AskedIssuer | None,
    leads_here: LeadsHere | None = None,
) -> list[Finding]:
    """Resolve the addresses that the CA will connect to for each name, and check that the CA can reach them.

    With `probe_http01`, also check that this server answers at these addresses.
    """
    port = 443 if method == "tls-alpn-01" else 80

    async def check_addresses_of_name(identifier: Identifier) -> tuple[str, Finding]:
        name = identifier.value
        if identifier.type is IdentifierType.IP:
            if _is_private(name) and await _is_public(issuer):
                detail = "public CAs do not issue certificates for private IP addresses"
                return name, Finding(
                    check=method, ok=False, detail=detail, remedy="choose an issuer that is a private CA"
                )
            return name, await probe_addresses(name, [name], f"the CA connects to this address on port {port}")
        try:
            ipv6_records = await lookup.records(name, AAAA)
            ipv4_records = await lookup.records(name, A)
        except DnsFailed as error:
            return name, Finding(check=method, ok=None, detail=str(error))
        addresses = [str(address) for address in chain(ipv6_records.data, ipv4_records.data)]
        if not addresses:
            detail = "the name has neither an A nor an AAAA record, so the CA can't connect to it"
            target = ipv4_records.name  # the end of any CNAME chain
            remedy = f"add an A or AAAA record for {target} with the address of the server that answers the challenge"
            return name, Finding(check=method, ok=False, detail=detail, remedy=remedy)
        if all(map(_is_private, addresses)) and await _is_public(issuer):
            detail = (
                f"the name resolves only to private addresses ({', '.join(addresses)}), which a public CA can't reach"
            )
            remedy = "use a DNS-01 challenge (dns_challenge), unless the name has a public address in public DNS"
            return name, Finding(check=method, ok=None, detail=detail, remedy=remedy)
        ipv6_hint = ""
        if ipv6_records.data and ipv4_records.data:
            ipv6_hint = " (the CA prefers IPv6, so the IPv6 address must reach the same server)"
        detail = f"the CA connects to {', '.join(addresses)} on port {port}{ipv6_hint}"
        return name, await probe_addresses(name, addresses, detail)

    async def probe_addresses(name: str, addresses: Sequence[str], detail: str) -> Finding:
        if leads_here is None:
            return Finding(check=method, ok=True, detail=detail)
        ok, outcome = await leads_here(name, addresses)
        return Finding(check=method, ok=ok, detail=f"{detail}; {outcome}", remedy=_REMEDIES[ok])

    return merged(await together(check_addresses_of_name, list(identifiers), at_once=_AT_ONCE))


async def _is_public(issuer: AskedIssuer | None) -> bool:
    """Return True if a CA is known to be public: only public CAs have CAA identities."""
    with trio.move_on_after(PATIENCE / 2):
        facts = None if issuer is None else await issuer.ask()
        return isinstance(facts, IssuerFacts) and bool(facts.caa_identities)
    return False


def _is_private(address: str) -> bool:
    return any(ip_address(address) in network for network in _PRIVATE)


_AT_ONCE = 16
_MOST_NAMES = 100  # no public CA accepts more
_SIGN = (
    "re-sign the zone, or correct the DS record in the parent zone: CAs do not issue for names that fail DNSSEC "
    "validation"
)
_HTTP01 = "http-01"
_TLS_ALPN = "tls-alpn-01"


async def look_at_challenge(
    wanted: Certificate,
    identifiers: Sequence[Identifier],
    issuers: Issuers,
    dns: DnsSolvers,
    issuer: AskedIssuer | None = None,
    leads_here: LeadsHere | None = None,
) -> list[Finding]:
    """Check that a certificate's challenge and its provider exist, and check the DNS records of each name.

    With `issuer`, also check that the CA can reach the addresses; with `probe_http01`, that this server answers there.
    """
    if not identifiers:
        return []  # another check reports invalid names
    dns_challenge, responder = issuers.choice(wanted)
    method = _method(dns_challenge, responder)
    if method == NO_PROOF:
        return [Finding(check="challenge", ok=True, detail="this CA requires no domain validation")]
    results = complaints("challenge", issuers.solver_for, wanted)
    if not results:
        detail = f"{method} with '{split_method(dns_challenge)[1] or display_name(responder) or dns_challenge}'"
        results = [Finding(check="challenge", ok=True, detail=detail)]
    if len(identifiers) > _MOST_NAMES:
        results.append(Finding(check="challenge", ok=None, detail=f"only the first {_MOST_NAMES} names are checked"))
    names = identifiers[:_MOST_NAMES]
    if not dns_challenge:
        # Other web servers only answer for a real token.
        probe = leads_here if method == _HTTP01 and responder in OWN else None
        # A wildcard requires dns-01, which is already reported. No address record can change that.
        hosts = [name for name in names if not name.wildcard]
        return [*results, *await look_at_addresses(dns.lookup, hosts, method, issuer, probe)]
    if method == PERSIST_TYPE:
        return results  # check_dns_persist_records checks the rest
    dns_names = [name for name in names if name.type is IdentifierType.DNS]
    try:
        solver = dns.solver(split_method(dns_challenge)[1], wanted.owner)
    except Rejected:  # no such provider, or it can't be set up: already reported
        return results
    account = (await issuers.get(wanted.issuer).facts()).account if method == ACCOUNT_TYPE else ""
    return [*results, *await look_at_records(dns, solver, dns_names, account)]


def _method(dns_challenge: str, http_challenge: str) -> str:
    """Return the type of the challenges that will be used."""
    if dns_challenge:
        return split_method(dns_challenge)[0]
    return {"": NO_PROOF, _TLS_ALPN: _TLS_ALPN}.get(http_challenge, _HTTP01)


async def look_at_dnssec(question: Question, dns: DnsSolvers) -> list[Finding]:
    """Return a result for each name whose DNSSEC signatures our resolvers reject.

    An empty result proves nothing, because few resolvers validate signatures.
    """

    async def check_dnssec_of_name(name: str) -> tuple[str, Finding] | None:
        try:
            await dns.lookup.check_signatures(name)
        except DnsFailed as error:
            if error.cause == "dnssec":
                return name, Finding(check="dnssec", ok=False, detail=str(error), remedy=_SIGN)
        return None

    bases = {name.base for name in question.names[:_MOST_NAMES] if name.type is IdentifierType.DNS}
    return merged(filter(None, await together(check_dnssec_of_name, sorted(bases), at_once=_AT_ONCE)))


async def look_at_caa(question: Question, issuer: AskedIssuer, issuers: Issuers, dns: DnsSolvers) -> list[Finding]:
    """Check that CAA records let the CA issue for each name, to our account and with the method that will be used."""
    method = ""
    with suppress(InvalidRequest):  # reported by check_challenge_setup
        method = _method(*issuers.choice(question.wanted))
    verdicts = await judge_caa(dns.lookup, await issuer.facts(), question.names[:_MOST_NAMES], method)
    return merged(
        (
            str(name),
            Finding(check="caa", ok=verdict.allowed, detail=verdict.why, remedy=verdict.remedy, record=verdict.record),
        )
        for name, verdict in verdicts.items()
    )


async def look_at_persist(
    question: Question, issuer: AskedIssuer, issuers: Issuers, dns: DnsSolvers, clock: Clock
) -> list[Finding]:
    """Check each name's persistent validation record, and return the record to create where it is missing.

    Returns nothing for other challenge types.
    """
    dns_challenge = ""
    with suppress(InvalidRequest):  # reported by check_challenge_setup
        dns_challenge, _ = issuers.choice(question.wanted)
    if dns_challenge != PERSIST_TYPE:
        return []
    facts = await issuer.facts()
    if not facts.caa_identities:
        return [
            Finding(
                check=PERSIST_TYPE,
                ok=None,
                detail="the required TXT record is not known yet: this CA specifies it only after an order is placed",
            )
        ]
    names = [name for name in question.names[:_MOST_NAMES] if name.type is IdentifierType.DNS]
    return await look_at_grants(dns.lookup, names, facts, clock.now())
