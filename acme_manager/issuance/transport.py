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
from acme_manager.config import readers
from acme_manager.config.model import Common, IssuerConfig
from acme_manager.domain.rate_limits import Speed, speed_for
from acme_manager.domain.times import parse_http_date
from acme_manager.errors import IN_FILE, Complaint, ConfigInvalid, IssuanceFailed, IssuerUnavailable
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.rate_limiter import MOST_CONNECTIONS, Pace, connections
from acme_manager.net import proxy_config
from acme_manager.net.errors import causes, distrust, page_in, remedy_for
from acme_manager.net.pool import Connections, body_of, new_request, parse_url
from acme_manager.net.proxy_config import ProxyUnusable, is_loopback
from acme_manager.net.tls import FollowedTrust, alike, client_tls
from acme_manager.net.tls_files import UnusableTlsFile, load_ca_file
from acme_manager.ports.clock import Clock
from acme_manager.util.concurrency import Turn

_log = structlog.get_logger(__name__)

_LARGEST = 1024 * 1024
_IDLE = 30.0  # a connection that was idle for longer is not reused
TIMEOUT = httpx.Timeout(connect=10, read=30, write=30, pool=60)
HEADERS = {
    "User-Agent": f"acme-manager/{__version__}",
    "Accept": "*/*",
    "Accept-Encoding": "identity",  # uncompressed, so that a small response can't expand to a huge size
    "Accept-Language": "en",
}
_SECRET = frozenset({"token", "keyAuthorization", "externalAccountBinding", "hmac", "secret_id", "signature"})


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
    def page(self) -> str:
        """A description of the web page that arrived instead of JSON, usually from a proxy; otherwise empty."""
        return page_in(self.headers.get("content-type", ""), self.body.decode(errors="replace"))

    @property
    def location(self) -> str:
        """The absolute URL from the `Location` header, which may be relative; empty if the header is missing."""
        return self.resolve(self.headers.get("location", ""))

    def resolve(self, reference: str) -> str:
        """Resolve a URL from this response's headers against the request URL (RFC 9110 section 10.2.2)."""
        try:
            return str(self.url.join(reference)) if reference else ""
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

    def __init__(self, message: str, *, stale: bool = False, hopeless: bool = False, sent: bool = True) -> None:
        super().__init__(message)
        self.stale = stale
        self.hopeless = hopeless
        self.sent = sent


class Lane:
    """Throttles a group of requests that a CA counts against the same rate limit.

    Only the first request sleeps, and the others queue behind it, because the rate may change meanwhile.
    """

    def __init__(self, rate: float, most: float) -> None:
        self.pace = Pace(rate=rate, most=most)
        self._turn = trio.Lock()

    async def wait(self) -> None:
        """Wait until the rate limit allows the next request, and count that request."""
        async with Turn(self._turn):
            while wait_seconds := self.pace.take(trio.current_time()):  # noqa: ASYNC110 waits for time to pass
                await trio.sleep(wait_seconds)

    def learn(self, answer: CaResponse) -> None:
        """Adapt the request rate to a response. A 429 with `rateLimited` limits orders, not requests."""
        if answer.status == 503 or (answer.status == 429 and b"rateLimited" not in answer.body):
            self.pace.refused(trio.current_time(), answer.retry_after or 0.0)
        else:
            self.pace.answered(trio.current_time(), others_wait=self._turn.locked())


