"""Middleware for ACME requests: signature verification, forwarding to the leader, error responses and nonces.

The sender and the payload of a request are verified before anything else (RFC 8555 section 6).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, cast

import msgspec
import trio
from quart import Response, current_app

from acme_manager.common.errors import (
    AcmeManagerError,
    ApprovalPending,
    ClusterNotReady,
    NoQuorum,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    StorageUnavailable,
    WrongStorage,
)
from acme_manager.domain.acme_server.client_behaviors import AcmeClientBehavior, identify_client
from acme_manager.domain.audit.entries import ACME_ACCOUNT_ACTOR_PREFIX
from acme_manager.domain.text.encoding import parse_json_or_none
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.server.acme_server.jws import UnverifiedJws, canonicalize_jwk, parse_jws, verify_jws_signature
from acme_manager.server.acme_server.problems import (
    REGISTER_AGAIN_HINT,
    AcmeProblem,
    InvalidAccountToken,
    StoredAcmeProblem,
    adapt_problem_to_client,
    to_acme_problem,
)
from acme_manager.server.acme_server.records import AcmeAccount
from acme_manager.server.acme_server.server import APP_EXTENSION_KEY, AcmeServer
from acme_manager.server.http_server.forwarding.forward import serve_on_leader
from acme_manager.server.http_server.listener.capacity import acquire_request_slot
from acme_manager.server.http_server.requests.auth import RouteHandler
from acme_manager.server.http_server.requests.request import HOP_HEADER, current_request, current_services
from acme_manager.server.services.activity.fetches import product_from_user_agent

_MAX_REQUEST_BYTES = 64 * 1024  # the largest request of a real client had 3.5 KB


class VerifiedAcmeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME request with a valid signature. `payload` is None for a read-only request (POST-as-GET)."""

    url: str
    key: str  # as jws.canonicalize_jwk returns it
    account: AcmeAccount | None  # None if the request has a key instead
    payload: Mapping[str, Any] | None

    @property
    def required_payload(self) -> Mapping[str, Any]:
        """The payload, for a request that must have one. Raises AcmeProblem."""
        if self.payload is None:
            raise AcmeProblem("malformed", "the payload must be a JSON object")
        return self.payload

    @property
    def required_account(self) -> AcmeAccount:
        """The account, for a request that must be signed by an account. Raises AcmeProblem."""
        if self.account is None:
            raise AcmeProblem(
                "malformed",
                "the request must be signed with a registered account: use 'kid' instead of 'jwk' in the protected "
                "header",
            )
        return self.account


async def verify_acme_request(
    server: AcmeServer, path: str, body: bytes, *, from_storage: bool = False
) -> VerifiedAcmeRequest:
    """Verify the URL, signature, account and nonce of a request to `path`.

    The nonce is consumed only if everything else is valid. With `from_storage`, use the account in storage, not this
    node's copy. Raises AcmeProblem, also for an account that has ended, and the errors of storage.
    """
    if len(body) > _MAX_REQUEST_BYTES:
        raise AcmeProblem("malformed", f"the request is too large: the limit is {_MAX_REQUEST_BYTES} bytes", status=413)
    jws = parse_jws(parse_json_or_none(body))
    url = jws.get_header_string("url")
    if not server.url_matches_path(url, path):
        message = (
            f"the request was signed for '{url}', but this server expects '{server.config.url}{path}': correct the "
            "client's directory URL, or acme_server.url on the server"
        )
        raise AcmeProblem("unauthorized", message, status=401)
    try:
        account, key, payload_bytes = await _authenticate_signer(server, jws, from_storage=from_storage, strict=False)
    except AcmeProblem:
        if "kid" not in jws.header:
            raise
        # This node may not have the new account, key or token yet.
        account, key, payload_bytes = await _authenticate_signer(server, jws, from_storage=True, strict=True)
    nonces = await server.master_secret.get_nonce_manager()
    if not nonces.consume_nonce(jws.get_header_string("nonce"), server.clock.now().timestamp()):
        # Some clients retry only if the detail contains these words.
        raise AcmeProblem("badNonce", "JWS has an invalid anti-replay nonce: retry with the nonce in this response")
    return VerifiedAcmeRequest(url=url, key=key, account=account, payload=parse_jws_payload(payload_bytes))


