"""Sends requests to the server's REST API."""

from __future__ import annotations

import http.client
import json
import math
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode, urlsplit

from acme_manager import __version__
from acme_manager.admin_cli.api.connection import Connection, UntrustedServer, describe_network_error
from acme_manager.admin_cli.api.contexts import Context
from acme_manager.admin_cli.local_io.output import can_prompt
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ConnectionLost, InvalidInput, NoAccess
from acme_manager.common.portable.server_url import API_PATH

JsonObject = dict[str, Any]
Query = Mapping[str, Any]

DEFAULT_TIMEOUT_SECONDS = 60.0
ORDER_TIMEOUT_SECONDS = 900.0  # for requests that wait for a CA, and for DNS records to propagate
_PAGE_SIZE = 500
_MAX_RESPONSE_BYTES = 256 * 1024 * 1024
_CHUNK_BYTES = 256 * 1024
_RETRY_TIMEOUT_SECONDS = 15.0  # from the first refusal, before which the server may have held the request
_MAX_RETRY_DELAY_SECONDS = 5
# Such requests are safe to repeat even without `nothing_changed`, which reads don't report.
_UNPROCESSED_PROBLEM_TYPES = frozenset({"not-leader", "no-quorum", "ring-not-ready", "busy", "state-not-current"})


