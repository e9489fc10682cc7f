"""Checks the DNS records of an order before it is placed: with lookups, or with a test that writes a record."""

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

    async def check_identifier(identifier: Identifier) -> list[tuple[str, Finding]]:
        try:
            return [(identifier.base, finding) for finding in await _place(dns, solver, identifier, account)]
        except DnsFailed as error:
            return [(identifier.base, Finding(check=CHALLENGE_TYPE, ok=None, detail=str(error)))]

    bases = {identifier.base: identifier for identifier in identifiers}  # a wildcard uses the same record as its base
    results = await together(check_identifier, list(bases.values()), at_once=_AT_ONCE)
    return merged(finding for findings in results for finding in findings)


async def _place(dns: DnsSolvers, solver: DnsSolver, identifier: Identifier, account: str) -> list[Finding]:
    """Return the findings for the first target at which the record can be written, or else for the first target.

    Several providers may serve the target's zone, and each gets its own finding.
    """
    name = record_name(identifier, account)
    targets = await solver.places(name)
    results = [await _look_at_place(dns, solver, name, target) for target in targets]
    chosen = next((findings for findings in results if findings[0].ok is not False), results[0])
    if targets[0] == name:
        return [*chosen, *await _hidden_address(dns, identifier.base)]
    return chosen


