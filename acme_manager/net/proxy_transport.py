"""Sends requests through a proxy, attributes the proxy's errors to the proxy, and avoids account lockouts.

A password that the proxy rejects is not sent again for an hour. Many user directories lock an account after five to ten
wrong passwords, which also breaks every other program that uses the account.
"""

from __future__ import annotations

import math
import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

import httpx
import trio

from acme_manager.net.errors import BY_SYSTEM, causes, distrust, reason, remedy_for
from acme_manager.net.proxy_config import Proxy, ProxyUnusable, proxy_for
from acme_manager.net.tls import FollowedTrust, client_tls

DOUBT = "acme_manager.proxy"
"""The key of a response extension with a hint for users, set if the proxy may have generated the response."""

_REFUSED_FOR = 3600.0  # the password may have become valid again
_PROVEN_FOR = 60.0  # connections may use an accepted password concurrently this long
_LONGEST_TURN = 5.0  # to wait for another connection's authentication result
_TRANSIENT = frozenset({HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS})


class _Password:
    """Tracks whether a proxy has recently accepted or rejected the credentials in its URL."""

    def __init__(self) -> None:
        self.refused_until = -math.inf
        self.proven_until = -math.inf
        self.turn = trio.Lock()

    def judged(self, *, accepted: bool) -> None:
        """Record whether the proxy has accepted the credentials."""
        now = trio.current_time()
        self.refused_until = -math.inf if accepted else now + _REFUSED_FOR
        self.proven_until = now + _PROVEN_FOR if accepted else -math.inf


@lru_cache(64)
def _password(_proxy: str) -> _Password:
    """Return the state that all connections of this process share, because their failed logins add up to a lockout."""
    return _Password()


_OF_PROGRAMS = "https://service.invalid"
_SAID_BY_PROGRAMS = "Tunnel connection failed: 407"


