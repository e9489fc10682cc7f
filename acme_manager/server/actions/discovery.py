"""Searches, exports, ignores and imports discovered certificates for a viewer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta

import msgspec
from cryptography import x509
from quart import Response

from acme_manager.common.errors import AccessDenied
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.audit.certificates import format_audit_names
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.certificates.key_labels import build_key_search_text
from acme_manager.domain.certificates.keys import format_exported_fingerprint
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.discovery.discovered import (
    DiscoveredCertificateStatus,
    DiscoveryReport,
    build_discovery_report_from_file,
    extract_discovery_fields,
)
from acme_manager.domain.health.status_labels import OUTDATED_ON_HOST_LABEL
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.search import (
    GlobalQuery,
    build_hidden_search_text,
    matches_search_terms,
    parse_global_query,
)
from acme_manager.domain.times import SECONDS_PER_DAY, format_rfc3339, parse_timestamp
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.downloads import make_csv_download
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry
from acme_manager.server.services.monitoring.reports.weaknesses import list_weakness_codes

DEFAULT_IGNORE_PERIOD = timedelta(days=365)
_MAX_AUDITED_CERTIFICATES = 40  # so many serial numbers fit into the detail of an entry
_CSV_COLUMNS = (
    "names",
    "state",
    "key",
    "weaknesses",
    "issuer",
    "serial",
    "not_before",
    "not_after",
    "seen_at",
    "sha256",
    "owner",
)
VERDICT_BADGES = {
    DiscoveredCertificateStatus.UNMANAGED: (Severity.WARN, "Unmanaged"),
    DiscoveredCertificateStatus.OUTDATED: (Severity.WARN, OUTDATED_ON_HOST_LABEL),
    DiscoveredCertificateStatus.IGNORED: (Severity.QUIET, "Ignored"),
    DiscoveredCertificateStatus.MANAGED: (Severity.GOOD, "Managed or replaced"),
}


class DiscoveryImportResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The number of imported `certificates`, and of the `expired` certificates that were skipped."""

    certificates: int
    expired: int


def get_discovery_badge(certificate: DiscoveryEntry) -> tuple[Severity, str]:
    """Return a discovered certificate's severity and label. Managed and replaced certificates share one verdict."""
    if certificate.verdict is not DiscoveredCertificateStatus.MANAGED:
        return VERDICT_BADGES[certificate.verdict]
    return (Severity.QUIET, "Replaced") if certificate.replaced else (Severity.GOOD, "Managed")


async def search_discovered_certificates(
    viewer: Viewer, text: str, weakness: str, *, owner: str = "", expires_within_days: int | None = None
) -> Sequence[DiscoveryEntry]:
    """Return the visible certificates that match a search text, and the filters that are given."""
    viewer.require_login()
    query = parse_global_query(text)
    certificates = await current_services().features.discovery.list_visible_certificates(viewer.read_access)
    if query.terms:
        certificates = [
            certificate
            async for certificate in CooperativeIterator(certificates)
            if matches_discovered_certificate(certificate, query)
        ]
    if weakness:
        certificates = [
            certificate
            async for certificate in CooperativeIterator(certificates)
            if weakness in list_weakness_codes(certificate)
        ]
    if owner:
        certificates = [entry async for entry in CooperativeIterator(certificates) if entry.owner == owner]
    if expires_within_days is not None:
        latest_expiry = current_services().clock.now().timestamp() + expires_within_days * SECONDS_PER_DAY
        certificates = [
            entry async for entry in CooperativeIterator(certificates) if entry.about.not_after <= latest_expiry
        ]
    return certificates


def matches_discovered_certificate(certificate: DiscoveryEntry, query: GlobalQuery) -> bool:
    """Return True if a certificate has the serial number, the fingerprint or all words, or covers the name."""
    if query.dns_name and get_covering_wildcard(query.dns_name) in certificate.names:
        return True
    identifiers = (text for seen in certificate.observations for text in (seen.serial, seen.sha256, seen.sha1))
    if query.identifiers and not query.identifiers.isdisjoint(map(normalize_serial, identifiers)):
        return True
    hidden_text = build_hidden_search_text(
        [certificate.about.serial, build_key_search_text(certificate.about.encryption)]
    )
    return matches_search_terms(query.terms, _build_discovery_search_text(certificate), hidden_text)


def _build_discovery_search_text(certificate: DiscoveryEntry) -> str:
    places = (
        f"{location.place} {location.file} {location.program} {location.by}" for location in certificate.observations
    )
    return normalize_for_search(" ".join((certificate.about.names, certificate.about.issuer, *places)))


def _build_discovery_csv_row(certificate: DiscoveryEntry) -> tuple[str, ...]:
    facts = certificate.about
    return (
        facts.names,
        get_discovery_badge(certificate)[1],
        facts.encryption,
        " ".join(list_weakness_codes(certificate)),
        facts.issuer,
        facts.serial,
        format_rfc3339(datetime.fromtimestamp(facts.not_before, UTC)),
        format_rfc3339(datetime.fromtimestamp(facts.not_after, UTC)),
        " ".join(location.place or location.file for location in certificate.observations),
        format_exported_fingerprint(certificate.sha256),
        certificate.owner,
    )


