"""Sends single HTTP requests to a CA, with timeouts, size and rate limits, metrics and optional debug logging."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx
import structlog
import trio
from cryptography import x509

from acme_manager import __version__
from acme_manager.common.config import readers
from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.errors import (
    IN_CONFIG_FILE_HINT,
    ConfigInvalid,
    IssuanceFailed,
    IssuerUnavailable,
    ValidationError,
)
from acme_manager.common.net import proxy_config
from acme_manager.common.net.errors import (
    choose_untrusted_certificate_advice,
    describe_html_page,
    find_certificate_verification_error,
    iter_error_chain,
)
from acme_manager.common.net.proxy_config import ProxyUnusable
from acme_manager.common.net.tls import (
    ReloadingSslContext,
    create_client_tls_context,
    get_shared_tls_context,
    normalize_verify_flags,
)
from acme_manager.common.net.tls_files import UnusableTlsFile, load_ca_file
from acme_manager.common.net.transport import ProxyAwareHttpTransport, build_http_request, parse_url, read_response_body
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import FastAcquire
from acme_manager.domain.limits.ca_rate_limits import CaRequestRates, get_ca_request_rates
from acme_manager.domain.times import parse_http_date
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.rate_limiter import MAX_CA_CONNECTIONS, AdaptiveRateLimiter, compute_connection_limit

_log = structlog.get_logger(__name__)

_MAX_RESPONSE_BYTES = 1024 * 1024
_IDLE_TIMEOUT_SECONDS = 30.0  # a connection that was idle for longer is not reused
CA_HTTP_TIMEOUT = httpx.Timeout(connect=10, read=30, write=30, pool=60)
CA_REQUEST_HEADERS = {
    "User-Agent": f"acme-manager/{__version__}",
    "Accept": "*/*",
    "Accept-Encoding": "identity",  # uncompressed, so that a small response can't expand to a huge size
    "Accept-Language": "en",
}
_SECRET_FIELDS = frozenset({"token", "keyAuthorization", "externalAccountBinding", "hmac", "secret_id", "signature"})


@attrs.frozen
class CaResponse:
    """A CA's response to a request for `url`, with the time of its arrival."""

    status: int
    headers: httpx.Headers
    body: bytes = attrs.field(repr=False)
    at: datetime  # time of arrival
    url: httpx.URL

    @property
    def ok(self) -> bool:
        """Whether the request was successful."""
        return 200 <= self.status < 300

    @property
    def has_nonce(self) -> bool:
        """Whether the response has a Replay-Nonce header, which only ACME servers send."""
        return "replay-nonce" in self.headers

    @property
    def page_description(self) -> str:
        """A description of the web page that arrived instead of JSON, usually from a proxy; otherwise empty."""
        return describe_html_page(self.headers.get("content-type", ""), self.body.decode(errors="replace"))

    @property
    def location(self) -> str:
        """The absolute URL from the `Location` header, which may be relative; empty if the header is missing."""
        return self.resolve_url(self.headers.get("location", ""))

    def resolve_url(self, reference: str) -> str:
        """Resolve a URL from this response's headers against the request URL (RFC 9110 section 10.2.2)."""
        try:
            if not reference:
                return ""
            target = parse_url(reference)
            return str(target if target.is_absolute_url else self.url.join(target))
        except httpx.InvalidURL:
            return reference  # `send_request` rejects the URL with an explanation

    @property
    def retry_after(self) -> float | None:
        """Retry-After in seconds (RFC 9110 section 10.2.3). A date is relative to the `Date` header, if any."""
        text = self.headers.get("retry-after", "").strip()
        if text.isdecimal():
            return float(text[:9])
        retry_time = parse_http_date(text)
        if retry_time is None:
            return None
        now = parse_http_date(self.headers.get("date", "")) or self.at
        return max(0.0, (retry_time - now).total_seconds())


class CaUnreachable(IssuerUnavailable):
    """A request to the CA got no response.

    `stale_connection`: a keep-alive connection had been closed, which says nothing about the CA's health. `permanent`:
    a retry would not help. `maybe_sent`: the CA may have received the request.
    """

    def __init__(
        self, message: str, *, stale_connection: bool = False, permanent: bool = False, maybe_sent: bool = True
    ) -> None:
        super().__init__(message)
        self.stale_connection = stale_connection
        self.permanent = permanent
        self.maybe_sent = maybe_sent


