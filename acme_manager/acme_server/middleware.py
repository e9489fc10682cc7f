"""What happens around each request of an ACME client: its signature, the leader, errors, and a new nonce.

Who sends it, and what it says, is checked before everything else (RFC 8555 section 6).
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

_MOST = 64 * 1024  # bytes of a request; the largest of a real client had 3.5 KB


class Signed(msgspec.Struct, frozen=True, kw_only=True):
    """A request whose signature is right. `payload` is None for a request that only reads (POST-as-GET)."""

    url: str
    key: str  # as jws.read_key returns it
    account: AcmeAccount | None  # None if the request has a key instead
    payload: Mapping[str, Any] | None

    @property
    def wanted(self) -> Mapping[str, Any]:
        """The payload of a request that needs one. Raises AcmeProblem."""
        if self.payload is None:
            raise AcmeProblem("malformed", "the payload must be a JSON object")
        return self.payload

    @property
    def sender(self) -> AcmeAccount:
        """The account of a request that needs one. Raises AcmeProblem."""
        if self.account is None:
            raise AcmeProblem(
                "malformed",
                "the request must be signed with a registered account: use 'kid' instead of 'jwk' in the protected "
                "header",
            )
        return self.account


async def verify(server: AcmeServer, path: str, body: bytes, *, stored: bool = False) -> Signed:
    """Check a request to a path. Raises AcmeProblem, also for an account that has ended, and what storage raises.

    Its nonce counts as used only if everything else is right. `stored`: go by the account in storage, not by our copy.
    """
    if len(body) > _MOST:
        raise AcmeProblem("malformed", f"the request is too large: the limit is {_MOST} bytes", status=413)
    envelope = open_envelope(from_json(body))
    url = envelope.text("url")
    if not server.is_at(url, path):
        told = (
            f"the request was signed for '{url}', but this server expects '{server.config.url}{path}': correct the "
            "client's directory URL, or acme_server.url on the server"
        )
        raise AcmeProblem("unauthorized", told, status=401)
    account = await _account(server, envelope, stored=stored)
    key = read_key(envelope.header.get("jwk")) if account is None else account.key
    try:
        text = check_signature(envelope, key)
        if account is not None:
            server.ordering.token_of(account)  # raises if one of the two has ended
    except AcmeProblem:
        if account is None or stored:
            raise
        return await verify(server, path, body, stored=True)  # its new key, or token, may be on its way here
    if not (await server.master.nonces()).accept(envelope.text("nonce"), server.clock.now().timestamp()):
        # Some clients try again only if they find these words.
        raise AcmeProblem("badNonce", "JWS has an invalid anti-replay nonce: retry with the nonce in this response")
    return Signed(url=url, key=key, account=account, payload=read_payload(text))


def read_payload(text: bytes) -> Mapping[str, Any] | None:
    """Return the object in a payload; None if that is empty. Raises AcmeProblem."""
    if not text:
        return None
    if not isinstance(payload := from_json(text), dict):
        raise AcmeProblem("malformed", "the payload must be a JSON object")
    return payload


async def _account(server: AcmeServer, envelope: SignedMessage, *, stored: bool) -> AcmeAccount | None:
    """Return the account that a request names; None if it has a key instead. Raises AcmeProblem."""
    if ("kid" in envelope.header) == ("jwk" in envelope.header):
        raise AcmeProblem("malformed", "the protected header must have either 'kid' or 'jwk'")
    if "jwk" in envelope.header:
        return None
    url = envelope.text("kid")  # begins otherwise in dehydrated 0.6, and if acme_server.url was another
    found = await server.accounts.find(url.rpartition("/")[2], stored=stored)
    if found is None:
        raise AcmeProblem(
            "accountDoesNotExist", f"the ACME account '{url}' does not exist on this server: {REGISTER_AGAIN}"
        )
    return found


LEADERLESS = 20.0  # seconds to wait for a leader: some clients don't repeat a request
_GLANCE = 0.25  # seconds between two attempts


def server() -> AcmeServer:
    """Return the ACME server. Raises NotFound if it is off."""
    found = cast("AcmeServer | None", current_app.extensions.get(EXTENSION))
    if found is None or not found.config.url:
        raise NotFound("the ACME server is disabled: set acme_server.url in config.yml, and restart all nodes")
    return found


def answered(handler: Handler) -> Handler:
    """Return errors as ACME problems, and add what every response to a client has."""
    answering = _refusing(handler)

    @functools.wraps(handler)
    async def answer(**arguments: Any) -> Response:
        await services().start.wait()
        response = await answering(**arguments)
        await _complete(response)
        return response

    return answer


def _refusing(handler: Handler) -> Handler:
    @functools.wraps(handler)
    async def answer(**arguments: Any) -> Response:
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

    return answer


def actor_of(account: str) -> str:
    """Return who sends the current request, for the audit log: the account, and the program that it claims to be."""
    program = program_of(current_request().headers.get("User-Agent", ""))
    return f"ACME account {account}" + (f" with {program}" if program else "")


def signed(handler: Handler) -> Handler:
    """Check the request, and hand it to the handler as a first argument."""

    @functools.wraps(handler)
    async def checked(**arguments: Any) -> Response:
        request, acme = current_request(), server()
        if request.mimetype != "application/jose+json":
            raise AcmeProblem("malformed", "the Content-Type must be application/jose+json", status=415)
        found = await verify(acme, request.path, await request.content())
        if found.account is not None:
            request.owner, request.actor = found.account.owner, actor_of(found.account.id)
            take_share(found.account.owner)
            request.purpose = services().tokens.purpose_of(f"token {found.account.token}")
        return await handler(found, **arguments)

    return checked


class _OlderNodes(Unavailable):
    """The leader may be of a release without an ACME server."""


def _check_format() -> None:
    """Raise _OlderNodes until every node reads our records; a new cluster takes a moment to find out."""
    if services().cluster.format() < formats.ACME_CLIENTS:
        raise _OlderNodes(
            "the ACME server is unavailable while some nodes run an older release: upgrade all nodes first", 60.0
        )


def on_leader(handler: Handler) -> Handler:
    """Run a handler on the leader, and wait for one if there is none: nothing here does harm when it is repeated."""
    here = _refusing(handler)

    @functools.wraps(handler)
    async def anywhere(**arguments: Any) -> Response:
        until = trio.current_time() + LEADERLESS
        while True:
            try:
                _check_format()
                return await serve_on_leader(functools.partial(here, **arguments))
            except WrongStorage:  # that lasts until somebody corrects it
                raise
            except (NotLeader, NoQuorum, RingNotReady, StorageUnavailable, OutcomeUnknown, _OlderNodes):
                if trio.current_time() > until or HOP in current_request().headers:
                    raise
            await trio.sleep(_GLANCE)

    return anywhere


def _refused(problem: AcmeProblem) -> Response:
    request, record = current_request(), msgspec.to_builtins(Refusal.of(problem))
    request.failure = record["detail"]
    if problem.type == "badNonce":  # clients try again by themselves: nobody has to look that up
        request.action = None
    else:
        record["detail"] += f" (request {request.request_id})"  # which leads an administrator to our log
    response = Response(
        encode(record | problem.members) + b"\n", problem.status, content_type="application/problem+json"
    )
    response.headers.extend(problem.headers)
    if problem.retry_after:
        response.headers["Retry-After"] = str(max(1, math.ceil(problem.retry_after)))
    return response


async def _complete(response: Response) -> None:
    response.headers.setdefault("Cache-Control", "no-store")
    if "Replay-Nonce" in response.headers:
        return  # another node has completed it
    with suppress(AcmeManagerError):  # it is off, or storage has been unavailable since this node started
        acme = server()
        if not current_request().path.endswith("/directory"):
            response.headers.add("Link", f'<{acme.url("directory")}>;rel="index"')
        response.headers["Replay-Nonce"] = (await acme.master.nonces()).make(acme.clock.now().timestamp())


def json_answer(record: Mapping[str, Any], status: int = 200, **extra: str) -> Response:
    """Return a JSON response; `extra` are headers, with underscores in their names."""
    response = Response(encode(record) + b"\n", status, content_type="application/json")
    for name, value in extra.items():
        response.headers[name.replace("_", "-")] = value
    return response
