"""Renames a certificate, and decides who may do so in an edit, in the API and the web UI."""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied
from acme_manager.common.portable.object_ids import name_after_domain, shorten_id
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.audit.actions import RENAME_ACTION
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
)
from acme_manager.server.services.impact.model import Impact, ImpactAction


def authorize_new_id(viewer: Viewer, current: Certificate, params: CertificateParams) -> None:
    """Raise AccessDenied unless the viewer may give a certificate the ID in `params` with an edit.

    Only administrators choose names. But the primary domain of a certificate without a name can't change without
    its ID, so a caller who may edit that certificate may have it named after the new domain.
    """
    if viewer.admin:
        return
    domain = normalize_name(params.domain)
    default_names = {name_after_domain(domain), name_after_domain(params.domain.removesuffix("."))}
    if current.name or domain == normalize_name(current.domain) or params.name not in default_names:
        raise AccessDenied(
            f"only an administrator can rename {shorten_id(current.key)}. Without administrator rights, only a "
            "certificate without a name gets another ID: with a new primary domain, which becomes its name"
        )
    renamed = replace(current, name=params.name)
    if not viewer.write_access.covers(renamed):
        raise AccessDenied(
            f"a new primary domain changes the ID of {shorten_id(current.key)}, and this token is limited to the "
            "current ID: ask an administrator to make the change"
        )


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
