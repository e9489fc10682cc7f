"""Determines at which local address the agent reaches each site of a web server."""

from __future__ import annotations

import functools
import socket
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, ip_address

import attrs
from msgspec.structs import replace

from acme_manager.agent.verification.listeners import TcpListener, list_local_addresses
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.tls_probe.leaf import LeafCertificate
from acme_manager.tls_probe.target import ProbeTarget
from acme_manager.web_config.model import ANY_ADDRESS, ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS, ANY_PORT, Site, SiteAddress

_ANY_ADDRESSES = (ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS, ANY_ADDRESS)
_LOOPBACK_NETWORK = IPv4Network("127.0.0.0/8")
_LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")


@attrs.define
class PortSites:
    """What a web server's configuration says about one address and port. Empty for other services."""

    config: WebServerConfig | None = None
    has_tls: bool = False
    proxy_protocol: bool = False
    names: set[str] = attrs.field(factory=set)  # of all sites, including patterns
    leaves: set[LeafCertificate] = attrs.field(factory=set)  # in the sites' certificate files
    other_addresses: set[str] = attrs.field(factory=set)  # local addresses that lead to the same sites
    shadowed_names: set[str] = attrs.field(factory=set)  # of sites for any address, which this address's sites hide

    @property
    def is_without_tls_site(self) -> bool:
        """True if a web server listens here, and its configuration has no TLS site for this address."""
        return self.config is not None and not (self.config.error or self.has_tls)


@attrs.frozen
class UnreachableSite:
    """A site that can't be probed at one of its addresses. `reason` is a complete message."""

    names: Collection[str]
    leaves: Collection[LeafCertificate]
    reason: str
    is_probed_elsewhere: bool = False  # the host lacks this address, but has another address of the site


@attrs.define
class HostSites:
    """All listeners of this host. A socket for any address is listed again for each address that has its own sites."""

    ports: dict[TcpListener, PortSites] = attrs.field(factory=dict)
    unreachable: list[UnreachableSite] = attrs.field(factory=list)

    def get_sites_at(self, target: ProbeTarget) -> PortSites:
        """Return the sites at the address in a `check`; empty if that is not a local web server's."""
        by_address: dict[str, PortSites] = {}
        for listener, sites in self.ports.items():
            if listener.port == target.port and listener.network is None:
                by_address = dict.fromkeys(sites.other_addresses, sites) | by_address | {listener.address: sites}
        addresses = _LOOPBACK_ADDRESSES if target.host == "localhost" else (target.host,)
        return next((by_address[address] for address in addresses if address in by_address), PortSites())


def locate_sites(listeners: Sequence[TcpListener], configs: Mapping[TcpListener, WebServerConfig]) -> HostSites:
    """Assign the sites in the listeners' configurations to addresses. Blocks."""
    host = HostSites({listener: PortSites(configs.get(listener)) for listener in listeners})
    listeners_by_config = defaultdict(list)
    for listener, config in configs.items():
        listeners_by_config[config].append(listener)
    for config, own_listeners in listeners_by_config.items():
        _locate_sites_of_server(host, config, own_listeners)
    return host


def _locate_sites_of_server(host: HostSites, config: WebServerConfig, listeners: Sequence[TcpListener]) -> None:
    def add_unreachable(site: Site, problem: str, *, is_probed_elsewhere: bool = False) -> None:
        reason = f"a site of {listeners[0]} in {site.block.path} was not verified, because {problem}"
        host.unreachable.append(UnreachableSite(site.names, config.list_leaves(site), reason, is_probed_elsewhere))

    sites_by_address = _group_sites_by_address(config.sites)
    located_sites = {id(site) for sites in sites_by_address.values() for site in sites}
    for site in (site for site in config.sites if id(site) not in located_sites):
        add_unreachable(site, "the site names no TCP address and port: add a port on 127.0.0.1")
    taken = {(address.host, address.port) for address in sites_by_address}
    local_addresses = list_local_addresses(listeners[0])
    probed_sites = set[int]()
    absent = list[tuple[Site, SiteAddress]]()
    for address, sites in sites_by_address.items():
        on_port = [listener for listener in listeners if listener.port == address.port]
        reaching = list(_find_listeners_for_address(address, on_port, taken, local_addresses))
        for listener in reaching:
            port = host.ports.setdefault(listener, PortSites(config))
            port.has_tls = True
            port.proxy_protocol |= address.proxy_protocol
            port.names.update(name for site in sites for name in site.names)
            port.leaves.update(leaf for site in sites for leaf in config.list_leaves(site))
            if address.host in _ANY_ADDRESSES:
                accepted = _list_accepted_addresses(listener, on_port, local_addresses)
                port.other_addresses = {local for local in accepted if (local, address.port) not in taken}
        for site in sites:
            if reaching:
                probed_sites.add(id(site))
            elif on_port:
                absent.append((site, address))
            else:
                add_unreachable(site, f"port {address.port} is closed: reload the service")
    for site, address in absent:
        problem = f"the agent can't reach the site's address {address.host}"
        add_unreachable(site, problem, is_probed_elsewhere=id(site) in probed_sites)
    _add_shadowed_names(host, config, sites_by_address, local_addresses)


