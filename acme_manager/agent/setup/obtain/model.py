"""The certificates that a host request wants, and the command's own part in getting them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.model import CertificateProgress
from acme_manager.agent.setup.desired.model import Binding
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.site_changes.model import TlsAlias
from acme_manager.domain.hosts.sync import HttpsResult


@attrs.frozen(kw_only=True, eq=False, repr=False)
class WantedCertificate:
    """A certificate for the sites and services of a `candidate`, by its `key` in the host request.

    `expected` is the installed certificate with its future names, or a placeholder, which only a preview may use.
    `route_names` are the names whose challenges this host has to pass to the server before the order.
    """

    key: str
    candidate: Candidate
    expected: HostEnrollment
    needs_order: bool = True  # False: the host has the certificate
    route_names: Sequence[str] = ()
    may_get_route: bool = True  # for its renewals, even if its order needs no route
    dropped_names: Collection[str] = ()
    skipped_names: Collection[str] = ()
    tls_aliases: Sequence[TlsAlias] = ()
    only_drops_names: bool = False
    redirects_to_https: bool = False
    older_site_names: Collection[str] = ()
    https_results: Mapping[str, HttpsResult] = attrs.field(factory=dict)

    def bind(self, enrollment: HostEnrollment) -> Binding:
        """Return the binding with the issued certificate, or with `expected` for a preview."""
        return Binding(
            enrollment=replace(enrollment, needs_route=enrollment.needs_route and self.may_get_route),
            web_servers=[WEB_SERVERS[name] for name in self.candidate.web_servers] or [None],
            requires_all_sites=True,
            redirects_to_https=self.redirects_to_https,
            older_site_names=self.older_site_names,
            https_results=self.https_results,
            only_drops_names=self.only_drops_names,
            dropped_names=self.dropped_names,
            skipped_names=self.skipped_names,
            tls_aliases=self.tls_aliases,
            candidate=self.candidate,
            request_key=self.key,
            routed_names=self.route_names,
        )


@attrs.define(kw_only=True, eq=False, repr=False)
class Attempt(CertificateProgress):
    """How far a wanted certificate has got."""

    wanted: WantedCertificate


class RequestSession:
    """One run of a host request. Methods raise AcmeManagerError and OSError."""

    def __init__(self, client: HostRequestClient) -> None:
        self.client = client
        self.host = client.host
        self.request = client.request
        self.probes_names = False  # the server checks where the confirmed names point, before it orders

    def prepare_orders(self, wanted: Sequence[WantedCertificate]) -> Sequence[WantedCertificate]:
        """Return what is still wanted once the names have their routes. The server knows each order afterwards."""
        return wanted

    def prepare_sites(self, obtained: Sequence[WantedCertificate]) -> Sequence[WantedCertificate]:
        """Return the obtained certificates, with what the planning of their sites needs to know from the server."""
        return obtained

    def reaches_only_host(self, names: Sequence[str]) -> bool:  # noqa: ARG002 for subclasses
        """Return True if the server has verified that the names of an order reach no other machine."""
        return False

    def fetch_access(self) -> None:
        """Give the host's token access to the issued certificates."""
        self.client.fetch_token()

    def save(self) -> None:
        """Store the request as the journal's most recent request."""
        Journal(self.host.places).save_host_request(self.request)