class Response(NamedTuple):
    """A response of the server. Header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    content: bytes

    def json(self) -> Any:
        """Return the decoded body, or None if the body is empty. Raises NoAccess if the body is not JSON."""
        try:
            return json.loads(self.content) if self.content else None
        except ValueError:
            raise NoAccess(
                "the server's response is not JSON",
                "Check that the URL leads to ACME Manager, and not to a login page of a proxy.",
            ) from None


def build_path(*segments: str) -> str:
    """Return an API path from names, such as `/team/a%20b`. Raises InvalidInput for a name that changes the route."""
    if any(segment in {"", ".", ".."} for segment in segments):
        raise InvalidInput("a name or ID is empty, or consists only of dots")
    return "".join(f"/{quote(segment, safe='', errors='replace')}" for segment in segments)


class ApiClient:
    """Sends requests to the first node of a context that accepts a connection. Redirects are never followed.

    Paths are relative to `/api/v1`. All methods raise ApiError for an error response, and NoAccess without a response.
    """

    def __init__(self, context: Context, timeout_seconds: float | None = None) -> None:
        """`timeout_seconds` replaces the timeouts of all requests."""
        self.context = context
        self._timeout_seconds = timeout_seconds
        self._connection: Connection | None = None

    @property
    def is_admin(self) -> bool:
        """Whether requests are sent with an admin API key."""
        return bool(self.context.api_key)

    def get(self, path: str, query: Query | None = None) -> Any:
        """Return the JSON document at a path."""
        return self.request("GET", path, query=query).json()

    def exists(self, path: str, query: Query | None = None) -> bool:
        """Return False if the server answers 404 for a path, and True if it returns a document."""
        try:
            self.get(path, query)
        except ApiError as error:
            if error.status != 404:
                raise
            return False
        return True

    def post(self, path: str, body: object = None, *, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Any:
        """Send a POST request, and return the decoded response."""
        return self.request("POST", path, body=body, timeout_seconds=timeout_seconds).json()

    def put(self, path: str, body: object, *, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Any:
        """Send a PUT request, and return the decoded response."""
        return self.request("PUT", path, body=body, timeout_seconds=timeout_seconds).json()

    def delete(self, path: str, query: Query | None = None) -> Any:
        """Send a DELETE request, and return the decoded response."""
        return self.request("DELETE", path, query=query).json()

    def get_all(self, path: str, query: Query | None = None, *, limit: int | None = None) -> list[JsonObject]:
        """Return the items of a list from all of its pages, or only the first `limit` items."""
        items: list[JsonObject] = []
        for page in self.get_pages(path, {**(query or {}), "limit": min(limit or _PAGE_SIZE, _PAGE_SIZE)}):
            items.extend(page or ())
            if limit and len(items) >= limit:
                break
        return items[:limit]

    def get_pages(self, path: str, query: Query | None = None) -> Iterator[Any]:
        """Yield the pages of a list. Only the query of each `next` link is used, so requests stay on this server."""
        response = self.request("GET", path, query=query)
        followed_links = set[str]()
        while True:
            yield response.json()
            next_link = re.search(r'<([^>]*)>;\s*rel="?next', response.headers.get("link", ""))
            if next_link is None or next_link[1] in followed_links:
                return
            followed_links.add(next_link[1])
            response = self.request("GET", f"{path}?{urlsplit(next_link[1]).query}")

    def request(
        self,
        method: str,
        path: str,
        *,
        query: Query | None = None,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS,
        is_repeatable: bool = False,
    ) -> Response:
        """Send a request, and repeat it for a limited time while the cluster reports that it was not processed.

        `query` leaves out None, False and empty values, and repeats a parameter for each item of a list or tuple.
        If a kept-alive connection is lost, only a GET request or a request with `is_repeatable` is sent again.
        """
        target = API_PATH + path + _encode_query(query or {})
        content = None if body is None else json.dumps(body).encode()
        all_headers = {**self._build_headers(has_body=content is not None), **(headers or {})}
        timeout = self._timeout_seconds or timeout_seconds
        retry_until = math.inf
        may_have_had_effect = False  # an earlier attempt
        while True:
            connection = self._get_connection()
            is_reused = connection.has_responded
            try:
                with _open_response(connection, method, target, all_headers, content, timeout) as opened:
                    response = _read_response(opened)
            except ConnectionLost:
                if is_reused and (is_repeatable or method == "GET"):
                    may_have_had_effect = True
                    continue  # on a new connection, so only once
                raise
            if response.status < 300:
                return response
            error = _build_response_error(response, connection.url, may_have_had_effect=may_have_had_effect)
            if not isinstance(error, ApiError):
                raise error
            if not error.nothing_changed and error.problem_type not in _UNPROCESSED_PROBLEM_TYPES:
                raise error
            may_have_had_effect = not error.nothing_changed
            retry_until = min(retry_until, time.monotonic() + min(timeout, _RETRY_TIMEOUT_SECONDS))
            if time.monotonic() >= retry_until:
                raise error
            time.sleep(min(error.retry_after_seconds or 1, _MAX_RETRY_DELAY_SECONDS))
            self._prefer_other_nodes(connection.url)

    def stream(self, path: str, query: Query | None = None) -> Iterator[bytes]:
        """Yield a file of any size in chunks. Raises NoAccess if the file is incomplete."""
        target = API_PATH + path + _encode_query(query or {})
        headers = self._build_headers(has_body=False)
        timeout = self._timeout_seconds or DEFAULT_TIMEOUT_SECONDS
        connection = self._get_connection()
        with _open_response(connection, "GET", target, headers, None, timeout) as opened:
            if opened.status >= 300:
                raise _build_response_error(_read_response(opened), connection.url)
            yield from _read_chunks(opened)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _build_credential_headers(self) -> dict[str, str]:
        secret = self.context.api_key or self.context.token
        if not secret:
            raise NoAccess(
                f"you are not logged in to {self.context.urls[0]}",
                f"Run 'acme-manager login {self.context.urls[0]}', or set ACME_MANAGER_API_KEY or ACME_MANAGER_TOKEN.",
            )
        if not secret.isprintable():
            raise InvalidInput("the API key or token contains a line break or an invisible character", "Copy it again.")
        return {"X-API-Key": secret} if self.is_admin else {"Authorization": f"Bearer {secret}"}

    def _build_headers(self, *, has_body: bool) -> dict[str, str]:
        headers = self._build_credential_headers()
        headers["Accept"] = "application/json"
        headers["User-Agent"] = f"acme-manager/{__version__}"
        if can_prompt():  # the server tells a person's download from a script's
            headers["User-Agent"] += " (interactive)"
        if has_body:
            headers["Content-Type"] = "application/json"
        return headers

    def pin_to_reachable_node(self) -> str:
        """Send all further requests to one node, without failover, and return that node's URL."""
        url = self._get_connection().url
        self.context = self.context._replace(urls=(url,))
        return url

    def _get_connection(self) -> Connection:
        if self._connection is not None and self._connection.is_reusable():
            return self._connection
        self.close()
        failures: list[NoAccess] = []
        for url in self.context.urls:
            try:
                self._connection = Connection(url, self.context)
            except NoAccess as error:
                failures.append(error)
            else:
                return self._connection
        most_serious = max(failures, key=lambda failure: isinstance(failure, UntrustedServer))
        raise type(most_serious)("\n".join(failure.message for failure in failures), most_serious.advice)

    def _prefer_other_nodes(self, failed_url: str) -> None:
        self.close()
        urls = sorted(self.context.urls, key=lambda url: url == failed_url)
        self.context = self.context._replace(urls=tuple(urls))


