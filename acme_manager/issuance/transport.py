"""Sends requests to a CA, one attempt each: limited in time, size and number, counted, and logged if configured."""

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
_IDLE = 30.0  # seconds after which an unused connection is not used again
TIMEOUT = httpx.Timeout(connect=10, read=30, write=30, pool=60)
HEADERS = {
    "User-Agent": f"acme-manager/{__version__}",
    "Accept": "*/*",
    "Accept-Encoding": "identity",  # uncompressed, so that a small response can't expand to a huge one
    "Accept-Language": "en",
}
_SECRET = frozenset({"token", "keyAuthorization", "externalAccountBinding", "hmac", "secret_id", "signature"})


@attrs.frozen
class CaResponse:
    """A CA's response to a request for `url`, and when it arrived."""

    status: int
    headers: httpx.Headers
    body: bytes = attrs.field(repr=False)
    at: datetime
    url: httpx.URL

    @property
    def ok(self) -> bool:
        """Whether the request was successful."""
        return 200 <= self.status < 300

    @property
    def page(self) -> str:
        """What to call the web page that came in place of JSON, mostly from a proxy; empty if it is none."""
        return page_in(self.headers.get("content-type", ""), self.body.decode(errors="replace"))

    @property
    def location(self) -> str:
        """The URL in `Location`, which may be relative to that of the request; empty if there is none."""
        return self.resolve(self.headers.get("location", ""))

    def resolve(self, reference: str) -> str:
        """Return a URL from this response's headers as an absolute one (RFC 9110 section 10.2.2)."""
        try:
            return str(self.url.join(reference)) if reference else ""
        except httpx.InvalidURL:
            return reference  # `send` refuses it, and says why

    @property
    def retry_after(self) -> float | None:
        """Retry-After in seconds (RFC 9110 section 10.2.3); a date is relative to the response's own, if it has one."""
        text = self.headers.get("retry-after", "").strip()
        if text.isdecimal():
            return float(text[:9])
        then = parse_http_date(text)
        if then is None:
            return None
        now = parse_http_date(self.headers.get("date", "")) or self.at
        return max(0.0, (then - now).total_seconds())


class CaUnreachable(IssuerUnavailable):
    """There was no response.

    `stale`: a connection that we had kept open was closed, which says nothing about the CA's health. `hopeless`: a
    retry would not help. `sent`: the CA may have received the request.
    """

    def __init__(self, message: str, *, stale: bool = False, hopeless: bool = False, sent: bool = True) -> None:
        super().__init__(message)
        self.stale, self.hopeless, self.sent = stale, hopeless, sent


class Lane:
    """Requests that a CA counts together.

    One waits for the time, the others behind it: the pace may change meanwhile.
    """

    def __init__(self, rate: float, most: float) -> None:
        self.pace, self._turn = Pace(rate=rate, most=most), trio.Lock()

    async def wait(self) -> None:
        """Return when it is time for the next request, which is counted."""
        async with Turn(self._turn):
            while wait := self.pace.take(trio.current_time()):  # noqa: ASYNC110 it is about time
                await trio.sleep(wait)

    def learn(self, answer: CaResponse) -> None:
        """Adapt the pace. A 429 that says `rateLimited` is about orders, not about requests."""
        if answer.status == 503 or (answer.status == 429 and b"rateLimited" not in answer.body):
            self.pace.refused(trio.current_time(), answer.retry_after or 0.0)
        else:
            self.pace.answered(trio.current_time(), others_wait=self._turn.locked())