class CaTransport:
    """Sends HTTP requests to one CA, within its rate limits.

    Resources that the CA limits separately get their own rate limiter, once `register_directory` was called.

    Uses httpx's transport, not its client: redirects, cookies and authentication aren't needed, so the client would
    only add a fifth to a request's CPU time.
    """

    def __init__(
        self,
        wire: httpx.AsyncBaseTransport,
        config: IssuerConfig,
        metrics: IssuanceMetrics,
        clock: Clock,
        *,
        debug: bool = False,
    ) -> None:
        self.issuer = config.name
        self.directory_url = check_url(config.name, config.ca_dir_url)
        self._wire = wire
        self._metrics = metrics
        self._clock = clock
        self._debug = debug
        self._extensions: dict[str, Any] = {"timeout": TIMEOUT.as_dict()}
        limit = config.overall_request_limit
        ca_limits = speed_for(self.directory_url.host)
        overall_limits = Speed(limit, limit) if limit else ca_limits
        self._all = Lane(overall_limits.start, overall_limits.most)
        self._start = overall_limits.start
        # ARI requests can wait: a CA that throttles them may still accept orders.
        max_rate_by_resource = {"renewalInfo": overall_limits.most, **ca_limits.apart}
        self._apart = {resource: Lane(max_rate, max_rate) for resource, max_rate in max_rate_by_resource.items()}
        self._lanes: Mapping[str, Lane] = {}  # the same groups, by URL prefix
        self._lines = trio.CapacityLimiter(connections(overall_limits.start, overall_limits.start))

    def know(self, directory: Mapping[str, Any]) -> None:
        """Map the URLs in the CA's directory to the rate limit groups of their resources."""
        self._lanes = {str(directory[name]): group for name, group in self._apart.items() if name in directory}

    async def send(
        self, method: str, url: str, body: bytes | None = None, *, accept: str = "", payload: Any = None
    ) -> CaResponse:
        """Send one request; redirects are not followed. `payload` is the decoded content of `body`, for the log.

        Raises CaUnreachable, and IssuanceFailed for a URL that is not allowed.
        """
        target = check_url(self.issuer, url, self.directory_url)
        headers = dict(HEADERS)
        if body is not None:
            headers["Content-Type"] = "application/jose+json"
        if accept:
            headers["Accept"] = accept
        request = new_request(method, target, headers, body or b"", self._extensions)
        group = next((candidate for prefix, candidate in self._lanes.items() if url.startswith(prefix)), None)
        if group is not None:
            await group.wait()
        try:
            async with Turn(self._lines):
                await self._all.wait()
                http_response = await self._wire.handle_async_request(request)
                response_body = await body_of(http_response, _LARGEST)
            if response_body is None:
                raise httpx.DecodingError(
                    f"the response has more than {_LARGEST} bytes and was discarded; check the issuer's ca_dir_url",
                    request=request,
                )
        except httpx.HTTPError as error:
            if isinstance(error, httpx.TimeoutException):
                self._all.pace.refused(trio.current_time())
            self._metrics.requests.labels(self.issuer, "error").inc()
            raise unreachable(self.issuer, method, url, error) from error
        response = CaResponse(
            http_response.status_code, http_response.headers, response_body, self._clock.now(), request.url
        )
        self._metrics.requests.labels(self.issuer, str(response.status)).inc()
        (group or self._all).learn(response)
        self._lines.total_tokens = connections(self._all.pace.rate, self._start)
        if self._debug:
            self._log_exchange(method, url, payload, response)
        return response

    @property
    def waiting(self) -> int:
        """The number of requests that are waiting for a connection."""
        return self._lines.statistics().tasks_waiting

    def _log_exchange(self, method: str, url: str, payload: Any, answer: CaResponse) -> None:
        try:
            logged_body = _masked(json.loads(answer.body)) if answer.body else ""
        except ValueError:
            logged_body = f"{len(answer.body)} bytes of {answer.headers.get('content-type', 'no type')}"
        logged_headers = {
            name: answer.headers[name] for name in ("location", "link", "retry-after") if name in answer.headers
        }
        _log.info(
            "ACME request and response",
            issuer=self.issuer,
            method=method,
            url=url,
            sent=_masked(payload),
            status=answer.status,
            headers=logged_headers,
            received=logged_body,
        )


def _masked(document: Any) -> Any:
    if isinstance(document, Mapping):
        return {name: "***" if name in _SECRET else _masked(value) for name, value in document.items()}
    return [_masked(item) for item in document] if isinstance(document, list) else document


