"""Finds where a record belongs, and which servers are authoritative for it.

There are two ways to find out. The zone's own servers are asked if they will also be queried for the record later: a
resolver would cache for minutes that the record does not exist (RFC 2308), just before it is written. If querying them
is switched off (`ask_authoritative`), they are probably out of reach, so the resolvers are asked instead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import chain

import dns.resolver
import msgspec
import structlog
import trio
from dns.message import Message
from dns.rdata import Rdata
from dns.rdatatype import AAAA, CAA, CNAME, NS, SOA, A, RdataType

from acme_manager.config.model import AUTHORITATIVE, RESOLVERS, DnsConfig
from acme_manager.dns.challenge import LONGEST_NAME, enclosing, within
from acme_manager.dns.query import HURRY, NoReply, Queries, RefusedName, Server
from acme_manager.dns.responses import alias_of, delegated, records_of, referral, targets, unfit, zone_of
from acme_manager.dns.tcp_pool import KeptStreams
from acme_manager.errors import DnsFailed
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

MAX_HOPS = 8  # CNAME records in a row, as for resolvers
_MAX_CUTS = 8  # delegations below the zone that we start from
_MEMORY = 300.0  # seconds for which zones and their servers are cached
_MEMORIES = 4096
Primary = Callable[[str], Awaitable[Message]]
"""Returns what a primary server answers to a query for a name's CNAME record. Raises DnsFailed."""


class ZoneRule(msgspec.Struct, frozen=True, kw_only=True):
    """How to query the names of one zone. Times are in seconds; 0 means the provider's own value."""

    resolvers: tuple[Server, ...]  # empty: the system's
    servers: tuple[Server, ...] = ()  # instead of those in the NS records
    ask_authoritative: bool
    ask_resolvers: bool
    wait: float  # above 0: wait this long instead of checking
    timeout: float = 0.0
    interval: float = 0.0


class ZoneRules:
    """Finds how to query a name: by the general settings, or the exceptions in `dns_zones`."""

    def __init__(self, config: DnsConfig) -> None:
        self._others = ZoneRule(
            resolvers=_servers(config.resolvers),
            ask_authoritative=config.ask_authoritative,
            ask_resolvers=config.ask_resolvers,
            wait=config.propagation_wait,
        )
        self._zones = {zone: self._of_zone(config, zone) for zone in config.zones}

    def of(self, name: str) -> ZoneRule:
        """Return the rules of the longest zone that the name is in."""
        return next((self._zones[zone] for zone in enclosing(name) if zone in self._zones), self._others)

    def _of_zone(self, config: DnsConfig, name: str) -> ZoneRule:
        zone, others = config.zones[name], self._others
        looks = bool(zone.check or zone.servers)  # a zone that says where to check does so instead of the general wait
        return ZoneRule(
            resolvers=_servers(zone.resolvers) or others.resolvers,
            servers=_servers(zone.servers),
            ask_authoritative=zone.check == AUTHORITATIVE
            if zone.check
            else bool(zone.servers) or others.ask_authoritative,
            ask_resolvers=zone.check == RESOLVERS if zone.check else others.ask_resolvers,
            wait=zone.wait or (0.0 if looks else others.wait),
            timeout=zone.timeout,
            interval=zone.interval,
        )


def remedy_for_views(own: str, zone: str) -> str:
    """Return what helps if a provider writes into its zone `own`, and this host finds the name in `zone`."""
    if within(zone, own):
        return (
            f"if the zone {zone} exists only in your network (split-horizon DNS), set dns_zones.{zone}.resolvers in "
            f"config.yml to public resolvers; otherwise host {zone} at the DNS provider"
        )
    return (
        f"delegate {own} to the DNS provider's name server, or make sure that the CA's resolvers can resolve that zone"
    )


def remedy_for_unhosted_zone(name: str, zone: str) -> str:
    """Return what to do if the DNS provider does not host `zone`, in which the challenge record `name` belongs."""
    return f"host the zone {zone} at the DNS provider, or add a CNAME record from {name} to a zone that it hosts"


def _servers(pairs: tuple[tuple[str, int], ...]) -> tuple[Server, ...]:
    return tuple(Server(address, port) for address, port in pairs)


