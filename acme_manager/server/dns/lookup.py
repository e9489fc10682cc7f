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
from cachetools import TTLCache
from dns.message import Message
from dns.rdata import Rdata
from dns.rdatatype import AAAA, CAA, CNAME, NS, SOA, TXT, A, RdataType

from acme_manager.common.config.model import AUTHORITATIVE, RESOLVERS, DnsConfig
from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.dns.challenge import MAX_DNS_NAME_LENGTH, is_within_zone, list_name_and_parent_domains
from acme_manager.server.dns.query import (
    PROBE_TIMEOUT_DIVISOR,
    DnsQueryRejected,
    DnsServer,
    FailoverDnsClient,
    NoDnsResponse,
)
from acme_manager.server.dns.responses import (
    Delegation,
    decode_txt_values,
    describe_non_authoritative_response,
    get_answer_records,
    get_answer_texts,
    get_cname_target,
    get_referral_zone,
    get_zone_from_soa,
    parse_delegation,
)
from acme_manager.server.dns.tcp_pool import DnsTcpConnectionPool

_log = structlog.get_logger(__name__)

MAX_CNAME_HOPS = 8  # CNAME records in a row, as for resolvers
_MAX_DELEGATIONS = 8  # below the starting zone
_CACHE_TTL_SECONDS = 300.0  # for zones and their servers
_MAX_CACHE_ENTRIES = 4096
PrimaryCnameQuery = Callable[[str], Awaitable[Message]]
"""Queries a primary server for a name's CNAME record, and returns the response. Raises DnsFailed."""


class ZoneQuerySettings(msgspec.Struct, frozen=True, kw_only=True):
    """How to query the names of one zone. Times are in seconds; 0 means the provider's own value."""

    resolvers: tuple[DnsServer, ...]  # empty: the system's
    servers: tuple[DnsServer, ...] = ()  # instead of those in the NS records
    ask_authoritative: bool
    ask_resolvers: bool
    wait: float  # above 0: wait this long instead of checking
    timeout: float = 0.0
    interval: float = 0.0


class ZoneQuerySettingsTable:
    """Selects the query settings for a name: the general settings, or an override in `dns_zones`."""

    def __init__(self, config: DnsConfig) -> None:
        self._defaults = ZoneQuerySettings(
            resolvers=_make_dns_servers(config.resolvers),
            ask_authoritative=config.ask_authoritative,
            ask_resolvers=config.ask_resolvers,
            wait=config.propagation_wait,
        )
        self._settings_by_zone = {zone: self._build_zone_settings(config, zone) for zone in config.zones}

    def get_settings_for_name(self, name: str) -> ZoneQuerySettings:
        """Return the settings of the longest configured zone that contains the name, or the defaults."""
        return next(
            (
                self._settings_by_zone[zone]
                for zone in list_name_and_parent_domains(name)
                if zone in self._settings_by_zone
            ),
            self._defaults,
        )

    def _build_zone_settings(self, config: DnsConfig, zone_name: str) -> ZoneQuerySettings:
        zone = config.zones[zone_name]
        defaults = self._defaults
        if zone.check:
            ask_authoritative = zone.check == AUTHORITATIVE
            ask_resolvers = zone.check == RESOLVERS
        else:
            ask_authoritative = bool(zone.servers) or defaults.ask_authoritative
            ask_resolvers = defaults.ask_resolvers
        # A zone that specifies where to check is checked instead of using the general wait.
        default_wait = 0.0 if zone.check or zone.servers else defaults.wait
        return ZoneQuerySettings(
            resolvers=_make_dns_servers(zone.resolvers) or defaults.resolvers,
            servers=_make_dns_servers(zone.servers),
            ask_authoritative=ask_authoritative,
            ask_resolvers=ask_resolvers,
            wait=zone.wait or default_wait,
            timeout=zone.timeout,
            interval=zone.interval,
        )


def format_zone_mismatch_advice(provider_zone: str, zone: str) -> str:
    """Return advice for a provider that writes to `provider_zone`, while this host finds the name in `zone`."""
    if is_within_zone(zone, provider_zone):
        return (
            f"if the zone {zone} exists only in your network (split-horizon DNS), set dns_zones.{zone}.resolvers in "
            f"config.yml to public resolvers; otherwise host {zone} at the DNS provider"
        )
    return (
        f"delegate {provider_zone} to the DNS provider's name server, or make sure that the CA's resolvers can "
        "resolve that zone"
    )


