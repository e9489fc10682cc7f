"""What can be known about the records of an order before it is placed: by looking, or by a trial that writes one."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime

import attrs
import trio
from dns.rdatatype import AAAA, A
from msgspec.structs import replace
from typing_extensions import override

from acme_manager.dns.challenge import CHALLENGE_TYPE, PERSIST_TYPE, ServerAnswer, TxtRecord, record_name
from acme_manager.dns.credentials import Choice
from acme_manager.dns.lookup import Lookup, remedy_for_unhosted_zone, remedy_for_views
from acme_manager.dns.persist import PersistRecord, is_granted, record_line
from acme_manager.dns.providers import KnowsItsZones
from acme_manager.dns.query import Server
from acme_manager.dns.responses import UNSEEN
from acme_manager.dns.solver import DnsObserver, DnsSolver, DnsSolvers
from acme_manager.domain.names import Identifier, missing_domain, parse_identifier
from acme_manager.domain.request import Finding, merged
from acme_manager.errors import DnsFailed
from acme_manager.ports.challenges import Challenge
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.util.concurrency import together

_AT_ONCE = 16


async def look_at_records(
    dns: DnsSolvers, solver: DnsSolver, identifiers: Collection[Identifier], account: str
) -> list[Finding]:
    """Find out where each name's record belongs, and whether the provider manages that zone."""

    async def one(identifier: Identifier) -> list[tuple[str, Finding]]:
        try:
            return [(identifier.base, finding) for finding in await _place(dns, solver, identifier, account)]
        except DnsFailed as error:
            return [(identifier.base, Finding(check=CHALLENGE_TYPE, ok=None, detail=str(error)))]

    bases = {identifier.base: identifier for identifier in identifiers}  # a wildcard uses the same record as its base
    found = await together(one, list(bases.values()), at_once=_AT_ONCE)
    return merged(finding for findings in found for finding in findings)


async def _place(dns: DnsSolvers, solver: DnsSolver, identifier: Identifier, account: str) -> list[Finding]:
    """Return what is found about the first place where the record can be written, else about the first.

    Several providers may serve its zone; each gets a finding of its own.
    """
    name = record_name(identifier, account)
    places = await solver.places(name)
    found = [await _look_at_place(dns, solver, name, place) for place in places]
    chosen = next((several for several in found if several[0].ok is not False), found[0])
    return [*chosen, *await _hidden_address(dns, identifier.base)] if places[0] == name else chosen


async def _hidden_address(dns: DnsSolvers, name: str) -> list[Finding]:
    """Warn of a record below a name that has its addresses from a wildcard.

    With that record, the name exists, and no wildcard applies to it any more (RFC 4592 section 2.2.2).
    """
    around = (name, f"_.{name}", f"_.{name.partition('.')[2]}")
    for kind in (A, AAAA):
        with suppress(DnsFailed):
            own, below, beside = [set((await dns.lookup.records(one, kind)).data) for one in around]
            if own and own == below == beside:
                detail = (
                    "the name gets its address from a wildcard DNS record, which stops applying while the "
                    "_acme-challenge record exists"
                )
                remedy = (
                    f"copy the wildcard's DNS records to {name}; otherwise the name does not resolve during "
                    "validation (about a minute)"
                )
                return [Finding(check=CHALLENGE_TYPE, ok=None, detail=detail, remedy=remedy)]
    return []


async def _look_at_place(dns: DnsSolvers, solver: DnsSolver, name: str, target: str) -> list[Finding]:
    try:
        choices = solver.choices(target)
    except DnsFailed as error:
        return [_unusable(error)]
    found = [await _look_at_provider(dns, solver, choice, name, target) for choice in choices]
    if len(choices) == 1:
        return found
    return [
        replace(one, detail=f"with the DNS credentials '{by.credentials}', {one.detail}")
        for by, one in zip(choices, found, strict=True)
    ]


def _unusable(error: DnsFailed) -> Finding:
    ok = None if error.cause == "unavailable" else False
    remedy = "ask an administrator to fix the DNS provider's settings, or choose another dns_challenge"
    return Finding(check=CHALLENGE_TYPE, ok=ok, detail=str(error), remedy=remedy)


async def _look_at_provider(dns: DnsSolvers, solver: DnsSolver, choice: Choice, name: str, target: str) -> Finding:
    try:
        provider = await solver.provider_of(choice, target)
    except DnsFailed as error:
        return _unusable(error)
    zone = await dns.lookup.zone_of(target)
    if missing := missing_domain(target, zone):
        remedy = "check the spelling, and whether the domain has expired; a new domain may not have been published yet"
        return Finding(
            check=CHALLENGE_TYPE, ok=False, detail=f"the domain {missing} does not exist in DNS", remedy=remedy
        )
    where = f"the _acme-challenge record belongs {f'at {target} (CNAME), ' if target != name else ''}in zone {zone}"
    if not isinstance(provider, KnowsItsZones):
        detail = f"{where}; the DNS provider's write access is not tested until the order is placed"
        return Finding(check=CHALLENGE_TYPE, ok=None, detail=detail)
    try:
        own = await provider.own_zone(target)
    except DnsFailed as error:
        if error.cause != "zone":
            return _unusable(error)
        remedy = remedy_for_unhosted_zone(name, zone)
        return Finding(check=CHALLENGE_TYPE, ok=False, detail=f"{where}, but {error}", remedy=remedy)
    if own != zone:
        detail = f"{where}, but the DNS provider would write to its zone {own}, which the CA may not see"
        return Finding(check=CHALLENGE_TYPE, ok=None, detail=detail, remedy=remedy_for_views(own, zone))
    return Finding(
        check=CHALLENGE_TYPE, ok=True, detail=f"{where}, which the DNS provider hosts (write access was not tested)"
    )


