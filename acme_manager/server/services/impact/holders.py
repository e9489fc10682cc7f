"""Finds the hosts, clients and monitored endpoints that hold a version of a certificate."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Protocol

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.ports.acme_clients import AcmeClientQueries
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.identity import list_version_keys
from acme_manager.domain.certificates.issued import find_previous_serials_in_use, iter_previous_certificates
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.relations import Relation
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.activity.fetches import CertificateFetch, CertificateFetchLog
from acme_manager.server.services.hosts.access.inspector import HostAccessInspector
from acme_manager.server.services.hosts.reports.record import UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.impact.effects import Outage
from acme_manager.server.services.impact.model import Dependent, DependentKind
from acme_manager.server.services.state.references import ReferenceIndex
from acme_manager.server.services.state.tables import ObservableTable

UNKNOWN_SERIAL = ""  # stands for an earlier version whose serial number the server does not know
_AGENT_PROGRAM_NAME = "acme-manager-client"


class MonitoredEndpoints(Protocol):
    """What the impact analysis needs to know about monitored endpoints."""

    def list_statuses_of_certificate(self, certificate_key: str) -> Iterable[EndpointStatus]:
        """Return the endpoints that serve a managed certificate, or should serve it."""

    def get_last_status(self, key: str) -> EndpointStatus | None:
        """Return the result of an endpoint's last check."""


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A host, client or monitored endpoint with versions of a certificate.

    - `versions`: the expiry of each version that it has installed or serves, by serial number; None if unknown.
    - `requested_name`: the only name that an endpoint needs; empty for other holders.
    - `token_ids`: the tokens with which a host has reported, or an API client has downloaded.
    - `installs_new_versions`: it is online, and gets a new version without anybody's help.
    - `is_connected`: its agent keeps an event stream open, and so learns of a new version immediately.
    - `follows_rename`: its agent finds the certificate under another name, and its token keeps the access.
    - `orders_again`: it orders a new certificate if the server no longer has the certificate.
    - `is_manual_copy`: a person has downloaded the files, so a new version changes nothing before their expiry.
    - `is_only_installed`: its agent knows no service that serves the certificate.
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
    """Reads from the records that refer to a certificate which versions their hosts, clients and endpoints have."""

    references: ReferenceIndex
    reports: HostReportRegistry
    fetches: CertificateFetchLog
    tokens: ObservableTable[Token]
    host_access: HostAccessInspector
    authorization: CertificateAuthorizer
    acme_clients: AcmeClientQueries
    endpoints: MonitoredEndpoints

    async def list_holders(self, certificate: Certificate, relation: Relation, now: datetime) -> list[Holder]:
        """Return the holders with a relation to a certificate. Offline hosts count: their services keep running."""
        if relation is Relation.HOST_HAS_CERTIFICATE:
            return [
                self.build_host_holder(host, installed, certificate, now)
                async for host, installed in CooperativeIterator(self.reports.list_holdings(certificate))
            ]
        keys = set[str]()
        for name in (certificate.key, *list_version_keys(certificate)):
            keys.update(await self.references.find_keys(relation, name))
        holders: list[Holder] = []
        async for key in CooperativeIterator(sorted(keys)):
            holders += self._iter_holders_in_record(certificate, relation, key, now)
        return holders

    def _iter_holders_in_record(
        self, certificate: Certificate, relation: Relation, key: str, now: datetime
    ) -> Iterator[Holder]:
        if relation is Relation.ACME_CLIENT_HAS_CERTIFICATE:
            token = self.acme_clients.find_effective_token(certificate.acme_account)
            orders_again = token is not None and self.authorization.may_request_again(token, certificate)
            yield replace(build_acme_client_holder(certificate, now), orders_again=orders_again)
        elif relation is Relation.API_CLIENT_HAS_CERTIFICATE:
            yield from self.iter_api_clients(certificate)
        elif relation is Relation.ENDPOINT_SERVES_CERTIFICATE:
            yield from self._iter_endpoint(certificate, key)
        else:
            raise ValueError(f"{relation} has an outage, but no holders")

    def _iter_endpoint(self, certificate: Certificate, key: str) -> Iterator[Holder]:
        status = self.endpoints.get_last_status(key)
        if status is None:
            return
        versions = {
            normalize_serial(served.serial): datetime.fromtimestamp(served.not_after, UTC)
            for served in status.state.certificates
            if served.managed == certificate.key or served.version_key in list_version_keys(certificate)
        }
        if versions:
            yield Holder(
                kind=DependentKind.ENDPOINT,
                name=status.endpoint.title,
                certificate=certificate,
                last_seen=datetime.fromtimestamp(status.state.checked_at, UTC),
                versions=versions,
                requested_name=status.endpoint.requested_name,
            )

    def iter_api_clients(self, certificate: Certificate) -> Iterator[Holder]:
        """Yield the callers that have downloaded a certificate, other than its agents and ACME clients."""
        for fetch in self._iter_api_downloads(certificate):
            yield _build_api_client_holder(fetch, certificate)

    def may_miss_api_clients(self, certificate: Certificate) -> bool:
        """Return True if later callers may have displaced an API client from a certificate's downloads."""
        program_names = (fetch.program_name for fetch in self._iter_api_downloads(certificate))
        return self.fetches.may_have_dropped_callers(certificate.id, program_names)

    def _iter_api_downloads(self, certificate: Certificate) -> Iterator[CertificateFetch]:
        holdings = self.reports.list_holdings(certificate)
        for fetch in self.fetches.latest_fetches(certificate.id):
            token_id = fetch.by.removeprefix("token ")
            is_agent = any(token_id in host.senders for host, _ in holdings)
            # The agent was retired, or its reports no longer list the certificate.
            is_former_agent = fetch.program_name == _AGENT_PROGRAM_NAME and (
                self.tokens.get(token_id) is None or self.reports.count_hosts_using_token(token_id) > 0
            )
            if not is_agent and not is_former_agent and not fetch.by.startswith("ACME account"):
                yield fetch

    def is_replaced_on_host(self, holder: Holder) -> bool:
        """Return True if a host serves other certificates for all names of a certificate that no service serves."""
        certificate = holder.certificate
        host = self.reports.all_reports().get(f"{certificate.owner}/{holder.name}")
        if host is None or not holder.is_only_installed:
            return False
        names = collect_certificate_names(certificate.domain, certificate.san)
        return self.reports.serves_other_certificates_for(host, certificate, names)

    async def have_names_moved(self, certificate: Certificate, names: Sequence[str]) -> bool:
        """Return True if all hosts serve other certificates for these names, and no API client has the certificate."""
        hosts = self.reports.hosts_with_certificate(certificate.id)
        async for host, _ in CooperativeIterator(hosts):
            if not self.reports.serves_other_certificates_for(host, certificate, names):
                return False
        return bool(hosts) and all(client.is_manual_copy for client in self.iter_api_clients(certificate))

    def list_holdings_of_host(
        self, host: HostReport, certificates: ObservableTable[Certificate], now: datetime
    ) -> list[Holder]:
        """Return a host as the holder of each managed certificate in its report."""
        holders = []
        for installed in host.report.certificates:
            certificate = certificates.get(installed.build_certificate_key(host.owner))
            if certificate is not None:
                holders.append(self.build_host_holder(host, installed, certificate, now))
        return holders

    def build_host_holder(
        self, host: HostReport, installed: InstalledCertificate, certificate: Certificate, now: datetime
    ) -> Holder:
        """Return a host as the holder of a certificate that the host reports."""
        expiry_by_serial = _map_serials_to_expiry(certificate)
        is_current = installed.fingerprint == certificate.fingerprint
        installed_serial = normalize_serial(certificate.serial if is_current else installed.serial)
        versions = {installed_serial: expiry_by_serial.get(installed_serial)}
        served = installed.served
        if served is not None and served.shown and not served.ok:
            served_serial = normalize_serial(served.serial)
            versions[served_serial] = served.end or expiry_by_serial.get(served_serial)
        last_seen = from_unix_milliseconds(host.last_reported_at(installed))
        tokens = self.host_access.list_tokens_of_host(host)
        is_online = last_seen >= now - UNVERIFIED_AFTER
        readers = [
            token for token in tokens if Scope.READ.is_granted_by(token.scope) and token.read_access.covers(certificate)
        ]
        can_read = bool(readers)
        can_read_renamed = any(
            not token.read_access.keys or token.read_access.find_binding(certificate) for token in readers
        )
        return Holder(
            kind=DependentKind.HOST,
            name=host.report.host,
            certificate=certificate,
            service=installed.check,
            last_seen=last_seen,
            versions=versions,
            token_ids=host.senders,
            installs_new_versions=is_online and can_read and versions.keys() == {normalize_serial(certificate.serial)},
            is_connected=host.keeps_stream and not host.disconnected_at,
            is_only_installed=served is None and not installed.unseen,
            follows_rename=installed.only_installs and can_read_renamed,
            orders_again=is_online and installed.listed and self._can_request_again(tokens, certificate),
        )

    def _can_request_again(self, tokens: Sequence[Token], certificate: Certificate) -> bool:
        return any(self.authorization.may_request_again(token, certificate) for token in tokens)