class RateLimitGroup:
    """Throttles a group of requests that a CA counts against the same rate limit.

    Only the first request sleeps, and the others queue behind it, because the rate may change meanwhile.
    """

    def __init__(self, rate: float, max_rate: float) -> None:
        self.limiter = AdaptiveRateLimiter(rate=rate, max_rate=max_rate)
        self._lock = trio.Lock()

    async def acquire_request_slot(self) -> None:
        """Wait until the rate limit allows the next request, and count that request."""
        async with FastAcquire(self._lock):
            while wait_seconds := self.limiter.try_acquire(trio.current_time()):  # noqa: ASYNC110 waits for time to pass
                await trio.sleep(wait_seconds)

    def adapt_rate(self, response: CaResponse) -> None:
        """Adapt the request rate to a response. A 429 with `rateLimited` limits orders, not requests."""
        if response.status == 503 or (response.status == 429 and b"rateLimited" not in response.body):
            self.limiter.record_overload(trio.current_time(), response.retry_after or 0.0)
        else:
            self.limiter.record_success(trio.current_time(), requests_queued=self._lock.locked())


class CaTransport:
    """Sends HTTP requests to one CA, within its rate limits.

    Resources that the CA limits separately get their own rate limiter, once `register_directory` was called.

    Uses httpx's transport, not its client: redirects, cookies and authentication aren't needed, so the client would
    only add a fifth to a request's CPU time.
    """

    def __init__(
        self,
        http_transport: httpx.AsyncBaseTransport,
        tls: ssl.SSLContext,
        config: IssuerConfig,
        metrics: IssuanceMetrics,
        clock: Clock,
        *,
        debug: bool = False,
    ) -> None:
        self.issuer = config.name
        self.is_stored = config.is_stored
        self.directory_url = validate_ca_url(config.name, config.ca_dir_url)
        self._http_transport = http_transport
        self._tls = tls
        self._metrics = metrics
        self._clock = clock
        self._debug = debug
        self._extensions: dict[str, Any] = {"timeout": CA_HTTP_TIMEOUT.as_dict()}
        limit = config.overall_request_limit
        ca_limits = get_ca_request_rates(self.directory_url.host)
        overall_limits = CaRequestRates(limit, limit) if limit else ca_limits
        self._overall_group = RateLimitGroup(overall_limits.start, overall_limits.max_rate)
        self._initial_rate = overall_limits.start
        # ARI requests can wait: a CA that throttles them may still accept orders.
        max_rate_by_resource = {"renewalInfo": overall_limits.max_rate, **ca_limits.max_by_resource}
        self._groups_by_resource = {
            resource: RateLimitGroup(max_rate, max_rate) for resource, max_rate in max_rate_by_resource.items()
        }
        self._groups_by_url: Mapping[str, RateLimitGroup] = {}  # the same groups, by URL prefix
        self._connection_limiter = trio.CapacityLimiter(
            compute_connection_limit(overall_limits.start, overall_limits.start)
        )

    def register_directory(self, directory: Mapping[str, Any]) -> None:
        """Map the URLs in the CA's directory to the rate limit groups of their resources."""
        self._groups_by_url = {
            str(directory[name]): group for name, group in self._groups_by_resource.items() if name in directory
        }

    def is_trusted_root_name(self, name: x509.Name) -> bool:
        """Return True if a root certificate that is trusted for connections to the CA has this subject name."""
        subject = name.public_bytes()  # some roots are too old for a strict parser
        return any(subject in root for root in self._tls.get_ca_certs(binary_form=True))

    async def send_request(
        self, method: str, url: str, body: bytes | None = None, *, accept: str = "", payload: Any = None
    ) -> CaResponse:
        """Send one request; redirects are not followed. `payload` is the decoded content of `body`, for the log.

        Raises CaUnreachable, and IssuanceFailed for a URL that is not allowed.
        """
        target = validate_ca_url(self.issuer, url, self.directory_url)
        headers = dict(CA_REQUEST_HEADERS)
        if body is not None:
            headers["Content-Type"] = "application/jose+json"
        if accept:
            headers["Accept"] = accept
        request = build_http_request(method, target, headers, body or b"", self._extensions)
        group = next((candidate for prefix, candidate in self._groups_by_url.items() if url.startswith(prefix)), None)
        if group is not None:
            await group.acquire_request_slot()
        try:
            async with FastAcquire(self._connection_limiter):
                await self._overall_group.acquire_request_slot()
                http_response = await self._http_transport.handle_async_request(request)
                response_body = await read_response_body(http_response, _MAX_RESPONSE_BYTES)
            if response_body is None:
                raise httpx.DecodingError(
                    f"the response has more than {_MAX_RESPONSE_BYTES} bytes and was discarded; check the issuer's "
                    "ca_dir_url",
                    request=request,
                )
        except httpx.HTTPError as error:
            if isinstance(error, httpx.TimeoutException):
                self._overall_group.limiter.record_overload(trio.current_time())
            self._metrics.requests.labels(self.issuer, "error").inc()
            raise build_unreachable_error(self.issuer, method, url, error, is_stored=self.is_stored) from error
        response = CaResponse(
            http_response.status_code, http_response.headers, response_body, self._clock.now(), request.url
        )
        self._metrics.requests.labels(self.issuer, str(response.status)).inc()
        (group or self._overall_group).adapt_rate(response)
        self._connection_limiter.total_tokens = compute_connection_limit(
            self._overall_group.limiter.rate, self._initial_rate
        )
        if self._debug:
            self._log_exchange(method, url, payload, response)
        return response

    @property
    def queued_requests(self) -> int:
        """The number of requests that are waiting for a connection."""
        return self._connection_limiter.statistics().tasks_waiting

    def _log_exchange(self, method: str, url: str, payload: Any, response: CaResponse) -> None:
        try:
            logged_body = _mask_secrets(json.loads(response.body)) if response.body else ""
        except ValueError:
            logged_body = f"{len(response.body)} bytes of {response.headers.get('content-type', 'no type')}"
        logged_headers = {
            name: response.headers[name] for name in ("location", "link", "retry-after") if name in response.headers
        }
        _log.info(
            "ACME request and response",
            issuer=self.issuer,
            method=method,
            url=url,
            sent=_mask_secrets(payload),
            status=response.status,
            headers=logged_headers,
            received=logged_body,
        )


