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

from acme_manager.common.net.errors import (
    SYSTEM_TRUST_ADVICE,
    choose_untrusted_certificate_advice,
    describe_connection_error,
    find_certificate_verification_error,
    iter_error_chain,
)
from acme_manager.common.net.proxy_config import ProxySetting, ProxyUnusable, select_proxy_for_url
from acme_manager.common.net.tls import ReloadingSslContext, create_client_tls_context

PROXY_HINT_EXTENSION = "acme_manager.proxy"
"""The key of a response extension with a hint for users, set if the proxy may have generated the response."""

_REJECTED_PASSWORD_RETRY_SECONDS = 3600.0  # the password may have become valid again
_ACCEPTED_PASSWORD_TTL_SECONDS = 60.0  # connections may use an accepted password concurrently this long
_AUTH_LOCK_TIMEOUT_SECONDS = 5.0  # to wait for another connection's authentication result
_TRANSIENT_STATUSES = frozenset({HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS})


class _ProxyAuthState:
    """Tracks whether a proxy has recently accepted or rejected the credentials in its URL."""

    def __init__(self) -> None:
        self.rejected_until = -math.inf
        self.accepted_until = -math.inf
        self.lock = trio.Lock()

    def record_auth_result(self, *, accepted: bool) -> None:
        """Record whether the proxy has accepted the credentials."""
        now = trio.current_time()
        self.rejected_until = -math.inf if accepted else now + _REJECTED_PASSWORD_RETRY_SECONDS
        self.accepted_until = now + _ACCEPTED_PASSWORD_TTL_SECONDS if accepted else -math.inf


@lru_cache(64)
def _get_proxy_auth_state(_proxy_url: str) -> _ProxyAuthState:
    """Return the state that all connections of this process share, because their failed logins add up to a lockout."""
    return _ProxyAuthState()


_PLACEHOLDER_HTTPS_URL = "https://service.invalid"
_AUTH_FAILURE_OUTPUT = "Tunnel connection failed: 407"


