"""`/api/v1/token`: administrators create, read, replace, rotate and revoke tokens; callers can read their own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, NamedTuple

import attrs
import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import EditConflict, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.access.token_versions import compute_token_version
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.request_bodies import ExtensionParams, ReleaseParams, RenewalParams, TokenParams
from acme_manager.domain.text.search import parse_search_terms
from acme_manager.server.actions.access.acme_accounts import should_end_acme_accounts
from acme_manager.server.actions.access.owners import require_default_owner
from acme_manager.server.actions.access.token_schemas import (
    TokenResponse,
    TokenResponseFields,
    token_to_api_json,
    token_to_json_without_hash,
)
from acme_manager.server.actions.access.token_usage import TokenUsageResponse, describe_token_usage
from acme_manager.server.actions.access.tokens import (
    add_token_owner_to_audit_entry,
    audit_ended_acme_accounts,
    audit_token_change,
    extend_token_with_audit,
    filter_tokens_by_creator,
    list_unknown_issuers,
    token_matches_search,
)
from acme_manager.server.actions.hosts.enrollment import identify_releasing_host
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import (
    API_KEY_SCHEME,
    BEARER_SCHEME,
    IMPACT_PREVIEW,
    WRITE_PROBLEMS,
    Nothing,
    describe_route,
)
from acme_manager.server.http_server.requests.auth import (
    describe_admin_route,
    has_bearer_authorization,
    parse_bearer_token,
    require_agent_token,
    require_any_token,
    require_api_key,
)
from acme_manager.server.http_server.requests.bodies import read_json_body, read_sent_field_names
from acme_manager.server.http_server.requests.query import SearchParameter, parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.impact.model import Impact

routes = Blueprint("tokens", __name__, url_prefix="/api/v1/token")


class ListedToken(TokenResponseFields, frozen=True, kw_only=True):
    """An API token in a list, without its secret and hash."""

    id: str
    username: str


TokenListResponse = list[ListedToken]


class TokenListQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/token`."""

    q: SearchParameter = ""
    owner: Annotated[str, msgspec.Meta(description="Only the tokens of this owner")] = ""
    created_by: Annotated[str, msgspec.Meta(description="Only tokens whose creator contains this text")] = ""


class TokenWithSecretResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An API token with its secret: send the value of `token` in the header `Authorization: Bearer …`.

    `unknown_issuers` is a warning: these entries of `issuers` match no issuer of this server. `impact` is
    included if an update has removed rights that hosts or clients use.
    """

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
    installs: list[str] = []
    renewable_until: str = ""
    token_name: str = ""
    machine: str = ""
    unknown_issuers: list[str] = []
    impact: Impact | msgspec.UnsetType = msgspec.UNSET


class NewSecretQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of a request that gives a token a new secret."""

    end_acme_accounts: Annotated[
        bool | None,
        msgspec.Meta(description="End the token's ACME accounts. By default, they end if the token gets a new secret"),
    ] = None


@routes.post("")
@runs_on_leader("token.create")
@describe_admin_route({201: TokenWithSecretResponse}, body=TokenParams, problems=(*WRITE_PROBLEMS, 409, 500))
async def create_token() -> Response:
    """Create an API token.

    `token` in the response is the value to send in the header `Authorization: Bearer …`. Save it now: it can't be
    retrieved again.
    """
    params = await read_json_body(TokenParams)
    sent_fields = await read_sent_field_names()
    if "username" not in sent_fields:  # an empty value may be a script's unset variable
        params = attrs.evolve(params, username=params.username or require_default_owner("username"))
    tokens = current_services().access.tokens
    origin = current_request().administrator_origin
    if params.machine and "duration" not in sent_fields:
        params = tokens.lifetimes.apply_machine_lifetime(params, origin)
    token, bearer = await tokens.create_token(params, origin=origin)
    audit_token_change(token)
    return _add_token_etag(json_response(_build_token_with_secret_response(token, bearer), 201), token)