async def _hidden_address(dns: DnsSolvers, name: str) -> list[Finding]:
    """Warn if a name gets its addresses from a wildcard, which the challenge record would disable.

    With a record below it, the name exists, and no wildcard applies to it any more (RFC 4592 section 2.2.2).
    """
    probe_names = (name, f"_.{name}", f"_.{name.partition('.')[2]}")
    for record_type in (A, AAAA):
        with suppress(DnsFailed):
            addresses, child_addresses, sibling_addresses = [
                set((await dns.lookup.records(probe_name, record_type)).data) for probe_name in probe_names
            ]
            if addresses and addresses == child_addresses == sibling_addresses:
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
        bindings = solver.choices(target)
    except DnsFailed as error:
        return [_unusable(error)]
    findings = [await _look_at_provider(dns, solver, binding, name, target) for binding in bindings]
    if len(bindings) == 1:
        return findings
    return [
        replace(finding, detail=f"with the DNS credentials '{binding.credentials}', {finding.detail}")
        for binding, finding in zip(bindings, findings, strict=True)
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
    missing = missing_domain(target, zone)
    if missing:
        remedy = "check the spelling, and whether the domain has expired; a new domain may not have been published yet"
        return Finding(
            check=CHALLENGE_TYPE, ok=False, detail=f"the domain {missing} does not exist in DNS", remedy=remedy
        )
    cname_note = f"at {target} (CNAME), " if target != name else ""
    location = f"the _acme-challenge record belongs {cname_note}in zone {zone}"
    if not isinstance(provider, KnowsItsZones):
        detail = f"{location}; the DNS provider's write access is not tested until the order is placed"
        return Finding(check=CHALLENGE_TYPE, ok=None, detail=detail)
    try:
        hosted_zone = await provider.own_zone(target)
    except DnsFailed as error:
        if error.cause != "zone":
            return _unusable(error)
        remedy = remedy_for_unhosted_zone(name, zone)
        return Finding(check=CHALLENGE_TYPE, ok=False, detail=f"{location}, but {error}", remedy=remedy)
    if hosted_zone != zone:
        detail = f"{location}, but the DNS provider would write to its zone {hosted_zone}, which the CA may not see"
        return Finding(check=CHALLENGE_TYPE, ok=None, detail=detail, remedy=remedy_for_views(hosted_zone, zone))
    return Finding(
        check=CHALLENGE_TYPE, ok=True, detail=f"{location}, which the DNS provider hosts (write access was not tested)"
    )


async def look_at_grants(
    lookup: Lookup, identifiers: Collection[Identifier], issuer: IssuerFacts, at: datetime
) -> list[Finding]:
    """Check that each name has the dns-persist-01 record for our account. A finding shows the record to create."""

    async def check_identifier(identifier: Identifier) -> tuple[str, Finding]:
        grant = PersistRecord(issuers=issuer.caa_identities, account=issuer.account, wildcard=identifier.wildcard)
        try:
            exists = await is_granted(lookup, identifier, grant, at)
        except DnsFailed as error:
            return str(identifier), Finding(check=PERSIST_TYPE, ok=None, detail=str(error))
        if exists:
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

    return merged(await together(check_identifier, identifiers, at_once=_AT_ONCE))


Say = Callable[[str], None]
_PATIENCE = 10.0  # for a removed record to disappear
_PAUSE = 0.5
_SHOWS = "shows the record"


@attrs.define(eq=False)
class _Steps(DnsObserver):
    """Prints each step of a DNS test with the elapsed time, and each server's result whenever the result changes."""

    say: Say
    began: float = attrs.field(factory=trio.current_time)
    shown: dict[Server, str] = attrs.field(factory=dict)

    def tell(self, step: str) -> None:
        self.say(f"{trio.current_time() - self.began:7.2f} s  {step}")

    def outcome(self) -> str:
        """Return the reason why an order would now ask the CA to validate."""
        if not self.shown:
            return "propagation is not checked, as configured"
        if set(self.shown.values()) == {_SHOWS}:
            return "all queried servers show the record"
        return "an order would continue: some name servers gave no clear answer, but none reports the record as missing"

    @override
    def written(self, record: TxtRecord) -> None:
        credentials_note = f", using the credentials '{record.credentials}'" if record.credentials else ""
        self.tell(f"written by {record.provider}{credentials_note}: {record.name} TXT {record.value}")

    @override
    def seen(self, _name: str, server: Server, answer: ServerAnswer) -> None:
        status = _SHOWS if answer.complete else answer.words
        if answer is not UNSEEN and self.shown.get(server) != status:
            self.shown[server] = status
            self.tell(f"{server} {status}")


async def try_record(solvers: DnsSolvers, provider: str, domain: str, say: Say, owner: str = "") -> None:
    """Write a record for a domain like an order would, wait for it, and remove it, whatever happens.

    `provider` is as in `dns_challenge`. Raises InvalidRequest, ConfigInvalid, DnsFailed.
    """
    progress = _Steps(say)
    token = secrets.token_urlsafe(16)
    challenge = Challenge(parse_identifier(domain), "dns-01", token, f"{token}.{secrets.token_urlsafe(32)}")
    solver = solvers.solver(provider, owner)
    solver.observer = progress
    records = await solver.plan([challenge])
    name = records[0]["name"]
    value = records[0]["value"]
    zone = await solvers.lookup.zone_of(name)
    location = f" in the zone {zone}" if zone else ", but the domain does not exist in DNS"
    progress.tell(f"the record for {domain} belongs at {name}{location}")
    async with solver.presented(records):
        progress.tell(progress.outcome())
    progress.tell("removed")
    settings = solvers.lookup.rules(name)
    if settings.wait or not (settings.ask_authoritative or settings.ask_resolvers):
        return  # no server is queried, as configured
    deadline = trio.current_time() + _PATIENCE
    results = await _look(solvers, name, value)
    while any(result.complete for _, result in results) and trio.current_time() < deadline:
        await trio.sleep(_PAUSE)
        results = await _look(solvers, name, value)
    for server, result in results:
        status = "still shows the record: it may be slow to update" if result.complete else result.words
        progress.tell(f"{server} {status}")


async def _look(solvers: DnsSolvers, name: str, value: str) -> list[tuple[Server, ServerAnswer]]:
    """Query the servers that are checked for a name, and return each server with its result."""
    lookup = solvers.lookup
    recurse = not lookup.rules(name).ask_authoritative
    servers = lookup.resolvers(name) if recurse else await lookup.authoritative(name)

    async def query_server(server: Server) -> tuple[Server, ServerAnswer]:
        return server, await solvers.propagation.look(name, server, [value], recurse=recurse)

    return await together(query_server, servers)