def unreachable(issuer: str, method: str, url: str, error: httpx.HTTPError) -> CaUnreachable:
    """Convert an httpx error to CaUnreachable, with the reason why the request got no response."""
    cause_chain = list(causes(error))
    reason = next((text for text in map(str, cause_chain) if text), type(error).__name__)
    if isinstance(error, httpx.TimeoutException):
        reason = f"the request timed out ({type(error).__name__})"
    verification_error = distrust(error)
    if verification_error is not None:
        private_ca_advice = (
            f"; for a private CA or a TLS proxy, set ca_bundle to a file with its root certificate {IN_FILE}"
        )
        remedy = remedy_for(verification_error, private_ca_advice)
        reason = f"the CA's TLS certificate is not trusted ({verification_error.verify_message}){remedy}"
    return CaUnreachable(
        f"issuer '{issuer}': {method} {url}: {reason}",
        stale=isinstance(error, httpx.RemoteProtocolError | httpx.ReadError | httpx.WriteError),
        hopeless=verification_error is not None or isinstance(error, httpx.DecodingError | ProxyUnusable),
        sent=not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.ProxyError),
    )


@asynccontextmanager
async def open_transport(
    config: IssuerConfig,
    common: Common,
    environ: Mapping[str, str],
    metrics: IssuanceMetrics,
    clock: Clock,
    *,
    wire: httpx.AsyncBaseTransport | None = None,
) -> AsyncIterator[CaTransport]:
    """Open the connection pool for a CA. `http_transport` replaces the network in tests. Raises ConfigInvalid."""
    try:
        check_url(config.name, config.ca_dir_url)
    except IssuanceFailed as error:
        raise ConfigInvalid("config", [Complaint(f"issuer.{config.name}.ca_dir_url", str(error))]) from error
    async with wire or Connections(tls_context(config, environ), environ, most=MOST_CONNECTIONS, idle=_IDLE) as pool:
        yield CaTransport(pool, config, metrics, clock, debug=common.http_client_debug)


VARIABLES = ("LEGO_CA_CERTIFICATES", "LEGO_CA_SYSTEM_CERT_POOL", "LEGO_CA_SERVER_NAME", *proxy_config.VARIABLES)
"""All environment variables that affect a connection to a CA."""


def check_url(issuer: str, url: str, directory: httpx.URL | None = None) -> httpx.URL:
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


def tls_context(config: IssuerConfig, environ: Mapping[str, str]) -> ssl.SSLContext:
    """Return a TLS context that reloads the trusted roots when their files change. Raises ConfigInvalid."""
    files = [*_listed(environ), *filter(None, [config.ca_bundle])]
    return FollowedTrust(partial(_read, config, environ), *files, server_name=environ.get("LEGO_CA_SERVER_NAME", ""))


def is_root(name: x509.Name, config: IssuerConfig, environ: Mapping[str, str]) -> bool:
    """Return True if a trusted root certificate has this subject name, or if the roots can't be read now."""
    try:
        roots = _read(config, environ).get_ca_certs(binary_form=True)
    except (OSError, ConfigInvalid):
        return True
    subject = name.public_bytes()  # some roots are too old for a strict parser
    return any(subject in root for root in roots)


def _listed(environ: Mapping[str, str]) -> list[Path]:
    return [Path(path) for path in environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep) if path]


def _read(config: IssuerConfig, environ: Mapping[str, str]) -> ssl.SSLContext:
    """Return a TLS context with the system's roots, the roots in `ca_bundle` and in LEGO_CA_CERTIFICATES.

    The Go program's ACME library reads the same variables. LEGO_CA_CERTIFICATES lists files; if it is set, the system's
    roots are used only if LEGO_CA_SYSTEM_CERT_POOL is true. Raises ConfigInvalid if a file can't be read.
    """
    files = _listed(environ)
    use_system_roots = not files or readers.is_true(environ.get("LEGO_CA_SYSTEM_CERT_POOL", ""))
    context = client_tls() if use_system_roots else alike(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    for file in [*files, *([config.ca_bundle] if config.ca_bundle else [])]:
        setting = "LEGO_CA_CERTIFICATES" if file in files else "ca_bundle"
        try:
            load_ca_file(context, file)
        except UnusableTlsFile as error:
            validation_error = Complaint(f"issuer.{config.name}", f"{setting} {file} {error.reason}")
            raise ConfigInvalid("config", [validation_error]) from error
    return context
