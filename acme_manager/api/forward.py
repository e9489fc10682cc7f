"""Runs writes on the leader: other nodes forward them to it.

Callers see no difference between nodes: status, headers and body are the same, and the node that returns the response
to a write also shows the result from then on.

Over TLS, the leader has to show the certificate that it publishes in the ring, which needs no CA and no particular
names. In a ring without a key, where anyone could publish one, this node's own takes its place: whoever shows that has
its key. If the leader shows another, such as that of a proxy before it, a CA must vouch for that one.
"""

from __future__ import annotations

import functools
import math
import secrets
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, cast

import httpx
import msgspec
import structlog
import trio
from quart import Response, current_app
from werkzeug.datastructures import Headers
from werkzeug.exceptions import NotFound

from acme_manager.api.auth import Handler, typed
from acme_manager.api.middleware import recorded_as
from acme_manager.api.problem_kinds import KINDS
from acme_manager.api.problems import problem_response
from acme_manager.api.request import API_KEY_CHALLENGE, HOP, PREFIX, ApiRequest, current_request, services
from acme_manager.api.tls import Tls
from acme_manager.domain.runbook import runbook
from acme_manager.errors import ConfigInvalid, InvalidRequest, NotAuthenticated, NotLeader, OutcomeUnknown, Unavailable
from acme_manager.net.errors import causes, distrust
from acme_manager.ports.cluster import Cluster
from acme_manager.services.runtime.readiness import Findings
from acme_manager.util.concurrency import aside, background

_log = structlog.get_logger(__name__)

EXTENSION = "acme_manager_forwarder"
_OTHER_KEYS = (
    "this node accepts the API key, but the leader '{leader}' doesn't: give all nodes the same 'api_key_hash' and "
    "'api_keys' in config.yml, which they read within 30 s"
)
_READ_AGAIN = 1.0  # seconds; many agents may wait for a leader
_MAYBE_DONE = "The request may or may not have been carried out: check the result before you send the request again"
_NO_SUCH_PAGE = KINDS[NotFound].title.encode()  # in problem documents as well as on pages


class Waits(msgspec.Struct, frozen=True, kw_only=True):
    """How long to wait for what, in seconds."""

    answer: float = 270.0  # for the leader's response if the caller sets no limit; only issuing takes this long
    grace: float = 2.0  # on top of what the leader is given, so that it can report the timeout itself
    leader: float = 5.0  # for there to be a leader; nothing has been done until then
    pause: float = 0.1  # between attempts to reach the same leader
    copy: float = 2.0  # for our copy of the shared map to receive what the leader has written
    takeover: float = 3.0  # for a former leader to respond after all