@routes.put("")
@runs_on_leader("token.replace")
@describe_admin_route(
    {200: TokenWithSecretResponse},
    body=TokenParams,
    query=NewSecretQuery,
    problems=(*WRITE_PROBLEMS, 404, 409, 412, 500),
    preview=IMPACT_PREVIEW,
)
async def replace_token() -> Response:
    """Update an API token and replace its secret.

    Changes the token `id` and gives it a new secret. With `keep_secret`, the secret stays, and `token` in the response
    is empty. Omitted fields keep their values, and without `duration` the expiry date stays. To remove a restriction,
    send the field with an empty value. With `keep_secret`, the owner and the lifetime stay, and the response header
    `Ignored-Fields` names the fields that would have changed them. A new secret ends the token's ACME accounts, unless
    you send `end_acme_accounts=false`.

    With `If-Match`, the update fails with 412 unless the token still has that `ETag`. Of two concurrent requests, one
    gets 409. If storage does not confirm the new secret, the old secret stays valid. After 503 `outcome-unknown`, it is
    unknown which secret is valid: repeat the request.
    """
    params = await read_json_body(TokenParams)
    current_request().set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=params.id))
    old_token = current_services().access.tokens.get_token(params.id)
    choice = parse_query(NewSecretQuery).end_acme_accounts
    token, bearer = await current_services().access.tokens.replace_token(
        params,
        sent_fields=await read_sent_field_names(),
        expected_version=_check_if_match_token_version(params.id),
        origin=current_request().administrator_origin,
        end_acme_accounts=bool(choice) if params.keep_secret else should_end_acme_accounts(old_token, choice),
    )
    audit_token_change(token, old_token)
    if params.keep_secret:
        _report_fields_that_need_new_secret(params, token)
    response = _build_token_with_secret_response(token, bearer)
    if (token.scope, token.granted_access) != (old_token.scope, old_token.granted_access):
        with suppress(Unavailable):  # the caller must get the new secret
            impact = await current_services().update_impact.analyze_new_rights(old_token, token)
            if impact.in_use:
                response = replace(response, impact=impact)
    return _add_token_etag(json_response(response), token)


def _report_fields_that_need_new_secret(params: TokenParams, token: Token) -> None:
    """Add the fields that `keep_secret` has overridden to the header `Ignored-Fields`."""
    request = current_request()
    ignored_fields = [request.ignored_fields] if request.ignored_fields else []
    if params.username and params.username != token.username:
        ignored_fields.append("username")
    if params.duration and params.duration != token.duration:
        ignored_fields.append("duration")
    if params.renewable_for:
        ignored_fields.append("renewable_for")
    request.ignored_fields = ", ".join(ignored_fields)


@routes.post("/<token_id>/rotate")
@runs_on_leader("token.rotate")
@describe_admin_route(
    {200: TokenWithSecretResponse},
    query=NewSecretQuery,
    problems=(400, 401, 403, 404, 409, 412, 500, 503, 504),
    preview=IMPACT_PREVIEW,
)
async def rotate_token(token_id: str) -> Response:
    """Rotate the secret of an API token.

    `token` in the response is the new value to send. The old secret stops working immediately. Scopes, restrictions,
    purpose, rate limits and the expiry date stay the same. Returns 409 for an expired token. With `If-Match`, the
    request fails with 412 unless the token still has that `ETag`.

    The token's ACME accounts end, unless you send `end_acme_accounts=false`.
    """
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=token_id))
    old_token = current_services().access.tokens.get_token(token_id)
    token, bearer = await current_services().access.tokens.rotate_secret(
        token_id,
        expected_version=_check_if_match_token_version(token_id),
        origin=request.administrator_origin,
        end_acme_accounts=should_end_acme_accounts(old_token, parse_query(NewSecretQuery).end_acme_accounts),
    )
    audit_ended_acme_accounts(token, old_token)
    return _add_token_etag(json_response(_build_token_with_secret_response(token, bearer)), token)


@routes.get("")
@describe_admin_route({200: TokenListResponse}, query=TokenListQuery, problems=(400, 401, 503))
async def list_tokens() -> Response:
    """List all API tokens, without their secrets and hashes."""
    query = parse_query(TokenListQuery)
    words = parse_search_terms(query.q)

    async def list_matches() -> list[_ListedToken]:
        lookalikes = current_services().access.owners.find_confusable_owners()
        tokens = filter_tokens_by_creator(current_services().access.tokens.list_tokens(), query.created_by)
        return [
            _ListedToken(token, lookalikes)
            async for token in CooperativeIterator(tokens)
            if query.owner in {"", token.username}
            and (not words or token_matches_search(token, words, sees_people=True))
        ]

    return await paginate_as_json(list_matches, lambda listed: (listed.token.id,), _ListedToken.to_entry)


