"""Defines the errors of requests to the server, and explains failed connections and error responses."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any
from urllib.parse import urljoin, urlsplit

import httpx

from acme_manager.agent.server.connection import (
    ServerConnectionSettings,
)
from acme_manager.agent.server.pinning import PIN_MISMATCH_VERIFY_CODE
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.net.errors import (
    CLIENT_CERTIFICATE_REQUIRED_MESSAGE,
    choose_untrusted_certificate_advice,
    describe_html_page,
    find_certificate_verification_error,
    iter_error_chain,
)
from acme_manager.common.net.proxy_transport import PROXY_HINT_EXTENSION
from acme_manager.common.util.systemd import format_flag_change_hint
from acme_manager.domain.text.encoding import parse_json_object_or_none

API_PREFIX = "/api/v1"
_CHECK_URL_ADVICE = "check that --client.manager-url is the URL of the server's API"


def describe_connection_error(
    server_url: str, error: httpx.HTTPError, settings: ServerConnectionSettings | None = None
) -> str:
    """Describe why a server did not respond, with a remedy if one is known."""
    detail = " in time" if isinstance(error, httpx.TimeoutException) else f": {str(error) or type(error).__name__}"
    # If a proxy is configured, its own error says so.
    if isinstance(error, httpx.ConnectTimeout) or any(
        isinstance(cause, socket.gaierror) for cause in iter_error_chain(error)
    ):
        proxy_setting = (
            f"{urlsplit(server_url).scheme}_proxy (for the service: in /etc/default/acme-manager-client, then restart "
            "it)"
        )
        return (
            f"{server_url} did not answer{detail}; if this host needs a proxy to reach the server, set {proxy_setting}"
        )
    return f"{server_url} did not answer{detail}{_suggest_connection_remedy(error, settings)}"


def _suggest_connection_remedy(error: httpx.HTTPError, settings: ServerConnectionSettings | None) -> str:
    apply_hint = (
        " for `setup`, and run it again"
        if settings and settings.for_setup
        else format_flag_change_hint("acme-manager-client")
    )
    if isinstance(error, httpx.ProxyError):
        return "; after changing the proxy variable, restart the agent"
    if str(error) == CLIENT_CERTIFICATE_REQUIRED_MESSAGE and settings and settings.client_certificate_file:
        return (
            f"; the server rejected the client certificate {settings.client_certificate_file}. Append the intermediate "
            "certificates to that file, and check that their root is in the server's tls.client_ca_file"
        )
    if str(error) == CLIENT_CERTIFICATE_REQUIRED_MESSAGE:
        return f"; set --client.tls-cert-file and --client.tls-key-file{apply_hint}"
    untrusted = find_certificate_verification_error(error)
    if untrusted is None:
        return ""
    if untrusted.verify_code == PIN_MISMATCH_VERIFY_CODE:
        return (
            "; if a proxy inspects TLS, exempt the server from inspection; if the server has a new key, change "
            f"--client.tls-pinned-key{apply_hint}"
        )
    return choose_untrusted_certificate_advice(
        untrusted,
        "; if the server's certificate is self-signed, set --client.tls-pinned-key to the "
        "tls_key value in the server's log; otherwise set --client.tls-ca-file to a file with the certificate of the "
        f"server's CA{apply_hint}",
        f"; set --client.manager-url to a host name that the server's certificate covers{apply_hint}",
    )


def extract_error_message(response: httpx.Response) -> str:
    """Return the error message in a response, or a description of the response if it has none.

    The message is taken from the fields that this server and the Go original use. The API token is masked, because some
    servers echo the request.
    """
    candidates = [parse_problem_document(response).get(member) for member in ("detail", "error", "err")]
    text = next(
        (candidate for candidate in candidates if isinstance(candidate, str) and candidate), None
    ) or describe_unexpected_response(response)
    token = response.request.headers.get("Authorization", "").removeprefix("Bearer ")
    return text.replace(token, "***") if token else text


def describe_unexpected_response(response: httpx.Response) -> str:
    """Describe a response that does not come from the API: its content, and the URL that sent it."""
    url = strip_secrets_from_url(str(response.request.url))
    status = f"(HTTP status {response.status_code})"
    advice = response.extensions.get(PROXY_HINT_EXTENSION) or ("" if response.is_server_error else _CHECK_URL_ADVICE)
    if response.has_redirect_location:
        target = strip_secrets_from_url(urljoin(url, response.headers["Location"]))
        path = url.partition(API_PREFIX)[2]
        api_has_moved = target.endswith(API_PREFIX + path)
        apply_hint = format_flag_change_hint("acme-manager-client")
        remedy = f"set --client.manager-url to {target.removesuffix(path)}{apply_hint}" if api_has_moved else advice
        return f"{url} redirects to {target} {status}; {remedy}"
    content_type = response.headers.get("Content-Type", "").partition(";")[0].strip()
    content = (
        "nothing"
        if not response.content
        else describe_html_page(content_type, response.text) or content_type or "unknown data"
    )
    return f"{url} answered with {content} {status}" + (advice and f"; {advice}")


def strip_secrets_from_url(url: str) -> str:
    """Return a URL without the parts that may be secret."""
    parts = urlsplit(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="").geturl()


class ServerUnavailable(AcmeManagerError):
    """No server gave a usable response; retrying later may help."""


class TooManyRequests(ServerUnavailable):
    """A rate limit has refused a request that changes state."""


class OrderFailed(ServerUnavailable):
    """The server's order failed, and the CA may have counted it towards its rate limits."""


class ServerRejectedRequest(AcmeManagerError):
    """The server rejected the request. `status` is the HTTP status."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class KeyRefused(AcmeManagerError):
    """The server or the CA does not accept the key of `csr`, which is empty for a renewal."""

    csr = ""


class _KeyRefusedByServer(KeyRefused, ServerRejectedRequest):
    """The server rejected the key, so nothing was ordered."""


class _KeyRefusedByCa(KeyRefused, OrderFailed):
    """The CA rejected the key, and may have counted the order."""


def build_key_refused_error(response: httpx.Response, csr: str) -> KeyRefused:
    """Return the error for a response in which the server or the CA rejects the key of a CSR."""
    refusal: KeyRefused
    if response.is_server_error:
        refusal = _KeyRefusedByCa(extract_error_message(response))
    else:
        refusal = _KeyRefusedByServer(extract_error_message(response), response.status_code)
    refusal.csr = csr
    return refusal


def parse_problem_document(response: httpx.Response) -> Mapping[str, Any]:
    """Return the members of the problem document in a response; none if it has another content."""
    return parse_json_object_or_none(response.content) or {}


def parse_retry_after_header(response: httpx.Response) -> float | None:
    """Return the seconds in the Retry-After header; None if the header is missing or has a date."""
    value = response.headers.get("retry-after", "")
    return float(value) if value.isascii() and value.isdecimal() else None