class Forwarder:
    """Runs handlers on this node while it is the leader, and otherwise on the leader."""

    def __init__(self, cluster: Cluster, tls: Tls, waits: Callable[[], Waits]) -> None:
        self._cluster, self._tls, self._waits = cluster, tls, waits
        self._context = _Replaceable(ssl.PROTOCOL_TLS_CLIENT)
        self.wire = httpx.AsyncHTTPTransport(verify=self._context, trust_env=False, limits=_CONNECTIONS)
        self._not_shown = b""  # the certificate in whose place the leader shows that of a CA

    async def serve(self, request: ApiRequest, handler: Callable[[], Awaitable[Response]]) -> Response:
        """Return the handler's response, wherever it ran.

        Raises what the handler raises; NoQuorum, NotLeader or RingNotReady if there is no leader to ask; WrongStorage
        if this node can't show the result; OutcomeUnknown if the leader received the request but did not respond; and
        trio.TooSlowError if the caller's time runs out.
        """
        if (trouble := self._cluster.storage.trouble) is not None:
            raise trouble
        began, seconds = trio.current_time(), _seconds_of(request)
        while not self._cluster.leads():
            if HOP in request.headers:
                return self._refusal(request)
            try:
                answer = await self._pass_on(request, began + min(seconds, self._waits().answer))
            except NotLeader as error:  # nothing has been done: the next leader may do it
                if trio.current_time() >= began + min(seconds, self._waits().leader):
                    _log.warning(
                        "write request refused: it could not be forwarded to the leader, and nothing was changed. The "
                        "client can retry; if this repeats, check the Cluster page",
                        request_id=request.request_id,
                        reason=error,
                    )
                    raise
                with trio.move_on_after(self._waits().pause):
                    await self._cluster.leader_changed()
            else:
                await self._catch_up(request, answer.headers.get(STAMP))
                return answer
        with trio.fail_at(began + seconds):
            answer = await handler()
        answer.headers[STAMP] = self._cluster.stamp()
        return answer

    async def read(self, request: ApiRequest) -> Response | None:
        """Return the leader's response to a read that this node can't answer yet, once there is one.

        None if this node is to answer by itself: it leads, or was asked as the leader. The caller sets a timeout.
        """
        while not (self._cluster.leads() or HOP in request.headers):
            with suppress(Unavailable, trio.TooSlowError):
                return await self._pass_on(request, trio.current_effective_deadline())
            with trio.move_on_after(_READ_AGAIN):
                await self._cluster.leader_changed()
        return None

    def _refusal(self, request: ApiRequest) -> Response:
        """Refuse to forward a request again: nodes that disagree about the leader must not pass it back and forth."""
        error = NotLeader(
            f"the request was forwarded to the node '{self._cluster.name}', which is not the leader: retry in a few "
            "seconds",
            self._cluster.leader(),
        )
        response = problem_response(error, request)
        response.headers[HOP] = REFUSED
        return response

    async def _pass_on(self, request: ApiRequest, due: float) -> Response:
        body = await request.content()
        leader, url = self._cluster.leader(), self._url()
        deadline = f"{max(due - trio.current_time(), 0.001):.3f}"
        outgoing = build(request, url, body, {HOP: self._cluster.name, DEADLINE: deadline})
        api_key = request.headers.get("X-API-Key", "")
        key_accepted = bool(api_key) and _accepts_api_key(api_key)
        if api_key and not key_accepted:
            # The leader may still have a key that this node's configuration has dropped. With a random key in its
            # place, the leader refuses the request, and counts and audits it like any other wrong key.
            outgoing.headers["X-API-Key"] = secrets.token_urlsafe()
        with trio.fail_at(due + self._waits().grace):
            async with background(partial(self._notice_takeover, leader)):
                answer = await self._ask(outgoing, leader)
        if answer.headers.get(HOP) == REFUSED:
            raise NotLeader(f"'{leader}' is no longer the leader: retry in a few seconds", leader)
        body, status = await answer.get_data(as_text=False), answer.status_code
        if status == 405 or (status == 404 and _NO_SUCH_PAGE in body):  # it does not know the address
            raise Unavailable(
                f"the leader '{leader}' does not support this request, probably because it runs an older release: "
                "upgrade all nodes, then retry",
                60.0,
            )
        if answer.headers.get("WWW-Authenticate") == API_KEY_CHALLENGE and key_accepted:
            answer = problem_response(NotAuthenticated(_OTHER_KEYS.format(leader=leader)), request)
        request.owner = answer.headers.get("Owner", "")
        request.passed_to = leader or str(url)
        return answer

    async def _notice_takeover(self, leader: str | None) -> None:
        """Raise soon after the leader has changed: one that has lost its network will never respond."""
        while self._cluster.leader() in {leader, None}:
            await self._cluster.leader_changed()
        await trio.sleep(self._waits().takeover)
        raise OutcomeUnknown(f"'{leader}' stopped being the leader before it responded. {_MAYBE_DONE}", 1)

    async def _catch_up(self, request: ApiRequest, stamp: str | None) -> None:
        if stamp is None:
            return
        with trio.move_on_after(self._waits().copy) as waiting:
            await self._cluster.wait_for(stamp)
        if waiting.cancelled_caught:
            _log.warning(
                "this node has not received the leader's latest write yet; reads from this node may briefly return "
                "old data. No action is needed unless this repeats",
                request_id=request.request_id,
                stamp=stamp,
            )

    def _url(self) -> httpx.URL:
        """Return the leader's URL. Raises NotLeader, or what `why_not` returns, if there is none that may be used."""
        text = self._cluster.leader_url()
        leader = self._cluster.leader()
        if text is None:
            reason = self._cluster.why_not()
            if leader and isinstance(reason, NotLeader):  # this node has just joined
                raise NotLeader(
                    f"this node has just joined the cluster and does not know the URL of the leader '{leader}' yet: "
                    "retry in a few seconds",
                    leader,
                )
            raise reason
        try:
            url = httpx.URL(text)
        except httpx.InvalidURL as error:
            raise NotLeader(
                f"the leader '{leader}' advertises the invalid API URL '{text}' ({error}): correct "
                "-server.advertise-url on that node",
                leader,
            ) from error
        if self._tls.server and not self._tls.admits_plain and url.scheme != "https":
            raise NotLeader(
                f"the request was not forwarded, because this node requires TLS and the leader '{leader}' serves "
                f"{text} without TLS: enable TLS on the leader",
                leader,
            )
        return url

    async def _ask(self, request: httpx.Request, leader: str | None) -> Response:
        """Return the response to a request. Raises what `exchange` raises."""
        expected = self._cluster.proven_fact(leader, CERTIFICATE) or self._tls.certificate
        if expected != self._not_shown:
            try:
                return await self._exchange(request, leader, expected)
            except NotLeader as error:
                if distrust(error) is None:
                    raise
        try:
            answer = await self._exchange(request, leader, b"")
        except NotLeader:
            self._not_shown = b""  # it may be shown again
            raise
        self._not_shown = expected
        return answer

    async def _exchange(self, request: httpx.Request, leader: str | None, certificate: bytes) -> Response:
        try:
            if request.url.scheme == "https":  # without the leader's own certificate, the system's CAs are loaded
                self._context.current = await aside(not certificate, self._tls.toward, certificate)
        except (ConfigInvalid, ssl.SSLError) as error:  # our own files are being replaced
            raise NotLeader(
                f"the leader '{leader}' can't be reached, because this node can't load its own TLS files: {error}. "
                "If the files are being replaced, retry. Otherwise, fix them first",
                leader,
            ) from error
        return await exchange(self.wire, request, leader)

    async def look(self) -> Findings:
        """Return whether requests reach the leader, with the reason if they don't; nothing until one is known."""
        leader = self._cluster.leader()
        if self._cluster.leads():
            return {PART: None}
        if leader is None or self._cluster.leader_url() is None:  # the latter for a moment after this node has joined
            return {}
        try:
            url = self._url().copy_with(path="/health")
        except NotLeader as error:
            return {PART: str(error)}
        try:
            headers = {"Connection": "close", HOP: self._cluster.name}  # the next look sees a certificate again
            asked = httpx.Request("GET", url, headers=headers, extensions={"timeout": TIMEOUT.as_dict()})
            with trio.fail_after(_PATIENCE):
                status = (await self._ask(asked, leader)).status_code
        except OutcomeUnknown:
            if not self._tls.refused:
                return {
                    PART: (
                        f"the leader '{leader}' at {url} closed the connection without a response: check the leader's "
                        "log"
                    )
                }
            why = (  # in TLS 1.3 it does not say that: it may be as strict as this node
                f"the leader '{leader}' does not accept this node's TLS certificate as a client certificate "
                f"({self._tls.refused}). Use a certificate from the CA in -server.tls-client-ca-file that allows "
                "client authentication"
            )
            return {PART: why}
        except NotLeader as error:
            return {PART: str(error)}
        except trio.TooSlowError:
            return {
                PART: (
                    f"the leader '{leader}' at {url} did not respond within {_PATIENCE:g} s: check the network path "
                    "and the leader's load"
                )
            }
        if status == 200:
            return {PART: None}
        problem = f"the health check {url} of the leader '{leader}' returned status {status}"
        return {PART: f"{problem}: check the leader's log and its -server.advertise-url"}