def strip_rejected_proxy_password(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a subprocess, without the proxy's password if the proxy has recently rejected it."""
    proxy = _find_proxy_with_password(environ)
    if proxy is None or trio.current_time() >= _get_proxy_auth_state(proxy.url).rejected_until:
        return {**environ}
    return {**environ, proxy.variable: urlsplit(proxy.url)._replace(netloc=proxy.host_and_port).geturl()}


def record_proxy_rejection_from_output(environ: Mapping[str, str], output: str) -> None:
    """Mark the proxy's password as rejected if the output of a subprocess with this environment reports that."""
    proxy = _find_proxy_with_password(environ)
    if proxy is not None and _AUTH_FAILURE_OUTPUT in output:
        _get_proxy_auth_state(proxy.url).record_auth_result(accepted=False)


def _find_proxy_with_password(environ: Mapping[str, str]) -> ProxySetting | None:
    with suppress(ProxyUnusable):
        proxy = select_proxy_for_url(_PLACEHOLDER_HTTPS_URL, environ)
        return proxy if proxy is not None and proxy.has_password else None
    return None


class HttpProxyTransport(httpx.AsyncBaseTransport):
    """Sends requests through one proxy.

    The certificate of an HTTPS proxy is verified with the roots for the servers and with the system's roots. Raises
    ProxyUnusable for errors that need a configuration change, httpx.ProxyError for other errors of the proxy, and
    httpx.TransportError for errors of the server behind the proxy.
    """

    def __init__(self, proxy: ProxySetting, tls: ssl.SSLContext, limits: httpx.Limits) -> None:
        self._proxy = proxy
        self._server_tls = tls
        self._proxy_tls = _create_proxy_tls_context(tls) if proxy.url.startswith("https:") else None
        httpx_proxy = httpx.Proxy(proxy.url, ssl_context=self._proxy_tls)
        self._transport = httpx.AsyncHTTPTransport(verify=tls, proxy=httpx_proxy, trust_env=False, limits=limits)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request."""
        if request.url.scheme == "https" and isinstance(self._server_tls, ReloadingSslContext):
            await self._server_tls.load_roots()
        if self._proxy_tls is not None:
            await self._proxy_tls.load_roots()
        attempt = _ProxyRequestAttempt(self._proxy, request.url)
        request.extensions = {**request.extensions, "trace": attempt.handle_trace_event}
        try:
            response = await self._transport.handle_async_request(request)
        except httpx.TransportError as error:
            proxy_error = attempt.convert_to_proxy_error(error)
            if proxy_error is None:
                if isinstance(error, httpx.NetworkError):
                    raise type(error)(_describe_transport_error(error)) from error
                raise
        else:
            if response.status_code != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                if request.url.scheme == "http":
                    response.extensions[PROXY_HINT_EXTENSION] = attempt.format_proxy_response_hint()
                return response
            await response.aclose()
            proxy_error = attempt.make_error_for_status(response.status_code)
        finally:
            attempt.release_auth_lock()
        # Raised outside the handler, so that the proxy's certificate in the original error is not taken for the
        # server's.
        raise proxy_error

    async def aclose(self) -> None:
        """Close the idle connections."""
        await self._transport.aclose()


class _ProxyRequestAttempt:
    """Tracks one request, which may need a new connection to the proxy, through httpx's trace events."""

    def __init__(self, proxy: ProxySetting, url: httpx.URL) -> None:
        self._proxy = proxy
        self._url = url
        self._auth_state = _get_proxy_auth_state(proxy.url) if proxy.has_password else None
        self._is_awaiting_proxy = False  # connecting has started, and the proxy has not responded yet

    async def handle_trace_event(self, event: str, info: dict[str, Any]) -> None:
        """Delay a new connection until the password may be sent, and record the proxy's authentication result."""
        if event == "connection.connect_tcp.started":
            self._is_awaiting_proxy = True
            await self._wait_until_password_may_be_sent()
        elif event == "http11.receive_response_headers.complete" and self._is_awaiting_proxy:
            self._is_awaiting_proxy = False
            if self._auth_state is not None:
                is_rejected = info["return_value"][1] == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED
                self._auth_state.record_auth_result(accepted=not is_rejected)
            self.release_auth_lock()

    async def _wait_until_password_may_be_sent(self) -> None:
        if self._auth_state is None:
            return
        if trio.current_time() >= self._auth_state.accepted_until:
            with trio.move_on_after(_AUTH_LOCK_TIMEOUT_SECONDS):
                await self._auth_state.lock.acquire()
            if trio.current_time() < self._auth_state.accepted_until:
                self.release_auth_lock()
        if trio.current_time() < self._auth_state.rejected_until:
            raise self.make_error_for_status(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)

    def release_auth_lock(self) -> None:
        """Let other requests connect to the proxy, if the current task holds the lock."""
        if self._auth_state is not None and self._auth_state.lock.statistics().owner is trio.lowlevel.current_task():
            self._auth_state.lock.release()

    def convert_to_proxy_error(self, error: httpx.TransportError) -> httpx.ProxyError | None:
        """Return the proxy error that explains a transport error, or None if the proxy is not at fault."""
        if isinstance(error, ProxyUnusable | httpx.LocalProtocolError):
            return None
        if isinstance(error, httpx.ProxyError):
            with suppress(ValueError):
                return self.make_error_for_status(int(str(error).partition(" ")[0]))
            return None
        # Without a tunnel, the server may have received the request once there was a connection.
        if not self._is_awaiting_proxy or not (self._url.scheme == "https" or isinstance(error, _CONNECT_ERRORS)):
            return None
        untrusted = find_certificate_verification_error(error)
        if untrusted is not None:
            remedy = choose_untrusted_certificate_advice(
                untrusted, f"{SYSTEM_TRUST_ADVICE}, or to the file with roots that is set for this connection"
            )
            return self._make_permanent_error(
                f"whose TLS certificate is not trusted ({untrusted.verify_message}){remedy}"
            )
        if isinstance(error, httpx.TimeoutException):
            return self._make_transient_error("which does not respond in time")
        return self._make_transient_error(f"which can't be reached: {_describe_transport_error(error)}")

    def make_error_for_status(self, status: int) -> httpx.ProxyError:
        """Return the error for an HTTP status that the proxy itself has sent."""
        host = self._url.host
        port = self._url.port or 443
        status_text = f"{status} {HTTPStatus(status).phrase}" if status in _STANDARD_STATUSES else str(status)
        if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            if self._auth_state is None:
                return self._make_permanent_error(
                    f"which requires a user name and password ({status_text}): add them to the proxy URL, as in "
                    "http://user:password@…"
                )
            lockout_note = "to avoid an account lockout, the same credentials are retried at most once an hour"
            return self._make_permanent_error(
                f"which rejects the user name and password ({status_text}): correct them in the proxy URL; "
                f"{lockout_note}"
            )
        remedy = f"list {host} in {self._proxy.no_proxy_variable} if it can be reached directly"
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _TRANSIENT_STATUSES:
            return self._make_transient_error(f"which can't reach {host}:{port} ({status_text}); {remedy}")
        return self._make_permanent_error(
            f"which denies access to {host}:{port} ({status_text}): allow this destination on the proxy, or {remedy}"
        )

    def format_proxy_response_hint(self) -> str:
        """Return the hint to show if a response is unexpected, and may come from the proxy instead of the server."""
        remedy = f"list {self._url.host} in {self._proxy.no_proxy_variable} if it can be reached directly"
        return (
            f"{self._proxy.variable} specifies the proxy {self._proxy.host_and_port}, which may have answered itself; "
            f"{remedy}"
        )

    def _make_permanent_error(self, detail: str) -> ProxyUnusable:
        return ProxyUnusable(self._proxy.variable, f"specifies the proxy {self._proxy.host_and_port}, {detail}")

    def _make_transient_error(self, detail: str) -> httpx.ProxyError:
        return httpx.ProxyError(f"{self._proxy.variable} specifies the proxy {self._proxy.host_and_port}, {detail}")


_STANDARD_STATUSES = frozenset(HTTPStatus)
_CONNECT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout)


def _describe_transport_error(error: httpx.TransportError) -> str:
    """Return why a connection failed. httpx omits the reason, which errors of direct connections include."""
    return describe_connection_error(
        next((cause for cause in iter_error_chain(error) if isinstance(cause, OSError)), error)
    )


def _create_proxy_tls_context(server_context: ssl.SSLContext) -> ReloadingSslContext:
    """Return a context that trusts the system's roots, and those of the context for the servers behind the proxy."""

    def create_context_with_server_roots() -> ssl.SSLContext:
        context = create_client_tls_context()
        roots = server_context.get_ca_certs(binary_form=True)
        if roots:
            context.load_verify_locations(cadata=b"".join(roots))
        return context

    ca_files = server_context.files if isinstance(server_context, ReloadingSslContext) else ()
    return ReloadingSslContext(create_context_with_server_roots, *ca_files)
