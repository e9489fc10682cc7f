"""The page that moves the keys of a host's certificates to the host."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.key_moves import has_server_keys, move_host_keys, preview_host_key_moves
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_key_moves", __name__, url_prefix="/ui")


@form_page(routes, "host-move-keys")
async def show_key_moves_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show which keys can move, which are moving, and why the others stay."""
    owner = form.sent.get("owner", "")
    host = form.sent.get("host", "")
    return await render_page(
        "hosts/move_keys.html",
        viewer,
        owner=owner,
        host=host,
        moves=await preview_host_key_moves(viewer, owner, host),
        has_server_keys=has_server_keys(owner, host),
        failure=error,
    )


@show_key_moves_form.on_submit("host.move_keys")
async def submit_key_moves(viewer: Viewer, form: Form) -> Response:
    """Start the orders."""
    owner = form.sent.get("owner", "")
    host = form.sent.get("host", "")
    moves = await move_host_keys(viewer, owner, host)
    return redirect_to("host", owner=owner, host=host, flash="moving-keys" if moves.ordered else "host-keys-chosen")
