"""Authentication: bearer tokens for certificates, the API key for tokens."""

from __future__ import annotations

import functools
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import structlog
import trio
from quart import Response

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import (
    Conflict,
    MissingScope,
    NotAuthenticated,
    RateLimited,
    ReadOnlyRole,
    SecretSuperseded,
    TokenExpired,
    Unavailable,
    UserSuspended,
)
from acme_manager.domain.access.token import Scope, Token, decode_bearer_token
from acme_manager.domain.audit.actions import DENIED_READ_ACTION, WRONG_API_KEY_ACTION
from acme_manager.server.http_server.listener.capacity import acquire_request_slot
from acme_manager.server.http_server.openapi import API_KEY_SCHEME, describe_route
from acme_manager.server.http_server.requests.request import (
    API_KEY_CHALLENGE,
    current_request,
    current_services,
    describe_client_address,
    get_throttling_source,
)
from acme_manager.server.services.access.users.store import parse_user_id

_log = structlog.get_logger(__name__)
RouteHandler = Callable[..., Awaitable[Response]]

API_KEY_ACTOR = "API key"
_MISSING_HEADER_MESSAGE = "authorization Header is missing or empty"
_TOKEN_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_AGENT_USER_AGENT_PREFIX = "acme-manager-client/"
_NUMERIC_ADDRESS = re.compile(r"[0-9.]+|[0-9a-f:]+")
_READ_METHODS = frozenset({"GET", "HEAD"})  # these change nothing, and return no secret to administrators


def require_token(scope: Scope | None = None) -> Token:
    """Return the caller's token. Raises NotAuthenticated, and MissingScope before the response reveals what exists.

    Without a `scope`, any scope except `report` is sufficient.
    """
    token = require_any_token()
    if scope is None:
        refuse_report_only_token(token)
    else:
        require_scope(token, scope)
    return token


def require_agent_token() -> Token:
    """Return the caller's token if it may act as a host's agent. Raises NotAuthenticated, MissingScope."""
    token = require_token()
    refuse_view_only_token(token)
    return token


def refuse_view_only_token(token: Token | None) -> None:
    """Raise MissingScope for a token with the scope `view`. Call this before a change that needs no specific scope."""
    if token is not None and token.is_view_only:
        raise MissingScope(Scope.READ)


def refuse_report_only_token(token: Token) -> None:
    """Raise MissingScope if the token may only submit discovered certificates."""
    if token.is_report_only:
        raise MissingScope(Scope.READ)


def require_any_token() -> Token:
    """Return the caller's token, even if its only scope is `report`. Raises NotAuthenticated."""
    request = current_request()
    header = request.headers.get("Authorization", "")
    if not header and "X-API-Key" in request.headers:
        raise NotAuthenticated(
            f"{_MISSING_HEADER_MESSAGE}: this route needs an API token ('Authorization: Bearer TOKEN'), not the admin "
            "API key"
        )
    bearer = parse_bearer_token(header)
    token = authenticate_bearer(bearer)
    request.token = token
    current_services().activity.fetches.record_token_use(token.id, is_from_agent=_claims_to_be_agent())
    request.is_token_renewal_due = current_services().access.tokens.is_renewal_due(token, bearer)
    _set_token_as_actor(token)
    acquire_request_slot(token.username)
    return token


def _set_token_as_actor(token: Token) -> None:
    request = current_request()
    request.owner = token.username
    request.actor = f"token {token.id}"
    request.purpose = token.actor_label


def _note_token_on_admin_route(header: str) -> None:
    """Have the audit log name the token in the `Authorization` header of a request that lacks the admin API key."""
    try:
        token = authenticate_bearer(parse_bearer_token(header))
    except (NotAuthenticated, Unavailable):
        return
    _set_token_as_actor(token)
    if current_request().method in _READ_METHODS:  # writes are recorded in the audit log anyway
        current_request().audit_action = DENIED_READ_ACTION


async def confirm_bearer_token() -> None:
    """Make sure that this node's copy of the request's token is current. Call this before `authenticate_bearer`.

    Raises nothing, because the route may need no token.
    """
    request = current_request()
    try:
        await current_services().access.freshness.confirm_bearer(parse_bearer_token(request.headers["Authorization"]))
    except NotAuthenticated:
        return  # the route refuses the token in the same way
    except Unavailable as error:
        request.token_check_error = error


