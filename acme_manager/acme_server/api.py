"""`/api/v1` routes for a token's EAB credentials, and for approving ACME clients that can't use EAB."""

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
    """Return a token's EAB credentials and directory URLs. Raises NotFound, InvalidRequest, StorageUnavailable."""
    acme = server()
    credentials = await acme.master.key_of(token)
    if not token.has_acme_key:
        raise InvalidRequest(
            "EAB credentials need a token with the scope 'create': use such a token, or ask an administrator to add "
            "the scope",
            "scope",
        )
    issuers = [name for name in services().issuers.names() if services().authorization.may_use_issuer(token, name)]
    directories = {name: acme.url(name, "directory") for name in issuers}
    default_directory = acme.url("directory")
    if acme.issuer not in directories:
        default_directory = next(iter(directories.values()), default_directory)
    return AcmeKeyAnswer(
        kid=credentials.kid, hmac_key=credentials.hmac_key, directory=default_directory, directories=directories
    )


def _token(token_id: str) -> Token:
    """Authenticate the caller, and return the token that it asks for. Raises NotAuthenticated, TokenNotFound."""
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
    return answer(
        [filled(PendingAccountAnswer, account, created=from_milliseconds(account.created_at)) for account in waiting]
    )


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
    """Return the IDs of the accounts that registered with a token's EAB credentials."""
    return server().accounts.with_token(token.id)


def pending_accounts() -> Sequence[PendingAccount]:
    """Return the accounts waiting for approval, newest first. Raises NotFound if the ACME server is disabled."""
    return server().accounts.pending.all()


async def approve(account: str, token_id: str) -> None:
    """Give a pending account the permissions of a token, and record the change for the audit log.

    Raises TokenNotFound, and the errors of AcmeAccountActions.approve_account.
    """
    request = current_request()
    acme = server()
    request.audited = account
    pending_account = acme.accounts.pending.find(account)
    token = services().tokens.get(token_id)
    permissions = {
        "token": token.id,
        "from": pending_account.came_from,
        "names": token.domains,
        "issuers": token.issuers,
    }
    request.note_change(difference(None, {**permissions, "purpose": token.purpose, "client": pending_account.client}))
    await AccountActions(acme).approve(account, token)


def refuse(account: str) -> None:
    """Deny a pending account, and record that for the audit log. Raises NotFound, NotLeader, NoQuorum."""
    request = current_request()
    request.audited = account
    denied_account = server().accounts.pending.refuse(account)
    request.note_change(difference(None, {"from": denied_account.came_from, "client": denied_account.client}))


def clear() -> None:
    """Remove all pending accounts, and record their number for the audit log. Raises NotLeader, NoQuorum."""
    request = current_request()
    removed_count = server().accounts.pending.clear()
    request.note_change(f"{removed_count} pending clients removed")