class _ListedToken(NamedTuple):
    """A row of the token list. All rows share `lookalikes`, which takes a pass over all owners to compute."""

    token: Token
    lookalikes: Mapping[str, tuple[str, ...]]

    def to_entry(self) -> dict[str, Any]:
        token = self.token
        return (
            {"id": token.id} | token_to_json_without_hash(token) | _build_lookalike_owners_field(token, self.lookalikes)
        )


@routes.get("/self")
@describe_route({200: TokenResponse}, security=(BEARER_SCHEME, API_KEY_SCHEME), problems=(401, 404, 503))
async def read_own_token() -> Response:
    """Show the API token that authenticates this request.

    No scope is required.
    """
    return (
        json_response(token_to_api_json(require_any_token()))
        if has_bearer_authorization()
        else await read_token("self")
    )


@routes.post("/self/renew")
@describe_route({200: TokenWithSecretResponse}, problems=(401, 404, 408, 409, 500, 503, 504))
@runs_on_leader("token.renew")
async def renew_token() -> Response:
    """Renew the API token that authenticates this request.

    The response has the new secret in `token`: use it for all later requests. The renewed token has the same
    permissions and the same lifetime (`duration`), counted from now, but expires at `renewable_until` at the latest.
    The old secret stays valid until its own expiry, so you can repeat the request if the response is lost.

    If less than half of the token's lifetime has passed, or the token is not renewable, nothing is renewed and the
    response contains the current token. When a renewal is due, API responses have the header `Token-Renewal: due`. No
    scope is required.

    An agent token keeps its end date, and gets a new secret every 45 days. A second request with the new secret is then
    due, which confirms that secret. The old secret ends 45 days after the confirmation.
    """
    request = current_request()
    require_any_token()
    sent_bearer = parse_bearer_token(request.headers["Authorization"])
    token, bearer = await current_services().access.tokens.renew_token(sent_bearer)
    if bearer == sent_bearer:
        request.skip_audit_as_unchanged()
    request.set_audit_subject(token)
    request.audit_detail = f"valid until {token.expires}"
    return json_response(_build_token_with_secret_response(token, bearer))


@routes.post("/self/release")
@describe_route({204: Nothing}, body=ReleaseParams, problems=(*WRITE_PROBLEMS, 403, 404, 409, 500))
@runs_on_leader("token.bind")
async def release_certificates() -> Response:
    """End a host's own access to certificates that the host no longer installs.

    Agents send this request after an undo or a removal. The certificates stay on the server, and UIDs that the token
    isn't bound to are already released. Only an install command or an administrator can grant the access again.

    The response is 409, and nothing changes, unless an install command has created the token, no other host uses the
    token, and the token covers only chosen certificates.
    """
    token = require_agent_token()
    current_request().set_audit_subject(token)
    params = await read_json_body(ReleaseParams, strict=True)
    validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    host = await identify_releasing_host(params.host, params.machine_id, token)
    await current_services().hosts.enrollment.release_certificates(host, frozenset(params.uids))
    audit_token_change(current_services().access.tokens.get_token(token.id), token)
    return Response(b"", 204)


