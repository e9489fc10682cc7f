"""`/api/v1` routes for a token's EAB credentials, and for approving ACME clients that can't use EAB."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import AccessDenied, Conflict, InvalidRequest, NotFound
from acme_manager.domain.access.approval import parse_decision_reason
from acme_manager.domain.access.origin import CreatorRole, Person
from acme_manager.domain.access.token import NEVER_EXPIRES, Token, remove_issuer_grants
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.acme_server import routes
from acme_manager.server.acme_server.accounts import PendingAccount
from acme_manager.server.acme_server.eab_key_id import EabKeyId
from acme_manager.server.acme_server.middleware import current_acme_server
from acme_manager.server.acme_server.registration import AcmeAccountActions
from acme_manager.server.actions.access.acme_accounts import (
    AcmeAccountUsage,
    ActiveAcmeAccount,
    list_acme_accounts_using_token,
    list_active_acme_accounts,
)
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.schemas import CertificateReference, build_certificate_reference, format_optional_time
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, API_KEY_SCHEME, BEARER_SCHEME, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import (
    describe_admin_route,
    has_bearer_authorization,
    require_api_key,
    require_token,
)
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json

key_routes = Blueprint("acme_keys", __name__, url_prefix="/api/v1/token")
account_routes = Blueprint("acme_accounts", __name__, url_prefix="/api/v1/acme-account")
ROUTES = routes.routes, key_routes, account_routes


class AcmeKeyResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The External Account Binding (EAB) credentials of a token, for registering ACME clients.

    `kid` is the EAB key ID, and `hmac_key` is the EAB HMAC key. `directory` is the ACME directory URL to configure in
    the client. `directories` has a directory URL for each issuer that the token may use.
    """

    kid: str
    hmac_key: str
    directory: str
    directories: dict[str, str]


@key_routes.post("/<token_id>/acme-key")
@describe_route({200: AcmeKeyResponse}, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(400, 401, 404, 503))
@runs_on_leader("token.acme_key")
async def make_acme_key(token_id: str) -> Response:
    """Get the EAB credentials of a token.

    Any number of ACME clients can register with these External Account Binding credentials, and then order the
    certificates that the token may request. The token must have the scope `create` and a list of allowed names
    (`domains`). To authenticate with the token itself instead of the admin API key, use `self` as `token_id`.

    The credentials change when the token's secret is replaced. Registered accounts keep working until the token is
    revoked or expires, or until a rotation ends them.
    """
    token = _authorize_token_access(token_id)
    manager = None if has_bearer_authorization() else Viewer.from_api_key(require_api_key())
    return json_response(await get_eab_credentials(token, manager))


class TokenAccountResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME account that uses a token's permissions, with its certificates, latest first."""

    account: str
    certificates: list[CertificateReference]
    last_download_at: str | None


@key_routes.get("/<token_id>/acme-accounts")
@describe_route(
    {200: list[TokenAccountResponse]}, query=PageQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 503)
)
async def list_token_acme_accounts(token_id: str) -> Response:
    """List the ACME accounts that have obtained certificates with a token's EAB credentials.

    To authenticate with the token itself instead of the admin API key, use `self` as `token_id`.
    """
    token = _authorize_token_access(token_id)
    return await paginate_as_json(
        lambda: list_acme_accounts_using_token(token), attrgetter("sort_key"), _convert_account_usage
    )


def _convert_account_usage(usage: AcmeAccountUsage) -> TokenAccountResponse:
    return TokenAccountResponse(
        account=usage.account,
        certificates=[build_certificate_reference(certificate) for certificate in usage.certificates],
        last_download_at=format_optional_time(usage.last.at) if usage.last else None,
    )


@key_routes.get("/<token_id>/acme-accounts/active")
@describe_route(
    {200: list[ActiveAcmeAccount]}, query=PageQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 503)
)
async def list_active_token_acme_accounts(token_id: str) -> Response:
    """List the ACME accounts that can order with a token's permissions, and who registered them.

    These accounts keep working after a rotation of the token, unless the rotation ends them. To authenticate with the
    token itself instead of the admin API key, use `self` as `token_id`.
    """
    token = _authorize_token_access(token_id)
    get_creation_time = current_services().acme_clients.get_account_creation_time
    return await paginate_as_json(
        lambda: list_active_acme_accounts(token),
        lambda active: (-get_creation_time(active.account), active.account),
        msgspec.to_builtins,
    )


