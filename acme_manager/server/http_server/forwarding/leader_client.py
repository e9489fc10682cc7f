"""Copies a request for the leader, sends it, and converts the leader's response or the network error."""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Mapping
from typing import Any

import httpx
import trio
from quart import Response
from werkzeug.datastructures import Headers

from acme_manager.common.errors import OUTCOME_UNKNOWN_ADVICE, NotLeader, OutcomeUnknown
from acme_manager.common.net.errors import iter_error_chain
from acme_manager.server.http_server.requests.request import CLIENT_HOST_HEADER, INTERNAL_HEADER_PREFIX, ApiRequest

_ERRORS_BEFORE_SENDING = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.UnsupportedProtocol)
_ERROR_DESCRIPTIONS: Mapping[type[httpx.HTTPError], str] = {
    httpx.PoolTimeout: "too many forwarded requests are already in progress",
    httpx.ConnectTimeout: "the connection attempt timed out",
    httpx.ReadError: "the connection was lost",
    httpx.WriteError: "the connection was lost",
}
HTTP_TIMEOUT = httpx.Timeout(connect=2, write=30, read=None, pool=5)  # the caller limits the wait for a response
_TRUST_ADVICE = (
    "Nodes trust each other's TLS certificates automatically once gossip is encrypted: check that "
    "common.ring_keys does not list `plaintext`"
)

# RFC 9110 section 7.6.1, and similar headers that older programs send.
_HOP_BY_HOP_HEADERS = frozenset(
    {
        "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer",
        "transfer-encoding", "upgrade",
    }
)  # fmt: skip
# The whole body is buffered, so its length is computed again and `Expect` is not needed.
_DROPPED_REQUEST_HEADERS = _HOP_BY_HOP_HEADERS | {
    "host",
    "content-length",
    "expect",
    "http2-settings",
    "x-request-id",
    "x-forwarded-for",
}
_DROPPED_RESPONSE_HEADERS = _HOP_BY_HOP_HEADERS | {"content-length", "date"}


class SwappableSslContext(ssl.SSLContext):
    """Delegates to a replaceable SSL context, because an httpx transport keeps its context permanently."""

    current: ssl.SSLContext

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        """Start a TLS connection with the current context."""
        return self.current.wrap_bio(*args, **options)


def build_forwarded_request(
    request: ApiRequest, url: httpx.URL, body: bytes, extra_headers: dict[str, str]
) -> httpx.Request:
    """Copy a request for another URL, with the method, path, query, headers and body as received."""
    headers = [
        (name, value)
        for name, value in request.scope["headers"]
        if not _should_drop_header(
            name.decode("latin-1"), _DROPPED_REQUEST_HEADERS, request.headers.getlist("Connection")
        )
    ]
    client = request.scope.get("client")
    client_addresses = list(request.headers.getlist("X-Forwarded-For"))
    if client:
        client_addresses.append(client[0])
    added_headers = {
        "X-Request-ID": request.request_id,
        "X-Forwarded-For": ", ".join(client_addresses),
        CLIENT_HOST_HEADER: request.host,
        **extra_headers,
    }
    headers = [(b"Host", url.netloc), (b"Content-Length", b"%d" % len(body)), *headers]
    headers += [(name.encode(), value.encode("latin-1")) for name, value in added_headers.items() if value]
    target = request.scope["raw_path"] + (b"?" + request.query_string if request.query_string else b"")
    extensions = {"timeout": HTTP_TIMEOUT.as_dict(), "target": target}
    return httpx.Request(
        request.method, url, headers=headers, stream=_SingleChunkByteStream(body), extensions=extensions
    )


class _SingleChunkByteStream(httpx.AsyncByteStream):
    """A request body in one chunk. httpx uses a generator, which a failed write leaves to the garbage collector."""

    def __init__(self, content: bytes) -> None:
        self._unsent = content

    def __aiter__(self) -> _SingleChunkByteStream:
        return self

    async def __anext__(self) -> bytes:
        if not self._unsent:
            raise StopAsyncIteration
        content = self._unsent
        self._unsent = b""
        return content


async def send_to_leader(transport: httpx.AsyncBaseTransport, request: httpx.Request, leader: str | None) -> Response:
    """Send the request, and convert the leader's response to a Quart response.

    Raises NotLeader if nothing was sent, and OutcomeUnknown if the request may have been sent.
    """
    server = f"the leader '{leader}' at {request.url.scheme}://{request.url.netloc.decode()}"
    try:
        leader_response = await transport.handle_async_request(request)
        try:
            body = b"".join([chunk async for chunk in leader_response.aiter_raw()])
        finally:
            with trio.move_on_after(1, shield=True):
                await leader_response.aclose()
    except httpx.HTTPError as error:
        reason = _ERROR_DESCRIPTIONS.get(type(error)) or _describe_root_cause(error)
        if isinstance(error, _ERRORS_BEFORE_SENDING):
            raise NotLeader(
                f"{server} can't be reached: {reason}. Check that the leader is running and not overloaded, and "
                "that this node can connect to it",
                leader,
            ) from error
        raise OutcomeUnknown(f"{server} did not respond ({reason}). {OUTCOME_UNKNOWN_ADVICE}") from error
    connection_headers = leader_response.headers.get_list("Connection")
    items = leader_response.headers.multi_items()
    headers = Headers(
        [
            (name, value)
            for name, value in items
            if not _should_drop_header(name, _DROPPED_RESPONSE_HEADERS, connection_headers)
        ]
    )
    response = Response(body, leader_response.status_code)
    response.headers = headers
    response.content_length = len(body)
    return response


def _should_drop_header(name: str, dropped_names: frozenset[str], connection_headers: Iterable[str]) -> bool:
    name = name.lower()
    if name in dropped_names or (
        name.startswith(INTERNAL_HEADER_PREFIX.lower()) and dropped_names is _DROPPED_REQUEST_HEADERS
    ):
        return True
    return any(name == option.strip().lower() for line in connection_headers for option in line.split(","))


def _describe_root_cause(error: BaseException) -> str:
    """Return the text of the innermost cause that has a text, because the wrapping libraries drop it."""
    *_, cause = (cause for cause in iter_error_chain(error) if str(cause) or cause is error)
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"certificate verify failed: {cause.verify_message.rstrip('.')}. {_TRUST_ADVICE}"
    return str(cause) or type(cause).__name__
