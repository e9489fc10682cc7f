"""Authentication: bearer tokens for certificates, the API key for tokens."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import structlog
import trio
from quart import Response

from acme_manager.api.capacity import take_share
from acme_manager.api.middleware import WRONG_KEY
from acme_manager.api.openapi import API_KEY, describe
from acme_manager.api.request import API_KEY_CHALLENGE, current_place, current_request, current_source, services
from acme_manager.config.model import ApiKey
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import MissingScope, NotAuthenticated, RateLimited, ReadOnly

_log = structlog.get_logger(__name__)
Handler = Callable[..., Awaitable[Response]]

API_KEY_ACTOR = "API key"
_MISSING = "authorization Header is missing or empty"
_READS = frozenset({"GET", "HEAD"})  # these change nothing, and return no secret to administrators


def require_token(scope: Scope | None = None) -> Token:
    """Return the caller's token. Raises NotAuthenticated, and MissingScope before the response reveals what exists.

    Without a `scope`, any scope except `report` is sufficient.
    """
    token = require_any_token()
    if scope is None:
        refuse_report_only(token)
    else:
        require_scope(token, scope)
    return token


def refuse_report_only(token: Token) -> None:
    """Raise MissingScope if the token may only submit discovered certificates."""
    if token.is_report_only:
        raise MissingScope(Scope.READ)


def require_any_token() -> Token:
    """Return the caller's token, even if its only scope is `report`. Raises NotAuthenticated."""
    request = current_request()
    header = request.headers.get("Authorization", "")
    if not header and "X-API-Key" in request.headers:
        raise NotAuthenticated(
            f"{_MISSING}: this route needs an API token ('Authorization: Bearer TOKEN'), not the admin API key"
        )
    bearer = bearer_of(header)
    token = services().tokens.authenticate(bearer)
    services().fetches.note_use(token.id)
    request.renewal_due = services().tokens.renewal_due(token, bearer)
    request.owner = token.username
    request.actor = f"token {token.id}"
    request.purpose = token.purpose
    take_share(token.username)
    return token


def require_caller() -> Token | None:
    """Return the caller's token, or None if the caller sent a valid API key. Raises NotAuthenticated."""
    if "X-API-Key" in current_request().headers:
        require_api_key()
        return None
    return require_token()


def require_scope(token: Token, scope: Scope) -> None:
    """Raise MissingScope if the token lacks the scope.

    Call this after reading the request, so that the error names the certificate.
    """
    if not scope.given_by(token.scope):
        raise MissingScope(scope)


def sends_token() -> bool:
    """Return whether `Authorization` contains a bearer token. Browsers also send a proxy's credentials there."""
    return "bearer" in current_request().headers.get("Authorization", "").lower()


def bearer_of(header: str) -> str:
    """Return the token in an `Authorization` header; anything before `Bearer ` is ignored. Raises NotAuthenticated."""
    if not header:
        raise NotAuthenticated(_MISSING)
    parts = typed(header).split("Bearer ")
    if len(parts) != 2:
        raise NotAuthenticated("invalid token format")
    return parts[1]


def typed(header: str) -> str:
    """Decode a header value as UTF-8 if possible: clients send UTF-8, but ASGI servers read Latin-1."""
    try:
        return header if header.isascii() else header.encode("latin-1").decode()
    except UnicodeError:
        return header


def require_api_key() -> ApiKey:
    """Return the caller's API key. Raises NotAuthenticated, and ReadOnly for a write with a read-only key."""
    request = current_request()
    request.challenge = API_KEY_CHALLENGE
    sent_key = request.headers.get("X-API-Key", "")
    if not sent_key:
        header = request.headers.get("Authorization", "")
        hint = ": a token in Authorization needs 'Bearer ' before it" if header and " " not in header else ""
        raise NotAuthenticated(f"X-API-Key Header is missing or empty{hint}")
    api_key = check_api_key(sent_key)
    request.purpose = api_key.purpose
    request.actor = API_KEY_ACTOR
    if api_key.read_only and request.method not in _READS:
        raise ReadOnly
    return api_key


def for_administrators(answers: Mapping[int, Any], **more: Any) -> Callable[[Handler], Handler]:
    """Return a decorator that makes a route require the API key, and documents the route as `describe` does.

    Place the decorator below `on_leader`, if the route has both.
    """

    def decorate(handler: Handler) -> Handler:
        @functools.wraps(handler)
        async def handle_with_api_key(**arguments: Any) -> Response:
            require_api_key()
            return await handler(**arguments)

        return describe(answers, security=API_KEY, **more)(handle_with_api_key)

    return decorate


def check_api_key(header: str) -> ApiKey:
    """Return the API key in a header. Raises NotAuthenticated, and RateLimited after too many wrong keys.

    A correct key is always accepted, so that an attacker can't lock out other clients behind the same address.
    """
    throttle = services().wrong_api_keys
    source = current_source()
    try:
        api_key = services().tokens.check_api_key(typed(header))
    except NotAuthenticated:
        if current_request().method in _READS:  # writes are recorded in the audit log anyway
            current_request().action = WRONG_KEY
        now = trio.current_time()
        wait_seconds = throttle.wait(*source, now)
        if wait_seconds > 0:
            raise RateLimited(
                "too many wrong API keys were sent from your IP address: send the correct key in X-API-Key. "
                "The correct key is accepted without waiting",
                wait_seconds,
            ) from None
        throttle.failed(*source, now)
        raise
    if (
        api_key.hash in services().settings.replaced_keys
    ):  # the address is in the message, so that the Cluster page lists each caller
        user_agent = current_request().headers.get("User-Agent", "")
        _log.warning(
            f"{current_place()} still uses an admin API key that was rotated: give that client the new key before the "
            "old key expires ('whose' is the old key's purpose, 'program' is the client's User-Agent)",
            whose=api_key.purpose,
            program=user_agent,
        )
    return api_key