def _group_sites_by_address(sites: Sequence[Site]) -> Mapping[SiteAddress, Sequence[Site]]:
    resolve = functools.cache(_resolve_host)
    sites_by_address = defaultdict(list)
    for site in sites:
        for address in site.addresses:
            if address.port != ANY_PORT:
                for resolved in resolve(address.host):
                    sites_by_address[replace(address, host=resolved)].append(site)
    return sites_by_address


def _list_accepted_addresses(
    listener: TcpListener, on_port: Sequence[TcpListener], local_addresses: Collection[str]
) -> set[str]:
    """Return the local addresses that lead to a socket. A socket at `::` also takes IPv4, unless another one does."""
    bound_addresses = {other.bound_address for other in on_port}
    return {local for local in local_addresses if _select_socket(local, bound_addresses) == listener.bound_address}


def _select_socket(address: str, bound_addresses: Collection[str]) -> str:
    """Return the bound address of the socket that gets the connections to an address; empty if there is none."""
    candidates = (address, _get_any_address(address), ANY_IPV6_ADDRESS)
    return next((candidate for candidate in candidates if candidate in bound_addresses), "")


def _get_any_address(address: str) -> str:
    return ANY_IPV6_ADDRESS if ":" in address else ANY_IPV4_ADDRESS


def _add_shadowed_names(
    host: HostSites,
    config: WebServerConfig,
    sites_by_address: Mapping[SiteAddress, Sequence[Site]],
    local_addresses: Collection[str],
) -> None:
    """If other sites have taken all external addresses, require the names of the sites for any address there.

    Loopback then doesn't show what clients get. IPv6 counts only without IPv4, because a name may lack an AAAA record.
    """
    usable = [local for local in map(ip_address, local_addresses) if not (local.is_loopback or local.is_link_local)]
    external = {str(local) for local in usable if local.version == 4} or set(map(str, usable))
    any_addresses = {ANY_ADDRESS, *map(_get_any_address, external)}
    taken = {(address.host, address.port) for address in sites_by_address}
    for address, sites in sites_by_address.items():
        if address.host in any_addresses and all((local, address.port) in taken for local in external):
            ports = [
                port
                for listener, port in host.ports.items()
                if port.config is config and listener.port == address.port and listener.address in external
            ]
            shadowed = {name for site in sites for name in site.names}.difference(*(port.names for port in ports))
            for port in ports:
                port.shadowed_names |= shadowed
                port.names |= shadowed


def _find_listeners_for_address(
    address: SiteAddress,
    on_port: Sequence[TcpListener],
    taken: Collection[tuple[str, int]],
    local_addresses: Collection[str],
) -> Iterator[TcpListener]:
    """Yield the listeners that lead to a site's address. Sites for any address don't answer at `taken` addresses."""
    if address.host in _ANY_ADDRESSES:
        for listener in on_port:
            if address.host not in {ANY_ADDRESS, listener.bound_address}:
                continue
            if (listener.address, address.port) not in taken:
                yield listener
            elif listener.bound_address == ANY_IPV4_ADDRESS:
                free = (host for host in map(str, _LOOPBACK_NETWORK.hosts()) if (host, address.port) not in taken)
                yield replace(listener, address=next(free))
        return
    by_bound_address = {listener.bound_address: listener for listener in on_port}
    candidate = by_bound_address.get(_select_socket(address.host, by_bound_address))
    # A floating address may be on another host.
    if candidate and (address.host in local_addresses or ip_address(address.host) in _LOOPBACK_NETWORK):
        yield replace(candidate, address=address.host)


def _resolve_host(host: str) -> Collection[str]:
    """Return the IP addresses of a host in their canonical form; empty if the name can't be resolved."""
    if host in _ANY_ADDRESSES:
        return [host]
    try:
        return sorted({str(address[0]) for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)})
    except (OSError, ValueError):
        return ()
