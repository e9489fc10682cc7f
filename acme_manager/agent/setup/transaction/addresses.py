"""Relates the addresses in a web server's configuration to the sockets of this host."""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

from acme_manager.agent.setup.web_servers.change import WebServerDriver, WebServerRefused
from acme_manager.agent.setup.web_servers.processes import list_listening_addresses
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.setup.web_servers.routing import ANY_HOSTS, Address, NameOutcome
from acme_manager.agent.web_config.model import ANY_ADDRESS, ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS

_IPV4_LOOPBACK_HOSTS = [f"127.0.0.{number}" for number in range(1, 255)]


def find_local_host(address: Address, configured: Collection[Address], listening: Collection[Address]) -> str:
    """Return the IP address at which this host reaches the sites of a configured address; empty if there is none."""
    host, port = address
    if not port:
        return ""
    candidates = {ANY_ADDRESS: _IPV4_LOOPBACK_HOSTS, ANY_IPV4_ADDRESS: _IPV4_LOOPBACK_HOSTS, ANY_IPV6_ADDRESS: ["::1"]}
    if host not in candidates:
        return _resolve_own_host(host, port)
    bound_hosts = sorted(bound_host for bound_host, bound_port in listening if bound_port == port)
    if bound_hosts and ANY_HOSTS.isdisjoint(bound_hosts):  # Apache's `Listen` and Caddy's `bind` restrict `*`
        candidates[ANY_ADDRESS] = bound_hosts
    free_hosts = (candidate for candidate in candidates[host] if (candidate, port) not in configured)
    return next((candidate for candidate in free_hosts if _resolve_own_host(candidate, port)), "")


def _resolve_own_host(host: str, port: int) -> str:
    """Return a host's IP address if this machine has that address. A floating address may be on another machine."""
    with suppress(OSError, ValueError), socket.socket(_get_family(host), socket.SOCK_DGRAM) as route:
        route.connect((host, port))  # only selects a route, and sends nothing
        peer = str(route.getpeername()[0])
        if peer == route.getsockname()[0] or ip_address(peer).is_loopback:
            return peer
    return ""


def is_address_in_use(address: Address) -> bool:
    """Return True if a listening socket would keep a starting web server from binding an address."""
    host, port = address
    try:
        with socket.socket(_get_family(host)) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if trial.family == socket.AF_INET6:
                trial.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            trial.bind((ANY_IPV4_ADDRESS if host == ANY_ADDRESS else host, port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def require_ports_available(server: WebServerDriver, outcomes: Sequence[NameOutcome], readings: ConfigReadings) -> None:
    """Raise WebServerRefused if the web server could not start with the changed sites.

    No configuration test notices a port that is in use. nginx even reloads if its own `stream` server has the port.
    """
    existing = {outcome.address for outcome in outcomes if outcome.has_tls and not outcome.is_new_address}
    changed = {outcome.address for outcome in outcomes if outcome.after != outcome.before and outcome.address[1]}
    for host, port in sorted(filter(is_address_in_use, changed)):
        listening = readings.observe_once(
            "listening addresses", partial(list_listening_addresses, server.process_names)
        )
        own_hosts = {bound for bound, own_port in listening if own_port == port}
        if not own_hosts:
            raise WebServerRefused(f"another process uses port {port}: find the process with `ss -ltnp`")
        is_site_port = (host, port) in existing or all((bound, port) in existing for bound in own_hosts)
        if not (is_site_port or server.shares_ports):
            raise WebServerRefused(
                f"{server.kind.name} uses port {port} for another purpose, and could not start with a TLS site there"
            )


def _get_family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