def encode_choice(choice: bool | None) -> str | None:
    """Return the query value of a parameter for which an explicit false differs from the server's default."""
    return None if choice is None else str(choice).lower()


def _encode_query(query: Query) -> str:
    parameters = {
        name: "true" if value is True else value
        for name, value in query.items()
        if value is not None and value is not False and value != ""
    }
    encoded = urlencode(parameters, doseq=True, errors="replace")
    return f"?{encoded}" if encoded else ""


@contextmanager
def _open_response(
    connection: Connection, method: str, target: str, headers: dict[str, str], body: bytes | None, timeout: float
) -> Iterator[http.client.HTTPResponse]:
    """Send a request, and yield its response. Network errors, also while the block reads, become NoAccess."""
    try:
        with connection.send(method, target, headers, body, timeout) as response:
            yield response
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        advice = ["Try again." if method == "GET" else "Check whether the change was made before you try again."]
        message = f"no response from {connection.url}: {describe_network_error(error)}"
        if isinstance(error, TimeoutError):
            advice.append(f"To wait longer than {timeout:g} seconds, use --timeout.")
            raise NoAccess(message, " ".join(advice)) from None
        if connection.has_responded:
            raise ConnectionLost(message, " ".join(advice)) from None
        if connection.url.startswith("https:"):  # with TLS 1.3, the refusal follows the handshake
            advice.append("If the server requires a client certificate, log in with --client-cert-file.")
        raise NoAccess(message, " ".join(advice)) from None


def _read_response(response: http.client.HTTPResponse) -> Response:
    content = bytearray()
    for chunk in _read_chunks(response):
        content += chunk
        if len(content) > _MAX_RESPONSE_BYTES:
            raise http.client.HTTPException(f"the response is larger than {_MAX_RESPONSE_BYTES // 2**20} MiB")
    headers = {name.lower(): value for name, value in response.getheaders()}
    return Response(response.status, headers, bytes(content))


def _read_chunks(response: http.client.HTTPResponse) -> Iterator[bytes]:
    while chunk := response.read(_CHUNK_BYTES):
        yield chunk
    if response.length:
        raise http.client.IncompleteRead(b"", response.length)


def _build_response_error(response: Response, server_url: str, *, may_have_had_effect: bool = False) -> CliError:
    if response.status < 400:
        return NoAccess(
            f"{server_url} redirects to {response.headers.get('location', 'another address')}",
            "Credentials are not sent to other URLs. Log in with the URL at which the server itself responds.",
        )
    try:
        problem = json.loads(response.content)
    except ValueError:
        problem = None
    if not isinstance(problem, dict):
        return NoAccess(
            f"{server_url} responded with HTTP status {response.status}, but not as ACME Manager does",
            "Check the URL, and any reverse proxy in front of the server.",
        )
    if may_have_had_effect:  # the server knows only the last attempt
        problem.pop("nothing_changed", None)
    retry_after = response.headers.get("retry-after", "")
    return ApiError(response.status, problem, server_url=server_url, retry_after=retry_after)


class AnonymousClient(ApiClient):
    """Sends requests without credentials."""

    def _build_credential_headers(self) -> dict[str, str]:
        return {}