def _mask_secrets(document: Any) -> Any:
    if isinstance(document, Mapping):
        return {name: "***" if name in _SECRET_FIELDS else _mask_secrets(value) for name, value in document.items()}
    return [_mask_secrets(item) for item in document] if isinstance(document, list) else document


def build_unreachable_error(
    issuer: str, method: str, url: str, error: httpx.HTTPError, *, is_stored: bool = False
) -> CaUnreachable:
    """Convert an httpx error to CaUnreachable, with the reason why the request got no response."""
    cause_chain = list(iter_error_chain(error))
    reason = next((text for text in map(str, cause_chain) if text), type(error).__name__)
    if isinstance(error, httpx.TimeoutException):
        reason = f"the request timed out ({type(error).__name__})"
    verification_error = find_certificate_verification_error(error)
    if verification_error is not None:
        if is_stored:
            fix = "add its root certificate to the issuer's CA bundle"
        else:
            fix = f"set ca_bundle to a file with its root certificate {IN_CONFIG_FILE_HINT}"
        private_ca_advice = f"; for a private CA or a TLS proxy, {fix}"
        remedy = choose_untrusted_certificate_advice(verification_error, private_ca_advice)
        reason = f"the CA's TLS certificate is not trusted ({verification_error.verify_message}){remedy}"
    return CaUnreachable(
        f"issuer '{issuer}': {method} {url}: {reason}",
        stale_connection=isinstance(error, httpx.RemoteProtocolError | httpx.ReadError | httpx.WriteError),
        permanent=verification_error is not None or isinstance(error, httpx.DecodingError | ProxyUnusable),
        maybe_sent=not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.ProxyError),
    )


@asynccontextmanager
async def open_ca_transport(
    config: IssuerConfig,
    common: CommonConfig,
    environ: Mapping[str, str],
    metrics: IssuanceMetrics,
    clock: Clock,
    *,
    http_transport: httpx.AsyncBaseTransport | None = None,
) -> AsyncIterator[CaTransport]:
    """Open the connection pool for a CA. `http_transport` replaces the network in tests. Raises ConfigInvalid."""
    try:
        directory_url = validate_ca_url(config.name, config.ca_dir_url)
    except IssuanceFailed as error:
        raise ConfigInvalid("config", [ValidationError(f"issuer.{config.name}.ca_dir_url", str(error))]) from error
    tls = create_ca_tls_context(config, environ)
    if http_transport is None and directory_url.scheme == "http":
        await tls.load_roots()  # no connection will load the roots, but issued chains are compared with them
    async with http_transport or ProxyAwareHttpTransport(
        tls,
        environ,
        max_connections=MAX_CA_CONNECTIONS,
        idle_timeout=_IDLE_TIMEOUT_SECONDS,
    ) as pool:
        yield CaTransport(pool, tls, config, metrics, clock, debug=common.http_client_debug)


