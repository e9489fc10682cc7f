"""The settings of a monitored endpoint."""

from __future__ import annotations

import hashlib

import attrs
import msgspec

from acme_manager.domain.access.filter import ServedName
from acme_manager.domain.certificates.titles import build_page_url

HTTPS_PORT = 443
CHANGEABLE_FIELDS = ("starttls", "certificate", "allow_untrusted", "confirmed_addresses")
"""All other settings identify an endpoint."""


@attrs.frozen(kw_only=True)
class EndpointParams:
    """The settings of a monitored endpoint. `owner`, `address`, `server_name` and `agent` identify the endpoint.

    - `owner`: required with the admin API key.
    - `address`: `HOST:PORT`, or a host or an https URL for port 443.
    - `starttls`: `smtp`, `imap`, `pop3`, `ldap`, `postgres`, `mysql`, `ftp`, `xmpp` or `rdp`; empty for direct TLS.
    - `server_name`: the name to request (SNI) and to validate, if that name is not the host.
    - `agent`: the owner's host whose agent checks the endpoint; empty for checks by the server.
    - `certificate`: the ID of the owner's managed certificate that the endpoint must serve.
    - `allow_untrusted`: accept a certificate that is self-signed, from an unknown CA, or for other names.
    - `confirmed_addresses`: the LAN addresses at which an administrator lets the server check this endpoint. An empty
      list keeps the addresses that were confirmed earlier.
    """

    owner: str = ""
    address: str = ""
    starttls: str = ""
    server_name: str = ""
    agent: str = ""
    certificate: str = ""
    allow_untrusted: bool = False
    confirmed_addresses: tuple[str, ...] = ()


class MonitoredEndpoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The validated and normalized form of `EndpointParams`."""

    owner: str
    host: str
    port: int
    starttls: str = ""
    server_name: str = ""
    agent: str = ""
    certificate: str = ""
    allow_untrusted: bool = False
    confirmed_addresses: tuple[str, ...] = ()

    @property
    def id(self) -> str:
        """A hash of the identifying settings, so that adding an endpoint twice creates one endpoint."""
        return _hash_identity(self.owner, self.host, self.port, self.server_name, self.agent)

    @property
    def is_automatic(self) -> bool:
        """Whether the server has added the endpoint."""
        return isinstance(self, AutomaticEndpoint)

    @property
    def key(self) -> str:
        """The key in the shared map: `OWNER/ID`."""
        return f"{self.owner}/{self.id}"

    @property
    def address(self) -> str:
        """`HOST:PORT`."""
        return format_host_and_port(self.host, self.port)

    @property
    def requested_name(self) -> str:
        """The name that the certificate must be valid for."""
        return self.server_name or self.host

    @property
    def title(self) -> str:
        """A description that is unique within the owner, such as `10.0.0.5:443 as example.com via gateway`."""
        server_name = f" as {self.server_name}" if self.server_name else ""
        agent = f" via {self.agent}" if self.agent else ""
        return f"{self.address}{server_name}{agent}"

    @property
    def qualified_title(self) -> str:
        """`OWNER/TITLE`, for messages and plans."""
        return f"{self.owner}/{self.title}"

    @property
    def page(self) -> str:
        """The URL of the endpoint's page, relative to `/ui/`."""
        return build_page_url("endpoint", id=self.id)

    @property
    def served_name(self) -> ServedName:
        """The owner and name that an access filter has to cover."""
        return ServedName(self.owner, self.requested_name)


class AutomaticEndpoint(MonitoredEndpoint, frozen=True, kw_only=True, gc=False):
    """An endpoint for a name that an agent has verified. It is derived from a `MonitoredName`, and never stored.

    Any valid certificate may be served. Problems affect the health of `source_certificate`, which covers the name.
    `site_host` is the host that has the site, or was the last to have the site.
    """

    source_certificate: str
    site_host: str

    @property
    def id(self) -> str:
        """A hash that no manual endpoint has."""
        return _hash_identity(self.owner, self.host, self.port)

    @property
    def manual_key(self) -> str:
        """The key of the manual endpoint that makes the same check."""
        return MonitoredEndpoint(owner=self.owner, host=self.host, port=self.port).key


def _hash_identity(*settings: str | int) -> str:
    return hashlib.blake2b(msgspec.json.encode(settings), digest_size=10).hexdigest()


def format_host_and_port(host: str, port: int) -> str:
    """Return `HOST:PORT`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
