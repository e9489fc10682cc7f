"""Completes the review of the credentials that a restore of storage may have brought back."""

from __future__ import annotations

from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services


async def complete_restore_review(viewer: Viewer) -> None:
    """Complete the review of a restore, and renew what was on hold. Raises AdministratorsOnly, NotFound."""
    viewer.require_admin()
    services = current_services()
    released = await services.access.restore_reviews.complete_review()
    current_request().set_audit_detail(format_truncated_name_list(certificate.key for certificate in released))
    # An agent learns from its certificate's failure that it has to generate a new key, so that failure stays.
    services.certificates.actions.retry_failed_renewals(
        certificate.id for certificate in released if certificate.is_key_on_server
    )