CA_CONNECTION_ENV_VARS = (
    "LEGO_CA_CERTIFICATES",
    "LEGO_CA_SYSTEM_CERT_POOL",
    "LEGO_CA_SERVER_NAME",
    *proxy_config.PROXY_VARIABLES,
)
"""All environment variables that affect a connection to a CA."""


def validate_ca_url(issuer: str, url: str, directory: httpx.URL | None = None) -> httpx.URL:
    """Parse and validate a request URL: the directory URL, or a URL that the CA has returned.

    Plain http is allowed only for loopback addresses, and never if the directory uses https. Raises IssuanceFailed.
    """
    try:
        parsed = parse_url(url)
    except (httpx.InvalidURL, TypeError) as error:
        raise IssuanceFailed(
            f"issuer '{issuer}': '{url}' is not a URL: {error}"
            "; check ca_dir_url and the URLs in the CA's ACME directory"
        ) from error
    http_allowed = directory is None or directory.scheme == "http"
    is_local_http = parsed.scheme == "http" and http_allowed and is_loopback(parsed.host)
    if not parsed.host or not (parsed.scheme == "https" or is_local_http):
        source = "ca_dir_url" if directory is None else "a URL from the CA"
        raise IssuanceFailed(
            f"issuer '{issuer}': {source} is '{url}'; it must start with https://"
            " (http:// is only for a CA on this machine)"
        )
    if parsed.userinfo:
        raise IssuanceFailed(
            f"issuer '{issuer}': URLs that contain a user name are not allowed; check ca_dir_url and the "
            "URLs in the CA's ACME directory"
        )
    return parsed


def create_ca_tls_context(config: IssuerConfig, environ: Mapping[str, str]) -> ReloadingSslContext:
    """Return a TLS context that reloads the trusted roots when their files change."""
    files = [*_list_lego_ca_files(environ), *filter(None, [config.ca_bundle])]
    server_name = environ.get("LEGO_CA_SERVER_NAME", "")
    if not (files or config.ca_bundle_pem or server_name):
        return get_shared_tls_context(None)
    return ReloadingSslContext(partial(_load_trusted_roots, config, environ), *files, server_name=server_name)


def _list_lego_ca_files(environ: Mapping[str, str]) -> list[Path]:
    return [Path(path) for path in environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep) if path]


def _load_trusted_roots(config: IssuerConfig, environ: Mapping[str, str]) -> ssl.SSLContext:
    """Return a TLS context with the system's roots, the roots in `ca_bundle` and in LEGO_CA_CERTIFICATES.

    The Go program's ACME library reads the same variables. LEGO_CA_CERTIFICATES lists files; if it is set, the system's
    roots are used only if LEGO_CA_SYSTEM_CERT_POOL is true. Raises ConfigInvalid if a file can't be read.
    """
    files = _list_lego_ca_files(environ)
    use_system_roots = not files or readers.is_true(environ.get("LEGO_CA_SYSTEM_CERT_POOL", ""))
    context = (
        create_client_tls_context()
        if use_system_roots
        else normalize_verify_flags(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    )
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    for file in [*files, *([config.ca_bundle] if config.ca_bundle else [])]:
        setting = "LEGO_CA_CERTIFICATES" if file in files else "ca_bundle"
        try:
            load_ca_file(context, file)
        except UnusableTlsFile as error:
            validation_error = ValidationError(f"issuer.{config.name}", f"{setting} {file} {error.reason}")
            raise ConfigInvalid("config", [validation_error]) from error
    if config.ca_bundle_pem:
        try:
            context.load_verify_locations(cadata=config.ca_bundle_pem)
        except ssl.SSLError as error:
            validation_error = ValidationError(f"issuer.{config.name}", f"ca_bundle can't be loaded: {error}")
            raise ConfigInvalid("config", [validation_error]) from error
    return context
