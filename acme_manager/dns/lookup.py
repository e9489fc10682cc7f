"""Finds where a record belongs, and which servers are authoritative for it.

There are two methods. The zone's own servers are queried if they will also be queried for the record later: a resolver
would cache for minutes that the record does not exist (RFC 2308), just before it is written. If queries to these
servers are disabled (`ask_authoritative`), they are probably unreachable, so the resolvers are queried instead.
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
_MAX_CUTS = 8  # below the starting zone
_MEMORY = 300.0  # for zones and their servers
_MEMORIES = 4096
Primary = Callable[[str], Awaitable[Message]]
"""Queries a primary server for a name's CNAME record, and returns the response. Raises DnsFailed."""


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
    """Selects the query settings for a name: the general settings, or an override in `dns_zones`."""

    def __init__(self, config: DnsConfig) -> None:
        self._others = ZoneRule(
            resolvers=_servers(config.resolvers),
            ask_authoritative=config.ask_authoritative,
            ask_resolvers=config.ask_resolvers,
            wait=config.propagation_wait,
        )
        self._zones = {zone: self._of_zone(config, zone) for zone in config.zones}

    def of(self, name: str) -> ZoneRule:
        """Return the settings of the longest configured zone that contains the name, or the defaults."""
        return next((self._zones[zone] for zone in enclosing(name) if zone in self._zones), self._others)

    def _of_zone(self, config: DnsConfig, name: str) -> ZoneRule:
        zone = config.zones[name]
        defaults = self._others
        if zone.check:
            ask_authoritative = zone.check == AUTHORITATIVE
            ask_resolvers = zone.check == RESOLVERS
        else:
            ask_authoritative = bool(zone.servers) or defaults.ask_authoritative
            ask_resolvers = defaults.ask_resolvers
        # A zone that specifies where to check is checked instead of using the general wait.
        default_wait = 0.0 if zone.check or zone.servers else defaults.wait
        return ZoneRule(
            resolvers=_servers(zone.resolvers) or defaults.resolvers,
            servers=_servers(zone.servers),
            ask_authoritative=ask_authoritative,
            ask_resolvers=ask_resolvers,
            wait=zone.wait or default_wait,
            timeout=zone.timeout,
            interval=zone.interval,
        )


def remedy_for_views(own: str, zone: str) -> str:
    """Return advice for a provider that writes to `provider_zone`, while this host finds the name in `zone`."""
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
    """The response of a zone's servers about a name, and the zone that contains the name."""

    zone: str
    answer: Message


class Records(msgspec.Struct, frozen=True):
    """A name's records of one type. `name` is the end of the CNAME chain, which owns the records."""

    name: str
    data: tuple[Rdata, ...]