async def look_at_grants(
    lookup: Lookup, identifiers: Collection[Identifier], issuer: IssuerFacts, at: datetime
) -> list[Finding]:
    """Return whether each name has the record of dns-persist-01 for our account, and the one to create if not."""

    async def one(identifier: Identifier) -> tuple[str, Finding]:
        grant = PersistRecord(issuers=issuer.caa_identities, account=issuer.account, wildcard=identifier.wildcard)
        try:
            there = await is_granted(lookup, identifier, grant, at)
        except DnsFailed as error:
            return str(identifier), Finding(check=PERSIST_TYPE, ok=None, detail=str(error))
        if there:
            return str(identifier), Finding(
                check=PERSIST_TYPE, ok=True, detail="a TXT record authorizes the issuer's ACME account"
            )
        record = record_line(identifier, grant)
        return str(identifier), Finding(
            check=PERSIST_TYPE,
            ok=False,
            detail="no TXT record authorizes the issuer's ACME account",
            remedy=f"create this DNS record: {record}",
            record=record,
        )

    return merged(await together(one, identifiers, at_once=_AT_ONCE))


Say = Callable[[str], None]
_PATIENCE = 10.0  # seconds for a removed record to disappear
_PAUSE = 0.5
_SHOWS = "shows the record"


@attrs.define(eq=False)
class _Steps(DnsObserver):
    """Tells each step with the elapsed time. Observes the solver, and reports a server when its answer changes."""

    say: Say
    began: float = attrs.field(factory=trio.current_time)
    shown: dict[Server, str] = attrs.field(factory=dict)

    def tell(self, step: str) -> None:
        self.say(f"{trio.current_time() - self.began:7.2f} s  {step}")

    def outcome(self) -> str:
        """Return why a CA would be asked by then."""
        if not self.shown:
            return "propagation is not checked, as configured"
        if set(self.shown.values()) == {_SHOWS}:
            return "all queried servers show the record"
        return "an order would continue: some name servers gave no clear answer, but none reports the record as missing"

    @override
    def written(self, record: TxtRecord) -> None:
        by = f", using the credentials '{record.credentials}'" if record.credentials else ""
        self.tell(f"written by {record.provider}{by}: {record.name} TXT {record.value}")

    @override
    def seen(self, _name: str, server: Server, answer: ServerAnswer) -> None:
        words = _SHOWS if answer.complete else answer.words
        if answer is not UNSEEN and self.shown.get(server) != words:
            self.shown[server] = words
            self.tell(f"{server} {words}")


async def try_record(solvers: DnsSolvers, provider: str, domain: str, say: Say, owner: str = "") -> None:
    """Write a record for a domain like an order would, wait for it, and remove it, whatever happens.

    `provider` is as in `dns_challenge`. Raises InvalidRequest, ConfigInvalid, DnsFailed.
    """
    steps = _Steps(say)
    token = secrets.token_urlsafe(16)
    challenge = Challenge(parse_identifier(domain), "dns-01", token, f"{token}.{secrets.token_urlsafe(32)}")
    solver = solvers.solver(provider, owner)
    solver.observer = steps
    traces = await solver.plan([challenge])
    name, value = traces[0]["name"], traces[0]["value"]
    zone = await solvers.lookup.zone_of(name)
    where = f" in the zone {zone}" if zone else ", but the domain does not exist in DNS"
    steps.tell(f"the record for {domain} belongs at {name}{where}")
    async with solver.presented(traces):
        steps.tell(steps.outcome())
    steps.tell("removed")
    rules = solvers.lookup.rules(name)
    if rules.wait or not (rules.ask_authoritative or rules.ask_resolvers):
        return  # no server is queried, as configured
    until = trio.current_time() + _PATIENCE
    after = await _look(solvers, name, value)
    while any(answer.complete for _, answer in after) and trio.current_time() < until:
        await trio.sleep(_PAUSE)
        after = await _look(solvers, name, value)
    for server, answer in after:
        words = "still shows the record: it may be slow to update" if answer.complete else answer.words
        steps.tell(f"{server} {words}")


async def _look(solvers: DnsSolvers, name: str, value: str) -> list[tuple[Server, ServerAnswer]]:
    """Return what each server that is queried for a name shows."""
    lookup = solvers.lookup
    recurse = not lookup.rules(name).ask_authoritative
    servers = lookup.resolvers(name) if recurse else await lookup.authoritative(name)

    async def one(server: Server) -> tuple[Server, ServerAnswer]:
        return server, await solvers.propagation.look(name, server, [value], recurse=recurse)

    return await together(one, servers)
