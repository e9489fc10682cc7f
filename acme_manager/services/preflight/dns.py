"""The check of DNS before an order: can its challenges succeed, also at its addresses, and may the CA issue?"""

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

_PATIENCE = 5.0  # seconds for the CAA records of all names together
_CLIMBS = 32


async def judge_caa(
    lookup: Lookup, facts: IssuerFacts, identifiers: Collection[Identifier], method: str
) -> dict[Identifier, CaaVerdict]:
    """Return a verdict for each DNS name; IP addresses have no CAA records (RFC 8738). `method` is a challenge type.

    There is none for a CA that asks for no proof: it does not look into DNS.
    """
    if method == NO_PROOF:
        return {}
    asker = Asker(identities=facts.caa_identities, account=facts.account, method=method)
    names = [one for one in identifiers if one.type is IdentifierType.DNS]
    found = await find_caa(lookup, {one.base for one in names})

    def verdict(name: Identifier) -> CaaVerdict:
        records = found[name.base]
        if isinstance(records, CaaSet):
            return evaluate(records, asker, wildcard=name.wildcard)
        return CaaVerdict(
            allowed=None,
            why=str(records),
            remedy="fix the CAA lookup at the domain's name servers: a CA does not issue while CAA queries fail",
        )

    return {name: verdict(name) for name in names}


async def find_caa(lookup: Lookup, names: Collection[str]) -> Mapping[str, CaaSet | DnsFailed]:
    """Return the CAA set that applies to each name, or why it can't be determined. Names have no leading wildcard.

    An alias is followed to the records of its target; records above the target do not apply. A CA that can't look up
    the records does not issue either (RFC 8659 section 3 and the Baseline Requirements, 3.2.2.8).
    """
    late = DnsFailed(f"the name servers did not answer all CAA queries within {_PATIENCE:g} s")
    found: dict[str, CaaSet | DnsFailed] = dict.fromkeys(names, late)
    climb = _Climb(lookup)

    async def one(name: str) -> None:
        try:
            found[name] = await climb.nearest(name)
        except DnsFailed as error:
            found[name] = error

    with trio.move_on_after(_PATIENCE):
        await together(one, list(found), at_once=_CLIMBS)
    return found