class Lookup:
    """Makes all DNS queries about names. The single instance of a process caches zones and servers, never records."""

    def __init__(self, config: DnsConfig) -> None:
        self._config = config
        self.rules = ZoneRules(config).of
        self._zones = ExpiringCache[str](_MEMORY, _MEMORIES)
        self._servers = ExpiringCache[tuple[Server, ...]](_MEMORY, _MEMORIES)
        self.queries = Queries(config.timeout)
        self._system: tuple[Server, ...] = ()
        self.streams = KeptStreams()  # for providers that make changes through DNS itself

    def resolvers(self, name: str) -> tuple[Server, ...]:
        """Return a name's configured resolvers, or those of /etc/resolv.conf. Raises DnsFailed if there are none."""
        configured = self.rules(name).resolvers
        if configured:
            return configured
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

        `query_primary` queries the server that will receive the update, if that server answers queries. It is used
        where the only alternative is a resolver, which would cache that there is no record.

        If a wildcard CNAME record is in the chain, the name that it matched comes first: a record at that name takes
        precedence over the wildcard, which is meant for hosts. The end of the chain follows, for providers that can't
        write at that name.
        """
        if not self._config.follow_cname:
            return (name,)
        wildcard_matches: list[str] = []

        async def query_and_detect_wildcard(alias: str) -> Message:
            response = await self._ask_for_alias(alias, primary)
            if not wildcard_matches:
                target = alias_of(response, alias)
                if target is not None and await self._is_of_wildcard(alias, target):
                    wildcard_matches.append(alias)
            return response

        try:
            end, _ = await self._end_of_chain(name, query_and_detect_wildcard)
        except DnsFailed:
            if wildcard_matches:
                return (wildcard_matches[0],)
            raise
        return (*wildcard_matches, end)

    async def records(self, name: str, kind: RdataType) -> Records:
        """Return a name's records of one type, following CNAME records. Raises DnsFailed.

        Where possible, the authoritative servers are queried, as by a CA: the cache of a resolver may be outdated.
        """

        async def query_name(name: str) -> Message:
            if self.rules(name).ask_authoritative:
                return (await self._at_authority(name, kind)).answer
            return await self._resolve(name, kind)

        end, response = await self._end_of_chain(name, query_name)
        return Records(end, records_of(response, end, kind))

    async def resolved_records(self, name: str, kind: RdataType) -> tuple[Rdata, ...]:
        """Return the records of one type that clients get from the resolvers, following CNAMEs. Raises DnsFailed."""
        end, response = await self._end_of_chain(name, lambda alias: self._resolve(alias, kind))
        return records_of(response, end, kind)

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
        configured = self.rules(name).servers
        if configured:
            return configured
        zone = self._zones.get(name)
        cached = self._servers.get(zone) if zone is not None else None
        if cached:
            return cached
        authoritative_response = await self._at_authority(name)
        return await self._servers_of(authoritative_response.zone)

    async def guides(self, name: str) -> Sequence[Server]:
        """Return the servers that another program should query to find a name's zone. Raises DnsFailed.

        A resolver would cache that there is no record, and may have its own zone for this network. So, where allowed,
        the result is the authoritative server that has just responded.
        """
        if not self.rules(name).ask_authoritative:
            return self.resolvers(name)
        return self.queries.by_silence(await self.authoritative(name))[:1]

    async def unfit_servers(self, name: str) -> list[str]:
        """Describe each server of a name's zone that gives no authoritative response. Raises DnsFailed."""
        servers = await self.authoritative(name) if self.rules(name).ask_authoritative else ()

        async def describe_if_lame(server: Server) -> str:
            try:
                description = unfit(await self.queries.ask(server, name, SOA, recurse=False, among=HURRY))
            except NoReply as error:
                description = str(error)
            return f"{server} {description}" if description else ""

        return list(filter(None, await together(describe_if_lame, servers)))

    def zone_at(self, name: str, server: Server) -> str | None:
        """Return the zone in which a name was recently found, if `server` is one of the zone's own servers."""
        zone = self._zones.get(name)
        servers = self._servers.get(zone) if zone is not None else None
        is_authoritative = any(
            candidate.port == server.port and server.address in {candidate.address, candidate.name}
            for candidate in servers or ()
        )
        return zone if is_authoritative else None

    def forget(self, name: str) -> None:
        """Discard the cached zones and servers of a name and its parents, after they have led to a failure."""
        for zone in enclosing(name):
            self._zones.forget(zone)
            self._servers.forget(zone)

    async def _end_of_chain(self, name: str, ask: Callable[[str], Awaitable[Message]]) -> tuple[str, Message]:
        path = [name]
        while True:
            response = await ask(path[-1])
            alias = alias_of(response, path[-1])
            if alias is None:
                return path[-1], response
            if alias in path:
                raise DnsFailed(
                    f"the CNAME records of {name} form a loop: {' -> '.join([*path, alias])}; correct one of these "
                    "records"
                )
            if len(path) > MAX_HOPS:
                raise DnsFailed(f"more than {MAX_HOPS} CNAME records in a row: {' -> '.join(path)}; shorten the chain")
            path.append(alias)

    async def _is_of_wildcard(self, name: str, target: str) -> bool:
        """Return whether a name has its CNAME record from a wildcard, which then answers for the names below it, too.

        Below a name that exists, no wildcard from above applies (RFC 4592 section 3.3.1). A DNAME record also answers
        for all names, but each has a target of its own, and no record can be written below it (RFC 6672 section 2.4).
        """
        child_name = f"_.{name}"
        return len(child_name) <= LONGEST_NAME and alias_of(await self._ask_for_alias(child_name), child_name) == target

    async def _ask_for_alias(self, name: str, primary: Primary | None = None) -> Message:
        settings = self.rules(name)
        if settings.ask_authoritative and not settings.wait:
            return (await self._at_authority(name)).answer
        timeout = self._config.timeout / HURRY if settings.wait else self._config.timeout
        with suppress(DnsFailed), trio.move_on_after(timeout):
            if settings.ask_authoritative:  # a wait may be configured because these servers are unreachable
                return (await self._at_authority(name)).answer
            if primary is not None:
                response = await primary(name)
                if await self._is_public(response, name):
                    return response
        return await self._resolve(name, CNAME)

    async def _is_public(self, answer: Message, name: str) -> bool:
        """Return whether a primary's response is from the zone that resolvers see, rather than an internal view."""
        if unfit(answer):
            return False
        zone = zone_of(answer, name)
        if zone is None:
            return False
        public_soa = records_of(await self._resolve(zone, SOA), zone, SOA)
        primary_soa = [data for rrset in answer.authority if rrset.rdtype == SOA for data in rrset]
        return bool(public_soa) and _origin(public_soa[0]) == _origin(primary_soa[0])

    async def _at_authority(self, name: str, kind: RdataType = CNAME) -> _Found:
        """Query a name at the servers of the zone that its parent is in, or of a zone to which these refer."""
        configured = self.rules(name).servers
        candidate_zones = enclosing(name)
        if not configured and len(candidate_zones) > 1:
            candidate_zones = candidate_zones[1:]
        zone = await self._zone_of(candidate_zones, refers=True)
        hosts = list[str]()
        for _ in range(_MAX_CUTS):
            try:
                servers = configured or await self._servers_of(zone, hosts)
                response = await self.queries.first_usable(servers, name, kind, zone=zone)
            except DnsFailed:
                self.forget(name)
                raise
            child_zone = referral(response, name, zone)
            if child_zone is None:
                soa_zone = zone_of(response, name)
                name_zone = soa_zone if soa_zone is not None else zone
                if soa_zone is not None or kind == CNAME:  # a name with a CNAME record is not the apex of a zone
                    self._zones.put(name, name_zone)
                return _Found(name_zone, response)
            zone = child_zone
            configured = ()
            hosts = delegated(response, child_zone)
        raise DnsFailed(
            f"the zone of {name} can't be found: more than {_MAX_CUTS} delegations in a row; check its NS records"
        )

    async def _zone_of(self, names: Sequence[str], *, refers: bool = False) -> str:
        """Walk up from the first of `names` until an SOA record is found.

        Some resolvers fail for names that have no records themselves. With `accept_parent_zone`, the walk then
        continues upward: the caller queries that zone's servers next, and follows their referrals.

        The resolvers are queried for each name, even below known zones: inside a company, they may know zones that the
        parent does not delegate. If servers are configured for the zone, they are queried instead.
        """
        configured = self.rules(names[0]).servers
        failure = None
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
        """Return a zone's servers, or else those in its parent's delegation: many routers hide their network's zone."""
        cached = self._servers.get(zone)
        if cached is not None:
            return cached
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
                candidates = [Server(address, self._config.authoritative_port, host) for address in addresses]
                if candidates and await self.queries.reaches(candidates[0]):
                    servers = candidates
                    break
                servers = servers or candidates  # if neither can be reached, the error names the first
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
    """Return an SOA record's primary server and contact, which all copies of a zone share, and other zones rarely."""
    return soa.to_text().lower().split()[:2]