def _map_serials_to_expiry(certificate: Certificate) -> dict[str, datetime | None]:
    validity = get_validity_period(certificate)
    expiry_by_serial: dict[str, datetime | None] = {
        previous.serial: from_unix_milliseconds(previous.expires_at)
        for previous in iter_previous_certificates(certificate)
    }
    expiry_by_serial[normalize_serial(certificate.serial)] = validity.end if validity else None
    return expiry_by_serial


def build_acme_client_holder(certificate: Certificate, now: datetime) -> Holder:
    """Return the ACME client that has ordered a certificate, with the versions that it has not declared as replaced."""
    serials = {
        normalize_serial(certificate.serial),
        *find_previous_serials_in_use(certificate, to_unix_milliseconds(now)),
    }
    return Holder(
        kind=DependentKind.ACME_CLIENT,
        name=certificate.acme_client or f"account {certificate.acme_account}",
        certificate=certificate,
        last_seen=from_unix_milliseconds(certificate.issued_at) if certificate.issued_at else None,
        versions={
            serial: expiry for serial, expiry in _map_serials_to_expiry(certificate).items() if serial in serials
        },
    )


def _build_api_client_holder(fetch: CertificateFetch, certificate: Certificate) -> Holder:
    """Return a caller as the holder of the version that was current at its last download."""
    serial = normalize_serial(certificate.serial)
    if fetch.at < certificate.issued_at:
        earlier = [previous for previous in iter_previous_certificates(certificate) if previous.issued_at <= fetch.at]
        serial = max(earlier, key=lambda previous: previous.issued_at).serial if earlier else UNKNOWN_SERIAL
    return Holder(
        kind=DependentKind.API_CLIENT,
        name=f"{fetch.program or fetch.by} at {fetch.address}" if fetch.address else fetch.program or fetch.by,
        certificate=certificate,
        last_seen=fetch.when,
        is_manual_copy=fetch.is_manual,
        token_ids=[fetch.by.removeprefix("token ")],
        versions={serial: _map_serials_to_expiry(certificate).get(serial)},
    )