async def _authenticate_signer(
    server: AcmeServer, jws: UnverifiedJws, *, from_storage: bool, strict: bool
) -> tuple[AcmeAccount | None, str, bytes]:
    """Return a request's account, key and verified payload. `strict` is as for `AccessFreshness`.

    Raises AcmeProblem, StateNotCurrent, and the errors of storage.
    """
    account_id = _parse_account_id(jws)
    if account_id is None:
        key = canonicalize_jwk(jws.header.get("jwk"))
        return None, key, verify_jws_signature(jws, key)

    async def matches_storage() -> bool:
        stored = await server.accounts.find_by_id(account_id, from_storage=True)
        if stored is None or stored != await server.accounts.find_by_id(account_id):
            return False  # an unknown account may be waiting for approval, which storage does not show
        return not stored.token or await server.tokens.matches_storage(stored.token)

    await server.freshness.confirm(matches_storage, strict=strict)
    account = await server.accounts.find_by_id(account_id, from_storage=from_storage)
    if account is None:
        url = jws.get_header_string("kid")
        raise AcmeProblem(
            "accountDoesNotExist", f"the ACME account '{url}' does not exist on this server: {REGISTER_AGAIN_HINT}"
        )
    payload_bytes = verify_jws_signature(jws, account.key)
    server.order_service.get_account_token(account)  # raises if the account or its token has ended
    return account, account.key, payload_bytes


def parse_jws_payload(payload_bytes: bytes) -> Mapping[str, Any] | None:
    """Return the JSON object in a payload, or None for an empty payload. Raises AcmeProblem."""
    if not payload_bytes:
        return None
    payload = parse_json_or_none(payload_bytes)
    if not isinstance(payload, dict):
        raise AcmeProblem("malformed", "the payload must be a JSON object")
    return payload


def _parse_account_id(jws: UnverifiedJws) -> str | None:
    """Return the account ID in a request's `kid`, or None if the request has a `jwk`. Raises AcmeProblem."""
    if ("kid" in jws.header) == ("jwk" in jws.header):
        raise AcmeProblem("malformed", "the protected header must have either 'kid' or 'jwk'")
    if "jwk" in jws.header:
        return None
    # Only the ID counts: the URL starts differently in dehydrated 0.6, and after acme_server.url has changed.
    return jws.get_header_string("kid").rpartition("/")[2]


LEADER_WAIT_SECONDS = 20.0  # some clients don't retry a request
_LEADER_RETRY_SECONDS = 0.25


def current_acme_server() -> AcmeServer:
    """Return the application's ACME server. Raises NotFound if the ACME server is disabled."""
    acme = cast("AcmeServer | None", current_app.extensions.get(APP_EXTENSION_KEY))
    if acme is None or not acme.config.url:
        raise NotFound("the ACME server is disabled: set acme_server.url in config.yml, and restart all nodes")
    return acme


def current_client_behavior() -> AcmeClientBehavior:
    """Return the behavior of the client that has sent the current request."""
    return identify_client(current_request().headers.get("User-Agent", ""))


def as_acme_endpoint(handler: RouteHandler) -> RouteHandler:
    """Decorate a handler to return errors as ACME problems, and to add the headers of every ACME response."""
    guarded_handler = _with_problem_responses(handler)

    @functools.wraps(handler)
    async def handle_request(**arguments: Any) -> Response:
        await current_services().startup_gate.wait_for_state()
        await current_services().issuer_settings.store.wait_until_current()
        response = await guarded_handler(**arguments)
        await _add_acme_headers(response)
        return response

    return handle_request


def _with_problem_responses(handler: RouteHandler) -> RouteHandler:
    @functools.wraps(handler)
    async def handle_or_return_problem(**arguments: Any) -> Response:
        try:
            return await handler(**arguments)
        except ApprovalPending as pending:
            response = _build_problem_response(to_acme_problem(pending))
            current_request().audit_pending_approval(pending)
            return response
        except AcmeManagerError as error:
            return _build_problem_response(to_acme_problem(error))
        except trio.TooSlowError:
            return _build_problem_response(
                AcmeProblem(
                    "serverInternal",
                    "the server timed out processing the request: try again in a few seconds",
                    status=503,
                    retry_after=5,
                )
            )

    return handle_or_return_problem