async def confirm_user_key(*, strict: bool = False) -> None:
    """If the request has an invited user's API key, make sure that the user is current. Raises StateNotCurrent."""
    user_id = parse_user_id(decode_utf8_header(current_request().headers.get("X-API-Key", "")))
    await current_services().access.freshness.confirm_user(user_id, strict=strict)


def authenticate_bearer(bearer: str) -> Token:
    """Return the token of the request's bearer value. Raises NotAuthenticated, and Unavailable if that is uncertain."""
    error = current_request().token_check_error
    if error is not None:
        raise error
    refused_agents = current_services().activity.refused_agents
    try:
        token = current_services().access.tokens.authenticate(bearer)
    except NotAuthenticated as refusal:
        note_refused_token(bearer)
        if isinstance(refusal, TokenExpired):  # the secret proves that a client still depends on the token
            token_id, _ = decode_bearer_token(bearer)
            current_services().activity.fetches.record_token_use(token_id, is_from_agent=_claims_to_be_agent())
        elif isinstance(refusal, SecretSuperseded):
            token_id, _ = decode_bearer_token(bearer)
            current_services().activity.fetches.record_superseded_secret(token_id)
        if not isinstance(refusal, TokenExpired) and _claims_to_be_agent():  # an expired token has its own alert
            refused_agents.record_refusal(_describe_agent_address(), current_request().refused_token_id)
        raise
    if refused_agents.has_refusals and _claims_to_be_agent():
        refused_agents.record_acceptance(_describe_agent_address(), token)
    return token


def _claims_to_be_agent() -> bool:
    return current_request().headers.get("User-Agent", "").startswith(_AGENT_USER_AGENT_PREFIX)


def _describe_agent_address() -> str:
    """Return the sender's address for a notification, in which an unauthenticated sender may place no text."""
    address, forwarded_for = get_throttling_source()
    return describe_client_address() if _NUMERIC_ADDRESS.fullmatch(forwarded_for) else address


def note_refused_token(bearer: str) -> None:
    """Have the audit log name the token of a refused bearer value. Any other text than a token ID could be a secret."""
    with suppress(NotAuthenticated):
        token_id, _ = decode_bearer_token(bearer)
        if _TOKEN_ID.fullmatch(token_id):
            current_request().refused_token_id = token_id


def require_unchanged_token() -> None:
    """Raise NotAuthenticated or Conflict if the caller's token or API key has changed since the authentication.

    Otherwise, a client could keep its rights beyond a revocation by sending its request body slowly.
    """
    request = current_request()
    sent_key = request.headers.get("X-API-Key", "")
    if sent_key and request.is_from_admin and authenticate_api_key(sent_key).read_only:
        raise ReadOnlyRole
    token = request.token
    if token is None:
        return
    current_token = current_services().access.tokens.require_same_secret(token)
    if (current_token.scope, current_token.granted_access) != (token.scope, token.granted_access):
        raise Conflict("the token's rights were changed while the request was being received: repeat the request")


def require_token_or_api_key() -> Token | None:
    """Return the caller's token, or None if the caller sent a valid API key. Raises NotAuthenticated."""
    if "X-API-Key" in current_request().headers:
        require_api_key()
        return None
    return require_token()


def require_scope(token: Token, scope: Scope) -> None:
    """Raise MissingScope if the token lacks the scope.

    Call this after reading the request, so that the error names the certificate.
    """
    if not scope.is_granted_by(token.scope):
        raise MissingScope(scope)


def has_bearer_authorization() -> bool:
    """Return whether `Authorization` contains a bearer token. Browsers also send a proxy's credentials there."""
    return "bearer" in current_request().headers.get("Authorization", "").lower()


def parse_bearer_token(header: str) -> str:
    """Return the token in an `Authorization` header; anything before `Bearer ` is ignored. Raises NotAuthenticated."""
    if not header:
        raise NotAuthenticated(_MISSING_HEADER_MESSAGE)
    parts = decode_utf8_header(header).split("Bearer ")
    if len(parts) != 2:
        raise NotAuthenticated("invalid token format")
    return parts[1]


def decode_utf8_header(header: str) -> str:
    """Decode a header value as UTF-8 if possible: clients send UTF-8, but ASGI servers read Latin-1."""
    try:
        return header if header.isascii() else header.encode("latin-1").decode()
    except UnicodeError:
        return header