def _choose_eab_key_id(token: Token, manager: Viewer | None) -> EabKeyId:
    """Return the key ID that names a user who does not hold the token's secret. Raises Conflict."""
    if manager is None or manager.origin == token.origin:
        return EabKeyId(token.id)
    access = current_services().access
    recipient = manager.origin
    login = manager.login
    if login is not None and login.user_id:
        person = Person(manager.purpose, has_api_key=True)
        revision = access.user_directory.get_eab_revision(person)
        if revision is None or not access.sessions.is_credential_still_valid(login):
            raise Conflict("you can't get EAB credentials, because your access has just been changed: log in again")
        return EabKeyId(token.id, person, recipient.role, revision)
    if not recipient.sso_user:
        return EabKeyId(token.id)
    revision = access.offboarded_users.get_revision(recipient.sso_user)
    return EabKeyId(token.id, Person(recipient.sso_user), recipient.role, revision)


async def get_eab_credentials(token: Token, manager: Viewer | None) -> AcmeKeyResponse:
    """Return a token's EAB credentials and directory URLs, for its holder or for a `manager` of the token.

    Raises NotFound, InvalidRequest, AccessDenied, Conflict, StorageUnavailable.
    """
    acme = current_acme_server()
    credentials = await acme.master_secret.get_eab_credentials(token, _choose_eab_key_id(token, manager))
    if manager is not None and manager.origin.role is CreatorRole.MEMBER:
        _reject_lasting_access_for_member(token, manager)
        token = remove_issuer_grants(token)
    if not token.has_eab_credentials:
        raise InvalidRequest(
            "EAB credentials need a token with the scope 'create': use such a token, or ask an administrator to add "
            "the scope",
            "scope",
        )
    issuers = [
        name
        for name in current_services().issuers.names()
        if current_services().certificates.authorization.may_use_issuer(token, name)
    ]
    directories = {name: acme.build_url(name, "directory") for name in issuers}
    default_directory = acme.build_url("directory")
    if acme.issuer not in directories:
        default_directory = next(iter(directories.values()), default_directory)
    return AcmeKeyResponse(
        kid=credentials.kid, hmac_key=credentials.hmac_key, directory=default_directory, directories=directories
    )


def _reject_lasting_access_for_member(token: Token, member: Viewer) -> None:
    """Raise AccessDenied if a machine token would give the member an ACME account that the team may not create."""
    is_lasting = token.rules.is_lasting and token.expires == NEVER_EXPIRES
    if is_lasting and not current_services().access.tokens.lifetimes.may_create_lasting(token.username, member.origin):
        raise AccessDenied(
            "this token never expires, so only an administrator can get its EAB credentials. Select 'New ACME client' "
            "on the Tokens page (`acme-manager acme-client add NAME --domain DOMAIN`), or ask an administrator to "
            "allow lasting tokens for your team"
        )


def _authorize_token_access(token_id: str) -> Token:
    """Authenticate the caller, and return the token that it asks for. Raises NotAuthenticated, TokenNotFound."""
    request = current_request()
    if has_bearer_authorization():
        token = require_token()
        if token_id not in {"self", token.id}:
            raise NotFound(
                "a token can only read its own EAB credentials: use 'self' as the token ID, or use the admin API key"
            )
    else:
        require_api_key()
        token = current_services().access.tokens.get_token(token_id)
    request.set_audit_subject(token)
    return token


class PendingAccountResponse(msgspec.Struct, frozen=True, kw_only=True):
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
    """The body of POST `/api/v1/acme-account/refuse`.

    `account` is the ID of the ACME account to deny. `reason` (optional, up to 200 characters) is recorded in the audit
    log. The client does not see the reason.
    """

    account: str = ""
    reason: str = ""


@attrs.frozen(kw_only=True)
class ApprovalParams:
    """The body of POST `/api/v1/acme-account/approve`.

    `account` is the ID of the ACME account to approve. `token` is the ID of the token whose permissions the account
    gets.
    """

    account: str = ""
    token: str = ""