def for_program(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a subprocess, without the proxy's password if the proxy has recently rejected it."""
    proxy = _with_password(environ)
    if proxy is None or trio.current_time() >= _password(proxy.url).refused_until:
        return {**environ}
    return {**environ, proxy.variable: urlsplit(proxy.url)._replace(netloc=proxy.place).geturl()}


def learn_from_program(environ: Mapping[str, str], said: str) -> None:
    """Mark the proxy's password as rejected if the output of a subprocess with this environment reports that."""
    proxy = _with_password(environ)
    if proxy is not None and _SAID_BY_PROGRAMS in said:
        _password(proxy.url).judged(accepted=False)


def _with_password(environ: Mapping[str, str]) -> Proxy | None:
    with suppress(ProxyUnusable):
        proxy = proxy_for(_OF_PROGRAMS, environ)
        return proxy if proxy is not None and proxy.has_password else None
    return None


class ThroughProxy(httpx.AsyncBaseTransport):
    """Sends requests through one proxy.

    The certificate of an HTTPS proxy is verified with the roots for the servers and with the system's roots. Raises
    ProxyUnusable for errors that need a configuration change, httpx.ProxyError for other errors of the proxy, and
    httpx.TransportError for errors of the server behind the proxy.
    """

    def __init__(self, proxy: Proxy, tls: ssl.SSLContext, limits: httpx.Limits) -> None:
        self._proxy = proxy
        proxy_tls = _for_proxy(tls) if proxy.url.startswith("https:") else None
        httpx_proxy = httpx.Proxy(proxy.url, ssl_context=proxy_tls)
        self._wire = httpx.AsyncHTTPTransport(verify=tls, proxy=httpx_proxy, trust_env=False, limits=limits)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request."""
        attempt = _Attempt(self._proxy, request.url)
        request.extensions = {**request.extensions, "trace": attempt.follow}
        try:
            response = await self._wire.handle_async_request(request)
        except httpx.TransportError as error:
            proxy_error = attempt.explained(error)
            if proxy_error is None:
                if isinstance(error, httpx.NetworkError):
                    raise type(error)(_reason(error)) from error
                raise
        else:
            if response.status_code != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                if request.url.scheme == "http":
                    response.extensions[DOUBT] = attempt.doubt()
                return response
            await response.aclose()
            proxy_error = attempt.refusal(response.status_code)
        finally:
            attempt.end_turn()
        # Raised outside the handler, so that the proxy's certificate in the original error is not taken for the
        # server's.
        raise proxy_error

    async def aclose(self) -> None:
        """Close the idle connections."""
        await self._wire.aclose()


class _Attempt:
    """Tracks one request, which may need a new connection to the proxy, through httpx's trace events."""

    def __init__(self, proxy: Proxy, url: httpx.URL) -> None:
        self._proxy = proxy
        self._url = url
        self._password = _password(proxy.url) if proxy.has_password else None
        self._at_proxy = False  # connecting has started, and the proxy has not responded yet

    async def follow(self, event: str, info: dict[str, Any]) -> None:
        """Delay a new connection until the password may be sent, and record the proxy's authentication result."""
        if event == "connection.connect_tcp.started":
            self._at_proxy = True
            await self._take_turn()
        elif event == "http11.receive_response_headers.complete" and self._at_proxy:
            self._at_proxy = False
            if self._password is not None:
                is_rejected = info["return_value"][1] == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED
                self._password.judged(accepted=not is_rejected)
            self.end_turn()

    async def _take_turn(self) -> None:
        if self._password is None:
            return
        if trio.current_time() >= self._password.proven_until:
            with trio.move_on_after(_LONGEST_TURN):
                await self._password.turn.acquire()
            if trio.current_time() < self._password.proven_until:
                self.end_turn()
        if trio.current_time() < self._password.refused_until:
            raise self.refusal(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)

    def end_turn(self) -> None:
        """Let other requests connect to the proxy, if the current task holds the lock."""
        if self._password is not None and self._password.turn.statistics().owner is trio.lowlevel.current_task():
            self._password.turn.release()

    def explained(self, error: httpx.TransportError) -> httpx.ProxyError | None:
        """Return the proxy error that explains a transport error, or None if the proxy is not at fault."""
        if isinstance(error, ProxyUnusable | httpx.LocalProtocolError):
            return None
        if isinstance(error, httpx.ProxyError):
            with suppress(ValueError):
                return self.refusal(int(str(error).partition(" ")[0]))
            return None
        # Without a tunnel, the server may have received the request once there was a connection.
        if not self._at_proxy or not (self._url.scheme == "https" or isinstance(error, _UNCONNECTED)):
            return None
        untrusted = distrust(error)
        if untrusted is not None:
            remedy = remedy_for(untrusted, f"{BY_SYSTEM}, or to the file with roots that is set for this connection")
            return self._final(f"whose TLS certificate is not trusted ({untrusted.verify_message}){remedy}")
        if isinstance(error, httpx.TimeoutException):
            return self._passing("which does not respond in time")
        return self._passing(f"which can't be reached: {_reason(error)}")

    def refusal(self, status: int) -> httpx.ProxyError:
        """Return the error for an HTTP status that the proxy itself has sent."""
        host = self._url.host
        port = self._url.port or 443
        status_text = f"{status} {HTTPStatus(status).phrase}" if status in _KNOWN else str(status)
        if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            if self._password is None:
                return self._final(
                    f"which requires a user name and password ({status_text}): add them to the proxy URL, as in "
                    "http://user:password@…"
                )
            lockout_note = "to avoid an account lockout, the same credentials are retried at most once an hour"
            return self._final(
                f"which rejects the user name and password ({status_text}): correct them in the proxy URL; "
                f"{lockout_note}"
            )
        remedy = f"list {host} in {self._proxy.exceptions} if it can be reached directly"
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _TRANSIENT:
            return self._passing(f"which can't reach {host}:{port} ({status_text}); {remedy}")
        return self._final(
            f"which denies access to {host}:{port} ({status_text}): allow this destination on the proxy, or {remedy}"
        )

    def doubt(self) -> str:
        """Return the hint to show if a response is unexpected, and may come from the proxy instead of the server."""
        remedy = f"list {self._url.host} in {self._proxy.exceptions} if it can be reached directly"
        return (
            f"{self._proxy.variable} specifies the proxy {self._proxy.place}, which may have answered itself; {remedy}"
        )

    def _final(self, what: str) -> ProxyUnusable:
        return ProxyUnusable(self._proxy.variable, f"specifies the proxy {self._proxy.place}, {what}")

    def _passing(self, what: str) -> httpx.ProxyError:
        return httpx.ProxyError(f"{self._proxy.variable} specifies the proxy {self._proxy.place}, {what}")


_KNOWN = frozenset(HTTPStatus)
_UNCONNECTED = (httpx.ConnectError, httpx.ConnectTimeout)


def _reason(error: httpx.TransportError) -> str:
    """Return why a connection failed. httpx omits the reason, which errors of direct connections include."""
    return reason(next((cause for cause in causes(error) if isinstance(cause, OSError)), error))


def _for_proxy(tls: ssl.SSLContext) -> ssl.SSLContext:
    """Return a context that trusts the system's roots, and those of the context for the servers behind the proxy."""

    def create_context_with_server_roots() -> ssl.SSLContext:
        context = client_tls()
        roots = tls.get_ca_certs(binary_form=True)
        if roots:
            context.load_verify_locations(cadata=b"".join(roots))
        return context

    ca_files = tls.files if isinstance(tls, FollowedTrust) else ()
    return FollowedTrust(create_context_with_server_roots, *ca_files)