def format_unhosted_zone_advice(name: str, zone: str) -> str:
    """Return what to do if the DNS provider does not host `zone`, in which the challenge record `name` belongs."""
    return f"host the zone {zone} at the DNS provider, or add a CNAME record from {name} to a zone that it hosts"


def _make_dns_servers(addresses: tuple[tuple[str, int], ...]) -> tuple[DnsServer, ...]:
    return tuple(DnsServer(address, port) for address, port in addresses)


class _AuthoritativeResponse(msgspec.Struct, frozen=True):
    """The response of a zone's servers about a name, and the zone that contains the name."""

    zone: str
    response: Message


class ResolvedRecords(msgspec.Struct, frozen=True):
    """A name's records of one type. `name` is the end of the CNAME chain, which owns the records."""

    name: str
    data: tuple[Rdata, ...]


class ResolvedAddresses(msgspec.Struct, frozen=True, kw_only=True):
    """A name's addresses. `name` owns the records, and may be the end of a CNAME chain."""

    name: str
    ipv6: Sequence[str]
    ipv4: Sequence[str]

    @property
    def all(self) -> Sequence[str]:
        """The addresses in the order in which a CA prefers them."""
        return [*self.ipv6, *self.ipv4]


class DnsLookup:
    """Makes all DNS queries about names. The single instance of a process caches zones and servers, never records."""

    def __init__(self, config: DnsConfig) -> None:
        self._config = config
        self.get_query_settings = ZoneQuerySettingsTable(config).get_settings_for_name
        self._zone_by_name = TTLCache[str, str](_MAX_CACHE_ENTRIES, _CACHE_TTL_SECONDS, trio.current_time)
        self._servers_by_zone = TTLCache[str, tuple[DnsServer, ...]](
            _MAX_CACHE_ENTRIES, _CACHE_TTL_SECONDS, trio.current_time
        )
        self.client = FailoverDnsClient(config.timeout)
        self._system_resolvers: tuple[DnsServer, ...] = ()
        self.tcp_pool = DnsTcpConnectionPool()  # for providers that make changes through DNS itself

    def get_resolvers(self, name: str) -> tuple[DnsServer, ...]:
        """Return a name's configured resolvers, or those of /etc/resolv.conf. Raises DnsFailed if there are none."""
        configured = self.get_query_settings(name).resolvers
        if configured:
            return configured
        if not self._system_resolvers:
            with suppress(dns.resolver.NoResolverConfiguration):
                self._system_resolvers = tuple(DnsServer(str(server)) for server in dns.resolver.Resolver().nameservers)
            if not self._system_resolvers:
                raise DnsFailed(
                    "this server has no DNS resolver: add one to /etc/resolv.conf, or set ACME_MANAGER_DNS_RESOLVERS"
                )
        return self._system_resolvers

    async def find_txt_record_targets(
        self, name: str, query_primary: PrimaryCnameQuery | None = None
    ) -> tuple[str, ...]:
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
            response = await self._query_before_write(alias, CNAME, query_primary)
            if not wildcard_matches:
                target = get_cname_target(response, alias)
                if target is not None and await self._is_cname_from_wildcard(alias, target):
                    wildcard_matches.append(alias)
            return response

        try:
            end, _ = await self._follow_cname_chain(name, query_and_detect_wildcard)
        except DnsFailed:
            if wildcard_matches:
                return (wildcard_matches[0],)
            raise
        return (*wildcard_matches, end)

    async def fetch_records(self, name: str, record_type: RdataType) -> ResolvedRecords:
        """Return a name's records of one type, following CNAME records. Raises DnsFailed.

        Where possible, the authoritative servers are queried, as by a CA: the cache of a resolver may be outdated.
        """

        async def query_name(name: str) -> Message:
            if self.get_query_settings(name).ask_authoritative:
                return (await self._query_authoritative_servers(name, record_type)).response
            return await self._query_resolvers(name, record_type)

        end, response = await self._follow_cname_chain(name, query_name)
        return ResolvedRecords(end, get_answer_records(response, end, record_type))

    async def fetch_addresses(self, name: str) -> ResolvedAddresses:
        """Return the addresses to which a CA may connect for a name. Raises DnsFailed.

        If the zone's own servers can't be found or reached, the resolvers' answer has to do. Some resolvers answer no
        queries for SOA records.
        """
        try:
            ipv6_records = await self.fetch_records(name, AAAA)
            ipv4_records = await self.fetch_records(name, A)
        except DnsFailed:
            if not self.get_query_settings(name).ask_authoritative:
                raise
            ipv6_records = ResolvedRecords(name, await self.fetch_records_from_resolvers(name, AAAA))
            ipv4_records = ResolvedRecords(name, await self.fetch_records_from_resolvers(name, A))
        # Name servers rotate the records, which must not look like a changed result.
        return ResolvedAddresses(
            name=ipv4_records.name, ipv6=sorted(map(str, ipv6_records.data)), ipv4=sorted(map(str, ipv4_records.data))
        )

    async def list_addresses(self, name: str) -> Sequence[str]:
        """Return the addresses from `fetch_addresses`, IPv6 first. Raises DnsFailed."""
        return (await self.fetch_addresses(name)).all

    async def fetch_records_from_resolvers(self, name: str, record_type: RdataType) -> tuple[Rdata, ...]:
        """Return the records of one type that clients get from the resolvers, following CNAMEs. Raises DnsFailed."""
        end, response = await self._follow_cname_chain(name, lambda alias: self._query_resolvers(alias, record_type))
        return get_answer_records(response, end, record_type)

    async def fetch_own_txt_values(self, name: str) -> frozenset[str]:
        """Return the TXT values at exactly this name, without those of a CNAME's target or of a wildcard.

        The result is empty if the settings rule out lookups before a record is written. Raises DnsFailed.
        """
        settings = self.get_query_settings(name)
        if not self._config.follow_cname and (settings.wait or not settings.ask_authoritative):
            return frozenset()

        async def fetch_values(owner: str) -> frozenset[str]:
            response = await self._query_before_write(owner, TXT)
            return frozenset(decode_txt_values(get_answer_records(response, owner, TXT)))

        # The child comes first, because a concurrent write at the name would hide the wildcard from the child.
        child_name = f"_.{name}"
        wildcard_values = await fetch_values(child_name) if len(child_name) <= MAX_DNS_NAME_LENGTH else frozenset()
        values = await fetch_values(name)
        if values != wildcard_values:
            return values
        if not values or name.startswith("_"):
            return frozenset()
        # An existing name often has the same SPF record as a wildcard below that name. A name that a wildcard covers
        # is no zone's apex, and has the same values as its siblings.
        sibling_name = f"_.{name.partition('.')[2]}"
        is_from_wildcard = await self.find_zone(name) != name and await fetch_values(sibling_name) == values
        return frozenset() if is_from_wildcard else values

    async def check_dnssec_signatures(self, name: str) -> None:
        """Have the resolvers validate a name's zone. Raises DnsFailed, with the cause `dnssec` if they reject it.

        The query is one that a CA sends as well.
        """
        await self._query_resolvers(name, CAA)

    async def find_zone(self, name: str) -> str:
        """Return the zone that a name is in, whether or not the name exists. Raises DnsFailed."""
        if self.get_query_settings(name).ask_authoritative:
            return (await self._query_authoritative_servers(name)).zone
        return await self._find_zone_by_soa_walk(list_name_and_parent_domains(name))

    async def find_authoritative_servers(self, name: str) -> tuple[DnsServer, ...]:
        """Return every server of the zone that a name is in. Raises DnsFailed."""
        configured = self.get_query_settings(name).servers
        if configured:
            return configured
        zone = self._zone_by_name.get(name)
        cached = self._servers_by_zone.get(zone) if zone is not None else None
        if cached:
            return cached
        authoritative_response = await self._query_authoritative_servers(name)
        return await self._find_zone_name_servers(authoritative_response.zone)

    async def select_servers_for_zone_detection(self, name: str) -> Sequence[DnsServer]:
        """Return the servers that another program should query to find a name's zone. Raises DnsFailed.

        A resolver would cache that there is no record, and may have its own zone for this network. So, where allowed,
        the result is the authoritative server that has just responded.
        """
        if not self.get_query_settings(name).ask_authoritative:
            return self.get_resolvers(name)
        return self.client.sort_failed_servers_last(await self.find_authoritative_servers(name))[:1]

    async def describe_lame_servers(self, name: str) -> list[str]:
        """Describe each server of a name's zone that gives no authoritative response. Raises DnsFailed."""
        servers = await self.find_authoritative_servers(name) if self.get_query_settings(name).ask_authoritative else ()

        async def describe_if_lame(server: DnsServer) -> str:
            try:
                description = describe_non_authoritative_response(
                    await self.client.query_server(server, name, SOA, recurse=False, server_count=PROBE_TIMEOUT_DIVISOR)
                )
            except NoDnsResponse as error:
                description = str(error)
            return f"{server} {description}" if description else ""

        return list(filter(None, await map_concurrently(describe_if_lame, servers)))

    def get_cached_zone_on_server(self, name: str, server: DnsServer) -> str | None:
        """Return the zone in which a name was recently found, if `server` is one of the zone's own servers."""
        zone = self._zone_by_name.get(name)
        servers = self._servers_by_zone.get(zone) if zone is not None else None
        is_authoritative = any(
            candidate.port == server.port and server.address in {candidate.address, candidate.name}
            for candidate in servers or ()
        )
        return zone if is_authoritative else None

    def invalidate_cached_zone(self, name: str) -> None:
        """Discard the cached zones and servers of a name and its parents, after they have led to a failure."""
        for zone in list_name_and_parent_domains(name):
            self._zone_by_name.pop(zone, None)
            self._servers_by_zone.pop(zone, None)

    async def _follow_cname_chain(self, name: str, query: Callable[[str], Awaitable[Message]]) -> tuple[str, Message]:
        path = [name]
        while True:
            response = await query(path[-1])
            alias = get_cname_target(response, path[-1])
            if alias is None:
                return path[-1], response
            if alias in path:
                raise DnsFailed(
                    f"the CNAME records of {name} form a loop: {' -> '.join([*path, alias])}; correct one of these "
                    "records"
                )
            if len(path) > MAX_CNAME_HOPS:
                raise DnsFailed(
                    f"more than {MAX_CNAME_HOPS} CNAME records in a row: {' -> '.join(path)}; shorten the chain"
                )
            path.append(alias)

    async def _is_cname_from_wildcard(self, name: str, target: str) -> bool:
        """Return whether a name has its CNAME record from a wildcard, which then answers for the names below it, too.

        Below a name that exists, no wildcard from above applies (RFC 4592 section 3.3.1). A DNAME record also answers
        for all names, but each has a target of its own, and no record can be written below it (RFC 6672 section 2.4).
        """
        child_name = f"_.{name}"
        return (
            len(child_name) <= MAX_DNS_NAME_LENGTH
            and get_cname_target(await self._query_before_write(child_name, CNAME), child_name) == target
        )

    async def _query_before_write(
        self, name: str, record_type: RdataType, query_primary: PrimaryCnameQuery | None = None
    ) -> Message:
        """Query a name that is about to be written. Resolvers come last, because they cache a record's absence."""
        settings = self.get_query_settings(name)
        if settings.ask_authoritative and not settings.wait:
            return (await self._query_authoritative_servers(name, record_type)).response
        timeout = self._config.timeout / PROBE_TIMEOUT_DIVISOR if settings.wait else self._config.timeout
        with suppress(DnsFailed), trio.move_on_after(timeout):
            if settings.ask_authoritative:  # a wait may be configured because these servers are unreachable
                return (await self._query_authoritative_servers(name, record_type)).response
            if query_primary is not None:
                response = await query_primary(name)
                if await self._is_response_from_public_zone(response, name):
                    return response
        return await self._query_resolvers(name, record_type)

    async def _is_response_from_public_zone(self, response: Message, name: str) -> bool:
        """Return whether a primary's response is from the zone that resolvers see, rather than an internal view."""
        if describe_non_authoritative_response(response):
            return False
        zone = get_zone_from_soa(response, name)
        if zone is None:
            return False
        public_soa = get_answer_records(await self._query_resolvers(zone, SOA), zone, SOA)
        primary_soa = [data for rrset in response.authority if rrset.rdtype == SOA for data in rrset]
        return bool(public_soa) and _get_soa_identity(public_soa[0]) == _get_soa_identity(primary_soa[0])

    async def _query_authoritative_servers(self, name: str, record_type: RdataType = CNAME) -> _AuthoritativeResponse:
        """Query a name at the servers of the zone that its parent is in, or of a zone to which these refer."""
        configured = self.get_query_settings(name).servers
        candidate_zones = list_name_and_parent_domains(name)
        if not configured and len(candidate_zones) > 1:
            candidate_zones = candidate_zones[1:]
        zone = await self._find_zone_by_soa_walk(candidate_zones, accept_parent_zone=True)
        delegation = None
        for _ in range(_MAX_DELEGATIONS):
            try:
                servers = configured or await self._find_zone_name_servers(zone, delegation)
                response = await self.client.query_with_failover(servers, name, record_type, zone=zone)
            except DnsFailed:
                self.invalidate_cached_zone(name)
                raise
            child_zone = get_referral_zone(response, name, zone)
            if child_zone is None:
                soa_zone = get_zone_from_soa(response, name)
                name_zone = soa_zone if soa_zone is not None else zone
                if soa_zone is not None or record_type == CNAME:  # a name with a CNAME record is not the apex of a zone
                    self._zone_by_name[name] = name_zone
                return _AuthoritativeResponse(name_zone, response)
            delegation = parse_delegation(response, zone, child_zone)
            zone = child_zone
            configured = ()
        raise DnsFailed(
            f"the zone of {name} can't be found: more than {_MAX_DELEGATIONS} delegations in a row; check its NS "
            "records"
        )

    async def _find_zone_by_soa_walk(self, names: Sequence[str], *, accept_parent_zone: bool = False) -> str:
        """Walk up from the first of `names` until an SOA record is found.

        Some resolvers fail for names that have no records themselves. With `accept_parent_zone`, the walk then
        continues upward: the caller queries that zone's servers next, and follows their referrals.

        The resolvers are queried for each name, even below known zones: inside a company, they may know zones that the
        parent does not delegate. If servers are configured for the zone, they are queried instead.
        """
        configured = self.get_query_settings(names[0]).servers
        failure = None
        for name in names:
            try:
                zone = self._zone_by_name.get(name) or get_zone_from_soa(
                    await self._query_resolvers(name, SOA, configured), name
                )
            except DnsQueryRejected as error:
                if not accept_parent_zone:
                    raise
                failure = failure or error
                continue
            if zone is not None:
                self._zone_by_name[names[0]] = zone
                return zone
        if configured:
            raise self._make_not_authoritative_error(names[0], failure)
        raise failure or DnsFailed(
            f"the DNS resolvers found no zone that contains {names[0]}; check the spelling, and that the domain is "
            "registered",
            cause="zone",
        )

    def _make_not_authoritative_error(self, name: str, query_error: DnsFailed | None) -> DnsFailed:
        """Return the error for servers in `dns_zones` that do not serve the zone of `name`, such as resolvers."""
        zone = next(parent for parent in list_name_and_parent_domains(name) if parent in self._config.zones)
        servers = ", ".join(map(str, self.get_query_settings(name).servers))
        reason = str(query_error) if query_error else f"no zone that contains {name} was found at {servers}"
        remedy = (
            f"dns_zones.{zone}.servers in config.yml must list authoritative name servers; "
            f"list resolvers in dns_zones.{zone}.resolvers instead"
        )
        if query_error:
            return DnsQueryRejected(f"{reason}. {remedy}", server=query_error.server, cause=query_error.cause)
        return DnsFailed(f"{reason}. {remedy}", cause="zone")

    async def _find_zone_name_servers(self, zone: str, delegation: Delegation | None = None) -> tuple[DnsServer, ...]:
        """Return a zone's servers. Raises DnsFailed.

        What the resolvers don't know is taken from the parent's delegation, which a CA follows too. Many routers hide
        their network's zone, and the zone of an acme-dns server often lacks the server's own address.
        """
        cached = self._servers_by_zone.get(zone)
        if cached is not None:
            return cached
        errors: list[DnsFailed] = []

        async def resolve(name: str, record_type: RdataType) -> Sequence[str]:
            try:
                return get_answer_texts(await self._query_resolvers(name, record_type), record_type)
            except DnsFailed as error:
                if record_type == NS and not isinstance(error, DnsQueryRejected):
                    raise  # the resolvers are down, or reject the zone's DNSSEC signatures
                errors.append(error)
                return ()

        servers_by_host = await self._locate_name_servers(await resolve(zone, NS), resolve)
        if not servers_by_host or not all(servers_by_host.values()):
            delegation = delegation or await self._fetch_delegation(zone)
            glue = delegation.glue

            async def resolve_with_glue(host: str, record_type: RdataType) -> Sequence[str]:
                return glue.get((host, record_type)) or await resolve(host, record_type)

            missing_hosts = [host for host in delegation.hosts if not servers_by_host.get(host)]
            servers_by_host |= await self._locate_name_servers(missing_hosts, resolve_with_glue)
        servers = tuple(sorted(chain.from_iterable(servers_by_host.values())))
        if not servers:
            raise _make_no_name_server_error(zone, list(servers_by_host), errors)
        skipped_hosts = [host for host, addresses in servers_by_host.items() if not addresses]
        if errors and skipped_hosts:
            _log.warning(
                "can't resolve the address of a name server; skipping this name server. Check the zone's NS records",
                host=", ".join(skipped_hosts),
                error=str(errors[0]),
            )
        self._servers_by_zone[zone] = servers
        return servers

    async def _fetch_delegation(self, zone: str) -> Delegation:
        """Ask the servers of the parent zone for a zone's delegation. The result is empty if they give none."""
        parents = list_name_and_parent_domains(zone)[1:]
        if parents:
            with suppress(DnsFailed), trio.move_on_after(self._config.timeout):
                parent = await self._find_zone_by_soa_walk(parents, accept_parent_zone=True)
                servers = self.get_query_settings(parent).servers or await self._find_zone_name_servers(parent)
                response = await self.client.query_with_failover(servers, zone, NS, zone=parent)
                return parse_delegation(response, parent, zone)
        return Delegation()

    async def _locate_name_servers(
        self, hosts: Sequence[str], resolve: Callable[[str, RdataType], Awaitable[Sequence[str]]]
    ) -> dict[str, list[DnsServer]]:
        """Return each name server at its IPv4 addresses, or at its IPv6 addresses if this host can't reach those."""

        async def locate(host: str) -> list[DnsServer]:
            servers: list[DnsServer] = []
            for record_type in (A, AAAA):
                addresses = await resolve(host, record_type)
                candidates = [DnsServer(address, self._config.authoritative_port, host) for address in addresses]
                if candidates and await self.client.can_reach_address_family(candidates[0]):
                    return candidates
                servers = servers or candidates  # if neither can be reached, the error names the first
            return servers

        return dict(zip(hosts, await map_concurrently(locate, hosts), strict=True))

    async def _query_resolvers(
        self, name: str, record_type: RdataType, override_servers: Sequence[DnsServer] = ()
    ) -> Message:
        return await self.client.query_with_failover(
            override_servers or self.get_resolvers(name), name, record_type, recurse=not override_servers
        )


def _make_no_name_server_error(zone: str, hosts: Sequence[str], lookup_errors: Sequence[DnsFailed]) -> DnsFailed:
    problem = f"no name server of zone {zone} has an IP address (NS records: {', '.join(sorted(hosts)) or 'none'})"
    remedy = (
        "correct the zone's NS records, add A or AAAA records for the name servers (also inside the zone, if their "
        f"names belong to it), or list their addresses in dns_zones.{zone}.servers in config.yml"
    )
    if lookup_errors:
        return DnsFailed(f"{problem}: {lookup_errors[0]}; {remedy}", cause=lookup_errors[0].cause)
    return DnsFailed(f"{problem}; {remedy}")


def _get_soa_identity(soa: Rdata) -> list[str]:
    """Return an SOA record's primary server and contact, which all copies of a zone share, and other zones rarely."""
    return soa.to_text().lower().split()[:2]
