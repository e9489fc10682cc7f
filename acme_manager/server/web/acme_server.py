"""The pages for ACME clients.

`/ui/acme-clients` lists the clients without EAB credentials that are pending approval. `/ui/acme-key` shows a token's
EAB credentials.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import to_builtins
from quart import Blueprint, Response

from acme_manager.common.errors import AdministratorsOnly, InvalidRequest
from acme_manager.domain.access.token import Token, parse_token_expiry
from acme_manager.domain.acme_server.client_guides import load_acme_client_guides, suggest_example_domain
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.acme_server.api import (
    approve_pending_account,
    deny_pending_account,
    get_accounts_awaiting_approval,
    get_eab_credentials,
    get_pending_account,
    remove_all_pending_accounts,
)
from acme_manager.server.actions.access.acme_accounts import list_acme_accounts_using_token
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page, render_page_or_json

routes = Blueprint("ui_acme_clients", __name__, url_prefix="/ui")

_MAX_LISTED_ACCOUNTS = 100


@routes.get("/acme-clients")
async def show_pending_acme_clients() -> Response:
    """Show the clients that are pending approval, and the tokens whose permissions they can get."""
    viewer = await require_admin_or_auditor()
    settings = current_services().settings.config.acme_server
    pending = get_accounts_awaiting_approval() if settings.url else ()
    return await render_page_or_json(
        "acme_clients/pending.html",
        viewer,
        to_builtins(pending),
        pending=[(account, from_unix_milliseconds(account.created_at)) for account in pending],
        tokens=_list_tokens_with_eab() if pending else (),
        is_approval_enabled=settings.approval,
    )


@form_handler(routes, "acme-client-approve", "acme_account.approve", admin=True)
async def submit_approve_acme_client(_viewer: Viewer, form: Form) -> Response:
    """Approve a client, and give it the permissions of a token."""
    if not form["token"]:
        raise InvalidRequest("select the token whose permissions the ACME client should get", "token")
    await approve_pending_account(form["account"], form["token"])
    return redirect_to("acme-clients", flash="client-approved")


@form_page(routes, "acme-client-refuse", admin=True)
async def show_deny_acme_client_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation and a reason before a pending client is denied."""
    account = get_pending_account(form["account"])
    return await render_page("acme_clients/deny.html", viewer, account=account, form=form, failure=error)


@show_deny_acme_client_form.on_submit("acme_account.refuse")
async def submit_deny_acme_client(_viewer: Viewer, form: Form) -> Response:
    """Deny a pending client."""
    await deny_pending_account(form["account"], form["reason"])
    return redirect_to("acme-clients", flash="client-refused")


@form_page(routes, "acme-clients-clear", admin=True)
async def show_clear_pending_acme_clients_form(viewer: Viewer, _form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before all pending clients are removed."""
    client_count = len(get_accounts_awaiting_approval())
    return await render_page("acme_clients/clear.html", viewer, client_count=client_count, failure=error)


@show_clear_pending_acme_clients_form.on_submit("acme_account.clear")
async def submit_clear_pending_acme_clients(_viewer: Viewer, _form: Form) -> Response:
    """Remove all pending clients from the list."""
    await remove_all_pending_accounts()
    return redirect_to("acme-clients", flash="clients-cleared")


def _list_tokens_with_eab() -> Sequence[Token]:
    """Return the tokens with which ACME clients can order, sorted by owner."""
    now = current_services().clock.now()
    usable = [
        token
        for token in current_services().access.tokens.list_tokens()
        if token.has_eab_credentials and now < parse_token_expiry(token.expires)
    ]
    return sorted(usable, key=lambda token: (token.username, token.purpose, token.id))


@form_handler(routes, "acme-key", "token.acme_key")
async def show_eab_credentials(viewer: Viewer, form: Form) -> Response:
    """Show a token's EAB credentials to those who manage the token, or to a viewer who logged in with it."""
    token = _get_token_for_eab(viewer, form["id"])
    current_request().set_audit_subject(token)
    return await render_eab_credentials_page(viewer, token)


async def render_eab_credentials_page(viewer: Viewer, token: Token) -> Response:
    """Render the EAB credentials of a token that the viewer manages or holds, with the commands for each client."""
    credentials = await get_eab_credentials(token, viewer if viewer.can_manage_tokens() else None)
    name = suggest_example_domain(token.domains)
    client_guides = [
        guide.fill_placeholders(
            directory=credentials.directory, kid=credentials.kid, hmac_key=credentials.hmac_key, name=name
        )
        for guide in load_acme_client_guides()
    ]
    account_usage = list_acme_accounts_using_token(token)
    return await render_page(
        "acme_clients/eab_credentials.html",
        viewer,
        section="tokens" if viewer.can_manage_tokens() else "",
        token=token,
        credentials=credentials,
        client_guides=client_guides,
        accounts=account_usage[:_MAX_LISTED_ACCOUNTS],
        omitted_account_count=len(account_usage[_MAX_LISTED_ACCOUNTS:]),
    )


def _get_token_for_eab(viewer: Viewer, token_id: str) -> Token:
    if viewer.can_manage_tokens() and token_id:
        token = current_services().access.tokens.get_token(token_id)
        viewer.require_token_manager(token.username)
        return token
    if viewer.token is None or token_id not in {"", viewer.token.id}:
        raise AdministratorsOnly
    return viewer.token
