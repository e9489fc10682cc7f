"""Selects the proxy for a connection from environment variables, by the same rules for all connections."""

from __future__ import annotations

import re
from collections.abc import Mapping
from importlib.util import find_spec
from typing import NamedTuple
from urllib.parse import urlsplit

import httpx

from acme_manager.common.portable.no_proxy import select_no_proxy_variable, should_bypass_proxy

_LOWERCASE_VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
PROXY_VARIABLES = (*_LOWERCASE_VARIABLES, *map(str.upper, _LOWERCASE_VARIABLES))
_QUOTE_CHARACTERS = "\"'\u201c\u201d\u201e\u2018\u2019"  # some programs keep them as part of a value


class ProxySetting(NamedTuple):
    """A proxy's URL, the variable that specifies it, and the variable that lists the hosts that bypass it."""

    url: str
    variable: str
    no_proxy_variable: str

    @property
    def host_and_port(self) -> str:
        """The proxy's host and port, without any credentials in the URL."""
        return urlsplit(self.url).netloc.rpartition("@")[2]

    @property
    def has_password(self) -> bool:
        """Whether the URL has a user name or a password."""
        return "@" in urlsplit(self.url).netloc


class ProxyUnusable(httpx.ProxyError):
    """A variable specifies a proxy that can't be used. The message omits the value, which may contain a password."""

    def __init__(self, variable: str, reason: str) -> None:
        super().__init__(f"{variable} {reason}")
        self.variable = variable
        self.reason = reason


def select_proxy_for_url(url: str, environ: Mapping[str, str]) -> ProxySetting | None:
    """Return the proxy for a request, or None if it goes directly to the server.

    The variables mean what they mean to curl: `https_proxy` or `http_proxy`, else `all_proxy`, except for the hosts in
    `no_proxy`; each in lower or upper case. Servers on this machine never need a proxy. Raises ProxyUnusable.
    """
    scheme = url.partition(":")[0]
    variables = [spelling for name in (f"{scheme}_proxy", "all_proxy") for spelling in (name, name.upper())]
    variable = next((name for name in variables if environ.get(name, "").strip()), None)
    if variable is None:
        return None
    parts = urlsplit(url)
    if should_bypass_proxy(parts, environ):
        return None
    host = (parts.hostname or "").rstrip(".")
    no_proxy_variable = select_no_proxy_variable(environ)
    remedy = f"specify an HTTP proxy, or list {host} in {no_proxy_variable}"
    return ProxySetting(
        _validate_proxy_url(variable, environ[variable].strip().strip(_QUOTE_CHARACTERS), remedy),
        variable,
        no_proxy_variable,
    )


def get_proxy_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the proxy variables that are set. A service does not inherit the variables of a shell."""
    return {name: environ[name] for name in PROXY_VARIABLES if environ.get(name)}


def _validate_proxy_url(variable: str, value: str, socks_advice: str) -> str:
    """Return the URL of a proxy, with `http://` added if the value has no scheme. Raises ProxyUnusable."""
    url = value if "://" in value else f"http://{value}"
    try:
        parts = urlsplit(url)
        has_typo = parts.hostname in {None, "", "http", "https"}  # http:/proxy:3128
        is_password_unescaped = "@" in parts.path + parts.query + parts.fragment  # a password with / ? or #
        is_valid = not (
            has_typo or is_password_unescaped or parts.port == 0 or parts.path.endswith(".pac") or re.search(r"\s", url)
        )
        scheme = parts.scheme if is_valid else ""
    except ValueError:
        scheme = ""
    if scheme in {"socks5", "socks5h"} and find_spec("socksio") is None:
        raise ProxyUnusable(variable, f"specifies a SOCKS proxy, which is not supported: {socks_advice}")
    if scheme not in {"http", "https", "socks5", "socks5h"}:
        raise ProxyUnusable(
            variable,
            "must be a URL like http://proxy.example:3128; in a password, special characters must be percent-encoded",
        )
    return url
