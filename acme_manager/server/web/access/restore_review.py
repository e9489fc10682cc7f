"""`/ui/restore-review`: the credentials that a restore of storage may have brought back."""

from __future__ import annotations

from operator import attrgetter

from quart import Blueprint, Response

from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.restore_review import complete_restore_review
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.rendering.forms import Form, form_handler
from acme_manager.server.web.rendering.page import redirect_to, render_page
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_restore_review", __name__, url_prefix="/ui")


@routes.get("/restore-review")
async def show_restore_review_page() -> Response:
    """List the tokens that a restore may have brought back."""
    viewer = await require_admin_or_auditor()
    reviews = current_services().access.restore_reviews
    review = reviews.get_open_review()
    return await render_page(
        "access/restore_review.html",
        viewer,
        review=review,
        entries=await reviews.list_restored_entries(review) if review else (),
        held_certificates=reviews.list_held_certificates(),
        page=await paginate(await reviews.list_restored_tokens(review) if review else (), attrgetter("sort_key")),
    )


@form_handler(routes, "restore-review", "storage.review")
async def submit_complete_restore_review(viewer: Viewer, _form: Form) -> Response:
    """Complete the review of a restore."""
    await complete_restore_review(viewer)
    return redirect_to("./", flash="restore-reviewed")
