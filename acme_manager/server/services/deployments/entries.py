"""Turns each kind of record into an entry of the deployment list. Does no I/O."""

from __future__ import annotations

from datetime import UTC, datetime
from operator import attrgetter

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import find_previous_serials_in_use, iter_previous_certificates
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.deployments.deployment import UNKNOWN_SERIAL, Deployment, Evidence, PlaceKind
from acme_manager.domain.deployments.downloads import PlaceRecord
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.activity.fetches import CertificateFetch
from acme_manager.server.services.hosts.reports.record import HostReport


def build_host_deployment(host: HostReport, installed: InstalledCertificate, certificate: Certificate) -> Deployment:
    """Return a host or destination with the version that it serves, and the version that it has installed."""
    expiry_by_serial = _map_serials_to_expiry(certificate)
    versions: dict[str, datetime | None] = {}
    served = installed.served
    if served is not None and served.shown and not served.ok:
        served_serial = served.serial_number
        versions[served_serial] = served.end or expiry_by_serial.get(served_serial)
    is_current = is_same_version(installed.fingerprint, certificate)
    installed_serial = certificate.serial_number if is_current else installed.serial_number
    versions.setdefault(installed_serial, expiry_by_serial.get(installed_serial) or installed.end)
    return Deployment(
        kind=PlaceKind.HOST,
        place=host.report.host,
        evidence=Evidence.REPORT,
        last_seen=from_unix_milliseconds(host.last_reported_at(installed)),
        versions=versions,
        service=installed.endpoint,
        token_ids=host.senders,
    )


def build_endpoint_deployment(status: EndpointStatus, certificate: Certificate) -> Deployment:
    """Return a monitored endpoint with the versions of a certificate that its addresses serve, the oldest first."""
    state = status.state
    return Deployment(
        kind=PlaceKind.ENDPOINT,
        place=status.endpoint.title,
        evidence=Evidence.HANDSHAKE,
        last_seen=datetime.fromtimestamp(state.checked_at, UTC) if state.checked_at else None,
        versions={
            served.serial_number: datetime.fromtimestamp(served.not_after, UTC)
            for served in sorted(state.certificates, key=attrgetter("not_after"))
            if served.is_version_of(certificate)
        },
        endpoint_key=status.endpoint.key,
    )


def build_acme_client_deployment(certificate: Certificate, now: datetime) -> Deployment:
    """Return the ACME client that has ordered a certificate, with the versions that it has not declared as replaced."""
    expiry_by_serial = _map_serials_to_expiry(certificate)
    previous_serials = sorted(find_previous_serials_in_use(certificate, to_unix_milliseconds(now)))
    serials = (certificate.serial_number, *previous_serials)
    return Deployment(
        kind=PlaceKind.ACME_CLIENT,
        place=certificate.acme_client or f"account {certificate.acme_account}",
        evidence=Evidence.ORDER,
        last_seen=from_unix_milliseconds(certificate.issued_at) if certificate.issued_at else None,
        versions={serial: expiry_by_serial[serial] for serial in serials},
    )


def build_caller_deployment(fetch: CertificateFetch, certificate: Certificate) -> Deployment:
    """Return a caller with the version of its last key download, or else the version at its last download."""
    versions: dict[str, datetime | None]
    if fetch.key_copy is None:
        serial = _find_serial_at(certificate, fetch.at)
        versions = {serial: _map_serials_to_expiry(certificate).get(serial)}
    else:
        versions = {fetch.key_copy.serial: fetch.key_copy.expiry}
    program = "Manual download" if fetch.is_manual else fetch.program or fetch.by
    return Deployment(
        kind=PlaceKind.MANUAL_DOWNLOAD if fetch.is_manual else PlaceKind.SCRIPT,
        place=" ".join([program, "at", *fetch.address.split()]) if fetch.address else program,
        evidence=Evidence.DOWNLOAD,
        last_seen=fetch.when,
        versions=versions,
        actor=fetch.by,
        key_purpose=fetch.key_purpose,
        token_ids=[fetch.token_id],
        key_copy=fetch.key_copy,
        may_have_key=fetch.key_copy is not None or fetch.is_from_agent,  # an agent's copy is never recorded
    )


def build_place_deployment(record: PlaceRecord) -> Deployment:
    """Return the place for which a person has downloaded a copy."""
    key_copy = record.key_copy
    return Deployment(
        kind=PlaceKind.MANUAL_DOWNLOAD,
        place=key_copy.place,
        evidence=Evidence.DOWNLOAD,
        last_seen=from_unix_milliseconds(record.at),
        versions={key_copy.serial: key_copy.expiry},
        endpoint_key=key_copy.endpoint_key,
        actor=record.by,
        key_purpose=record.key_purpose,
        token_ids=[record.by.removeprefix("token ")],
        key_copy=key_copy,
    )


def _find_serial_at(certificate: Certificate, unix_milliseconds: int) -> str:
    if unix_milliseconds >= certificate.issued_at:
        return certificate.serial_number
    earlier = [
        previous for previous in iter_previous_certificates(certificate) if previous.issued_at <= unix_milliseconds
    ]
    return max(earlier, key=attrgetter("issued_at")).serial if earlier else UNKNOWN_SERIAL


def _map_serials_to_expiry(certificate: Certificate) -> dict[str, datetime | None]:
    validity = get_validity_period(certificate)
    expiry_by_serial: dict[str, datetime | None] = {
        previous.serial: from_unix_milliseconds(previous.expires_at)
        for previous in iter_previous_certificates(certificate)
    }
    expiry_by_serial[certificate.serial_number] = validity.end if validity else None
    return expiry_by_serial