@account_routes.get("/pending")
@describe_admin_route({200: list[PendingAccountResponse]}, problems=(401, 404, 503))
async def list_pending_accounts() -> Response:
    """List the ACME clients that are waiting for approval.

    With `acme_server.approval`, clients can register without EAB credentials and wait for approval. A pending
    registration expires after one week. The list holds 100 clients. When it is full, a new client displaces the oldest
    client of the IP address with the most registrations.
    """
    waiting = get_accounts_awaiting_approval()
    return json_response(
        [
            build_struct_from_attributes(
                PendingAccountResponse, account, created=from_unix_milliseconds(account.created_at)
            )
            for account in waiting
        ]
    )


@account_routes.post("/approve")
@runs_on_leader("acme_account.approve")
@describe_admin_route({204: Nothing}, body=ApprovalParams, problems=(400, 401, 404, 409, 413, 503))
async def approve_account() -> Response:
    """Approve an ACME client.

    The client gets the permissions of a token, as if it had registered with the token's EAB credentials.
    """
    params = await read_json_body(ApprovalParams)
    await approve_pending_account(params.account, params.token)
    return Response(b"", 204)


@account_routes.post("/refuse")
@runs_on_leader("acme_account.refuse")
@describe_admin_route({204: Nothing}, body=RefusalParams, problems=(400, 401, 404, 413, 503))
async def refuse_account() -> Response:
    """Deny an ACME client that is waiting for approval.

    The client's requests are refused for 30 days. You can still approve the client during that time.
    """
    params = await read_json_body(RefusalParams)
    await deny_pending_account(params.account, params.reason)
    return Response(b"", 204)


@account_routes.delete("/pending")
@runs_on_leader("acme_account.clear")
@describe_admin_route({204: Nothing}, problems=(401, 404, 503), preview="GET /api/v1/acme-account/pending")
async def clear_pending_accounts() -> Response:
    """Remove all ACME clients that are waiting for approval.

    The clients can register again.
    """
    await remove_all_pending_accounts()
    return Response(b"", 204)


def get_accounts_awaiting_approval() -> Sequence[PendingAccount]:
    """Return the accounts waiting for approval, newest first. Raises NotFound if the ACME server is disabled."""
    return current_acme_server().accounts.pending.list_awaiting_approval()


def get_pending_account(account_id: str) -> PendingAccount:
    """Return a pending or denied account. Raises NotFound."""
    return current_acme_server().accounts.pending.require_account(account_id)


async def approve_pending_account(account_id: str, token_id: str) -> None:
    """Give a pending account the permissions of a token, and record the change for the audit log.

    Raises TokenNotFound, AccessDenied, and the errors of AcmeAccountActions.approve_account.
    """
    request = current_request()
    acme = current_acme_server()
    request.set_audit_subject(Ref(kind=ObjectKind.ACME_ACCOUNT, name=account_id))
    pending_account = get_pending_account(account_id)
    token = current_services().access.tokens.get_token(token_id)
    permissions = {
        "token": token.id,
        "from": pending_account.source_description,
        "names": token.domains,
        "issuers": token.issuers,
    }
    request.set_audit_detail(
        describe_field_changes(None, {**permissions, "purpose": token.purpose, "client": pending_account.client})
    )
    origin = request.administrator_origin
    async with acme.tokens.track_change():
        acme.tokens.builder.reject_removed_creator(origin)
        await AcmeAccountActions(acme).approve_account(account_id, token, origin.with_parent(f"token {token.id}"))


async def deny_pending_account(account_id: str, reason: str) -> None:
    """Deny a pending account, and audit the reason. Raises InvalidRequest, NotFound, Unavailable."""
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.ACME_ACCOUNT, name=account_id))
    reason = parse_decision_reason(reason)
    pending = current_acme_server().accounts.pending
    denied_account = pending.require_account(account_id)
    # The reason comes first, so that a long client name can't push it out of the entry.
    fields = {"reason": reason, "from": denied_account.source_description, "client": denied_account.client}
    request.set_audit_detail(describe_field_changes(None, fields))
    await pending.deny_account(account_id)


async def remove_all_pending_accounts() -> None:
    """Remove all pending accounts, and record their number for the audit log. Raises Unavailable."""
    request = current_request()
    removed_count = await current_acme_server().accounts.pending.remove_awaiting_approval()
    request.set_audit_detail(f"{removed_count} pending clients removed")
