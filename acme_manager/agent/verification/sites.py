"""Determines at which local address the agent reaches each site of a web server."""

from __future__ import annotations

import enum
import functools
import socket
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from ipaddress import IPv4Network, ip_address

import attrs
from msgspec.structs import replace

from acme_manager.agent.host.listeners import TcpListener, list_local_addresses
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.agent.web_config.model import (
    ANY_ADDRESS,
    ANY_IPV4_ADDRESS,
    ANY_IPV6_ADDRESS,
    ANY_PORT,
    Site,
    SiteAddress,
    list_arguments,
)
from acme_manager.agent.web_config.site_roles import is_catch_all
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.target import ProbeTarget

_ANY_ADDRESSES = (ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS, ANY_ADDRESS)
_LOOPBACK_NETWORK = IPv4Network("127.0.0.0/8")
_LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")
_ADD_LOOPBACK_ADVICE = (
    "add a TLS port on 127.0.0.1 to the site (in HAProxy, to the same `bind` line), or remove the site. Until then, "
    "the agent neither deletes the certificate nor revokes a replaced version"
)


class SiteMatch(enum.Enum):
    """How a name reaches the site that answers."""

    LISTED = enum.auto()  # also if the service's sites are unknown
    CAUGHT = enum.auto()  # by a pattern, or by a default site for any name
    OTHER_SITE = enum.auto()  # the default site is only for other names


@attrs.define
class PortSites:
    """What a web server's configuration says about one address and port. Empty for other services."""

    config: WebServerConfig | None = None
    has_tls: bool = False
    proxy_protocol: bool = False
    names: set[str] = attrs.field(factory=set)  # of all sites, including patterns
    leaves: set[LeafCertificate] = attrs.field(factory=set)  # in the sites' certificate files
    other_addresses: set[str] = attrs.field(factory=set)  # local addresses that lead to the same sites
    sites: list[Site] = attrs.field(factory=list)  # in the order of the configuration
    shadowed_names: dict[str, str] = attrs.field(factory=dict)  # without a site here, with the address that clients use
    unresolved_names: set[str] = attrs.field(factory=set)  # without a site here, and their DNS lookup has failed

    @property
    def is_without_tls_site(self) -> bool:
        """True if a web server listens here, and its configuration has no TLS site for this address."""
        return self.config is not None and not (self.config.error or self.has_tls)

    def match_site(self, name: str) -> SiteMatch:
        """Return how a name reaches its site. Regular expressions are not evaluated, and may match any name."""
        if not self.sites or (name in self.names and name not in self.shadowed_names):
            return SiteMatch.LISTED
        default = next((site for site in self.sites if site.is_default), self.sites[0])
        patterns = (pattern for pattern in self.names if not set(pattern).isdisjoint("~*?"))
        if is_catch_all(default.block) or any(pattern[0] == "~" or fnmatchcase(name, pattern) for pattern in patterns):
            return SiteMatch.CAUGHT
        return SiteMatch.OTHER_SITE

    def require_name(self, name: str, address: str) -> None:
        """Record that the clients of a name connect to this address, although the name has no site here."""
        self.names.add(name)
        self.shadowed_names[name] = address

    def explain_shadowing(self, name: str, served: LeafCertificate) -> str:
        """Return why another site answers for a name, and the fix; empty if the configuration shows no such cause."""
        if name in self.shadowed_names:
            return (
                f"clients connect to {self.shadowed_names[name]}, where only other sites are configured: configure "
                f"the site of {name} and its certificate for that address too"
            )
        if self.config is None:
            return ""
        unnamed_site = None
        for site in self.sites:
            if any(leaf.fingerprint == served.fingerprint for leaf in self.config.list_leaves(site)):
                if site.block.name == "virtualhost" and not list_arguments(site.block.children, "servername"):
                    unnamed_site = site
            elif unnamed_site and name in site.names:
                return (
                    f"the site in {unnamed_site.block.path} has no ServerName, so it inherits the server's name, and "
                    f"can hide the site in {site.block.path}: disable the first site or give it its own ServerName"
                )
        return ""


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

    @property
    def local_web_servers(self) -> Mapping[WebServerConfig, str]:
        """The configuration and the program of each web server outside containers."""
        return {
            sites.config: listener.program
            for listener, sites in self.ports.items()
            if sites.config and not listener.service.container
        }

    def get_sites_at(self, target: ProbeTarget) -> PortSites:
        """Return the sites at the address in a `check`; empty if that is not a local web server's."""
        by_address: dict[str, PortSites] = {}
        for listener, sites in self.ports.items():
            if listener.port == target.port and listener.network is None:
                by_address = dict.fromkeys(sites.other_addresses, sites) | by_address | {listener.address: sites}
        addresses = _LOOPBACK_ADDRESSES if target.host == "localhost" else (target.host,)
        return next((by_address[address] for address in addresses if address in by_address), PortSites())

    def list_missing_names(self) -> Iterator[tuple[TcpListener, PortSites, set[str]]]:
        """Yield each TLS address with the names that its web server has only at other addresses of the same port."""
        tls_ports = {listener: sites for listener, sites in self.ports.items() if sites.has_tls}
        names_by_port = defaultdict(set)
        for listener, sites in tls_ports.items():
            names_by_port[sites.config, listener.port].update(sites.names)
        for listener, sites in tls_ports.items():
            yield listener, sites, names_by_port[sites.config, listener.port] - sites.names


def select_external_addresses(addresses: Collection[str]) -> set[str]:
    """Return the addresses that are neither loopback nor link-local."""
    return {
        str(address) for address in map(ip_address, addresses) if not (address.is_loopback or address.is_link_local)
    }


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
        add_unreachable(site, f"the site names no TCP address and port: {_ADD_LOOPBACK_ADVICE}")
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
            port.sites += sites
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
        is_probed = id(site) in probed_sites
        advice = "" if is_probed else f": {_ADD_LOOPBACK_ADVICE}"
        problem = f"the agent can't reach the site's address {address.host}{advice}"
        add_unreachable(site, problem, is_probed_elsewhere=is_probed)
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
    usable = select_external_addresses(local_addresses)
    external = {local for local in usable if ip_address(local).version == 4} or usable
    any_addresses = {ANY_ADDRESS, *map(_get_any_address, external)}
    taken = {(address.host, address.port) for address in sites_by_address}
    for address, sites in sites_by_address.items():
        if address.host in any_addresses and all((local, address.port) in taken for local in external):
            ports = {
                listener.address: port
                for listener, port in host.ports.items()
                if port.config is config and listener.port == address.port and listener.address in external
            }
            names = {name for site in sites for name in site.names}
            for name in names.difference(*(port.names for port in ports.values())):
                for local, port in ports.items():
                    port.require_name(name, local)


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
