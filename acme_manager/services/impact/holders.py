"""Finds the hosts, clients and monitored endpoints that hold a version of a certificate."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Protocol

import attrs
import msgspec

from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.bulk_operations.operation import normalize_serial
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import find_previous_serials_in_use, iter_previous_certificates
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.services.access.host_access import HostAccessInspector
from acme_manager.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.services.activity.fetches import CertificateFetch, CertificateFetchLog
from acme_manager.services.activity.host_report_record import UNVERIFIED_AFTER, HostReport
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.impact.model import Dependent, DependentKind

UNKNOWN_SERIAL = ""  # stands for an earlier version whose serial number the server does not know


class MonitoredEndpoints(Protocol):
    """What the impact analysis needs to know about monitored endpoints."""

    @property
    def is_complete(self) -> bool:
        """Whether all stored endpoints and their results could be read."""

    def list_statuses_of_certificate(self, certificate_key: str) -> Iterable[EndpointStatus]:
        """Return the endpoints that serve a managed certificate, or should serve it."""

    async def count_by_agent(self) -> Mapping[tuple[str, str], int]:
        """Return the number of endpoints that each agent checks, by owner and host name."""


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """A host, client or monitored endpoint with versions of a certificate.

    - `versions`: the expiry of each version that it has installed or serves, by serial number; None if unknown.
    - `requested_name`: the only name that an endpoint needs; empty for other holders.
    - `token_ids`: the tokens with which a host has reported, or an API client has downloaded.
    - `installs_new_versions`: it is online, and gets a new version without anybody's help.
    - `orders_again`: it orders a new certificate if the server no longer has the certificate.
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
    orders_again: bool = False

    def get_earliest_expiry(self, now: datetime) -> datetime:
        """Return when the first of its versions expires. An unknown expiry can be at any time, so it counts as now."""
        return max(now, min(expiry or now for expiry in self.versions.values()))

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
    """Finds the holders of certificates in host reports, orders of ACME clients, downloads and endpoint checks."""

    reports: HostReportRegistry
    fetches: CertificateFetchLog
    host_access: HostAccessInspector
    authorization: CertificateAuthorizer
    endpoints: MonitoredEndpoints

    def iter_holders(self, certificate: Certificate, now: datetime) -> Iterator[Holder]:
        """Yield all holders. Offline hosts count, because their services keep running."""
        yield from self.iter_clients_and_hosts(certificate, self.reports.hosts_with_certificate(certificate.id), now)
        yield from self._iter_endpoints(certificate)

    def _iter_endpoints(self, certificate: Certificate) -> Iterator[Holder]:
        """Yield the monitored endpoints that have served a version of the certificate at their last check."""
        for status in self.endpoints.list_statuses_of_certificate(certificate.key):
            versions = {
                normalize_serial(served.serial): datetime.fromtimestamp(served.not_after, UTC)
                for served in status.state.certificates
                if served.managed == certificate.key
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

    def iter_clients_and_hosts(
        self, certificate: Certificate, hosts: Iterable[tuple[HostReport, InstalledCertificate]], now: datetime
    ) -> Iterator[Holder]:
        """Yield the given hosts as holders, and the ACME and API clients that have the certificate."""
        reporting_tokens = set[str]()
        for host, installed in hosts:
            reporting_tokens.update(f"token {token_id}" for token_id in host.senders)
            yield self.build_host_holder(host, installed, certificate, now)
        if certificate.acme_account:
            yield build_acme_client_holder(certificate, now)
        for fetch in self.fetches.latest_fetches(certificate.id):
            if fetch.by not in reporting_tokens and not fetch.by.startswith("ACME account"):
                yield _build_api_client_holder(fetch, certificate)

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
        can_read = any(
            Scope.READ.is_granted_by(token.scope) and token.read_access.covers(certificate) for token in tokens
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
        orders_again=True,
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
        token_ids=[fetch.by.removeprefix("token ")],
        versions={serial: _map_serials_to_expiry(certificate).get(serial)},
    )
