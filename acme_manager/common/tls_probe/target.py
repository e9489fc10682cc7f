"""The server that a probe connects to, and its notation `host:port[/protocol]`."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.starttls import (
    STARTTLS_PROTOCOLS,
)

STARTTLS_PROTOCOL_BY_PORT = {
    21: "ftp",
    25: "smtp",
    110: "pop3",
    143: "imap",
    389: "ldap",
    587: "smtp",
    3306: "mysql",
    3389: "rdp",
    5222: "xmpp",
    5432: "postgres",
}
IMPLICIT_TLS_PORTS = frozenset({465, 636, 853, 990, 993, 995, 5061, 5223, 5671, 6380, 6514, 6697, 8883})
_PROTOCOL_BY_IMPLICIT_TLS_PORT = {465: "smtp", 990: "ftp", 993: "imap", 995: "pop3"}


class ProbeTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A server to probe, as in `check: host:port[/protocol]`. Without a protocol, the connection starts with TLS."""

    host: str
    port: int
    protocol: str = ""
    min_timeout: float = 0.0  # in seconds; extends the default timeout for slow devices
    network_namespace: Path | None = None  # of a container on this host
    address: str = ""  # one of the host's IP addresses; empty: any
    proxy_protocol: bool = False  # the server expects a PROXY header

    @property
    def application_protocol(self) -> str:
        """The protocol that follows the handshake, if known. It determines how the probe ends the session."""
        return self.protocol or _PROTOCOL_BY_IMPLICIT_TLS_PORT.get(self.port, "")

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        address_suffix = f" at {self.address}" if self.address not in {"", self.host} else ""
        return f"{host}:{self.port}{self.protocol and '/'}{self.protocol}{address_suffix}"


def parse_probe_target(text: str) -> ProbeTarget:
    """Parse the value of `check`. Raises InvalidRequest."""
    host_and_port, _, protocol = text.partition("/")
    try:
        parts = urlsplit(f"//{host_and_port}")
        host = parts.hostname
        port = parts.port
    except ValueError:
        host = port = None
    if not host or not port or "@" in host_and_port:
        raise InvalidRequest(
            f"'{text}' is not in the form host:port[/protocol], as in 'localhost:443' or '[::1]:25/smtp'", "check"
        )
    if protocol and protocol not in STARTTLS_PROTOCOLS:
        raise InvalidRequest(
            f"'{protocol}' is not a supported STARTTLS protocol: use one of {', '.join(STARTTLS_PROTOCOLS)}, or omit "
            "the protocol for plain TLS",
            "check",
        )
    return ProbeTarget(host=host, port=port, protocol=protocol)
