"""`/api/v1/token`: administrators create, read, replace, rotate and revoke tokens; callers can read their own."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any

import msgspec
from quart import Blueprint, Response

from acme_manager.api.auth import (
    Handler,
    bearer_of,
    for_administrators,
    require_any_token,
    require_api_key,
    sends_token,
)
from acme_manager.api.bodies import read_body, sent_fields
from acme_manager.api.forward import on_leader
from acme_manager.api.openapi import API_KEY, BEARER, WRITE, Nothing, describe
from acme_manager.api.request import current_request, sender_of, services
from acme_manager.api.responses import answer, filled
from acme_manager.domain import formats
from acme_manager.domain.audit import difference
from acme_manager.domain.request import RenewalParams, TokenParams
from acme_manager.domain.token import Scope, Token, token_to_json
from acme_manager.errors import Outdated
from acme_manager.services.access.enrollment import is_from
from acme_manager.services.access.tokens import facts_of, mark, state

routes = Blueprint("tokens", __name__, url_prefix="/api/v1/token")


class _TokenFacts(msgspec.Struct, frozen=True, kw_only=True):
    scope: list[Scope] = []
    expires: str = ""
    duration: str = ""
    updated_at: int = 0
    rate_limit_window: str = ""
    rate_limit_max_requests: int = 0
    domains: list[str] = []
    issuers: list[str] = []
    certificates: list[str] = []
    limits_reading: bool = False
    purpose: str = ""
    renewable_until: str = ""
    created_by: str = ""
    lookalikes: list[str] = []


class TokenAnswer(_TokenFacts, frozen=True, kw_only=True):
    """An API token, without its secret. Empty fields are omitted.

    - `domains`, `issuers`: patterns that limit which certificates the token can change.
    - `limits_reading`: true if these patterns also limit which certificates the token can see.
    - `certificates`: for a host's token, the only certificates that it can access.
    - `renewable_until`: until when the token can renew itself.
    - `lookalikes`: other owners whose names differ only in spaces, case or Unicode normalization.
    - `created_by`: who obtained the secret, by creating, replacing or rotating the token, or by creating a host's
      install command.
    """

    tokenHash: str = ""  # noqa: N815 the JSON field's name
    username: str = ""


OriginalTokensAnswer = dict[str, TokenAnswer]


class ListedToken(_TokenFacts, frozen=True, kw_only=True):
    """An API token in a list, without its secret and hash."""

    id: str
    username: str


TokenListAnswer = list[ListedToken]


class TokenListQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/token`."""

    created_by: Annotated[str, msgspec.Meta(description="Only tokens whose creator contains this text")] = ""


class NewTokenAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An API token with its secret: send the value of `token` in the header `Authorization: Bearer …`."""

    duration: str
    expires: str
    id: str
    rate_limit_max_requests: int
    rate_limit_window: str
    scope: list[Scope]
    token: str
    tokenHash: str  # noqa: N815 the JSON field's name
    username: str
    domains: list[str] = []
    issuers: list[str] = []
    limits_reading: bool = False
    purpose: str = ""
    certificates: list[str] = []
    renewable_until: str = ""


def _nothing_lost(handler: Handler) -> Handler:
    """Wrap a handler to check, before forwarding, that the leader won't ignore a token's purpose or renewal."""

    @functools.wraps(handler)
    async def handle_if_supported() -> Response:
        if not services().tokens.keep(formats.RENEWED_TOKENS):
            require_api_key()
            params = await read_body(TokenParams)
            await services().tokens.require_kept(purpose=bool(params.purpose), renewal=bool(params.renewable_for))
        return await handler()

    return handle_if_supported


@routes.post("")
@_nothing_lost
@on_leader("token.create")
@for_administrators({201: NewTokenAnswer}, body=TokenParams, problems=(*WRITE, 409, 500))
async def create_token() -> Response:
    """Create an API token.

    `token` in the response is the value to send in the header `Authorization: Bearer …`. Save it now: it can't be
    retrieved again.
    """
    token, bearer = await services().tokens.create(await read_body(TokenParams), by=current_request().who)
    note_token(token)
    return _tagged(answer(_with_bearer(token, bearer), 201), token)


@routes.put("")
@_nothing_lost
@on_leader("token.replace")
@for_administrators({200: NewTokenAnswer}, body=TokenParams, problems=(*WRITE, 404, 409, 412, 500))
async def replace_token() -> Response:
    """Update an API token and replace its secret.

    Changes the token `id` and gives it a new secret. With `keep_secret`, the secret stays, and `token` in the response
    is empty. Omitted fields keep their values, and without `duration` the expiry date stays. To remove a restriction,
    send the field with an empty value.

    With `If-Match`, the update fails with 412 unless the token still has that `ETag`. Of two concurrent requests, one
    gets 409. If storage does not confirm the new secret, the old secret stays valid. After 503 `outcome-unknown`, it is
    unknown which secret is valid: repeat the request.
    """
    params = await read_body(TokenParams)
    current_request().audited = params.id
    old_token = services().tokens.get(params.id)
    token, bearer = await services().tokens.replace(
        params, sent=await sent_fields(), known=_known(params.id), by=current_request().who
    )
    note_token(token, old_token)
    return _tagged(answer(_with_bearer(token, bearer)), token)


@routes.post("/<token_id>/rotate")
@on_leader("token.rotate")
@for_administrators({200: NewTokenAnswer}, problems=(401, 403, 404, 409, 412, 500, 503, 504))
async def rotate_token(token_id: str) -> Response:
    """Rotate the secret of an API token.

    `token` in the response is the new value to send. The old secret stops working immediately. Scopes, restrictions,
    purpose, rate limits and the expiry date stay the same. Returns 409 for an expired token. With `If-Match`, the
    request fails with 412 unless the token still has that `ETag`.
    """
    request = current_request()
    request.audited = token_id
    token, bearer = await services().tokens.rotate(token_id, known=_known(token_id), by=request.who)
    return _tagged(answer(_with_bearer(token, bearer)), token)


@routes.get("")
@for_administrators({200: TokenListAnswer}, query=TokenListQuery, problems=(401, 503))
async def list_tokens() -> Response:
    """List all API tokens, without their secrets and hashes."""
    lookalikes = services().owners.lookalikes()
    tokens = created_by(services().tokens.list(), current_request().args.get("created_by", ""))
    return answer([{"id": token.id} | without_hash(token) | _alike(token, lookalikes) for token in tokens])


def created_by(tokens: Iterable[Token], name: str) -> list[Token]:
    """Return the tokens whose creator contains `name`, ignoring case; all tokens if `name` is empty."""
    return [token for token in tokens if name.strip().casefold() in token.creator.casefold()]


@routes.get("/self")
@describe({200: TokenAnswer}, security=(BEARER, API_KEY), problems=(401, 404, 503))
async def read_own_token() -> Response:
    """Show the API token that authenticates this request.

    No scope is required.
    """
    return answer(_shown(require_any_token())) if sends_token() else await read_token("self")


@routes.post("/self/renew")
@describe({200: NewTokenAnswer}, problems=(401, 404, 408, 409, 500, 503, 504))
@on_leader("token.renew")
async def renew_token() -> Response:
    """Renew the API token that authenticates this request.

    The response has the new secret in `token`: use it for all later requests. The renewed token has the same
    permissions and the same lifetime (`duration`), counted from now, but expires at `renewable_until` at the latest.
    The old secret stays valid until its own expiry, so you can repeat the request if the response is lost.

    If less than half of the token's lifetime has passed, or the token is not renewable, nothing is renewed and the
    response contains the current token. When a renewal is due, API responses have the header `Token-Renewal: due`. No
    scope is required.
    """
    request = current_request()
    require_any_token()
    sent_bearer = bearer_of(request.headers["Authorization"])
    token, bearer = await services().tokens.renew(sent_bearer)
    if bearer == sent_bearer:
        request.action = None
    request.audited = token.id
    request.changed = f"valid until {token.expires}"
    return answer(_with_bearer(token, bearer))


@routes.put("/<token_id>/renewal")
@on_leader("token.allow_renewal")
@for_administrators({200: TokenAnswer}, body=RenewalParams, problems=(*WRITE, 404, 409, 500))
async def allow_renewal(token_id: str) -> Response:
    """Allow an API token to renew itself.

    The token can be renewed for the period `renewable_for`, counted from now. Its secret and its current expiry date
    stay the same.
    """
    current_request().audited = token_id
    params = await read_body(RenewalParams, strict=True)
    old_token = services().tokens.get(token_id)
    token = await services().tokens.allow_renewal(token_id, params.renewable_for)
    note_token(token, old_token)
    return answer(_shown(token))


@routes.get("/<token_id>")
@describe({200: TokenAnswer}, security=API_KEY, problems=(401, 404, 503))
async def read_token(token_id: str) -> Response:
    """Show an API token, without its secret."""
    key = require_api_key()
    token = services().tokens.get(token_id)
    record = without_hash(token) if key.read_only else _shown(token)
    return _tagged(answer(record | _alike(token, services().owners.lookalikes())), token)


@routes.delete("/<token_id>")
@on_leader("token.revoke")
@for_administrators({204: Nothing}, problems=(*WRITE, 404, 409, 412, 500))
async def revoke_token(token_id: str) -> Response:
    """Revoke an API token.

    Also destroys all stored versions of the token. With `If-Match`, the request fails with 412 unless the token still
    has that `ETag`.
    """
    note_revoked(services().tokens.get(token_id))
    await services().tokens.revoke(token_id, known=_known(token_id))
    return Response(b"", 204)


def note_token(token: Token, old: Token | None = None) -> None:
    """Describe a new token, or its differences from the old token, in the request's audit entry."""
    request = current_request()
    request.audited = token.id
    secret_status = "a new secret" if old is None or old.token_hash != token.token_hash else "the same secret"
    request.changed = difference(facts_of(old) if old else None, facts_of(token)) or secret_status


