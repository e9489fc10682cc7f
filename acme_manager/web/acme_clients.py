"""The pages for ACME clients.

`/ui/acme-clients` lists the clients without EAB credentials that are pending approval. `/ui/acme-key` shows a token's
EAB credentials.
"""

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

_MOST = 100
_issued_at = attrgetter("issued_at")


@routes.get("/acme-clients")
async def clients() -> Response:
    """Show the clients that are pending approval, and the tokens whose permissions they can get."""
    viewer = await find_overseer()
    settings = services().settings.config.acme_server
    pending = pending_accounts() if settings.url else ()
    return await page_or_json(
        "acme_clients.html",
        viewer,
        to_builtins(pending),
        waiting=[(account, from_milliseconds(account.created_at)) for account in pending],
        tokens=_tokens() if pending else (),
        possible=settings.approval,
    )


@submitted(routes, "acme-client-approve", "acme_account.approve", admin=True)
async def approve_client(_viewer: Viewer, form: Form) -> Response:
    """Approve a client, and give it the permissions of a token."""
    if not form["token"]:
        raise InvalidRequest("select the token whose permissions the ACME client should get", "token")
    await approve(form["account"], form["token"])
    return go_to("acme-clients", said="client-approved")


@submitted(routes, "acme-client-refuse", "acme_account.refuse", admin=True)
async def refuse_client(_viewer: Viewer, form: Form) -> Response:
    """Deny a pending client."""
    refuse(form["account"])
    return go_to("acme-clients", said="client-refused")


@submitted(routes, "acme-clients-clear", "acme_account.clear", admin=True)
async def clear(_viewer: Viewer, _form: Form) -> Response:
    """Remove all pending clients from the list."""
    clear_list()
    return go_to("acme-clients", said="clients-cleared")


def _tokens() -> Sequence[Token]:
    """Return the tokens with which ACME clients can order, sorted by owner."""
    now = services().clock.now()
    usable = [token for token in services().tokens.list() if token.has_acme_key and now < end_of(token.expires)]
    return sorted(usable, key=lambda token: (token.username, token.purpose, token.id))


class KeyUser:
    """An ACME account, its certificates (latest first), and their `last` download."""

    def __init__(self, account: str, certificates: Sequence[Certificate]) -> None:
        self.account = account
        self.certificates = sorted(certificates, key=_issued_at, reverse=True)
        fetches = (fetch for certificate in certificates for fetch in services().fetches.of(certificate.id))
        self.last = max(fetches, key=attrgetter("at"), default=None)


@submitted(routes, "acme-key", "token.acme_key")
async def show(viewer: Viewer, form: Form) -> Response:
    """Show a token's EAB credentials to those who manage the token, or to a viewer who logged in with it."""
    token = _token(viewer, form["id"])
    current_request().audited = token.id
    credentials = await acme_key_of(token)
    name = example_name(token.domains)
    client_guides = [
        guide.filled_in(directory=credentials.directory, kid=credentials.kid, hmac_key=credentials.hmac_key, name=name)
        for guide in acme_clients()
    ]
    account_usage = _users(token)
    return await page(
        "acme_key.html",
        viewer,
        section="tokens" if viewer.manages() else "",
        token=token,
        key=credentials,
        clients=client_guides,
        users=account_usage[:_MOST],
        others=len(account_usage[_MOST:]),
    )


def _users(token: Token) -> Sequence[KeyUser]:
    """Return the ACME accounts that got certificates with a token's permissions, latest first."""
    accounts = accounts_of(token)
    certificates_by_account = dict[str, list[Certificate]]()
    for certificate in services().certificates.list(Access(token.username)):
        if certificate.acme_account in accounts:
            certificates_by_account.setdefault(certificate.acme_account, []).append(certificate)
    usages = [
        KeyUser(account_id, account_certificates)
        for account_id, account_certificates in certificates_by_account.items()
    ]
    return sorted(usages, key=lambda usage: _issued_at(usage.certificates[0]), reverse=True)


def _token(viewer: Viewer, id: str) -> Token:
    if viewer.manages() and id:
        token = services().tokens.get(id)
        viewer.require_manager(token.username)
        return token
    if viewer.token is None or id not in {"", viewer.token.id}:
        raise AdministratorsOnly
    return viewer.token