def on_leader(action: str = "") -> Callable[[Handler], Handler]:
    """Make a handler run on the leader, whichever node receives the request; `action` is its name in the audit log."""

    def decorate(handler: Handler) -> Handler:
        @recorded_as(action)
        @functools.wraps(handler)
        async def anywhere(**arguments: Any) -> Response:
            return await serve_on_leader(partial(handler, **arguments))

        return anywhere

    return decorate


async def serve_on_leader(handler: Callable[[], Awaitable[Response]]) -> Response:
    """Return the handler's response to the current request, from the leader. Raises what `Forwarder.serve` raises."""
    return await cast("Forwarder", current_app.extensions[EXTENSION]).serve(current_request(), handler)


def _accepts_api_key(header: str) -> bool:
    try:
        services().tokens.check_api_key(typed(header))
    except NotAuthenticated:
        return False
    return True


def _seconds_of(request: ApiRequest) -> float:
    text = request.headers.get(DEADLINE)
    if text is None:
        return math.inf
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise InvalidRequest(f"the header {DEADLINE} must be a number of seconds above 0, not '{text[:40]}'")
    return seconds


# The leader's API, as this node reaches it.

PART = "forwarding"  # in /ready
CERTIFICATE = "tls"  # the fact that holds a node's certificate
_CONNECTIONS = httpx.Limits(max_connections=256, max_keepalive_connections=32, keepalive_expiry=30)
_PATIENCE = 5.0  # seconds for a response that needs no work
REFUSED = "refused"  # as HOP in a response: nothing was done
DEADLINE = PREFIX + "Deadline"  # how many seconds the caller will wait
STAMP = PREFIX + "Stamp"  # how recent a copy must be to show what was written

_NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.UnsupportedProtocol)
_WORDS: Mapping[type[httpx.HTTPError], str] = {
    httpx.PoolTimeout: "too many forwarded requests are already in progress",
    httpx.ConnectTimeout: "the connection attempt timed out",
    httpx.ReadError: "the connection was lost",
    httpx.WriteError: "the connection was lost",
}
TIMEOUT = httpx.Timeout(connect=2, write=30, read=None, pool=5)  # how long to wait for a response is up to the caller
_TRUST = "With a gossip encryption key (ring_keys), nodes learn and trust each other's TLS certificates automatically"

# RFC 9110 section 7.6.1, and similar headers that older programs send.
_HOP_BY_HOP = frozenset(
    {
        "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer",
        "transfer-encoding", "upgrade",
    }
)  # fmt: skip
# We have the whole body, so its length is computed again and nobody waits for permission to send it.
_NOT_PASSED_ON = _HOP_BY_HOP | {"host", "content-length", "expect", "http2-settings", "x-request-id", "x-forwarded-for"}
_NOT_BROUGHT_BACK = _HOP_BY_HOP | {"content-length", "date"}


class _Replaceable(ssl.SSLContext):
    """Stands for the context in use, which changes: httpx takes one for good."""

    current: ssl.SSLContext

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*args, **options)


def _publish(cluster: Cluster, tls: Tls) -> None:
    """Tell the other nodes which certificate this one shows, and whether they should use TLS.

    In a ring without a key, nodes that have no TLS yet can't know that certificate: as long as this one serves requests
    without TLS, that is how it is reached.
    """
    if tls.certificate or cluster.proven_fact(cluster.name, CERTIFICATE):
        cluster.put_fact(CERTIFICATE, tls.certificate)
    known = cluster.proven_fact(cluster.name, CERTIFICATE) is not None
    cluster.use_tls(tls.server is not None and (known or not tls.admits_plain))