def format_audit_actor(account_id: str) -> str:
    """Return the sender of the current request for the audit log: the account, and its self-reported program."""
    program = product_from_user_agent(current_request().headers.get("User-Agent", ""))
    return ACME_ACCOUNT_ACTOR_PREFIX + account_id + (f" with {program}" if program else "")


def record_account_token_use(account_id: str) -> None:
    """Record an account's request as a use of its token, unless the account has no access."""
    token = current_services().acme_clients.find_effective_token(account_id)
    if token is not None:
        current_services().activity.fetches.record_token_use_outside_api(token.id)


def require_signature(handler: RouteHandler) -> RouteHandler:
    """Decorate a handler to verify the request, and to receive the verified request as its first argument."""

    @functools.wraps(handler)
    async def verify_and_handle(**arguments: Any) -> Response:
        request = current_request()
        acme = current_acme_server()
        if request.mimetype != "application/jose+json":
            raise AcmeProblem("malformed", "the Content-Type must be application/jose+json", status=415)
        body = await request.read_body_bytes()
        verified = await verify_acme_request(acme, request.path, body, from_storage=request.is_served_as_leader)
        if verified.account is not None:
            request.owner = verified.account.owner
            request.actor = format_audit_actor(verified.account.id)
            acquire_request_slot(verified.account.owner)
            request.purpose = current_services().access.tokens.get_actor_purpose(f"token {verified.account.token}")
            record_account_token_use(verified.account.id)
        return await handler(verified, **arguments)

    return verify_and_handle


def run_on_leader_with_retries(handler: RouteHandler) -> RouteHandler:
    """Decorate a handler to run on the leader, waiting for one if necessary. ACME handlers are safe to repeat."""
    guarded_handler = _with_problem_responses(handler)

    @functools.wraps(handler)
    async def forward_to_leader(**arguments: Any) -> Response:
        deadline = trio.current_time() + LEADER_WAIT_SECONDS
        while True:
            try:
                return await serve_on_leader(functools.partial(guarded_handler, **arguments))
            except WrongStorage:  # persists until an administrator fixes it
                raise
            except (NotLeader, NoQuorum, ClusterNotReady, StorageUnavailable, OutcomeUnknown):
                if trio.current_time() > deadline or HOP_HEADER in current_request().headers:
                    raise
            await trio.sleep(_LEADER_RETRY_SECONDS)

    return forward_to_leader


def _build_problem_response(problem: AcmeProblem) -> Response:
    request = current_request()
    if isinstance(problem, InvalidAccountToken):
        request.refused_token_id = problem.token_id
    problem = adapt_problem_to_client(problem, current_client_behavior())
    document = msgspec.to_builtins(StoredAcmeProblem.from_problem(problem))
    request.failure = document["detail"]
    if problem.type == "badNonce":  # clients retry automatically, so this needs no audit entry
        request.skip_audit_as_unchanged()
    else:
        document["detail"] += f" (request {request.request_id})"  # lets an administrator find the log entry
    response = Response(
        encode_go_json(document | problem.members) + b"\n", problem.status, content_type="application/problem+json"
    )
    response.headers.extend(problem.headers)
    if problem.retry_after:
        response.headers["Retry-After"] = str(max(1, math.ceil(problem.retry_after)))
    return response


async def _add_acme_headers(response: Response) -> None:
    response.headers.setdefault("Cache-Control", "no-store")
    if "Replay-Nonce" in response.headers:
        return  # another node has added the headers
    with suppress(AcmeManagerError):  # the ACME server is disabled, or storage was unavailable since startup
        acme = current_acme_server()
        if not current_request().path.endswith("/directory"):
            response.headers.add("Link", f'<{acme.build_url("directory")}>;rel="index"')
        nonces = await acme.master_secret.get_nonce_manager()
        response.headers["Replay-Nonce"] = nonces.issue_nonce(acme.clock.now().timestamp())


def build_json_response(document: Mapping[str, Any], status: int = 200, **headers: str) -> Response:
    """Return a JSON response. Underscores in the names of `headers` become hyphens."""
    response = Response(encode_go_json(document) + b"\n", status, content_type="application/json")
    for name, value in headers.items():
        response.headers[name.replace("_", "-")] = value
    return response
