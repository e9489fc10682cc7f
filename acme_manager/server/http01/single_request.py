"""Sends one GET request on a connection of its own, for a quarter of the CPU time that httpx's transport needs.

A host's `sync` waits for one such request to each of its names.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import h11
import httpx
import trio

from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.net.transport import explain_transport_error

DEFAULT_PORTS = {"http": 80, "https": 443}
_MAX_HEAD_BYTES = 100 * 1024
_HTTP_VERSIONS = frozenset({b"1.0", b"1.1"})
_NETWORK_ERRORS = (OSError, trio.BrokenResourceError)


class SingleResponse(NamedTuple):
    """A response. `body` is empty if the body exceeds the limit."""

    status: int
    headers: httpx.Headers
    body: bytes


async def send_single_request(
    url: httpx.URL, address: str, headers: Mapping[str, str], *, connect_timeout: float, max_body_bytes: int
) -> SingleResponse:
    """Request a URL at an IP address, and accept any TLS certificate. Raises httpx.TransportError.

    Only the caller's deadline limits the wait for the response.
    """
    connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_HEAD_BYTES)
    all_headers = [("Host", url.netloc.decode("ascii")), *headers.items()]
    try:
        request = h11.Request(method="GET", target=url.raw_path, headers=all_headers)
    except h11.LocalProtocolError:
        raise httpx.LocalProtocolError("the URL has characters that can't be sent") from None
    stream = await _connect(url, address, connect_timeout)
    try:
        with suppress(*_NETWORK_ERRORS):  # a server may respond and close the connection without reading the request
            await stream.send_all(connection.send(request))
        return await _receive_response(stream, connection, max_body_bytes)
    finally:
        await trio.aclose_forcefully(stream)


async def open_connection(address: str, port: int) -> trio.SocketStream:
    """Connect to an IP address. `trio.open_tcp_stream` would double the cost of a request. Raises OSError."""
    connection = trio.socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        await connection.connect((address, port))
        return trio.SocketStream(connection)
    except BaseException:
        connection.close()
        raise


async def _connect(url: httpx.URL, address: str, timeout: float) -> trio.abc.Stream:
    """Raise ConnectError or ConnectTimeout only for a closed port. After a failed handshake, a CA tries no fallback."""
    try:
        with trio.fail_after(timeout):
            stream = await open_connection(address, url.port or DEFAULT_PORTS[url.scheme])
    except trio.TooSlowError:
        raise httpx.ConnectTimeout("the connection has timed out") from None
    except _NETWORK_ERRORS as error:
        raise _explain(httpx.ConnectError, error) from error
    try:
        return await _start_tls(stream, url, timeout) if url.scheme == "https" else stream
    except trio.TooSlowError:
        raise httpx.ReadTimeout("the TLS handshake has timed out") from None
    except _NETWORK_ERRORS as error:
        raise _explain(httpx.ReadError, error) from error


async def _start_tls(stream: trio.SocketStream, url: httpx.URL, timeout: float) -> trio.abc.Stream:
    try:
        server_name = url.raw_host.decode("ascii")
        tls = trio.SSLStream(stream, _get_tls_context(), server_hostname=server_name, https_compatible=True)
        with trio.fail_after(timeout):
            await tls.do_handshake()
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise
    return tls


@cache
def _get_tls_context() -> ssl.SSLContext:
    context = create_unverified_tls_context()
    context.set_alpn_protocols(["http/1.1"])
    return context


async def _receive_response(stream: trio.abc.Stream, connection: h11.Connection, max_body_bytes: int) -> SingleResponse:
    head = await _receive_event(stream, connection)
    while not isinstance(head, h11.Response):  # such as 103 Early Hints
        head = await _receive_event(stream, connection)
    if head.http_version not in _HTTP_VERSIONS:
        raise explain_transport_error(httpx.RemoteProtocolError("another HTTP version"))
    headers = httpx.Headers(head.headers.raw_items())
    body = bytearray()
    while len(body) <= max_body_bytes:
        event = await _receive_event(stream, connection)
        if not isinstance(event, h11.Data):
            return SingleResponse(head.status_code, headers, bytes(body))
        body += event.data
    return SingleResponse(head.status_code, headers, b"")


async def _receive_event(stream: trio.abc.Stream, connection: h11.Connection) -> object:
    in_body = connection.their_state is h11.SEND_BODY
    try:
        event = connection.next_event()
        while event is h11.NEED_DATA:
            data = bytes(await stream.receive_some())
            if not (data or in_body):
                raise explain_transport_error(httpx.RemoteProtocolError("Server disconnected"))
            connection.receive_data(data)
            event = connection.next_event()
    except h11.RemoteProtocolError as error:
        raise _explain(httpx.RemoteProtocolError, error, in_body=in_body) from None  # the error quotes the response
    except _NETWORK_ERRORS as error:
        raise _explain(httpx.ReadError, error) from error
    return event


def _explain(
    error_class: type[httpx.TransportError], cause: Exception, *, in_body: bool = False
) -> httpx.TransportError:
    error = error_class(str(cause))
    error.__cause__ = cause
    return explain_transport_error(error, in_body=in_body)
