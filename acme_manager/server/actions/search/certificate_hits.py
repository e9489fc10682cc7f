"""Describes each kind of certificate as a search result, with its history and the hosts that hold it."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from datetime import UTC, datetime

from msgspec.structs import replace

from acme_manager.common.portable.object_ids import omit_default_owner
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.text import format_audit_actor
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.certificates.titles import (
    build_certificate_page_url,
    build_page_url,
    format_certificate_subtitle,
    format_certificate_title,
)
from acme_manager.domain.health.status_labels import REVOCATION_UNKNOWN_LABEL
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.discovery import get_discovery_badge
from acme_manager.server.actions.schemas import format_optional_time
from acme_manager.server.actions.search.results import SearchHit
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.certificates.deleted_list import DeletedCertificate
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry
from acme_manager.server.services.features.search.versions import VersionMatch
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry

_MAX_LISTED_HOSTS = 20


def _build_status_for_json(entry: CatalogueEntry) -> tuple[Severity, str]:
    """Return the severity and the label that programs compare, whose words must not change."""
    own = entry.own_status
    if not entry.health.reasons:
        return own.severity, own.label
    label = entry.health.level.label
    if own.severity is Severity.BAD:  # such as Revoked or Expired
        label = f"{label}: {own.label}"
    return entry.health.severity, label


async def build_current_hit(viewer: Viewer, entry: CatalogueEntry) -> SearchHit:
    """Return a current certificate's result, with the same status as in the certificate list."""
    record = entry.certificate
    deployment = entry.deployment
    return replace(
        await _build_record_hit(viewer, record, record.serial, record.fingerprint),
        expires_at=format_optional_time(record.expires),
        status=_build_status_for_json(entry),
        display_status=entry.status,
        deployment_problem=(deployment.severity, deployment.label) if deployment.severity.needs_attention else None,
    )


async def build_version_hit(viewer: Viewer, match: VersionMatch) -> SearchHit:
    """Return the result for an earlier version, or for a version of a deleted certificate."""
    hit = replace(
        await _build_record_hit(viewer, match.record, match.serial),
        expires_at=format_optional_time(match.expires_at),
        status=_get_validity_badge(match.record, match.expires_at, is_revoked=match.is_revoked),
    )
    return _link_to_deleted_list(hit) if match.is_deleted else replace(hit, link=hit.history_link)


async def build_deleted_hit(viewer: Viewer, deleted: DeletedCertificate) -> SearchHit:
    """Return a deleted certificate's result. Of a destroyed certificate, only the ID is known."""
    id = deleted.id
    record = deleted.certificate or Certificate(owner=id.owner, issuer=id.issuer, domain=id.domain, name=id.name)
    hit = replace(
        await _build_record_hit(viewer, record, record.serial, record.fingerprint),
        expires_at=format_optional_time(record.expires),
        status=_get_validity_badge(record, parse_timestamp(record.expires), is_revoked=bool(deleted.revoked)),
    )
    return _link_to_deleted_list(hit)


async def build_revoked_hit(viewer: Viewer, revocation: AuditRecord) -> SearchHit:
    """Return the result for a version of which only the audit entry of its revocation remains."""
    id = CertificateId.from_key(revocation.object)
    record = Certificate(owner=id.owner, issuer=id.issuer, domain=id.domain, name=id.name)
    return replace(
        _link_to_deleted_list(await _build_record_hit(viewer, record, revocation.serial)),
        link=build_page_url("audit", q=revocation.serial),
        detail=f"Revoked at {format_optional_time(revocation.at)} by {format_audit_actor(revocation)}",
        status=_get_validity_badge(record, None, is_revoked=True),
    )


def build_discovered_hit(viewer: Viewer, entry: DiscoveryEntry) -> SearchHit:
    """Return a discovered certificate's result. Its page shows where and since when the certificate was seen."""
    about = entry.about
    link = build_page_url("finding", id=about.certificate)
    locations = sorted({location.place or location.file for location in entry.observations} - {""})
    return SearchHit(
        id=about.certificate,
        title=entry.names[0],
        link=link,
        detail=about.issuer,
        status=get_discovery_badge(
            current_services().features.discovery.reclassify_for_viewer(entry, viewer.read_access)
        ),
        serial=about.serial,
        expires_at=format_optional_time(datetime.fromtimestamp(about.not_after, UTC)),
        hosts=locations[:_MAX_LISTED_HOSTS],
        host_count=len(locations),
        history_link=link,
        hosts_link=link,
    )


def holds_version(installed: InstalledCertificate, identifiers: AbstractSet[str]) -> bool:
    """Return True if a host has installed, or serves, a version with one of these normalized identifiers."""
    return any(
        copy.serial_number in identifiers or normalize_serial(copy.fingerprint) in identifiers
        for copy in (installed, installed.served)
        if copy is not None
    )


async def _build_record_hit(viewer: Viewer, record: Certificate, serial: str, fingerprint: str = "") -> SearchHit:
    hosts = await _list_holders(viewer, record.id, {normalize_serial(serial), normalize_serial(fingerprint)} - {""})
    return SearchHit(
        id=record.key,
        title=format_certificate_title(record),
        link=build_certificate_page_url(record),
        detail=" · ".join(
            filter(
                None, (format_certificate_subtitle(record), omit_default_owner(record.owner) if viewer.sees_all else "")
            )
        ),
        serial=normalize_serial(serial),
        hosts=hosts[:_MAX_LISTED_HOSTS],
        host_count=len(hosts),
        history_link=build_certificate_page_url(record, tab="history"),
        hosts_link=build_certificate_page_url(record, tab="deployments"),
    )


async def _list_holders(viewer: Viewer, id: CertificateId, identifiers: AbstractSet[str]) -> list[str]:
    """Return the visible hosts that hold a version, or any version if its identifiers are unknown."""
    services = current_services()
    access = viewer.read_access
    return [
        host.report.host
        async for host, installed in CooperativeIterator(services.hosts.reports.hosts_with_certificate(id))
        if (not identifiers or holds_version(installed, identifiers))
        and services.hosts.catalogue.can_view_installed_certificate(access, id.owner, installed)
    ]


def _link_to_deleted_list(hit: SearchHit) -> SearchHit:
    """Replace the links to the certificate's page, which is gone or shows a later certificate with the same ID."""
    return replace(
        hit,
        link=build_page_url("certificates-deleted", q=hit.id),
        history_link=build_page_url("audit", history=hit.id),
        hosts_link=build_page_url("hosts", certificate=hit.id),
    )


def _get_validity_badge(
    record: Certificate, expires_at: datetime | None, *, is_revoked: bool
) -> tuple[Severity, str] | None:
    if is_revoked:
        return Severity.BAD, "Revoked"
    if expires_at is None:
        return None
    services = current_services()
    if expires_at <= services.clock.now():
        return Severity.QUIET, "Expired"
    is_unknown = services.renewal.crls.gaps.explain_for_record(record)
    return Severity.QUIET, REVOCATION_UNKNOWN_LABEL if is_unknown else "Still valid"
