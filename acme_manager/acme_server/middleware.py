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

from acme_manager.acme_server.jws import SignedMessage, check_signature, open_envelope, read_key
from acme_manager.acme_server.problems import REGISTER_AGAIN, AcmeProblem, Refusal, problem_of
from acme_manager.acme_server.records import AcmeAccount
from acme_manager.acme_server.server import EXTENSION, AcmeServer
from acme_manager.api.auth import Handler
from acme_manager.api.capacity import take_share
from acme_manager.api.forward import serve_on_leader
from acme_manager.api.request import HOP, current_request, services
from acme_manager.domain import formats
from acme_manager.domain.encoding import from_json
from acme_manager.domain.go_json import encode
from acme_manager.errors import (
    AcmeManagerError,
    ApprovalPending,
    NoQuorum,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    RingNotReady,
    StorageUnavailable,
    Unavailable,
    WrongStorage,
)
from acme_manager.services.activity.fetches import program_of

_MOST = 64 * 1024  # the largest request of a real client had 3.5 KB


class Signed(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME request with a valid signature. `payload` is None for a read-only request (POST-as-GET)."""

    url: str
    key: str  # as jws.canonicalize_jwk returns it
    account: AcmeAccount | None  # None if the request has a key instead
    payload: Mapping[str, Any] | None

    @property
    def wanted(self) -> Mapping[str, Any]:
        """The payload, for a request that must have one. Raises AcmeProblem."""
        if self.payload is None:
            raise AcmeProblem("malformed", "the payload must be a JSON object")
        return self.payload

    @property
    def sender(self) -> AcmeAccount:
        """The account, for a request that must be signed by an account. Raises AcmeProblem."""
        if self.account is None:
            raise AcmeProblem(
                "malformed",
                "the request must be signed with a registered account: use 'kid' instead of 'jwk' in the protected "
                "header",
            )
        return self.account


async def verify(server: AcmeServer, path: str, body: bytes, *, stored: bool = False) -> Signed:
    """Verify the URL, signature, account and nonce of a request to `path`.

    The nonce is consumed only if everything else is valid. With `from_storage`, use the account in storage, not this
    node's copy. Raises AcmeProblem, also for an account that has ended, and the errors of storage.
    """
    if len(body) > _MOST:
        raise AcmeProblem("malformed", f"the request is too large: the limit is {_MOST} bytes", status=413)
    jws = open_envelope(from_json(body))
    url = jws.text("url")
    if not server.is_at(url, path):
        message = (
            f"the request was signed for '{url}', but this server expects '{server.config.url}{path}': correct the "
            "client's directory URL, or acme_server.url on the server"
        )
        raise AcmeProblem("unauthorized", message, status=401)
    account = await _account(server, jws, stored=stored)
    key = read_key(jws.header.get("jwk")) if account is None else account.key
    try:
        payload_bytes = check_signature(jws, key)
        if account is not None:
            server.ordering.token_of(account)  # raises if the account or its token has ended
    except AcmeProblem:
        if account is None or stored:
            raise
        return await verify(server, path, body, stored=True)  # this node may not have the new key or token yet
    nonces = await server.master.nonces()
    if not nonces.accept(jws.text("nonce"), server.clock.now().timestamp()):
        # Some clients retry only if the detail contains these words.
        raise AcmeProblem("badNonce", "JWS has an invalid anti-replay nonce: retry with the nonce in this response")
    return Signed(url=url, key=key, account=account, payload=read_payload(payload_bytes))


def read_payload(text: bytes) -> Mapping[str, Any] | None:
    """Return the JSON object in a payload, or None for an empty payload. Raises AcmeProblem."""
    if not text:
        return None
    payload = from_json(text)
    if not isinstance(payload, dict):
        raise AcmeProblem("malformed", "the payload must be a JSON object")
    return payload


async def _account(server: AcmeServer, envelope: SignedMessage, *, stored: bool) -> AcmeAccount | None:
    """Return the account that a request's `kid` names, or None if the request has a `jwk`. Raises AcmeProblem."""
    if ("kid" in envelope.header) == ("jwk" in envelope.header):
        raise AcmeProblem("malformed", "the protected header must have either 'kid' or 'jwk'")
    if "jwk" in envelope.header:
        return None
    # Only the ID counts: the URL starts differently in dehydrated 0.6, and after acme_server.url has changed.
    url = envelope.text("kid")
    account = await server.accounts.find(url.rpartition("/")[2], stored=stored)
    if account is None:
        raise AcmeProblem(
            "accountDoesNotExist", f"the ACME account '{url}' does not exist on this server: {REGISTER_AGAIN}"
        )
    return account


LEADERLESS = 20.0  # some clients don't retry a request
_GLANCE = 0.25


def server() -> AcmeServer:
    """Return the application's ACME server. Raises NotFound if the ACME server is disabled."""
    acme = cast("AcmeServer | None", current_app.extensions.get(EXTENSION))
    if acme is None or not acme.config.url:
        raise NotFound("the ACME server is disabled: set acme_server.url in config.yml, and restart all nodes")
    return acme


def answered(handler: Handler) -> Handler:
    """Decorate a handler to return errors as ACME problems, and to add the headers of every ACME response."""
    guarded_handler = _refusing(handler)

    @functools.wraps(handler)
    async def handle_request(**arguments: Any) -> Response:
        await services().start.wait()
        response = await guarded_handler(**arguments)
        await _complete(response)
        return response

    return handle_request


def _refusing(handler: Handler) -> Handler:
    @functools.wraps(handler)
    async def handle_or_return_problem(**arguments: Any) -> Response:
        try:
            return await handler(**arguments)
        except ApprovalPending as pending:
            response = _refused(problem_of(pending))
            current_request().note_pending_approval(pending)
            return response
        except AcmeManagerError as error:
            return _refused(problem_of(error))
        except trio.TooSlowError:
            return _refused(
                AcmeProblem(
                    "serverInternal",
                    "the server timed out processing the request: try again in a few seconds",
                    status=503,
                    retry_after=5,
                )
            )

    return handle_or_return_problem


def actor_of(account: str) -> str:
    """Return the sender of the current request for the audit log: the account, and its self-reported program."""
    program = program_of(current_request().headers.get("User-Agent", ""))
    return f"ACME account {account}" + (f" with {program}" if program else "")


def signed(handler: Handler) -> Handler:
    """Decorate a handler to verify the request, and to receive the verified request as its first argument."""

    @functools.wraps(handler)
    async def verify_and_handle(**arguments: Any) -> Response:
        request = current_request()
        acme = server()
        if request.mimetype != "application/jose+json":
            raise AcmeProblem("malformed", "the Content-Type must be application/jose+json", status=415)
        verified = await verify(acme, request.path, await request.content())
        if verified.account is not None:
            request.owner = verified.account.owner
            request.actor = actor_of(verified.account.id)
            take_share(verified.account.owner)
            request.purpose = services().tokens.purpose_of(f"token {verified.account.token}")
        return await handler(verified, **arguments)

    return verify_and_handle


class _OlderNodes(Unavailable):
    """Some nodes run an older release, so the leader may have no ACME server."""


def _check_format() -> None:
    """Raise _ClusterNotUpgraded until all nodes can read ACME records. A new cluster needs a moment to find out."""
    if services().cluster.format() < formats.ACME_CLIENTS:
        raise _OlderNodes(
            "the ACME server is unavailable while some nodes run an older release: upgrade all nodes first", 60.0
        )


def on_leader(handler: Handler) -> Handler:
    """Decorate a handler to run on the leader, waiting for one if necessary. ACME handlers are safe to repeat."""
    guarded_handler = _refusing(handler)

    @functools.wraps(handler)
    async def forward_to_leader(**arguments: Any) -> Response:
        deadline = trio.current_time() + LEADERLESS
        while True:
            try:
                _check_format()
                return await serve_on_leader(functools.partial(guarded_handler, **arguments))
            except WrongStorage:  # persists until an administrator fixes it
                raise
            except (NotLeader, NoQuorum, RingNotReady, StorageUnavailable, OutcomeUnknown, _OlderNodes):
                if trio.current_time() > deadline or HOP in current_request().headers:
                    raise
            await trio.sleep(_GLANCE)

    return forward_to_leader


def _refused(problem: AcmeProblem) -> Response:
    request = current_request()
    document = msgspec.to_builtins(Refusal.of(problem))
    request.failure = document["detail"]
    if problem.type == "badNonce":  # clients retry automatically, so this needs no audit entry
        request.action = None
    else:
        document["detail"] += f" (request {request.request_id})"  # lets an administrator find the log entry
    response = Response(
        encode(document | problem.members) + b"\n", problem.status, content_type="application/problem+json"
    )
    response.headers.extend(problem.headers)
    if problem.retry_after:
        response.headers["Retry-After"] = str(max(1, math.ceil(problem.retry_after)))
    return response


async def _complete(response: Response) -> None:
    response.headers.setdefault("Cache-Control", "no-store")
    if "Replay-Nonce" in response.headers:
        return  # another node has added the headers
    with suppress(AcmeManagerError):  # the ACME server is disabled, or storage was unavailable since startup
        acme = server()
        if not current_request().path.endswith("/directory"):
            response.headers.add("Link", f'<{acme.url("directory")}>;rel="index"')
        nonces = await acme.master.nonces()
        response.headers["Replay-Nonce"] = nonces.make(acme.clock.now().timestamp())


def json_answer(record: Mapping[str, Any], status: int = 200, **extra: str) -> Response:
    """Return a JSON response. Underscores in the names of `headers` become hyphens."""
    response = Response(encode(record) + b"\n", status, content_type="application/json")
    for name, value in extra.items():
        response.headers[name.replace("_", "-")] = value
    return response