class CaTransport:
    """Sends requests to one CA. Those that it counts by themselves have a pace of their own, once `know` was called.

    Uses httpx's transport, not its client: we need no redirects, cookies or authentication, so all that the client
    would add is a fifth of a request's CPU time.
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
        self.issuer, self.directory_url = config.name, check_url(config.name, config.ca_dir_url)
        self._wire, self._metrics, self._clock, self._debug = wire, metrics, clock, debug
        self._extensions: dict[str, Any] = {"timeout": TIMEOUT.as_dict()}
        limit = config.overall_request_limit
        known = speed_for(self.directory_url.host)
        speed = Speed(limit, limit) if limit else known
        self._all, self._start = Lane(speed.start, speed.most), speed.start
        # Questions about renewals can wait: a CA that refuses them may still take orders.
        apart = {"renewalInfo": speed.most, **known.apart}
        self._apart = {resource: Lane(most, most) for resource, most in apart.items()}
        self._lanes: Mapping[str, Lane] = {}  # the same by URL
        self._lines = trio.CapacityLimiter(connections(speed.start, speed.start))

    def know(self, directory: Mapping[str, Any]) -> None:
        """Learn from the CA's directory where its resources are."""
        self._lanes = {str(directory[name]): lane for name, lane in self._apart.items() if name in directory}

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
        lane = next((lane for start, lane in self._lanes.items() if url.startswith(start)), None)
        if lane is not None:
            await lane.wait()
        try:
            async with Turn(self._lines):
                await self._all.wait()
                response = await self._wire.handle_async_request(request)
                received = await body_of(response, _LARGEST)
            if received is None:
                raise httpx.DecodingError(
                    f"the response has more than {_LARGEST} bytes and was discarded; check the issuer's ca_dir_url",
                    request=request,
                )
        except httpx.HTTPError as error:
            if isinstance(error, httpx.TimeoutException):
                self._all.pace.refused(trio.current_time())
            self._metrics.requests.labels(self.issuer, "error").inc()
            raise unreachable(self.issuer, method, url, error) from error
        answer = CaResponse(response.status_code, response.headers, received, self._clock.now(), request.url)
        self._metrics.requests.labels(self.issuer, str(answer.status)).inc()
        (lane or self._all).learn(answer)
        self._lines.total_tokens = connections(self._all.pace.rate, self._start)
        if self._debug:
            self._log_exchange(method, url, payload, answer)
        return answer

    @property
    def waiting(self) -> int:
        """How many requests wait for others."""
        return self._lines.statistics().tasks_waiting

    def _log_exchange(self, method: str, url: str, payload: Any, answer: CaResponse) -> None:
        try:
            said = _masked(json.loads(answer.body)) if answer.body else ""
        except ValueError:
            said = f"{len(answer.body)} bytes of {answer.headers.get('content-type', 'no type')}"
        kept = {name: answer.headers[name] for name in ("location", "link", "retry-after") if name in answer.headers}
        _log.info(
            "ACME request and response",
            issuer=self.issuer,
            method=method,
            url=url,
            sent=_masked(payload),
            status=answer.status,
            headers=kept,
            received=said,
        )


def _masked(document: Any) -> Any:
    if isinstance(document, Mapping):
        return {name: "***" if name in _SECRET else _masked(value) for name, value in document.items()}
    return [_masked(one) for one in document] if isinstance(document, list) else document