class _Found(msgspec.Struct, frozen=True):
    """What a zone's servers say about a name, and the zone that the name is in."""

    zone: str
    answer: Message


class Records(msgspec.Struct, frozen=True):
    """A name's records of one type. `name` is the end of the CNAME chain, which is where they are."""

    name: str
    data: tuple[Rdata, ...]


class Lookup:
    """Makes all DNS queries about names. There is one per process: it caches zones and servers, but never records."""

    def __init__(self, config: DnsConfig) -> None:
        self._config, self.rules = config, ZoneRules(config).of  # the latter returns how to query a name
        self._zones = ExpiringCache[str](_MEMORY, _MEMORIES)  # by name
        self._servers = ExpiringCache[tuple[Server, ...]](_MEMORY, _MEMORIES)  # by zone
        self.queries = Queries(config.timeout)
        self._system: tuple[Server, ...] = ()
        self.streams = KeptStreams()  # for providers that make changes through DNS itself

    def resolvers(self, name: str) -> tuple[Server, ...]:
        """Return a name's configured resolvers, or those of /etc/resolv.conf. Raises DnsFailed if there are none."""
        if found := self.rules(name).resolvers:
            return found
        if not self._system:
            with suppress(dns.resolver.NoResolverConfiguration):
                self._system = tuple(Server(str(server)) for server in dns.resolver.Resolver().nameservers)
            if not self._system:
                raise DnsFailed(
                    "this server has no DNS resolver: add one to /etc/resolv.conf, or set ACME_MANAGER_DNS_RESOLVERS"
                )
        return self._system

    async def places(self, name: str, primary: Primary | None = None) -> tuple[str, ...]:
        """Return where a TXT record for `name` belongs: at the end of its CNAME chain. Raises DnsFailed.

        `primary` is the server that will be told to write, if it answers queries. It is asked where only resolvers
        could be, which would remember that there is no record.

        If a wildcard's CNAME record is in the chain, the name for which it stands in comes first: a record there takes
        precedence over the wildcard, which is for hosts. The end is for those who can't write at that name.
        """
        if not self._config.follow_cname:
            return (name,)
        own: list[str] = []

        async def ask(at: str) -> Message:
            answer = await self._ask_for_alias(at, primary)
            if not own and (target := alias_of(answer, at)) is not None and await self._is_of_wildcard(at, target):
                own.append(at)
            return answer

        try:
            end, _ = await self._end_of_chain(name, ask)
        except DnsFailed:
            if own:
                return (own[0],)
            raise
        return (*own, end)

    async def records(self, name: str, kind: RdataType) -> Records:
        """Return the records of one type of a name, or of the name that it is an alias of. Raises DnsFailed.

        Where possible, the zones' own servers are queried, as by a CA: the cache of a resolver may be outdated.
        """

        async def ask(name: str) -> Message:
            if self.rules(name).ask_authoritative:
                return (await self._at_authority(name, kind)).answer
            return await self._resolve(name, kind)

        end, answer = await self._end_of_chain(name, ask)
        return Records(end, records_of(answer, end, kind))

    async def resolved_records(self, name: str, kind: RdataType) -> tuple[Rdata, ...]:
        """Return the records of one type that clients get from the resolvers, following CNAMEs. Raises DnsFailed."""
        end, answer = await self._end_of_chain(name, lambda alias: self._resolve(alias, kind))
        return records_of(answer, end, kind)

    async def check_signatures(self, name: str) -> None:
        """Have the resolvers validate a name's zone. Raises DnsFailed, with the cause `dnssec` if they reject it.

        The query is one that a CA sends as well.
        """
        await self._resolve(name, CAA)

    async def zone_of(self, name: str) -> str:
        """Return the zone that a name is in, whether or not the name exists. Raises DnsFailed."""
        if self.rules(name).ask_authoritative:
            return (await self._at_authority(name)).zone
        return await self._zone_of(enclosing(name))

    async def authoritative(self, name: str) -> tuple[Server, ...]:
        """Return every server of the zone that a name is in. Raises DnsFailed."""
        if configured := self.rules(name).servers:
            return configured
        zone = self._zones.get(name)
        known = self._servers.get(zone) if zone is not None else None
        return known or await self._servers_of((await self._at_authority(name)).zone)

    async def guides(self, name: str) -> Sequence[Server]:
        """Return the servers that another program should ask for a name's zone. Raises DnsFailed.

        A resolver would remember that there is no record, and may have a zone of its own for this network. Of the
        zone's servers, it is the one that has just answered us.
        """
        if not self.rules(name).ask_authoritative:
            return self.resolvers(name)
        return self.queries.by_silence(await self.authoritative(name))[:1]

    async def unfit_servers(self, name: str) -> list[str]:
        """Return the servers of a name's zone that say nothing about it, each with what it does. Raises DnsFailed."""
        servers = await self.authoritative(name) if self.rules(name).ask_authoritative else ()

        async def one(server: Server) -> str:
            try:
                said = unfit(await self.queries.ask(server, name, SOA, recurse=False, among=HURRY))
            except NoReply as error:
                said = str(error)
            return f"{server} {said}" if said else ""

        return list(filter(None, await together(one, servers)))

    def zone_at(self, name: str, server: Server) -> str | None:
        """Return the zone in which a name was recently found, if `server` is one of the zone's own servers."""
        zone = self._zones.get(name)
        servers = self._servers.get(zone) if zone is not None else None
        own = any(one.port == server.port and server.address in {one.address, one.name} for one in servers or ())
        return zone if own else None

    def forget(self, name: str) -> None:
        """Discard the cached zone and servers of a name, because they led nowhere."""
        for one in enclosing(name):
            self._zones.forget(one)
            self._servers.forget(one)

    async def _end_of_chain(self, name: str, ask: Callable[[str], Awaitable[Message]]) -> tuple[str, Message]:
        path = [name]
        while (alias := alias_of(answer := await ask(path[-1]), path[-1])) is not None:
            if alias in path:
                raise DnsFailed(
                    f"the CNAME records of {name} form a loop: {' -> '.join([*path, alias])}; correct one of these "
                    "records"
                )
            if len(path) > MAX_HOPS:
                raise DnsFailed(f"more than {MAX_HOPS} CNAME records in a row: {' -> '.join(path)}; shorten the chain")
            path.append(alias)
        return path[-1], answer

    async def _is_of_wildcard(self, name: str, target: str) -> bool:
        """Return whether a name has its CNAME record from a wildcard, which then answers for the names below it, too.

        Below a name that exists, no wildcard from above applies (RFC 4592 section 3.3.1). A DNAME record also answers
        for all names, but each has a target of its own, and no record can be written below it (RFC 6672 section 2.4).
        """
        below = f"_.{name}"
        return len(below) <= LONGEST_NAME and alias_of(await self._ask_for_alias(below), below) == target

    async def _ask_for_alias(self, name: str, primary: Primary | None = None) -> Message:
        rules = self.rules(name)
        if rules.ask_authoritative and not rules.wait:
            return (await self._at_authority(name)).answer
        with suppress(DnsFailed), trio.move_on_after(self._config.timeout / (HURRY if rules.wait else 1)):
            if rules.ask_authoritative:  # there may be a wait because these servers are out of reach
                return (await self._at_authority(name)).answer
            if primary is not None and await self._is_public(answer := await primary(name), name):
                return answer
        return await self._resolve(name, CNAME)

    async def _is_public(self, answer: Message, name: str) -> bool:
        """Return whether a primary's answer is from the zone that resolvers see, not from one of its own network."""
        if unfit(answer) or (zone := zone_of(answer, name)) is None:
            return False
        seen = records_of(await self._resolve(zone, SOA), zone, SOA)
        own = [data for rrset in answer.authority if rrset.rdtype == SOA for data in rrset]
        return bool(seen) and _origin(seen[0]) == _origin(own[0])

    async def _at_authority(self, name: str, kind: RdataType = CNAME) -> _Found:
        """Query a name at the servers of the zone that its parent is in, or of a zone to which these refer."""
        configured, above = self.rules(name).servers, enclosing(name)
        zone, hosts = await self._zone_of(above if configured else above[1:] or above, refers=True), list[str]()
        for _ in range(_MAX_CUTS):
            try:
                servers = configured or await self._servers_of(zone, hosts)
                answer = await self.queries.first_usable(servers, name, kind, zone=zone)
            except DnsFailed:
                self.forget(name)
                raise
            below = referral(answer, name, zone)
            if below is None:
                own = zone_of(answer, name)
                if own is not None or kind == CNAME:  # a name with a CNAME record is not the apex of a zone
                    self._zones.put(name, own if own is not None else zone)
                return _Found(own if own is not None else zone, answer)
            zone, configured, hosts = below, (), delegated(answer, below)
        raise DnsFailed(
            f"the zone of {name} can't be found: more than {_MAX_CUTS} delegations in a row; check its NS records"
        )

    async def _zone_of(self, names: Sequence[str], *, refers: bool = False) -> str:
        """Walk up from the first of `names` until an SOA record is found.

        Some resolvers fail for names that have no records themselves. Then the names above will do if the zone `refers`
        to those below it, because its servers are asked next.

        The resolvers are queried for each name, even below known zones: inside a company, they may know zones that the
        parent does not delegate. If servers are configured for the zone, they are queried instead.
        """
        configured, failure = self.rules(names[0]).servers, None
        for name in names:
            try:
                zone = self._zones.get(name) or zone_of(await self._resolve(name, SOA, configured), name)
            except RefusedName as error:
                if not refers:
                    raise
                failure = failure or error
                continue
            if zone is not None:
                self._zones.put(names[0], zone)
                return zone
        if configured:
            raise self._not_authoritative(names[0], failure)
        raise failure or DnsFailed(
            f"the DNS resolvers found no zone that contains {names[0]}; check the spelling, and that the domain is "
            "registered",
            cause="zone",
        )

    def _not_authoritative(self, name: str, refusal: DnsFailed | None) -> DnsFailed:
        """Return the error for servers in `dns_zones` that do not serve the zone of `name`, such as resolvers."""
        zone = next(parent for parent in enclosing(name) if parent in self._config.zones)
        servers = ", ".join(map(str, self.rules(name).servers))
        reason = str(refusal) if refusal else f"no zone that contains {name} was found at {servers}"
        remedy = (
            f"dns_zones.{zone}.servers in config.yml must list authoritative name servers; "
            f"list resolvers in dns_zones.{zone}.resolvers instead"
        )
        if refusal:
            return RefusedName(f"{reason}. {remedy}", server=refusal.server, cause=refusal.cause)
        return DnsFailed(f"{reason}. {remedy}", cause="zone")

    async def _servers_of(self, zone: str, delegated_to: Sequence[str] = ()) -> tuple[Server, ...]:
        """Return a zone's servers, or those that its parent names: many routers hide the zone of their network."""
        if (known := self._servers.get(zone)) is not None:
            return known
        hosts = sorted(set(targets(await self._resolve(zone, NS), NS) or delegated_to))
        servers = tuple(sorted(chain.from_iterable(await together(self._at, hosts))))
        if not servers:
            names = ", ".join(hosts) or "none"
            raise DnsFailed(
                f"no name server of zone {zone} has an IP address (NS records: {names}); correct the zone's NS records"
            )
        self._servers.put(zone, servers)
        return servers

    async def _at(self, host: str) -> Sequence[Server]:
        """Return a name server at its IPv4 addresses, or at its IPv6 addresses if this host can't reach those.

        A server without an address is lame; a CA will not find it either.
        """
        servers: list[Server] = []
        try:
            for kind in (A, AAAA):
                addresses = targets(await self._resolve(host, kind), kind)
                others = [Server(address, self._config.authoritative_port, host) for address in addresses]
                if others and await self.queries.reaches(others[0]):
                    servers = others
                    break
                servers = servers or others  # if neither can be reached, the error names the first
        except DnsFailed as error:
            _log.warning(
                "can't resolve the address of a name server; skipping this name server. Check the zone's NS records",
                host=host,
                error=str(error),
            )
        return servers

    async def _resolve(self, name: str, kind: RdataType, configured: Sequence[Server] = ()) -> Message:
        return await self.queries.first_usable(configured or self.resolvers(name), name, kind, recurse=not configured)


def _origin(soa: Rdata) -> list[str]:
    """Return the server and the person that an SOA record names: the same in all copies of a zone, hardly in others."""
    return soa.to_text().lower().split()[:2]
