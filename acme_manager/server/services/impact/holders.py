"""Adds to a certificate's deployments what previews need to know: whether each place can recover automatically."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.deployments.deployment import Deployment, PlaceKind
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.relations import Relation
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.deployments.collector import DeploymentCollector, Place
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.deployments.entries import (
    build_acme_client_deployment,
    build_host_deployment,
)
from acme_manager.server.services.hosts.reports.record import UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.impact.effects import Outage
from acme_manager.server.services.impact.model import Dependent, DependentKind
from acme_manager.server.services.state.tables import ObservableTable

_DEPENDENT_KINDS = {
    PlaceKind.HOST: DependentKind.HOST,
    PlaceKind.ENDPOINT: DependentKind.ENDPOINT,
    PlaceKind.ACME_CLIENT: DependentKind.ACME_CLIENT,
    PlaceKind.SCRIPT: DependentKind.API_CLIENT,
    PlaceKind.MANUAL_DOWNLOAD: DependentKind.API_CLIENT,
}
_RELATIONS = {
    PlaceKind.HOST: Relation.HOST_HAS_CERTIFICATE,
    PlaceKind.ENDPOINT: Relation.ENDPOINT_SERVES_CERTIFICATE,
    PlaceKind.ACME_CLIENT: Relation.ACME_CLIENT_HAS_CERTIFICATE,
    PlaceKind.SCRIPT: Relation.API_CLIENT_HAS_CERTIFICATE,
    PlaceKind.MANUAL_DOWNLOAD: Relation.PERSON_HAS_CERTIFICATE,
}


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A host, client or monitored endpoint with versions of a certificate.

    - `versions`: the expiry of each version that it has installed or serves, by serial number; None if unknown.
    - `requested_name`: the name that an endpoint or a monitored copy is checked for; empty for other holders.
    - `token_ids`: the tokens with which a host has reported, or an API client has downloaded.
    - `installs_new_versions`: it is online, and gets a new version without anybody's help.
    - `is_connected`: its agent keeps an event stream open, and so learns of a new version immediately.
    - `follows_rename`: its agent finds the certificate under another name, and its token keeps the access.
    - `orders_again`: it orders a new certificate if the server no longer has the certificate.
    - `is_manual_copy`: a person has downloaded the files, so a new version changes nothing before their expiry.
    - `is_only_installed`: its agent knows no service that serves the certificate.
    - `may_have_key`: false for a caller that has only read the public certificate.
    """

    kind: DependentKind
    name: str
    certificate: Certificate
    service: str = ""
    last_seen: datetime | None
    versions: Mapping[str, datetime | None]
    requested_name: str = ""
    token_ids: Sequence[str] = ()
    installs_new_versions: bool = False
    is_connected: bool = False
    follows_rename: bool = False
    orders_again: bool = False
    is_manual_copy: bool = False
    is_only_installed: bool = False
    may_have_key: bool = True

    @classmethod
    def from_deployment(cls, deployment: Deployment, certificate: Certificate) -> Holder:
        """Return a holder that does not recover automatically."""
        return cls(
            kind=_DEPENDENT_KINDS[deployment.kind],
            name=deployment.place,
            certificate=certificate,
            service=deployment.service,
            last_seen=deployment.last_seen,
            versions=deployment.versions,
            token_ids=deployment.token_ids,
            is_manual_copy=deployment.kind is PlaceKind.MANUAL_DOWNLOAD,
            may_have_key=deployment.may_have_key,
        )

    def get_earliest_expiry(self, now: datetime) -> datetime:
        """Return when the first of its versions expires. An unknown expiry can be at any time, so it counts as now."""
        return max(now, min(expiry or now for expiry in self.versions.values()))

    def predict(self, outage: Outage, now: datetime, *, can_recover: bool = False) -> Dependent:
        """Return the holder with an outage, or with its recovery from that outage."""
        if outage.recovery and can_recover:
            return self.to_dependent(outage.recovery, None)
        return self.to_dependent(outage.text, now if outage.is_immediate else self.get_earliest_expiry(now))

    def to_dependent(self, effect: str, outage_at: datetime | None) -> Dependent:
        """Return the holder with what an action does to the holder."""
        return Dependent(
            kind=self.kind,
            owner=self.certificate.owner,
            name=self.name,
            certificate=self.certificate.key,
            service=self.service,
            last_seen=self.last_seen,
            effect=effect,
            outage_at=outage_at,
        )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HolderFinder:
    """Turns the places of a certificate into holders."""

    deployments: DeploymentCollector
    reports: HostReportRegistry
    downloads: DownloadedCopies
    clock: Clock
    token_users: TokenUsers
    authorization: CertificateAuthorizer
    acme_clients: AcmeClientQueries

    async def group_holders(self, certificate: Certificate, now: datetime) -> Mapping[Relation, Sequence[Holder]]:
        """Return the places that have any version of a certificate, by their relation to the certificate."""
        holders = {relation: list[Holder]() for relation in _RELATIONS.values()}
        async for place in CooperativeIterator(await self.deployments.list_places(certificate)):
            if place.held_versions:
                holders[_RELATIONS[place.deployment.kind]].append(self._build_holder(place, certificate, now))
        return holders

    def _build_holder(self, place: Place, certificate: Certificate, now: datetime) -> Holder:
        holder = Holder.from_deployment(place.deployment, certificate)
        if place.holding is not None:
            return self._add_host_abilities(holder, *place.holding, now)
        if place.endpoint is not None:
            return replace(holder, versions=place.held_versions, requested_name=place.endpoint.endpoint.requested_name)
        if place.deployment.kind is PlaceKind.ACME_CLIENT:
            token = self.acme_clients.find_effective_token(certificate.acme_account)
            return replace(holder, orders_again=token is not None and self._can_request_again([token], certificate))
        return holder

    def iter_api_clients(self, certificate: Certificate) -> Iterator[Holder]:
        """Yield the scripts and people that have downloaded a certificate."""
        for deployment in self.downloads.list_deployments(certificate, self.clock.now()):
            yield Holder.from_deployment(deployment, certificate)

    def is_replaced_on_host(self, holder: Holder) -> bool:
        """Return True if a host serves other certificates for all names of a certificate that no service serves."""
        certificate = holder.certificate
        host = self.reports.all_reports().get(f"{certificate.owner}/{holder.name}")
        if host is None or not holder.is_only_installed:
            return False
        names = collect_certificate_names(certificate.domain, certificate.san)
        return self.reports.serves_other_certificates_for(host, certificate, names)

    def list_holdings_of_host(
        self, host: HostReport, certificates: ObservableTable[Certificate], now: datetime
    ) -> list[Holder]:
        """Return a host as the holder of each managed certificate in its report."""
        holders = []
        for installed in host.report.certificates:
            certificate = certificates.get(installed.build_certificate_key(host.owner))
            if certificate is not None:
                holder = Holder.from_deployment(build_host_deployment(host, installed, certificate), certificate)
                holders.append(self._add_host_abilities(holder, host, installed, now))
        return holders

    def _add_host_abilities(
        self, holder: Holder, host: HostReport, installed: InstalledCertificate, now: datetime
    ) -> Holder:
        """Return a holder with what the host's agent and tokens can do automatically."""
        certificate = holder.certificate
        has_only_current_version = holder.versions.keys() == {certificate.serial_number}
        last_seen = from_unix_milliseconds(host.last_reported_at(installed))
        tokens = self.token_users.list_valid_tokens(host)
        is_online = last_seen >= now - UNVERIFIED_AFTER
        readers = [
            token for token in tokens if Scope.READ.is_granted_by(token.scope) and token.read_access.covers(certificate)
        ]
        can_read = bool(readers)
        # A restored host has an earlier version only for want of the current key, and supplies the next key itself.
        is_key_holder = any(token.id == certificate.key_token for token in readers)
        serves_what_it_installs = has_only_current_version or (is_key_holder and len(holder.versions) == 1)
        can_read_renamed = any(
            not token.read_access.keys or token.read_access.find_binding(certificate) for token in readers
        )
        return replace(
            holder,
            installs_new_versions=is_online and can_read and serves_what_it_installs,
            is_connected=host.keeps_stream and not host.disconnected_at,
            is_only_installed=installed.served is None and not installed.unseen,
            follows_rename=installed.only_installs and can_read_renamed,
            orders_again=is_online and installed.listed and self._can_request_again(tokens, certificate),
        )

    def _can_request_again(self, tokens: Sequence[Token], certificate: Certificate) -> bool:
        return any(self.authorization.may_request_again(token, certificate) for token in tokens)


def build_acme_client_holder(certificate: Certificate, now: datetime) -> Holder:
    """Return the ACME client that has ordered a certificate."""
    return Holder.from_deployment(build_acme_client_deployment(certificate, now), certificate)
