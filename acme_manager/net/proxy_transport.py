"""Requests through a proxy: what it refuses is told as its refusal, and a password that it refuses is not sent again.

Many directories lock an account after five to ten wrong passwords, and with it whatever else uses it.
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
"""An extension of responses: whose they may be, in words, if the proxy could have made them itself."""

_REFUSED_FOR = 3600.0  # seconds, after which a password is tried once more: it may be right again
_PROVEN_FOR = 60.0  # seconds in which any number of connections may use a password that the proxy has accepted
_LONGEST_TURN = 5.0  # seconds to wait for the proxy's verdict on another connection
_TRANSIENT = frozenset({HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS})


class _Password:
    """What a proxy thinks of the user name and password in its URL."""

    def __init__(self) -> None:
        self.refused_until, self.proven_until = -math.inf, -math.inf
        self.turn = trio.Lock()

    def judged(self, *, accepted: bool) -> None:
        """Note the proxy's verdict."""
        now = trio.current_time()
        self.refused_until = -math.inf if accepted else now + _REFUSED_FOR
        self.proven_until = now + _PROVEN_FOR if accepted else -math.inf


@lru_cache(64)
def _password(_proxy: str) -> _Password:
    """Return the same one for all connections of this process: to the directory, their failures add up."""
    return _Password()


_OF_PROGRAMS = "https://service.invalid"
_SAID_BY_PROGRAMS = "Tunnel connection failed: 407"


def for_program(environ: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the password of the proxy if that has refused it lately: programs would send it."""
    proxy = _with_password(environ)
    if proxy is None or trio.current_time() >= _password(proxy.url).refused_until:
        return {**environ}
    return {**environ, proxy.variable: urlsplit(proxy.url)._replace(netloc=proxy.place).geturl()}


def learn_from_program(environ: Mapping[str, str], said: str) -> None:
    """Take the verdict on the password from what a program says that had this environment."""
    proxy = _with_password(environ)
    if proxy is not None and _SAID_BY_PROGRAMS in said:
        _password(proxy.url).judged(accepted=False)


def _with_password(environ: Mapping[str, str]) -> Proxy | None:
    with suppress(ProxyUnusable):
        proxy = proxy_for(_OF_PROGRAMS, environ)
        return proxy if proxy is not None and proxy.has_password else None
    return None


class ThroughProxy(httpx.AsyncBaseTransport):
    """Sends requests through one proxy, which may speak TLS itself: it is trusted as the servers are, or the system's.

    Raises ProxyUnusable for what stays so until somebody changes it, httpx.ProxyError if the proxy has another trouble,
    and httpx.TransportError for trouble with the server behind it.
    """

    def __init__(self, proxy: Proxy, tls: ssl.SSLContext, limits: httpx.Limits) -> None:
        self._proxy = proxy
        to_proxy = httpx.Proxy(proxy.url, ssl_context=_for_proxy(tls) if proxy.url.startswith("https:") else None)
        self._wire = httpx.AsyncHTTPTransport(verify=tls, proxy=to_proxy, trust_env=False, limits=limits)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request."""
        attempt = _Attempt(self._proxy, request.url)
        request.extensions = {**request.extensions, "trace": attempt.follow}
        try:
            response = await self._wire.handle_async_request(request)
        except httpx.TransportError as error:
            trouble = attempt.explained(error)
            if trouble is None:
                if isinstance(error, httpx.NetworkError):
                    raise type(error)(_reason(error)) from error
                raise
        else:
            if response.status_code != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                if request.url.scheme == "http":
                    response.extensions[DOUBT] = attempt.doubt()
                return response
            await response.aclose()
            trouble = attempt.refusal(response.status_code)
        finally:
            attempt.end_turn()
        # Raised here, so that nothing takes the proxy's certificate for the server's, which is in the original error.
        raise trouble

    async def aclose(self) -> None:
        """Close the idle connections."""
        await self._wire.aclose()


class _Attempt:
    """One request, which may need a new connection to the proxy. httpx tells `follow` what it does."""

    def __init__(self, proxy: Proxy, url: httpx.URL) -> None:
        self._proxy, self._url = proxy, url
        self._password = _password(proxy.url) if proxy.has_password else None
        self._at_proxy = False  # a connection has begun, and the proxy has not answered yet

    async def follow(self, event: str, info: dict[str, Any]) -> None:
        """Wait before a new connection until it is known what the proxy thinks of the password."""
        if event == "connection.connect_tcp.started":
            self._at_proxy = True
            await self._take_turn()
        elif event == "http11.receive_response_headers.complete" and self._at_proxy:
            self._at_proxy = False
            if self._password is not None:
                refused = info["return_value"][1] == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED
                self._password.judged(accepted=not refused)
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
        """Let others connect."""
        if self._password is not None and self._password.turn.statistics().owner is trio.lowlevel.current_task():
            self._password.turn.release()

    def explained(self, error: httpx.TransportError) -> httpx.ProxyError | None:
        """Return the proxy's part in an error; None if it has none."""
        if isinstance(error, ProxyUnusable | httpx.LocalProtocolError):
            return None
        if isinstance(error, httpx.ProxyError):
            with suppress(ValueError):
                return self.refusal(int(str(error).partition(" ")[0]))
            return None
        # Without a tunnel, the server may have received the request once there was a connection.
        if not self._at_proxy or not (self._url.scheme == "https" or isinstance(error, _UNCONNECTED)):
            return None
        if (untrusted := distrust(error)) is not None:
            remedy = remedy_for(untrusted, f"{BY_SYSTEM}, or to the file with roots that is set for this connection")
            return self._final(f"whose TLS certificate is not trusted ({untrusted.verify_message}){remedy}")
        if isinstance(error, httpx.TimeoutException):
            return self._passing("which does not respond in time")
        return self._passing(f"which can't be reached: {_reason(error)}")

    def refusal(self, status: int) -> httpx.ProxyError:
        """Return what a status of the proxy's own means."""
        host, port = self._url.host, self._url.port or 443
        said = f"{status} {HTTPStatus(status).phrase}" if status in _KNOWN else str(status)
        if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            if self._password is None:
                return self._final(
                    f"which requires a user name and password ({said}): add them to the proxy URL, as in "
                    "http://user:password@…"
                )
            care = "to avoid an account lockout, the same credentials are retried at most once an hour"
            return self._final(
                f"which rejects the user name and password ({said}): correct them in the proxy URL; {care}"
            )
        remedy = f"list {host} in {self._proxy.exceptions} if it can be reached directly"
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _TRANSIENT:
            return self._passing(f"which can't reach {host}:{port} ({said}); {remedy}")
        return self._final(
            f"which denies access to {host}:{port} ({said}): allow this destination on the proxy, or {remedy}"
        )

    def doubt(self) -> str:
        """Return what to say if a response is not what the server gives."""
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
    """Return why a connection failed, which httpx leaves out: errors of direct connections say it."""
    return reason(next((cause for cause in causes(error) if isinstance(cause, OSError)), error))


def _for_proxy(tls: ssl.SSLContext) -> ssl.SSLContext:
    """Return a context that trusts the system's roots, and those of the context for the servers behind the proxy."""

    def with_its_roots() -> ssl.SSLContext:
        context = client_tls()
        if roots := tls.get_ca_certs(binary_form=True):
            context.load_verify_locations(cadata=b"".join(roots))
        return context

    return FollowedTrust(with_its_roots, *(tls.files if isinstance(tls, FollowedTrust) else ()))
