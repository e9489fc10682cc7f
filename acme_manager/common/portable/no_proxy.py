"""Decides which hosts are reached without a proxy: this machine, and the hosts in `no_proxy`.

The server, the agent, `acme-manager` and the DNS plugins share this module, so it imports only the standard library.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Mapping
from urllib.parse import SplitResult

_HOST_AND_PORT_PATTERN = re.compile(r"(\[[^]]+\]|[^:]+):(\d+)")  # IPv6 addresses need brackets


def should_bypass_proxy(url: SplitResult, environ: Mapping[str, str]) -> bool:
    """Return whether a URL's host is this machine, or is listed in `no_proxy`. Raises ValueError for a bad port."""
    host = (url.hostname or "").rstrip(".")
    port = url.port or (443 if url.scheme == "https" else 80)
    entries = re.split(r"[\s,]+", environ.get(select_no_proxy_variable(environ), ""))
    return is_local_host(host) or any(_matches_no_proxy_entry(entry, host, port) for entry in entries)


def select_no_proxy_variable(environ: Mapping[str, str]) -> str:
    """Return the spelling of the variable that applies. Lower case takes precedence, as in curl."""
    return "no_proxy" if environ.get("no_proxy") else "NO_PROXY"


def is_loopback(host: str) -> bool:
    """Return whether a URL's host is a loopback address, or `localhost`."""
    address = _parse_ip_address(host)
    return host == "localhost" if address is None else address.is_loopback


def is_local_host(host: str) -> bool:
    """Return whether a connection to a host stays on this machine. `0.0.0.0` and `*.localhost` do, too."""
    address = _parse_ip_address(host)
    if address is None:
        return f".{host}".endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def _matches_no_proxy_entry(entry: str, host: str, port: int) -> bool:
    """Return whether a `no_proxy` entry matches a host.

    An entry is a domain with its subdomains, an address, a network, or `*`.
    """
    entry = entry.rpartition("://")[2].rstrip("/").lower()
    match = _HOST_AND_PORT_PATTERN.fullmatch(entry)
    if match:
        entry = match[1]
        if int(match[2]) != port:
            return False
    address = _parse_ip_address(host)
    if entry == "*":
        return True
    if address is None:
        name = entry.removeprefix("*").strip(".")
        return bool(name) and f".{host}".endswith(f".{name}")
    try:
        return address in ipaddress.ip_network(re.sub(r"[][]", "", entry), strict=False)
    except ValueError:
        return False


def _parse_ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse a URL's host as an IP address, also in a short form such as `127.1`. Return None for a host name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        try:
            return ipaddress.IPv4Address(socket.inet_aton(host))
        except (OSError, ValueError):
            return None
    return getattr(address, "ipv4_mapped", None) or address
