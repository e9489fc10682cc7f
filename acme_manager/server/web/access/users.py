"""The Users page with its forms, and the page that an invitation link opens."""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import ConnectionUnencrypted, NotAuthenticated
from acme_manager.server.actions.access import users
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.access.login import render_login_page, require_protected_login, set_session_cookie
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page, read_same_origin_form
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_users", __name__, url_prefix="/ui")


class InvitationQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/invitation`."""

    code: str = ""


@form_page(routes, "users")
async def show_users_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """List the users, and offer to add a user."""
    return await render_page(
        "users/list.html",
        viewer,
        users=users.list_users(viewer),
        configured_keys=current_services().settings.common.administrators,
        form=form,
        failure=error,
    )


@show_users_page.on_submit("user.add")
async def submit_add_user(viewer: Viewer, form: Form) -> Response:
    """Add a user, and show the link this once."""
    invitation = await users.add_user(viewer, form["name"], form["role"])
    return await render_page("users/link.html", viewer, invitation=invitation)


@form_handler(routes, "user-role", "user.update")
async def submit_user_role(viewer: Viewer, form: Form) -> Response:
    """Change a user's role."""
    await users.change_user_role(viewer, form["id"], form["role"])
    return redirect_to("users", flash="user-role-changed")


@form_handler(routes, "user-reinvite", "user.reinvite")
async def submit_reinvite_user(viewer: Viewer, form: Form) -> Response:
    """Replace a user's key or link, and show the new link this once."""
    return await render_page("users/link.html", viewer, invitation=await users.reinvite_user(viewer, form["id"]))


@routes.get("/invitation")
async def show_invitation_page() -> Response:
    """Offer to accept an invitation. This changes nothing, because chat and mail programs open links for previews."""
    code = parse_query(InvitationQuery).code
    await current_services().access.freshness.confirm_shared_map()
    try:
        require_protected_login()
        user = users.find_invited_user(code)
    except (ConnectionUnencrypted, NotAuthenticated) as error:
        return await render_login_page("", error)
    return await render_page("users/invitation.html", user=user, code=code)


@routes.post("/invitation")
@runs_on_leader("user.accept")
async def submit_invitation() -> Response:
    """Use an invitation link, log the user in, and show the API key this once."""
    form = await read_same_origin_form()
    try:
        require_protected_login()
        accepted = await users.accept_invitation(form["code"])
    except (ConnectionUnencrypted, NotAuthenticated) as error:
        current_request().failure = str(error)
        return await render_login_page("", error)
    response = await render_page("users/key.html", accepted=accepted)
    await set_session_cookie(response, current_services().access.sessions.log_in_with_api_key(accepted.api_key))
    return response
