"""Parsing and formatting of `host:port` addresses in flags and URLs."""

from __future__ import annotations

import re

from acme_manager.common.errors import make_flag_error

LISTEN_ADDRESS = "--server.listen-address"
_SERVER_ADDRESS_PATTERN = re.compile(
    r"(?:\[(?P<v6>[0-9a-fA-F:.]+)\]|(?P<host>[^\[\]:\s/,]+)|(?P<bare>[0-9a-fA-F.]*(?::[0-9a-fA-F.]*){2,}))"
    r"(?(bare)|(?::(?P<port>[0-9]{1,5}))?)"
)


def parse_listen_address(text: str, flag: str = LISTEN_ADDRESS) -> tuple[str | None, int]:
    """Read `:8989`, `host:port` or `[v6]:port`; without a host, all interfaces. Raises ConfigInvalid.

    Port 0 means any free port; on all interfaces that is IPv4 only, as each family would get a different port.
    """
    host, colon, port = text.rpartition(":")
    unbracketed_host = host.removeprefix("[").removesuffix("]")
    bracketed = unbracketed_host != host
    if not colon or not (port.isascii() and port.isdigit()) or int(port) > 65535 or (":" in host and not bracketed):
        raise make_flag_error(flag, f"'{text}' is not an address such as ':8989', 'host:8989' or '[::1]:8989'")
    if not unbracketed_host:
        return (None, int(port)) if int(port) else ("0.0.0.0", 0)  # noqa: S104 no host means all interfaces
    return unbracketed_host, int(port)


def parse_server_address(text: str, default_port: int) -> tuple[str, int]:
    """Parse `host`, `host:port`, `v6`, `[v6]` or `[v6]:port` into a host and a port. Raises ValueError."""
    match = _SERVER_ADDRESS_PATTERN.fullmatch(text)
    port = int(match["port"] or default_port) if match else 0
    if match is None or not 0 < port < 65536:
        raise ValueError(f"must be a server like host, host:{default_port} or [2001:db8::1]:{default_port}")
    return match["v6"] or match["bare"] or match["host"], port


def join_host_port(host: str, port: int) -> str:
    """Return `host:port`, or `[v6]:port`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
