"""Renames a certificate for an administrator, in the API and the web UI."""

from __future__ import annotations

from collections.abc import Container

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.audit.actions import RENAME_ACTION
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
)
from acme_manager.server.services.impact.model import Impact, ImpactAction


async def preview_rename(
    old_id: CertificateId, new_id: CertificateId, versions: Container[str] | None
) -> tuple[Certificate, Impact]:
    """Return the certificate with its new ID, and the impact. Raises like `CertificateMoves.rename`."""
    services = current_services()
    moved = await services.certificate_moves.rename(old_id, new_id, versions=versions, preview=True)
    current = services.certificates.actions.get_for_change(old_id, None)
    action = ImpactAction.RENAME if moved.owner == current.owner else ImpactAction.TRANSFER
    return moved, await services.impact.analyze_certificate(current, action, CertificateAccessFilter(current.owner))


async def rename_with_audit(
    old_id: CertificateId, new_id: CertificateId, versions: Container[str] | None
) -> Certificate:
    """Give a certificate a new ID, and record both IDs in the audit log. Raises like `CertificateMoves.rename`."""
    services = current_services()
    moved = await services.certificate_moves.rename(old_id, new_id, versions=versions, preview=False)
    previous = services.certificates.actions.resolve_id(old_id)
    sender = build_audit_sender_fields(current_request(), services.cluster)
    services.audit.record_move(RENAME_ACTION, moved, previous, status=200, **sender)
    return moved