async def make_discovery_csv(viewer: Viewer, certificates: Iterable[DiscoveryEntry]) -> Response:
    """Return discovered certificates as a CSV download."""
    rows = [
        _build_discovery_csv_row(
            current_services().features.discovery.reclassify_for_viewer(certificate, viewer.read_access)
        )
        async for certificate in CooperativeIterator(certificates)
    ]
    return make_csv_download("discovered-certificates", _CSV_COLUMNS, rows)


async def _find_certificate_to_change(viewer: Viewer, scope: Scope, certificate_id: str) -> DiscoveryEntry:
    is_member = bool(viewer.auditor and viewer.owner)  # sees everything, but acts only for the owner
    access = CertificateAccessFilter(viewer.owner, viewer.names) if is_member else viewer.read_access
    discovered = await current_services().features.discovery.get_discovered_certificate(access, certificate_id)
    current_request().set_audit_subject(Ref(kind=ObjectKind.DISCOVERED_CERTIFICATE, name=discovered.about.names))
    viewer.require_scope(scope, viewer.owner, discovered.about.names)
    current_request().audit_fields = {
        "serial": discovered.about.serial,
        "names": format_audit_names(*discovered.names),
        "sha256": discovered.about.sha256,
        "sha1": discovered.about.sha1,
    }
    return discovered


async def assign_discovered_certificate(viewer: Viewer, certificate_id: str, owner: str) -> None:
    """Set or (with an empty name) remove a discovered certificate's owner. Raises NotFound, InvalidRequest."""
    viewer.require_admin()
    discovered = await _find_certificate_to_change(viewer, Scope.UPDATE, certificate_id)
    if owner:
        current_services().certificate_moves.check_new_owner(owner, "owner")
    current_request().set_audit_detail(describe_field_changes({"owner": discovered.assigned_owner}, {"owner": owner}))
    await current_services().features.discovery.assign_owner(certificate_id, owner)


def can_delete_discovered_certificate(viewer: Viewer, entry: DiscoveryEntry) -> bool:
    """Return True for an administrator, and for an owner whose own source has found the certificate."""
    is_reporter = viewer.admin or any(observation.owner == viewer.owner for observation in entry.observations)
    return is_reporter and viewer.has_scope(Scope.DELETE)


async def delete_discovered_certificate(viewer: Viewer, certificate_id: str) -> None:
    """Delete a discovered certificate. An owner deletes only its own reports. Raises NotFound, AccessDenied."""
    discovered = await _find_certificate_to_change(viewer, Scope.DELETE, certificate_id)
    if not can_delete_discovered_certificate(viewer, discovered):
        raise AccessDenied(
            "only other owners or administrators have reported this certificate: ignore the certificate, or ask an "
            "administrator to delete it"
        )
    fields = {"serial": discovered.about.serial, "issuer": discovered.about.issuer}
    current_request().set_audit_detail(describe_field_changes(None, fields))
    await current_services().features.discovery.delete_certificate(
        certificate_id, None if viewer.admin else viewer.owner
    )


async def ignore_discovered_certificate(viewer: Viewer, certificate_id: str, reason: str, until: str) -> None:
    """Ignore a discovered certificate until a date or time. Raises NotFound, MissingScope, InvalidRequest."""
    discovered = await _find_certificate_to_change(viewer, Scope.UPDATE, certificate_id)
    request = current_request()
    end = parse_timestamp(until, UTC)
    request.set_audit_detail(f"{reason}, until {until}")
    await current_services().features.discovery.ignore_certificate(
        discovered, reason, request.actor_display_name, int(end.timestamp()) if end else 0
    )


async def import_discovered_certificates(
    viewer: Viewer, content: bytes, *, reporter: str, subject: str = "the file"
) -> DiscoveryImportResponse:
    """Import the certificates in a file, except those that have expired.

    Raises MissingScope, and InvalidRequest, whose message calls the content `subject`.
    """
    viewer.require_scope(Scope.REPORT, viewer.owner, "")
    discovery = build_discovery_report_from_file(
        PkiFile(content, decrypt=False), current_services().clock.now(), subject=subject
    )
    report = discovery.report
    _audit_import(report)
    await current_services().features.discovery.record_submission(viewer.owner, report, reporter=reporter)
    return DiscoveryImportResponse(certificates=len(report.found), expired=discovery.expired_count)


def _audit_import(report: DiscoveryReport) -> None:
    """Name the imported certificates in the request's audit entry."""
    certificates = [
        extract_discovery_fields(x509.load_pem_x509_certificate(item.certificate.encode()))
        for item in report.found[:_MAX_AUDITED_CERTIFICATES]
    ]
    names = format_audit_names(*(certificate["names"] for certificate in certificates))
    serials = {certificate["serial"] for certificate in certificates}
    fields = {"names": names}
    if len(certificates) == 1:
        fields |= {name: certificates[0][name] for name in ("serial", "sha256", "sha1")}
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.DISCOVERED_CERTIFICATE, name=names))
    request.audit_fields = fields
    request.set_audit_detail(describe_field_changes(None, {"certificates": str(len(report.found)), "serial": serials}))