@routes.put("/<token_id>/renewal")
@runs_on_leader("token.allow_renewal")
@describe_admin_route({200: TokenResponse}, body=RenewalParams, problems=(*WRITE_PROBLEMS, 404, 409, 500))
async def allow_renewal(token_id: str) -> Response:
    """Allow an API token to renew itself.

    The token can be renewed for the period `renewable_for`, counted from now. Its secret and its current expiry date
    stay the same. A machine token instead expires at the end of the period. With an empty period, an agent token
    becomes an ordinary token that expires within 90 days.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=token_id))
    params = await read_json_body(RenewalParams, strict=True)
    old_token = current_services().access.tokens.get_token(token_id)
    token = await current_services().access.tokens.set_renewal_period(token_id, params.renewable_for)
    audit_token_change(token, old_token)
    return json_response(token_to_api_json(token))


@routes.post("/<token_id>/extend")
@runs_on_leader("token.extend")
@describe_admin_route({200: TokenResponse}, body=ExtensionParams, problems=(*WRITE_PROBLEMS, 404, 409, 500))
async def extend_token(token_id: str) -> Response:
    """Extend an API token, and keep its secret.

    Also works for an expired token, whose hosts and ACME accounts then continue. Secrets that were replaced stay
    invalid. The maximum token lifetime of the owner's team applies.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=token_id))
    params = await read_json_body(ExtensionParams, strict=True)
    duration = params.duration if "duration" in await read_sent_field_names() else None
    return json_response(token_to_api_json(await extend_token_with_audit(token_id, duration)))


@routes.post("/<token_id>/restrict-reading")
@runs_on_leader("token.limit")
@describe_admin_route({204: Nothing}, problems=(401, 403, 404, 409, 500, 503, 504))
async def restrict_token_reading(token_id: str) -> Response:
    """Let a token see only the certificates that it can change.

    A restricted token from the first release can still read all certificates of its owner. This request sets its
    `limits_reading`. The secret stays the same.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=token_id))
    await current_services().access.tokens.restrict_read_access(token_id)
    return Response(b"", 204)


@routes.get("/<token_id>")
@describe_route({200: TokenResponse}, security=API_KEY_SCHEME, problems=(401, 404, 503))
async def read_token(token_id: str) -> Response:
    """Show an API token, without its secret."""
    key = require_api_key()
    token = current_services().access.tokens.get_token(token_id)
    record = token_to_json_without_hash(token) if key.read_only else token_to_api_json(token)
    return _add_token_etag(
        json_response(
            record | _build_lookalike_owners_field(token, current_services().access.owners.find_confusable_owners())
        ),
        token,
    )


@routes.get("/<token_id>/usage")
@describe_route({200: TokenUsageResponse}, security=API_KEY_SCHEME, problems=(401, 404, 503))
async def read_token_usage(token_id: str) -> Response:
    """Show which certificates an API token can download, and its last use."""
    require_api_key()
    return json_response(await describe_token_usage(current_services().access.tokens.get_token(token_id)))


@routes.delete("/<token_id>")
@runs_on_leader("token.revoke")
@describe_admin_route({204: Nothing}, problems=(*WRITE_PROBLEMS, 404, 409, 412, 500), preview=IMPACT_PREVIEW)
async def revoke_token(token_id: str) -> Response:
    """Revoke an API token.

    Also destroys all stored versions of the token. With `If-Match`, the request fails with 412 unless the token still
    has that `ETag`.
    """
    add_token_owner_to_audit_entry(current_services().access.tokens.get_token(token_id))
    await current_services().access.tokens.revoke_token(
        token_id, expected_version=_check_if_match_token_version(token_id)
    )
    return Response(b"", 204)


def _check_if_match_token_version(token_id: str) -> str:
    """Check `If-Match`, and return the token's current version; empty without the header.

    Raises on a mismatch (412).
    """
    versions = current_request().if_match_versions
    if versions is None:
        return ""
    token = current_services().access.tokens.get_token(token_id)
    current_version = compute_token_version(token)
    if current_version not in versions:
        raise EditConflict(current_version)
    return current_version


def _add_token_etag(response: Response, token: Token) -> Response:
    response.set_etag(compute_token_version(token))
    return response


def _build_token_with_secret_response(token: Token, bearer: str) -> TokenWithSecretResponse:
    until = token.renewal.until if token.renewal else None
    return build_struct_from_attributes(
        TokenWithSecretResponse,
        token,
        token=bearer,
        tokenHash=token.token_hash,
        installs=token.installs if token.has_read_only_bindings else (),
        renewable_until=until,
        unknown_issuers=list_unknown_issuers(token),
    )


def _build_lookalike_owners_field(token: Token, lookalikes: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    similar_owners = lookalikes.get(token.username)
    return {"lookalikes": similar_owners} if similar_owners else {}
