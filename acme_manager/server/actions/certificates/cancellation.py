"""Cancels a running order for a viewer."""

from __future__ import annotations

from acme_manager.common.errors import CertificateNotFound
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import audit_and_require_scope, find_visible_certificate
from acme_manager.server.http_server.requests.request import current_services


async def cancel_running_order(viewer: Viewer, certificate_id: CertificateId) -> None:
    """Cancel an order, which needs the scope that starts such an order. Raises CertificateNotFound, Conflict."""
    certificates = current_services().certificates.actions
    certificate_id = certificates.resolve_id(certificate_id)
    await certificates.wait_until_current(certificate_id)
    exists = find_visible_certificate(viewer, certificate_id) is not None
    audit_and_require_scope(viewer, certificate_id, Scope.UPDATE if exists else Scope.CREATE)
    if exists:
        certificates.get_metadata(certificate_id, viewer.write_access)
    elif not certificates.get_visible_attempts(certificate_id, viewer.write_access):
        raise CertificateNotFound(certificate_id.key)
    await current_services().orders.cancellation.cancel(certificate_id)
