"""The choice of a proxy for a connection: one reading of the environment's variables, for all connections."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Mapping
from importlib.util import find_spec
from typing import NamedTuple
from urllib.parse import urlsplit

import httpx

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_KINDS = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
VARIABLES = (*_KINDS, *map(str.upper, _KINDS))
_WITH_PORT = re.compile(r"(\[[^]]+\]|[^:]+):(\d+)")  # an IPv6 address needs brackets for it
_QUOTES = "\"'\u201c\u201d\u201e\u2018\u2019"  # some programs leave them around the values in their files


class Proxy(NamedTuple):
    """A proxy, the variable that specifies it, and the one that lists what is reached without it."""

    url: str
    variable: str
    exceptions: str

    @property
    def place(self) -> str:
        """Where it is, without the password that the URL may have."""
        return urlsplit(self.url).netloc.rpartition("@")[2]

    @property
    def has_password(self) -> bool:
        """Whether the URL has a user name or a password."""
        return "@" in urlsplit(self.url).netloc


class ProxyUnusable(httpx.ProxyError):
    """A variable specifies a proxy that can't be used. The message lacks its value, which may contain a password."""

    def __init__(self, variable: str, why: str) -> None:
        super().__init__(f"{variable} {why}")
        self.variable, self.why = variable, why


def proxy_for(url: str, environ: Mapping[str, str]) -> Proxy | None:
    """Return the proxy for a request, or None if it goes directly to the server.

    The variables mean what they mean to curl: `https_proxy` or `http_proxy`, else `all_proxy`, except for the hosts in
    `no_proxy`; each in lower or upper case. Servers on this machine never need a proxy. Raises ProxyUnusable.
    """
    scheme = url.partition(":")[0]
    variables = [spelled for name in (f"{scheme}_proxy", "all_proxy") for spelled in (name, name.upper())]
    variable = next((one for one in variables if environ.get(one, "").strip()), None)
    if variable is None:
        return None
    parts = urlsplit(url)
    host, port = (parts.hostname or "").rstrip("."), parts.port or (443 if scheme == "https" else 80)
    exceptions = "no_proxy" if environ.get("no_proxy") else "NO_PROXY"
    direct = re.split(r"[\s,]+", environ.get(exceptions, ""))
    if _is_here(host) or any(_covers(entry, host, port) for entry in direct):
        return None
    remedy = f"specify an HTTP proxy, or list {host} in {exceptions}"
    return Proxy(_checked(variable, environ[variable].strip().strip(_QUOTES), remedy), variable, exceptions)


def variables_in(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are set about proxies: a service does not have those of a shell."""
    return {name: environ[name] for name in VARIABLES if environ.get(name)}


def is_loopback(host: str) -> bool:
    """Return whether a URL's host is a loopback address, or `localhost`."""
    address = _address(host)
    return host == "localhost" if address is None else address.is_loopback


def _is_here(host: str) -> bool:
    """Return whether a connection to a host stays on this machine. `0.0.0.0` and `*.localhost` do, too."""
    address = _address(host)
    return f".{host}".endswith(".localhost") if address is None else address.is_loopback or address.is_unspecified


def _covers(entry: str, host: str, port: int) -> bool:
    """Return whether an entry in `no_proxy` covers a host: a name with all below it, an address, a network, or `*`."""
    entry = entry.rpartition("://")[2].rstrip("/").lower()
    if found := _WITH_PORT.fullmatch(entry):
        entry = found[1]
        if int(found[2]) != port:
            return False
    address = _address(host)
    if entry == "*":
        return True
    if address is None:
        name = entry.removeprefix("*").strip(".")
        return bool(name) and f".{host}".endswith(f".{name}")
    try:
        return address in ipaddress.ip_network(re.sub(r"[][]", "", entry), strict=False)
    except ValueError:
        return False


def _address(host: str) -> Address | None:
    """Return the address that a URL's host is, also if it is in a short form such as `127.1`; None for a name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        try:
            return ipaddress.IPv4Address(socket.inet_aton(host))
        except (OSError, ValueError):
            return None
    return getattr(address, "ipv4_mapped", None) or address


def _checked(variable: str, value: str, remedy: str) -> str:
    """Return the URL of a proxy, which may lack its scheme. Raises ProxyUnusable, with a remedy for SOCKS."""
    url = value if "://" in value else f"http://{value}"
    try:
        parts = urlsplit(url)
        typo = parts.hostname in {None, "", "http", "https"}  # http:/proxy:3128
        cut = "@" in parts.path + parts.query + parts.fragment  # a password with / ? or #
        complete = not (typo or cut or parts.port == 0 or parts.path.endswith(".pac") or re.search(r"\s", url))
        scheme = parts.scheme if complete else ""
    except ValueError:
        scheme = ""
    if scheme in {"socks5", "socks5h"} and find_spec("socksio") is None:
        raise ProxyUnusable(variable, f"specifies a SOCKS proxy, which is not supported: {remedy}")
    if scheme not in {"http", "https", "socks5", "socks5h"}:
        raise ProxyUnusable(
            variable,
            "must be a URL like http://proxy.example:3128; in a password, special characters must be percent-encoded",
        )
    return url
