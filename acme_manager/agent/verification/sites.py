"""Determines at which local address the agent reaches each site of a web server."""

from __future__ import annotations

import functools
import socket
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import IPv4Network

import attrs
from msgspec.structs import replace

from acme_manager.agent.verification.listeners import TcpListener, is_local_address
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


@attrs.frozen
class UnreachableSite:
    """A site that can't be probed at one of its addresses. `reason` is a complete message."""

    names: Collection[str]
    leaves: Collection[LeafCertificate]
    reason: str
    is_port_closed: bool = False


@attrs.define
class HostSites:
    """All listeners of this host. A socket for any address is listed again for each address that has its own sites."""

    ports: dict[TcpListener, PortSites] = attrs.field(factory=dict)
    unreachable: list[UnreachableSite] = attrs.field(factory=list)

    def list_names_at(self, target: ProbeTarget) -> set[str]:
        """Return the names of the sites at the address in a `check`; empty if that is not a local web server's."""
        for address in _LOOPBACK_ADDRESSES if target.host == "localhost" else (target.host,):
            for listener, sites in self.ports.items():
                if (listener.address, listener.port, listener.network) == (address, target.port, None):
                    return sites.names
        return set()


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
    def add_unreachable(site: Site, problem: str, *, is_port_closed: bool = False) -> None:
        reason = f"a site of {listeners[0]} in {site.block.path} was not verified, because {problem}"
        host.unreachable.append(UnreachableSite(site.names, config.list_leaves(site), reason, is_port_closed))

    resolve = functools.cache(_resolve_host)
    sites_by_address = defaultdict(list)
    for site in config.sites:
        addresses = [
            replace(address, host=resolved)
            for address in site.addresses
            if address.port != ANY_PORT
            for resolved in resolve(address.host)
        ]
        if not addresses:
            add_unreachable(site, "the site names no TCP address and port")
        for address in addresses:
            sites_by_address[address].append(site)
    taken = {(address.host, address.port) for address in sites_by_address}
    for address, sites in sites_by_address.items():
        on_port = [listener for listener in listeners if listener.port == address.port]
        reaching = list(_find_listeners_for_address(address, on_port, taken))
        for site in sites:
            if not on_port:
                add_unreachable(site, f"port {address.port} is closed: reload the service", is_port_closed=True)
            elif not reaching:
                add_unreachable(site, f"the agent can't reach the site's address {address.host}")
            for listener in reaching:
                port = host.ports.setdefault(listener, PortSites(config))
                port.has_tls = True
                port.proxy_protocol |= address.proxy_protocol
                port.names |= site.names
                port.leaves.update(config.list_leaves(site))


def _find_listeners_for_address(
    address: SiteAddress, on_port: Sequence[TcpListener], taken: Collection[tuple[str, int]]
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
    own_family = ANY_IPV6_ADDRESS if ":" in address.host else ANY_IPV4_ADDRESS
    for bound_address in (address.host, own_family, ANY_IPV6_ADDRESS):
        candidate = by_bound_address.get(bound_address)
        if candidate and is_local_address(address.host, candidate):  # a floating address may be on another host
            yield replace(candidate, address=address.host)
            return


def _resolve_host(host: str) -> Collection[str]:
    """Return the IP addresses of a host in their canonical form; empty if the name can't be resolved."""
    if host in _ANY_ADDRESSES:
        return [host]
    try:
        return sorted({str(address[0]) for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)})
    except (OSError, ValueError):
        return ()
