"""`/ui/certificates-deleted`: the list of deleted certificates, from which they can be restored."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.common.errors import ApprovalPending, CertificateExists
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.deleted import (
    list_deleted_certificates,
    may_restore_certificate,
    restore_deleted_certificate,
)
from acme_manager.server.actions.certificates.details import audit_and_require_scope
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.web.certificates.form_helpers import parse_certificate_id
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import CommonPageQuery, redirect_to, render_page
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_deleted_certificates", __name__, url_prefix="/ui")


@form_page(routes, "certificates-deleted")
async def show_deleted_certificates_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """List the deleted certificates that the viewer may see. After a failed restore, search for that certificate."""
    if error is not None and not viewer.has_scope(Scope.READ):
        raise error
    search = (form["name"] or form["domain"]) if error else parse_query(CommonPageQuery).q
    select_page = parse_page_request().select_from_sorted
    page = await list_deleted_certificates(viewer, owner="", search=search, select_page=select_page)
    return await render_page(
        "certificates/deleted.html",
        viewer,
        failure=error,
        is_name_taken=isinstance(error, CertificateExists),
        form=form,
        rows=[(entry, may_restore_certificate(viewer, entry.id.owner, entry.certificate)) for entry in page.rows],
        q=search,
        page=page,
    )


@show_deleted_certificates_page.on_submit("certificate.restore", address="certificate-restore")
async def submit_restore_certificate(viewer: Viewer, form: Form) -> Response:
    """Restore a deleted certificate."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.DELETE)
    try:
        stored = await restore_deleted_certificate(
            viewer, certificate_id, deletion_id=form["deletion_id"], new_name=form["new_name"]
        )
    except ApprovalPending as pending:
        current_request().audit_pending_approval(pending, always=True)
        return redirect_to("approvals", flash="approval-requested")
    return redirect_to(build_certificate_page_url(stored.certificate, flash="restored"))
