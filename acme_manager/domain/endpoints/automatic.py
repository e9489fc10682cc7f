"""The names that the server monitors because an agent has verified them, and the endpoints that follow."""

from __future__ import annotations

import hashlib

import msgspec

from acme_manager.domain.endpoints.endpoint import AutomaticEndpoint

STANDARD_PORTS = (25, 110, 143, 443, 465, 587, 636, 993, 995, 8443)
"""The ports that a new confirmation of LAN addresses covers: those of HTTPS, mail and LDAPS."""


class VerifiedPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A port on which an agent has verified a name.

    - `reported_by`: the enrolled name of the host toward whose limit the port counts.
    - `host`: the name under which the host that has the site reports, if that is not `reported_by`.
    """

    port: int
    starttls: str = ""
    reported_by: str
    host: str = ""

    @property
    def host_name(self) -> str:
        """The host that has the site, as on the Hosts page."""
        return self.host or self.reported_by


class MonitoredName(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """An owner's DNS name with its automatic endpoints.

    - `certificate`, `certificate_uid`: the certificate that covers the name; empty if only `removed_ports` remain.
    - `removed_ports`: the ports whose endpoints a person has removed. No report adds these ports again.
    - `confirmed_addresses`, `confirmed_ports`: where on the LAN an administrator lets the server check the name.
    - `is_paused`: the leader's configuration has turned automatic endpoints off.
    """

    owner: str
    name: str
    certificate: str = ""
    certificate_uid: str = ""
    ports: tuple[VerifiedPort, ...] = ()
    removed_ports: tuple[int, ...] = ()
    confirmed_addresses: tuple[str, ...] = ()
    confirmed_ports: tuple[int, ...] = ()
    is_paused: bool = False

    @property
    def key(self) -> str:
        """The key in the shared map."""
        return build_name_key(self.owner, self.name)

    def knows_port(self, port: int) -> bool:
        """Return True if a port has an endpoint, or a person has removed the port's endpoint."""
        return port in self.removed_ports or any(verified.port == port for verified in self.ports)

    def list_endpoints(self) -> list[AutomaticEndpoint]:
        """Return an endpoint for each verified port."""
        return list(map(self.build_endpoint, self.ports))

    def build_endpoint(self, verified: VerifiedPort) -> AutomaticEndpoint:
        """Return the endpoint for one of the name's ports."""
        return AutomaticEndpoint(
            owner=self.owner,
            host=self.name,
            port=verified.port,
            starttls=verified.starttls,
            confirmed_addresses=self.confirmed_addresses if verified.port in self.confirmed_ports else (),
            source_certificate=self.certificate,
            site_host=verified.host_name,
        )


def build_name_key(owner: str, name: str) -> str:
    """Return `OWNER/HASH`, because a DNS name can be too long for a key."""
    return f"{owner}/{hashlib.blake2b(name.encode(), digest_size=10).hexdigest()}"
