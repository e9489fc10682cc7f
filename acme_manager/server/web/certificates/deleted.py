"""`/ui/certificates-deleted`: the list of deleted certificates, from which they can be restored."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.server.actions.certificates.deleted import list_deleted_certificates, may_restore_certificate
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.page import CommonPageQuery, render_page
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_deleted_certificates", __name__, url_prefix="/ui")


@routes.get("/certificates-deleted")
async def show_deleted_certificates_page() -> Response:
    """List the deleted certificates that the viewer may see."""
    viewer = await get_current_viewer()
    search = parse_query(CommonPageQuery).q
    select_page = parse_page_request().select_from_sorted
    page = await list_deleted_certificates(viewer, owner="", search=search, select_page=select_page)
    return await render_page(
        "certificates/deleted.html",
        viewer,
        rows=[(entry, may_restore_certificate(viewer, entry.id.owner, entry.certificate)) for entry in page.rows],
        q=search,
        page=page,
    )