def require_api_key(*, is_dry_run: bool = False) -> ApiKey:
    """Return the caller's API key. Raises NotAuthenticated, and ReadOnly for a write with a read-only key.

    `is_dry_run` marks a POST request that changes nothing and returns no secret.
    """
    request = current_request()
    request.challenge = API_KEY_CHALLENGE
    sent_key = request.headers.get("X-API-Key", "")
    if not sent_key:
        header = request.headers.get("Authorization", "")
        _note_token_on_admin_route(header)
        hint = ""  # programs may match the beginning of the message
        if has_bearer_authorization():
            hint = ": this route is for administrators, and accepts no API token. Send an admin API key in X-API-Key"
        elif header and " " not in header:
            hint = ": a token in Authorization needs 'Bearer ' before it"
        raise NotAuthenticated(f"X-API-Key Header is missing or empty{hint}")
    api_key = authenticate_api_key(sent_key)
    request.purpose = api_key.purpose
    request.actor = API_KEY_ACTOR
    request.is_from_admin = not api_key.read_only
    if api_key.read_only and request.method not in _READ_METHODS and not is_dry_run:
        raise ReadOnlyRole
    return api_key


async def authenticate_metrics_reader() -> bool:
    """Return True if the request has an API key, and False if it has none. Raises for a wrong key.

    Most scrapers can't send `X-API-Key`, so the key may be the bearer value. `Basic` is the password of a proxy, and
    a program may send its API token with every request.
    """
    request = current_request()
    if "X-API-Key" in request.headers:
        require_api_key()
        return True
    scheme, _, sent_key = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() in {"", "basic"} or _is_bearer_token(sent_key):
        return False
    if scheme.lower() != "bearer":
        raise NotAuthenticated(
            "the Authorization header is invalid: send a read-only admin API key as 'Authorization: Bearer KEY', or "
            "send no credential to get the metrics without private names"
        )
    await current_services().access.freshness.confirm_user(parse_user_id(decode_utf8_header(sent_key)), strict=False)
    request.purpose = authenticate_api_key(sent_key).purpose
    request.actor = API_KEY_ACTOR
    return True


def _is_bearer_token(text: str) -> bool:
    try:
        token_id, _ = decode_bearer_token(text)
    except NotAuthenticated:
        return False
    return bool(_TOKEN_ID.fullmatch(token_id))


def describe_admin_route(
    responses: Mapping[int, Any], **describe_options: Any
) -> Callable[[RouteHandler], RouteHandler]:
    """Return a decorator that makes a route require the API key, and documents the route as `describe` does.

    Place the decorator below `on_leader`, if the route has both.
    """

    def decorate(handler: RouteHandler) -> RouteHandler:
        @functools.wraps(handler)
        async def handle_with_api_key(**arguments: Any) -> Response:
            require_api_key()
            return await handler(**arguments)

        return describe_route(responses, security=API_KEY_SCHEME, **describe_options)(handle_with_api_key)

    return decorate


def authenticate_api_key(header: str) -> ApiKey:
    """Return the API key in a header. Raises NotAuthenticated, and RateLimited after too many wrong keys.

    A correct key is always accepted, so that an attacker can't lock out other clients behind the same address.
    """
    throttle = current_services().access.failed_api_key_attempts
    source = get_throttling_source()
    try:
        api_key = current_services().access.tokens.authenticate_api_key(decode_utf8_header(header))
    except NotAuthenticated as error:
        if current_request().method in _READ_METHODS:  # writes are recorded in the audit log anyway
            current_request().audit_action = WRONG_API_KEY_ACTION
        if isinstance(error, UserSuspended):  # the key was not guessed
            raise
        now = trio.current_time()
        wait_seconds = throttle.compute_wait_seconds(*source, now)
        if wait_seconds > 0:
            raise RateLimited(
                "too many wrong API keys were sent from your IP address: send the correct key in X-API-Key. "
                "The correct key is accepted without waiting",
                wait_seconds,
            ) from None
        throttle.record_failed_attempt(*source, now)
        raise
    # The address is in the message, so that the Cluster page lists each caller.
    if api_key.hash in current_services().settings.replaced_keys:
        user_agent = current_request().headers.get("User-Agent", "")
        _log.warning(
            f"{describe_client_address()} still uses an admin API key that was rotated: give that client the new key "
            "before the old key expires ('whose' is the old key's purpose, 'program' is the client's User-Agent)",
            whose=api_key.purpose,
            program=user_agent,
        )
    return api_key