@asynccontextmanager
async def open_forwarder(cluster: Cluster, tls: Tls, waits: Callable[[], Waits] = Waits) -> AsyncIterator[Forwarder]:
    """Keep connections to the leader open while the block runs, and publish how this node is reached."""
    forwarder = Forwarder(cluster, tls, waits)
    async with forwarder.wire, background(partial(tls.follow, partial(_publish, cluster, tls))):
        yield forwarder


def build(request: ApiRequest, url: httpx.URL, body: bytes, extra: dict[str, str]) -> httpx.Request:
    """Return the same request for another address: method, path, query, headers and body as received."""
    headers = [
        (name, value)
        for name, value in request.scope["headers"]
        if not _dropped(name.decode("latin-1"), _NOT_PASSED_ON, request.headers.getlist("Connection"))
    ]
    client = request.scope.get("client")
    callers = [*request.headers.getlist("X-Forwarded-For"), *([client[0]] if client else [])]
    own = {"X-Request-ID": request.request_id, "X-Forwarded-For": ", ".join(callers), **extra}
    headers = [(b"Host", url.netloc), (b"Content-Length", b"%d" % len(body)), *headers]
    headers += [(name.encode(), value.encode("latin-1")) for name, value in own.items() if value]
    target = request.scope["raw_path"] + (b"?" + request.query_string if request.query_string else b"")
    extensions = {"timeout": TIMEOUT.as_dict(), "target": target}
    return httpx.Request(request.method, url, headers=headers, stream=_Body(body), extensions=extensions)


class _Body(httpx.AsyncByteStream):
    """A body in one piece. httpx's own is a generator, which a failed write leaves to the garbage collector."""

    def __init__(self, content: bytes) -> None:
        self._rest = content

    def __aiter__(self) -> _Body:
        return self

    async def __anext__(self) -> bytes:
        if not self._rest:
            raise StopAsyncIteration
        content, self._rest = self._rest, b""
        return content


async def exchange(wire: httpx.AsyncBaseTransport, request: httpx.Request, leader: str | None) -> Response:
    """Send the request, and return the response as ours.

    Raises NotLeader if nothing was sent, and OutcomeUnknown if something may have been.
    """
    server = f"the leader '{leader}' at {request.url.scheme}://{request.url.netloc.decode()}"
    try:
        answer = await wire.handle_async_request(request)
        try:
            body = b"".join([part async for part in answer.aiter_raw()])
        finally:
            with trio.move_on_after(1, shield=True):
                await answer.aclose()
    except httpx.HTTPError as error:
        why = _WORDS.get(type(error)) or _reason(error)
        if isinstance(error, _NOT_SENT):
            raise NotLeader(
                f"{server} can't be reached: {why}. Check that the leader is running and that this node can "
                "connect to it",
                leader,
            ) from error
        raise OutcomeUnknown(f"{server} did not respond ({why}). {_MAYBE_DONE}") from error
    named = answer.headers.get_list("Connection")
    items = answer.headers.multi_items()
    kept = Headers([(name, value) for name, value in items if not _dropped(name, _NOT_BROUGHT_BACK, named)])
    response = Response(body, answer.status_code)
    response.headers = kept
    response.content_length = len(body)
    return response


def _dropped(name: str, dropped: frozenset[str], connection: Iterable[str]) -> bool:
    name = name.lower()
    if name in dropped or (name.startswith(PREFIX.lower()) and dropped is _NOT_PASSED_ON):
        return True
    return any(name == option.strip().lower() for line in connection for option in line.split(","))


def _reason(error: BaseException) -> str:
    """Return the text of the innermost cause that has one, as the libraries in between don't pass it on."""
    *_, cause = (cause for cause in causes(error) if str(cause) or cause is error)
    if isinstance(cause, ssl.SSLCertVerificationError):
        remedy = f"{_TRUST}. {runbook()['encryption'].advice}"
        return f"certificate verify failed: {cause.verify_message.rstrip('.')}. {remedy}"
    return str(cause) or type(cause).__name__