def unreachable(issuer: str, method: str, url: str, error: httpx.HTTPError) -> CaUnreachable:
    """Return why there was no response to a request."""
    found = list(causes(error))
    what = next((text for text in map(str, found) if text), type(error).__name__)
    if isinstance(error, httpx.TimeoutException):
        what = f"the request timed out ({type(error).__name__})"
    untrusted = distrust(error)
    if untrusted is not None:
        own = f"; for a private CA or a TLS proxy, set ca_bundle to a file with its root certificate {IN_FILE}"
        what = f"the CA's TLS certificate is not trusted ({untrusted.verify_message}){remedy_for(untrusted, own)}"
    return CaUnreachable(
        f"issuer '{issuer}': {method} {url}: {what}",
        stale=isinstance(error, httpx.RemoteProtocolError | httpx.ReadError | httpx.WriteError),
        hopeless=untrusted is not None or isinstance(error, httpx.DecodingError | ProxyUnusable),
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
    """Open the connections to a CA. `wire` replaces the network in tests. Raises ConfigInvalid."""
    try:
        check_url(config.name, config.ca_dir_url)
    except IssuanceFailed as error:
        raise ConfigInvalid("config", [Complaint(f"issuer.{config.name}.ca_dir_url", str(error))]) from error
    async with wire or Connections(tls_context(config, environ), environ, most=MOST_CONNECTIONS, idle=_IDLE) as opened:
        yield CaTransport(opened, config, metrics, clock, debug=common.http_client_debug)


VARIABLES = ("LEGO_CA_CERTIFICATES", "LEGO_CA_SYSTEM_CERT_POOL", "LEGO_CA_SERVER_NAME", *proxy_config.VARIABLES)
"""All environment variables that affect a connection to a CA."""


def check_url(issuer: str, url: str, directory: httpx.URL | None = None) -> httpx.URL:
    """Parse a URL that we are about to send something to: the directory's, or one that the CA has given us.

    An https CA can't send us to plain http, and nobody can send us to plain http on another machine. Raises
    IssuanceFailed.
    """
    try:
        parsed = parse_url(url)
    except (httpx.InvalidURL, TypeError) as error:
        raise IssuanceFailed(
            f"issuer '{issuer}': '{url}' is not a URL: {error}"
            "; check ca_dir_url and the URLs in the CA's ACME directory"
        ) from error
    plain_allowed = directory is None or directory.scheme == "http"
    plain = parsed.scheme == "http" and plain_allowed and is_loopback(parsed.host)
    if not parsed.host or not (parsed.scheme == "https" or plain):
        which = "ca_dir_url" if directory is None else "a URL from the CA"
        raise IssuanceFailed(
            f"issuer '{issuer}': {which} is '{url}'; it must start with https://"
            " (http:// is only for a CA on this machine)"
        )
    if parsed.userinfo:
        raise IssuanceFailed(
            f"issuer '{issuer}': URLs that contain a user name are not allowed; check ca_dir_url and the "
            "URLs in the CA's ACME directory"
        )
    return parsed


def tls_context(config: IssuerConfig, environ: Mapping[str, str]) -> ssl.SSLContext:
    """Return a context with the roots to trust, also after their files have changed. Raises ConfigInvalid."""
    files = [*_listed(environ), *filter(None, [config.ca_bundle])]
    return FollowedTrust(partial(_read, config, environ), *files, server_name=environ.get("LEGO_CA_SERVER_NAME", ""))


def is_root(name: x509.Name, config: IssuerConfig, environ: Mapping[str, str]) -> bool:
    """Return whether one of the roots to trust has a name; also if they can't be read now."""
    try:
        roots = _read(config, environ).get_ca_certs(binary_form=True)
    except (OSError, ConfigInvalid):
        return True
    subject = name.public_bytes()  # some roots are too old for a strict parser
    return any(subject in root for root in roots)


def _listed(environ: Mapping[str, str]) -> list[Path]:
    return [Path(one) for one in environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep) if one]


def _read(config: IssuerConfig, environ: Mapping[str, str]) -> ssl.SSLContext:
    """Return a context with the system's roots, those in `ca_bundle`, and those in LEGO_CA_CERTIFICATES.

    The variables are those that the Go program's ACME library reads. LEGO_CA_CERTIFICATES lists files; if it is set,
    the system's roots are used only if LEGO_CA_SYSTEM_CERT_POOL is true. Raises ConfigInvalid if a file can't be read.
    """
    files = _listed(environ)
    with_system = not files or readers.is_true(environ.get("LEGO_CA_SYSTEM_CERT_POOL", ""))
    context = client_tls() if with_system else alike(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    for file in [*files, *([config.ca_bundle] if config.ca_bundle else [])]:
        where = "LEGO_CA_CERTIFICATES" if file in files else "ca_bundle"
        try:
            load_ca_file(context, file)
        except UnusableTlsFile as error:
            complaint = Complaint(f"issuer.{config.name}", f"{where} {file} {error.reason}")
            raise ConfigInvalid("config", [complaint]) from error
    return context
