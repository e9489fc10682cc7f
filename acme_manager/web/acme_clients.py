"""`/ui/acme-clients`: those that have no ACME key, and wait for a decision. `/ui/acme-key`: a key for the others."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from msgspec import to_builtins
from quart import Blueprint, Response

from acme_manager.acme_server.api import accounts_of, acme_key_of, approve, pending_accounts, refuse
from acme_manager.acme_server.api import clear as clear_list
from acme_manager.api.request import current_request, services
from acme_manager.domain.access import Access
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.client_guides import acme_clients, example_name
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.token import Token, end_of
from acme_manager.errors import AdministratorsOnly, InvalidRequest
from acme_manager.web.forms import Form, submitted
from acme_manager.web.page import go_to, page, page_or_json
from acme_manager.web.viewer import Viewer, find_overseer

routes = Blueprint("ui_acme_clients", __name__, url_prefix="/ui")

_MOST = 100  # accounts that are shown
_issued_at = attrgetter("issued_at")


@routes.get("/acme-clients")
async def clients() -> Response:
    """Show the clients that wait, and the tokens whose rights they can get."""
    viewer = await find_overseer()
    settings = services().settings.config.acme_server
    waiting = pending_accounts() if settings.url else ()
    return await page_or_json(
        "acme_clients.html",
        viewer,
        to_builtins(waiting),
        waiting=[(one, from_milliseconds(one.created_at)) for one in waiting],
        tokens=_tokens() if waiting else (),
        possible=settings.approval,
    )


@submitted(routes, "acme-client-approve", "acme_account.approve", admin=True)
async def approve_client(_viewer: Viewer, form: Form) -> Response:
    """Give a client the rights of a token."""
    if not form["token"]:
        raise InvalidRequest("select the token whose permissions the ACME client should get", "token")
    await approve(form["account"], form["token"])
    return go_to("acme-clients", said="client-approved")


@submitted(routes, "acme-client-refuse", "acme_account.refuse", admin=True)
async def refuse_client(_viewer: Viewer, form: Form) -> Response:
    """Refuse a client."""
    refuse(form["account"])
    return go_to("acme-clients", said="client-refused")


@submitted(routes, "acme-clients-clear", "acme_account.clear", admin=True)
async def clear(_viewer: Viewer, _form: Form) -> Response:
    """Forget all clients that wait."""
    clear_list()
    return go_to("acme-clients", said="clients-cleared")


def _tokens() -> Sequence[Token]:
    """Return the tokens with which ACME clients can order, by owner."""
    now = services().clock.now()
    usable = [one for one in services().tokens.list() if one.has_acme_key and now < end_of(one.expires)]
    return sorted(usable, key=lambda one: (one.username, one.purpose, one.id))


class KeyUser:
    """An ACME client's account, its certificates, the latest first, and who fetched one of them last."""

    def __init__(self, account: str, certificates: Sequence[Certificate]) -> None:
        self.account = account
        self.certificates = sorted(certificates, key=_issued_at, reverse=True)
        fetches = (fetch for one in certificates for fetch in services().fetches.of(one.id))
        self.last = max(fetches, key=attrgetter("at"), default=None)


@submitted(routes, "acme-key", "token.acme_key")
async def show(viewer: Viewer, form: Form) -> Response:
    """Show the key of a token to administrators, and that of their own token to others."""
    token = _token(viewer, form["id"])
    current_request().audited = token.id
    key = await acme_key_of(token)
    name = example_name(token.domains)
    known = [
        one.filled_in(directory=key.directory, kid=key.kid, hmac_key=key.hmac_key, name=name) for one in acme_clients()
    ]
    users = _users(token)
    return await page(
        "acme_key.html",
        viewer,
        section="tokens" if viewer.manages() else "",
        token=token,
        key=key,
        clients=known,
        users=users[:_MOST],
        others=len(users[_MOST:]),
    )


def _users(token: Token) -> Sequence[KeyUser]:
    """Return the accounts that have certificates with a token's rights, the latest first."""
    accounts = accounts_of(token)
    certificates = dict[str, list[Certificate]]()
    for one in services().certificates.list(Access(token.username)):
        if one.acme_account in accounts:
            certificates.setdefault(one.acme_account, []).append(one)
    users = [KeyUser(id, theirs) for id, theirs in certificates.items()]
    return sorted(users, key=lambda user: _issued_at(user.certificates[0]), reverse=True)


def _token(viewer: Viewer, id: str) -> Token:
    if viewer.manages() and id:
        token = services().tokens.get(id)
        viewer.require_manager(token.username)
        return token
    if viewer.token is None or id not in {"", viewer.token.id}:
        raise AdministratorsOnly
    return viewer.token