class _Climb:
    """Climbs up from many names at once. Parents that they have in common are queried only once."""

    def __init__(self, lookup: Lookup) -> None:
        self._lookup = lookup
        self._answers: dict[str, Records | DnsFailed] = {}
        self._asked: dict[str, trio.Event] = {}

    async def nearest(self, name: str) -> CaaSet:
        for at in enclosing(name):
            answer = await self._ask(at)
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
    ip_network(one)
    for one in (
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
    """Find the addresses that the CA will connect to for each name, and whether it can.

    With `leads_here`, this server has to answer there.
    """
    port = 443 if method == "tls-alpn-01" else 80

    async def one(identifier: Identifier) -> tuple[str, Finding]:
        name = identifier.value
        if identifier.type is IdentifierType.IP:
            if _is_private(name) and await _is_public(issuer):
                told = "public CAs do not issue certificates for private IP addresses"
                return name, Finding(
                    check=method, ok=False, detail=told, remedy="choose an issuer that is a private CA"
                )
            return name, await seen(name, [name], f"the CA connects to this address on port {port}")
        try:
            found = [list(map(str, (end := await lookup.records(name, kind)).data)) for kind in (AAAA, A)]
        except DnsFailed as error:
            return name, Finding(check=method, ok=None, detail=str(error))
        if not any(found):
            told = "the name has neither an A nor an AAAA record, so the CA can't connect to it"
            remedy = f"add an A or AAAA record for {end.name} with the address of the server that answers the challenge"
            return name, Finding(check=method, ok=False, detail=told, remedy=remedy)
        addresses = list(chain(*found))
        if all(map(_is_private, addresses)) and await _is_public(issuer):
            told = (
                f"the name resolves only to private addresses ({', '.join(addresses)}), which a public CA can't reach"
            )
            remedy = "use a DNS-01 challenge (dns_challenge), unless the name has a public address in public DNS"
            return name, Finding(check=method, ok=None, detail=told, remedy=remedy)
        first = " (the CA prefers IPv6, so the IPv6 address must reach the same server)" if all(found) else ""
        told = f"the CA connects to {', '.join(addresses)} on port {port}{first}"
        return name, await seen(name, addresses, told)

    async def seen(name: str, addresses: Sequence[str], told: str) -> Finding:
        if leads_here is None:
            return Finding(check=method, ok=True, detail=told)
        ok, answer = await leads_here(name, addresses)
        return Finding(check=method, ok=ok, detail=f"{told}; {answer}", remedy=_REMEDIES[ok])

    return merged(await together(one, list(identifiers), at_once=_AT_ONCE))


async def _is_public(issuer: AskedIssuer | None) -> bool:
    """Return whether a CA is known to be a public one: only these have names in CAA records."""
    with trio.move_on_after(PATIENCE / 2):
        facts = None if issuer is None else await issuer.ask()
        return isinstance(facts, IssuerFacts) and bool(facts.caa_identities)
    return False


def _is_private(address: str) -> bool:
    return any(ip_address(address) in network for network in _PRIVATE)


_AT_ONCE = 16
_MOST_NAMES = 100  # looked up in DNS; no public CA accepts more
_SIGN = (
    "re-sign the zone, or correct the DS record in the parent zone: CAs do not issue for names that fail DNSSEC "
    "validation"
)
_HTTP01, _TLS_ALPN = "http-01", "tls-alpn-01"


async def look_at_challenge(
    wanted: Certificate,
    identifiers: Sequence[Identifier],
    issuers: Issuers,
    dns: DnsSolvers,
    issuer: AskedIssuer | None = None,
    leads_here: LeadsHere | None = None,
) -> list[Finding]:
    """Check that a certificate's challenge and its provider exist, and what DNS says about each name.

    With the `issuer`, also whether it can reach the addresses; with `leads_here`, whether this server answers there.
    """
    if not identifiers:
        return []  # what is wrong with the names is said elsewhere
    chosen, responder = issuers.choice(wanted)
    method = _method(chosen, responder)
    if method == NO_PROOF:
        return [Finding(check="challenge", ok=True, detail="this CA requires no domain validation")]
    found = complaints("challenge", issuers.solver_for, wanted)
    if not found:
        detail = f"{method} with '{split_method(chosen)[1] or display_name(responder) or chosen}'"
        found = [Finding(check="challenge", ok=True, detail=detail)]
    if len(identifiers) > _MOST_NAMES:
        found.append(Finding(check="challenge", ok=None, detail=f"only the first {_MOST_NAMES} names are checked"))
    names = identifiers[:_MOST_NAMES]
    if not chosen:
        # Other web servers only answer for a real token.
        ours = leads_here if method == _HTTP01 and responder in OWN else None
        # A wildcard requires dns-01, which is already reported. No address record can change that.
        hosts = [name for name in names if not name.wildcard]
        return [*found, *await look_at_addresses(dns.lookup, hosts, method, issuer, ours)]
    if method == PERSIST_TYPE:
        return found  # look_at_persist checks the rest
    named = [one for one in names if one.type is IdentifierType.DNS]
    try:
        solver = dns.solver(split_method(chosen)[1], wanted.owner)
    except Rejected:  # no such provider, or it can't be set up: already reported
        return found
    account = (await issuers.get(wanted.issuer).facts()).account if method == ACCOUNT_TYPE else ""
    return [*found, *await look_at_records(dns, solver, named, account)]


def _method(dns_challenge: str, http_challenge: str) -> str:
    """Return the type of the challenges that will be used."""
    if dns_challenge:
        return split_method(dns_challenge)[0]
    return {"": NO_PROOF, _TLS_ALPN: _TLS_ALPN}.get(http_challenge, _HTTP01)


async def look_at_dnssec(question: Question, dns: DnsSolvers) -> list[Finding]:
    """Return a finding for names whose signatures our resolvers reject. Silence proves nothing: few of them look."""

    async def one(name: str) -> tuple[str, Finding] | None:
        try:
            await dns.lookup.check_signatures(name)
        except DnsFailed as error:
            if error.cause == "dnssec":
                return name, Finding(check="dnssec", ok=False, detail=str(error), remedy=_SIGN)
        return None

    bases = {one.base for one in question.names[:_MOST_NAMES] if one.type is IdentifierType.DNS}
    return merged(filter(None, await together(one, sorted(bases), at_once=_AT_ONCE)))


async def look_at_caa(question: Question, issuer: AskedIssuer, issuers: Issuers, dns: DnsSolvers) -> list[Finding]:
    """Check that CAA records let the CA issue for each name, to our account and with the method that will be used."""
    method = ""
    with suppress(InvalidRequest):  # reported by look_at_challenge
        method = _method(*issuers.choice(question.wanted))
    verdicts = await judge_caa(dns.lookup, await issuer.facts(), question.names[:_MOST_NAMES], method)
    return merged(
        (str(name), Finding(check="caa", ok=one.allowed, detail=one.why, remedy=one.remedy, record=one.record))
        for name, one in verdicts.items()
    )


async def look_at_persist(
    question: Question, issuer: AskedIssuer, issuers: Issuers, dns: DnsSolvers, clock: Clock
) -> list[Finding]:
    """Return findings for the names, with the record to create where it is missing; nothing for other challenges."""
    chosen = ""
    with suppress(InvalidRequest):  # reported by look_at_challenge
        chosen, _ = issuers.choice(question.wanted)
    if chosen != PERSIST_TYPE:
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
    names = [one for one in question.names[:_MOST_NAMES] if one.type is IdentifierType.DNS]
    return await look_at_grants(dns.lookup, names, facts, clock.now())
