"""Sends the agent's requests, with retries, failover to other servers, and fallback tokens.

A request is retried, and sent to other servers, only if that is safe: if it only reads, if it is idempotent, or
if it did not reach a server. Any other request that may have reached a server is never repeated, because the CA would
see two orders. The next run determines its outcome.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from datetime import datetime
from typing import Any, TypeVar

import httpx
import structlog
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.server.connection import (
    CONNECT_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    PreferredServerSelector,
    ServerConnectionSettings,
)
from acme_manager.agent.server.errors import (
    OrderFailed,
    ServerRejectedRequest,
    ServerUnavailable,
    TooManyRequests,
    build_key_refused_error,
    describe_connection_error,
    describe_unexpected_response,
    extract_error_message,
    parse_problem_document,
    parse_retry_after_header,
)
from acme_manager.agent.server.key_refusal import is_key_rejection_problem
from acme_manager.common.errors import OrderInProgress
from acme_manager.common.net.errors import CLIENT_CERTIFICATE_REQUIRED_MESSAGE
from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.hosts.event_stream import EVENT_STREAM_MEDIA_TYPE, LIST_VERSION_HEADER
from acme_manager.domain.times import parse_http_date

_log = structlog.get_logger(__name__)
T = TypeVar("T")
_FAILOVER_READ_TIMEOUT_SECONDS = 10.0  # applies while there is another server to try
_RETRYABLE_STATUSES = frozenset({429, 500, 502, 503, 504})
_NODE_FAILURE_STATUSES = frozenset({502, 503, 504})
_REQUEST_NOT_SENT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError)
_IN_PROGRESS_PROBLEMS = ("/problems/order-under-way", "/problems/operation-in-progress")
_NO_LEADER_PROBLEMS = ("/problems/not-leader", "/problems/no-quorum", "/problems/ring-not-ready")  # nothing was done
_OUTCOME_UNKNOWN_PROBLEM = "/problems/outcome-unknown"  # the leader was lost during the request


class FailoverClient:
    """Sends requests to the first server that answers, and keeps what the headers of the responses announce."""

    def __init__(
        self,
        settings: ServerConnectionSettings,
        common: CommonSection,
        client: httpx.AsyncClient,
        server_selector: PreferredServerSelector | None = None,
    ) -> None:
        self._settings = settings
        self._common = common
        self._http_client = client
        self._server_selector = server_selector or PreferredServerSelector()
        self._urls = self._server_selector.order_urls(settings.urls)
        self.tokens = [settings.token, *settings.fallback_tokens]
        self.renewal_due = False  # whether the server has asked for the token to be renewed
        self.server_time: datetime | None = None  # from the Date header of the last response
        self.configured_url = settings.urls[0]  # the first URL that the administrator configured
        self.node_urls: tuple[str, ...] | None = None  # as announced by the server; None until it does
        self.list_version = ""  # from the last response; only the complete list of certificates has a version
        self.configured_url_and_token = (self.configured_url, settings.token)

    async def _send_read_request(
        self,
        method: str,
        path: str,
        *,
        long_poll_timeout: float = 0.0,
        read_stream: Callable[[httpx.Response], Awaitable[object]] | None = None,
    ) -> Any:
        """Send a read-only request, with retries on every server.

        With `long_poll_timeout`, the request may take that many seconds, and is sent to each server only once.
        Returns the JSON document, or the result of `read_stream` if the response is an event stream.
        """
        last_error = "no server is configured"
        attempts = (
            len(self._urls) if long_poll_timeout else max(self._common.http_client_retry_max + 1, len(self._urls))
        )
        for attempt in range(attempts):
            retry_after: float | None = None
            has_untried_server = attempt + 1 < len(self._urls)
            timeout = long_poll_timeout or (
                _FAILOVER_READ_TIMEOUT_SECONDS if has_untried_server else READ_TIMEOUT_SECONDS
            )
            try:
                response = await self._send_with_token_fallback(
                    method, path, None, timeout, may_stream=bool(read_stream)
                )
                if read_stream and _is_event_stream(response):
                    async with aclosing(response):
                        return await read_stream(response)
            except httpx.HTTPError as error:
                last_error = describe_connection_error(self._urls[0], error, self._settings)
                self.switch_to_next_server()
            else:
                if response.status_code not in {*_RETRYABLE_STATUSES, *self._common.http_client_retry_status_code}:
                    return self._decode_json_or_raise(response)
                last_error = extract_error_message(response)
                retry_after = parse_retry_after_header(response)
                self.switch_to_next_server()
            all_servers_tried = (attempt + 1) % len(self._urls) == 0
            if all_servers_tried and attempt < self._common.http_client_retry_max and not long_poll_timeout:
                delay = self._compute_retry_delay(attempt, retry_after)
                _log.debug("server did not answer", path=path, error=last_error, retry_in=round(delay, 3))
                await trio.sleep(delay)
        raise ServerUnavailable(
            f"no server answered {method} {path.partition('?')[0]} (check that the ACME Manager server is running and "
            f"reachable): {last_error}"
        )

    async def _send_write_request(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float | None = None,
        is_idempotent: bool = False,
    ) -> Any:
        """Send a request that changes state, and repeat the request if it arrived during a leader change.

        The new leader continues the work of the previous leader, and the repeated request joins that work. An
        idempotent request also goes to the next server if a server fails after receiving the request.
        """
        leader_change: _LeaderChangeInProgress | None = None
        for attempt in range(self._common.http_client_retry_max + 1):
            try:
                return await self._send_write_request_once(method, path, body, timeout, is_idempotent)
            except _LeaderChangeInProgress as error:
                leader_change = error
            except ServerRejectedRequest as error:
                if leader_change is None or error.status != httpx.codes.CONFLICT:
                    raise
                raise leader_change from error  # the first attempt succeeded: the next run finds the result
            if attempt < self._common.http_client_retry_max:
                await trio.sleep(self._compute_retry_delay(attempt, leader_change.retry_after))
        assert leader_change is not None, "there is at least one attempt"
        raise leader_change

    async def _send_write_request_once(
        self, method: str, path: str, body: Mapping[str, Any] | None, timeout: float | None, is_idempotent: bool
    ) -> Any:
        """Send a request that changes state to the first server that can be reached."""
        last_error = ""
        for untried_servers in reversed(range(len(self._urls))):
            try:
                response = await self._send_with_token_fallback(
                    method, path, body, timeout or self._common.certificate_timeout
                )
            except httpx.HTTPError as error:
                last_error = describe_connection_error(self._urls[0], error, self._settings)
                # With TLS 1.3, a client learns only after sending that the handshake has failed.
                is_unsent = (
                    isinstance(error, _REQUEST_NOT_SENT_ERRORS) or str(error) == CLIENT_CERTIFICATE_REQUIRED_MESSAGE
                )
                if is_unsent or is_idempotent:
                    self.switch_to_next_server()
                    continue
                raise ServerUnavailable(
                    f"{method} {path} was sent, but its outcome is unknown (check `acme-manager-client status` "
                    f"before you repeat the request): {last_error}"
                ) from error
            # A renewal that was carried out would be carried out again.
            retryable_types = (
                _NO_LEADER_PROBLEMS
                if path == "/certificate/renew"
                else (*_NO_LEADER_PROBLEMS, _OUTCOME_UNKNOWN_PROBLEM)
            )
            if (
                response.status_code == httpx.codes.SERVICE_UNAVAILABLE
                and parse_problem_document(response).get("type") in retryable_types
            ):
                self.switch_to_next_server()
                raise _LeaderChangeInProgress(
                    f"{method} {path}: {extract_error_message(response)}", parse_retry_after_header(response)
                )
            if is_idempotent and untried_servers and response.status_code in _NODE_FAILURE_STATUSES:
                self.switch_to_next_server()
                continue
            if response.is_error and is_key_rejection_problem(parse_problem_document(response)):
                raise build_key_refused_error(response, str((body or {}).get("csr", "")))
            if response.status_code in _RETRYABLE_STATUSES:
                if parse_problem_document(response).get("type") in _IN_PROGRESS_PROBLEMS:
                    raise OrderInProgress(f"{method} {path}: {extract_error_message(response)}")
                if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
                    raise TooManyRequests(f"{method} {path}: {extract_error_message(response)}")
                is_order_failure = response.status_code == httpx.codes.INTERNAL_SERVER_ERROR
                error_class = OrderFailed if is_order_failure else ServerUnavailable
                raise error_class(f"{method} {path}: {extract_error_message(response)}")
            return None if response.status_code == httpx.codes.NO_CONTENT else self._decode_json_or_raise(response)
        raise ServerUnavailable(
            f"no server can be reached for {method} {path} (check the network, and that the ACME Manager server is "
            f"running): {last_error}"
        )

    def _decode_json_or_raise(self, response: httpx.Response) -> Any:
        if response.status_code == httpx.codes.UNAUTHORIZED and self._settings.token_advice:
            raise ServerRejectedRequest(
                f"{extract_error_message(response)}; {self._settings.token_advice}", response.status_code
            )
        if not response.is_success:
            raise ServerRejectedRequest(extract_error_message(response), response.status_code)
        try:
            return response.json()
        except ValueError:
            raise ServerUnavailable(describe_unexpected_response(response)) from None

    def _parse_response_document(self, parse: Callable[[Any], T], document: Any) -> T:
        try:
            return parse(document)
        except (ValueError, LookupError, AttributeError, TypeError) as error:
            raise ServerUnavailable(
                f"the answer of {self._urls[0]} can't be read: {error!r}. Check that this URL is the API of an "
                "ACME Manager server"
            ) from error

    def _compute_retry_delay(self, attempt: int, retry_after: float | None) -> float:
        """Return the seconds until the next attempt: `retry_after` or a random backoff, up to the configured limit."""
        min_delay = self._common.http_client_retry_wait_min
        max_delay = self._common.http_client_retry_wait_max
        if retry_after is not None:
            return min(retry_after, max_delay)
        return random.uniform(min_delay, max(min_delay, Backoff(min_delay, max_delay).get_delay(attempt)))  # noqa: S311 to spread the load

    def switch_to_next_server(self) -> None:
        """Send the following requests to the next server."""
        self._urls.append(self._urls.pop(0))
        self._server_selector.url = self._urls[0]

    async def _send_with_token_fallback(
        self, method: str, path: str, body: Mapping[str, Any] | None, timeout: float, *, may_stream: bool = False
    ) -> httpx.Response:
        """Send a request, and read the response. With `may_stream`, the caller reads and closes an event stream."""
        while True:
            token = self.tokens[0]
            request = self._http_client.build_request(
                method,
                self._urls[0].rstrip("/") + path,
                json=None if body is None else dict(body),
                headers={"Authorization": f"Bearer {token}"} if token else {},
                timeout=httpx.Timeout(timeout, connect=CONNECT_TIMEOUT_SECONDS),
            )
            if may_stream:
                request.headers["Accept-Encoding"] = "identity"  # a proxy that compresses also buffers
            response = await self._http_client.send(request, stream=may_stream)
            if may_stream and not _is_event_stream(response):
                async with aclosing(response):
                    await response.aread()
            if response.status_code != httpx.codes.UNAUTHORIZED or token == self.tokens[-1]:
                self.renewal_due = response.headers.get("Token-Renewal") == "due"
                self.server_time = parse_http_date(response.headers.get("Date", ""))
                self.list_version = response.headers.get(LIST_VERSION_HEADER, "")
                cluster_nodes = response.headers.get("Cluster-Nodes")
                is_server_authenticated = (
                    response.is_success and self._settings.verifies_tls and response.url.scheme == "https"
                )
                if cluster_nodes is not None and is_server_authenticated:
                    self.node_urls = tuple(
                        f"{url}/api/v1" for url in cluster_nodes.split(",") if url.startswith("https://")
                    )
                return response
            if token == self.tokens[0]:  # otherwise another task has already moved on to the next token
                del self.tokens[0]


def _is_event_stream(response: httpx.Response) -> bool:
    return response.is_success and response.headers.get("Content-Type", "").startswith(EVENT_STREAM_MEDIA_TYPE)


class _LeaderChangeInProgress(ServerUnavailable):
    """The cluster is changing its leader. Repeat the request after `retry_after` seconds; None if not specified."""

    def __init__(self, message: str, retry_after: float | None) -> None:
        super().__init__(message)
        self.retry_after = retry_after
