"""`/api/v1`: a token's ACME key, and the approval of ACME clients that can't be given one."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.acme_server import routes
from acme_manager.acme_server.accounts import PendingAccount
from acme_manager.acme_server.middleware import server
from acme_manager.acme_server.registration import AccountActions
from acme_manager.api.auth import for_administrators, require_api_key, require_token, sends_token
from acme_manager.api.bodies import read_body
from acme_manager.api.forward import on_leader
from acme_manager.api.openapi import API_KEY, BEARER, Nothing, describe
from acme_manager.api.request import current_request, services
from acme_manager.api.responses import answer, filled
from acme_manager.domain.audit import difference
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import InvalidRequest, NotFound

key_routes = Blueprint("acme_keys", __name__, url_prefix="/api/v1/token")
account_routes = Blueprint("acme_accounts", __name__, url_prefix="/api/v1/acme-account")
ROUTES = routes.routes, key_routes, account_routes


class AcmeKeyAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The External Account Binding (EAB) credentials of a token, for registering ACME clients.

    `kid` is the EAB key ID, and `hmac_key` is the EAB HMAC key. `directory` is the ACME directory URL to configure in
    the client. `directories` has a directory URL for each issuer that the token may use.
    """

    kid: str
    hmac_key: str
    directory: str
    directories: dict[str, str]


@key_routes.post("/<token_id>/acme-key")
@describe({200: AcmeKeyAnswer}, security=(API_KEY, BEARER), problems=(400, 401, 404, 503))
@on_leader("token.acme_key")
async def make_acme_key(token_id: str) -> Response:
    """Get the EAB credentials of a token.

    Any number of ACME clients can register with these External Account Binding credentials, and then order the
    certificates that the token may request. The token must have the scope `create` and a list of allowed names
    (`domains`). To authenticate with the token itself instead of the admin API key, use `self` as `token_id`.

    The credentials change when the token's secret is replaced. Registered accounts keep working until the token is
    revoked or expires.
    """
    return answer(await acme_key_of(_token(token_id)))


async def acme_key_of(token: Token) -> AcmeKeyAnswer:
    """Return a token's ACME key, and where it can order. Raises NotFound, InvalidRequest, StorageUnavailable."""
    acme = server()
    key = await acme.master.key_of(token)
    if not token.has_acme_key:
        raise InvalidRequest(
            "EAB credentials need a token with the scope 'create': use such a token, or ask an administrator to add "
            "the scope",
            "scope",
        )
    issuers = [name for name in services().issuers.names() if services().authorization.may_use_issuer(token, name)]
    directories = {name: acme.url(name, "directory") for name in issuers}
    usual = acme.url("directory")
    if acme.issuer not in directories:
        usual = next(iter(directories.values()), usual)
    return AcmeKeyAnswer(kid=key.kid, hmac_key=key.hmac_key, directory=usual, directories=directories)


def _token(token_id: str) -> Token:
    """Return the token that a request is about. Raises NotAuthenticated, TokenNotFound."""
    request = current_request()
    if sends_token():
        token = require_token()
        if token_id not in {"self", token.id}:
            raise NotFound(
                "a token can only read its own EAB credentials: use 'self' as the token ID, or use the admin API key"
            )
    else:
        require_api_key()
        token = services().tokens.get(token_id)
    request.audited = token.id
    return token


class PendingAccountAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME client that is waiting for an administrator's approval.

    `id` is the account ID, and `address` is the IP address that the registration came from. `client` (the User-Agent),
    `contact` and `forwarded_for` (the `X-Forwarded-For` header) are not verified.
    """

    id: str
    client: str
    contact: list[str]
    created: str
    address: str = ""
    forwarded_for: str = ""


@attrs.frozen(kw_only=True)
class RefusalParams:
    """The body of POST `/api/v1/acme-account/refuse`: `account` is the ID of the ACME account to deny."""

    account: str = ""


@attrs.frozen(kw_only=True)
class ApprovalParams(RefusalParams):
    """The body of POST `/api/v1/acme-account/approve`.

    `account` is the ID of the ACME account to approve. `token` is the ID of the token whose permissions the account
    gets.
    """

    token: str = ""


@account_routes.get("/pending")
@for_administrators({200: list[PendingAccountAnswer]}, problems=(401, 404, 503))
async def list_pending_accounts() -> Response:
    """List the ACME clients that are waiting for approval.

    With `acme_server.approval`, clients can register without EAB credentials and wait for approval. A pending
    registration expires after one week. The list holds 100 clients. When it is full, a new client displaces the oldest
    client of the IP address with the most registrations.
    """
    waiting = pending_accounts()
    return answer([filled(PendingAccountAnswer, one, created=from_milliseconds(one.created_at)) for one in waiting])


@account_routes.post("/approve")
@on_leader("acme_account.approve")
@for_administrators({204: Nothing}, body=ApprovalParams, problems=(400, 401, 404, 409, 413, 503))
async def approve_account() -> Response:
    """Approve an ACME client.

    The client gets the permissions of a token, as if it had registered with the token's EAB credentials.
    """
    params = await read_body(ApprovalParams)
    await approve(params.account, params.token)
    return Response(b"", 204)


@account_routes.post("/refuse")
@on_leader("acme_account.refuse")
@for_administrators({204: Nothing}, body=RefusalParams, problems=(400, 401, 404, 413, 503))
async def refuse_account() -> Response:
    """Deny an ACME client that is waiting for approval.

    The client's requests are refused for 30 days. You can still approve the client during that time.
    """
    refuse((await read_body(RefusalParams)).account)
    return Response(b"", 204)


@account_routes.delete("/pending")
@on_leader("acme_account.clear")
@for_administrators({204: Nothing}, problems=(401, 404, 503))
async def clear_pending_accounts() -> Response:
    """Remove all ACME clients that are waiting for approval.

    The clients can register again.
    """
    clear()
    return Response(b"", 204)


def accounts_of(token: Token) -> Collection[str]:
    """Return the accounts that have registered with a token's key."""
    return server().accounts.with_token(token.id)


def pending_accounts() -> Sequence[PendingAccount]:
    """Return the clients that wait, the newest first. Raises NotFound if the ACME server is off."""
    return server().accounts.pending.all()


async def approve(account: str, token_id: str) -> None:
    """Give a client the rights of a token, and note which. Raises what AccountActions.approve does, TokenNotFound."""
    request, acme = current_request(), server()
    request.audited = account
    client, token = acme.accounts.pending.find(account), services().tokens.get(token_id)
    rights = {"token": token.id, "from": client.came_from, "names": token.domains, "issuers": token.issuers}
    request.note_change(difference(None, {**rights, "purpose": token.purpose, "client": client.client}))
    await AccountActions(acme).approve(account, token)


def refuse(account: str) -> None:
    """Refuse a client, and note which. Raises NotFound, NotLeader, NoQuorum."""
    request = current_request()
    request.audited = account
    client = server().accounts.pending.refuse(account)
    request.note_change(difference(None, {"from": client.came_from, "client": client.client}))


def clear() -> None:
    """Forget all clients that wait, and note how many. Raises NotLeader, NoQuorum."""
    current_request().note_change(f"{server().accounts.pending.clear()} pending clients removed")