def note_revoked(token: Token) -> None:
    """Add the token's owner to the request's audit entry, because a revoked token can't be looked up."""
    request = current_request()
    request.audited = token.id
    request.changed = _whose(token)


async def revoke_noted(
    tokens: Iterable[Token], known: Mapping[str, str] | None = None, *, dismiss_hosts: bool = True
) -> None:
    """Revoke tokens, each with an entry in the audit log. With `dismiss_hosts`, also remove the tokens' hosts.

    Other machines with the same host name reappear with their next report. `expected_versions` has the version of each
    token that the caller has seen, by ID. Raises the token service's revocation errors.
    """
    sender = sender_of(current_request(), services().cluster)
    for token in tokens:
        await services().tokens.revoke(token.id, known=(known or {}).get(token.id, ""))
        services().audit.note(action="token.revoke", object=token.id, detail=_whose(token), status=200, **sender)
        if dismiss_hosts:
            reports = services().reports.all().values()
            await services().host_records.dismiss([report for report in reports if is_from(report, token)])


def _whose(token: Token) -> str:
    return f"owner: {token.username}" + (f"; purpose: {token.purpose}" if token.purpose else "")


def _known(token_id: str) -> str:
    """Check `If-Match`, and return the token's current version; empty without the header.

    Raises on a mismatch (412).
    """
    versions = current_request().versions
    if versions is None:
        return ""
    token = services().tokens.get(token_id)
    current_version = state(token)
    if current_version not in versions and mark(token) not in versions:  # the ETag of earlier releases
        raise Outdated(current_version)
    return current_version


def _tagged(response: Response, token: Token) -> Response:
    response.set_etag(state(token))
    return response


def _with_bearer(token: Token, bearer: str) -> NewTokenAnswer:
    until = token.renewal and token.renewal.until
    return filled(NewTokenAnswer, token, token=bearer, tokenHash=token.token_hash, renewable_until=until)


def _shown(token: Token) -> dict[str, Any]:
    """Return a token's record without the data from which its next secrets are derived."""
    record = token_to_json(token)
    if token.creator:
        record["created_by"] = token.creator
    renewal = record.pop("renewal", {})
    return record | ({"renewable_until": renewal["until"]} if renewal.get("until") else {})


def without_hash(token: Token, *, public: bool = False) -> dict[str, Any]:
    """Return a token's record without its hash. With `public`, also omit the fields that name people."""
    hidden = {"tokenHash", "purpose", "created_by"} if public else {"tokenHash"}
    return {name: value for name, value in _shown(token).items() if name not in hidden}


def _alike(token: Token, lookalikes: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    similar_owners = lookalikes.get(token.username)
    return {"lookalikes": similar_owners} if similar_owners else {}
