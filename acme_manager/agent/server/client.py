"""The agent's client for the server's API.

A request is retried, and sent to other servers, only if that is safe: if it only reads, or if it did not reach a
server. A request that may have reached a server is never repeated, because the CA would see two orders. The next run
determines its outcome.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import attrs
import httpx
import msgspec
import structlog
import trio

from acme_manager import __version__
from acme_manager.agent.config.model import CommonSection, ConfiguredCertificate, ListedCertificate
from acme_manager.agent.planning.diff import DEFAULT_KEY_TYPE
from acme_manager.agent.resources import ReusableResource
from acme_manager.agent.server.connection import (
    CONNECT_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    PreferredServerSelector,
    ServerConnectionSettings,
)
from acme_manager.agent.server.errors import (
    API_PREFIX,
    OrderFailed,
    ServerRejectedRequest,
    ServerUnavailable,
    build_key_refused_error,
    describe_connection_error,
    describe_unexpected_response,
    extract_error_message,
    parse_problem_document,
    parse_retry_after_header,
    strip_secrets_from_url,
)
from acme_manager.agent.server.key_refusal import is_key_rejection_problem
from acme_manager.agent.server.machine import read_machine_id
from acme_manager.agent.server.offered_trust import OfferedTrust
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import OrderInProgress
from acme_manager.common.net.errors import (
    CLIENT_CERTIFICATE_REQUIRED_MESSAGE,
)
from acme_manager.common.net.pool import ProxyAwareHttpTransport
from acme_manager.common.net.tls import create_client_tls_context
from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.certificates.certificate import (
    AGENT_SETTINGS,
    Certificate,
    StoredCertificate,
    stored_certificate_from_json,
)
from acme_manager.domain.certificates.names import quote_domain_for_api_path
from acme_manager.domain.endpoints.probe_report import DueChecksResponse, EndpointProbeReport
from acme_manager.domain.hosts.event_stream import EVENT_STREAM_MEDIA_TYPE, LIST_VERSION_HEADER
from acme_manager.domain.hosts.host_report import HostDeploymentStatus
from acme_manager.domain.hosts.migration import MigrationStatus
from acme_manager.domain.hosts.service_snippets import UPGRADE_SCRIPT_PATH
from acme_manager.domain.text.sanitize import refuse_private_keys
from acme_manager.domain.times import parse_http_date

_log = structlog.get_logger(__name__)
_USER_AGENT_HEADERS = {"User-Agent": f"acme-manager-client/{__version__}"}
_MAX_CONNECTIONS = 16  # more than the number of concurrent steps in a run
_IDLE_CONNECTION_SECONDS = 30.0
_MAX_CONNECTION_AGE_SECONDS = 6 * 3600.0  # several event streams share one TLS handshake
_RESTORE_TIMEOUT_SECONDS = 120.0
_OUTDATED_HOST_USES = {HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.ARRIVING}
T = TypeVar("T")
_DISCOVERY_BATCH_SIZE = 200  # certificates in a request
_FAILOVER_READ_TIMEOUT_SECONDS = 10.0  # applies while there is another server to try
_RETRYABLE_STATUSES = frozenset({429, 500, 502, 503, 504})
_REQUEST_NOT_SENT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError)
_IN_PROGRESS_PROBLEMS = ("/problems/order-under-way", "/problems/operation-in-progress")
_NO_LEADER_PROBLEMS = ("/problems/not-leader", "/problems/no-quorum", "/problems/ring-not-ready")  # nothing was done
_OUTCOME_UNKNOWN_PROBLEM = "/problems/outcome-unknown"  # the leader was lost during the request


class CertificateChangeEvent(msgspec.Struct, frozen=True):
    """The server's response to a long poll: the digest of the agent's certificates, and whether it has changed.

    `redeliver` maps each destination that must be deployed to again to the server's time of that request.
    """

    digest: str
    changed: bool
    redeliver: Mapping[str, int] = {}


class StreamOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Asks for an event stream of up to `seconds`. `read` consumes the response, and may raise httpx.HTTPError."""

    seconds: float
    host: str
    read: Callable[[httpx.Response], Awaitable[CertificateChangeEvent]]


class EabCredentials(msgspec.Struct, frozen=True):
    """The External Account Binding with which an ACME client orders using the token's rights, limited to `domains`."""

    directory: str
    kid: str
    hmac_key: str
    domains: tuple[str, ...]


class HostEnrollment(msgspec.Struct, frozen=True):
    """The result of redeeming an enrollment token: the certificate's owner, names and entry, and an API token."""

    owner: str
    names: Sequence[str]
    entry: Mapping[str, Any]
    token: str
    key_type: str = ""  # of the issued certificate; older servers do not send it
    uid: str = ""  # of the certificate; older servers do not send it
    readable_certificates: Sequence[Certificate] | None = None  # with the host's existing token; None: no token
    staging: bool = False  # the certificate is from a staging CA; older servers do not send it
    trusted_issuer: str = ""  # the host gets this issuer's roots and CRLs, instead of a certificate

    @property
    def title(self) -> str:
        """What the setup is for."""
        return f"the clients of {self.trusted_issuer}" if self.trusted_issuer else self.names[0]


class ServerClient:
    """A client for the server's API. Its methods raise ServerUnavailable and ServerRejectedRequest.

    Methods that wait for a CA raise OrderInProgress if the order takes too long; repeating the request joins that
    order.
    """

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

    async def renew_token(self) -> str:
        """Renew the API token and return its successor.

        The old token stays valid until it expires, and renewing it again returns the same successor.
        """
        return self._parse_response_document(
            lambda document: str(document["token"]), await self._send_write_request("POST", "/token/self/renew")
        )

    async def send_enrollment_request(self, code: str, host: str = "", failure_reason: str = "") -> HostEnrollment:
        """Return the details of an enrollment token.

        If `host` is given and has no API token yet, the enrollment token is consumed and the result has an API token.
        With `failure_reason`, the host only reports why it does not use the enrollment token.
        """
        body = {"code": code, "host": host, "trouble": failure_reason, "machine_id": read_machine_id()}
        document = await self._send_write_request("POST", "/invitation/host", body, timeout=READ_TIMEOUT_SECONDS)
        return self._parse_response_document(_parse_host_enrollment, document)

    async def send_migration_request(self, path: str, params: object) -> MigrationStatus:
        """Send one of the messages of a host migration, and return the migration's status."""
        document = await self._send_write_request("POST", f"/invitation/migration{path}", msgspec.to_builtins(params))
        return self._parse_response_document(lambda status: msgspec.convert(status, MigrationStatus), document)

    async def fetch_upgrade_script(self) -> str:
        """Return the shell script that upgrades the agent, from the first server that answers."""
        last_error = ""
        for url in self._urls:
            try:
                response = await self._http_client.get(
                    url.removesuffix(API_PREFIX) + UPGRADE_SCRIPT_PATH,
                    timeout=httpx.Timeout(READ_TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS),
                )
            except httpx.HTTPError as error:
                last_error = describe_connection_error(url, error, self._settings)
                continue
            if response.status_code == httpx.codes.NOT_FOUND:
                advice = (
                    "upgrade the server first. If it is behind a reverse proxy, the proxy must forward "
                    f"{UPGRADE_SCRIPT_PATH}"
                )
                raise ServerRejectedRequest(
                    f"{strip_secrets_from_url(url)} does not provide the agent's upgrade script: {advice}",
                    response.status_code,
                )
            if response.is_success and response.headers.get("Content-Type", "").startswith("text/plain"):
                return response.text
            last_error = extract_error_message(response)
        raise ServerUnavailable(
            f"no server has sent the upgrade script: {last_error}. Check that the server is reachable, then run the "
            "upgrade again"
        )

    async def fetch_eab_credentials(self) -> EabCredentials:
        """Return the EAB credentials that belong to the API token."""
        domains = self._parse_response_document(
            lambda token: tuple(map(str, token.get("domains", ()))), await self._send_read_request("GET", "/token/self")
        )
        document = await self._send_read_request("POST", "/token/self/acme-key")  # this POST changes nothing
        return self._parse_response_document(
            lambda key: EabCredentials(key["directory"], key["kid"], key["hmac_key"], domains), document
        )

    async def list_issuers(self) -> Sequence[str]:
        """Return the issuers that the token may use; none if the server does not list them, like the Go original."""
        with suppress(ServerRejectedRequest):
            return self._parse_response_document(
                lambda issuers: [str(issuer["name"]) for issuer in issuers],
                await self._send_read_request("GET", "/issuers"),
            )
        return ()

    async def list_certificates(self) -> Sequence[ListedCertificate]:
        """Return the metadata of all certificates of the token's owner."""
        return self._parse_response_document(
            _parse_certificate_list, await self._send_read_request("GET", "/certificate/metadata")
        )

    async def fetch_certificate(self, certificate: Certificate | CertificateStateEntry) -> StoredCertificate:
        """Fetch a certificate with its PEM."""
        return self._parse_response_document(
            stored_certificate_from_json, await self._send_read_request("GET", _build_certificate_api_path(certificate))
        )

    async def is_version_revoked(self, entry: CertificateStateEntry, fingerprint: str) -> bool | None:
        """Return True if the certificate's version with this fingerprint is revoked, or about to be.

        Return None if the server does not provide that information.
        """
        query = _build_certificate_id_params(entry) | {"versions": "true"}
        with suppress(ServerRejectedRequest):
            document = await self._send_read_request("GET", f"/certificate/metadata?{urlencode(query)}")
            return self._parse_response_document(
                lambda certificates: _is_fingerprint_revoked(certificates[0].get("versions"), fingerprint), document
            )
        return None

    async def list_hosts_using_certificate(
        self, certificate: Certificate | CertificateStateEntry, *, outdated: bool = False
    ) -> Mapping[str, str]:
        """Return the hosts that reported within a day that their configuration lists the certificate.

        With `outdated`, return instead the hosts that may use an earlier version, however old their last report is.
        Each host maps to its installed fingerprint. Older servers return no hosts.
        """
        return await self._list_reporting_hosts(certificate, partial(self._is_matching_report, outdated=outdated))

    async def list_hosts_with_certificate(self, certificate: Certificate) -> Collection[str]:
        """Return all hosts whose last report has the certificate, including offline and pull-only hosts."""
        return (await self._list_reporting_hosts(certificate, lambda _report: True)).keys()

    async def _list_reporting_hosts(
        self, certificate: Certificate | CertificateStateEntry, is_wanted: Callable[[Mapping[str, Any]], bool]
    ) -> Mapping[str, str]:
        try:
            document = await self._send_read_request(
                "GET", f"/certificate/reports?{urlencode(_build_certificate_id_params(certificate))}"
            )
        except ServerRejectedRequest as error:
            if error.status == httpx.codes.NOT_FOUND:
                return {}
            raise
        return self._parse_response_document(
            lambda reports: {report["host"]: report["fingerprint"] for report in reports if is_wanted(report)},
            document,
        )

    def _is_matching_report(self, report: Mapping[str, Any], *, outdated: bool) -> bool:
        if outdated:
            return not report["current"] or report.get("use") in _OUTDATED_HOST_USES or bool(report.get("unseen"))
        cutoff = self.server_time - timedelta(days=1) if self.server_time else None  # by the server's clock
        return bool(report.get("listed")) and (cutoff is None or datetime.fromisoformat(report["reported_at"]) > cutoff)

    async def list_preflight_failures(self, params: Mapping[str, Any]) -> Sequence[str]:
        """Return why a certificate request would fail, with remedies, as far as the server knows without an order."""
        try:
            document = await self._send_write_request(
                "POST", "/certificate/check", params, timeout=READ_TIMEOUT_SECONDS
            )
        except ServerRejectedRequest as error:
            if error.status in {httpx.codes.NOT_FOUND, httpx.codes.METHOD_NOT_ALLOWED}:  # the Go program has no check
                return []
            raise
        failures = self._parse_response_document(
            lambda result: [finding for finding in result["findings"] if finding["ok"] is False], document
        )
        return [": ".join(filter(None, (failure["detail"], failure.get("remedy")))) for failure in failures]

    async def create_certificate(
        self, params: Mapping[str, Any], *, refuse_revoked_key: bool = False
    ) -> StoredCertificate:
        """Request a certificate and wait for it.

        With `refuse_revoked_key`, raises KeyRefused if a certificate with the same key was revoked for any reason.
        """
        path = "/certificate?refuse_revoked_key=true" if refuse_revoked_key else "/certificate"
        return self._parse_response_document(
            stored_certificate_from_json, await self._send_write_request("POST", path, params)
        )

    async def update_certificate(self, params: Mapping[str, Any]) -> StoredCertificate:
        """Reissue a certificate, or update its metadata. Only `params` can ask for a revocation."""
        params = {"revoke": False, **params}
        return self._parse_response_document(
            stored_certificate_from_json, await self._send_write_request("PUT", "/certificate", params)
        )

    async def renew_certificate(self, certificate: Certificate | CertificateStateEntry) -> StoredCertificate:
        """Renew a certificate now."""
        return self._parse_response_document(
            stored_certificate_from_json,
            await self._send_write_request("POST", "/certificate/renew", _build_certificate_id_params(certificate)),
        )

    async def delete_certificate(self, certificate: Certificate, *, revoke: bool) -> None:
        """Delete a certificate; with `revoke`, only after it is revoked. A missing certificate is not an error."""
        try:
            separator = "&" if certificate.name else "?"
            path = f"{_build_certificate_api_path(certificate)}{separator}revoke={str(revoke).lower()}"
            await self._send_write_request("DELETE", path)
        except ServerRejectedRequest as error:
            if error.status != httpx.codes.NOT_FOUND:
                raise

    async def dismiss_failed_request(self, certificate: CertificateStateEntry) -> None:
        """End the alert about a failed request. A server that has no such request, or can't dismiss it, is no error."""
        params = _build_certificate_id_params(certificate)
        try:
            await self._send_write_request("POST", "/certificate/dismiss", params, timeout=READ_TIMEOUT_SECONDS)
        except ServerRejectedRequest as error:
            if error.status == httpx.codes.TOO_MANY_REQUESTS:
                raise

    async def wait_for_certificate_change(
        self, last_digest: str, timeout: float, identities: Sequence[str] = (), stream: StreamOptions | None = None
    ) -> CertificateChangeEvent:
        """Wait at most `timeout` seconds until the digest of the certificates differs from `last_digest`.

        `identities` (names, or `issuer/domain`) limits the digest to those certificates. If a server does not respond,
        the next server is tried; none is tried twice. With `stream`, a server that supports event streams waits
        longer, and `timeout` applies to each event.
        """
        query = [
            ("digest", last_digest),
            ("wait", f"{timeout:g}"),
            *(("certificate", identity) for identity in identities),
        ]
        if stream:  # older servers ignore these parameters
            query += [("stream", f"{stream.seconds:g}"), ("host", stream.host), ("machine_id", read_machine_id())]
        result = await self._send_read_request(
            "GET", f"/events?{urlencode(query)}", long_poll_timeout=timeout + CONNECT_TIMEOUT_SECONDS, stream=stream
        )
        if isinstance(result, CertificateChangeEvent):
            return result
        return self._parse_response_document(_parse_change_event, result)

    async def fetch_roots_and_crls(self, issuer: str) -> OfferedTrust:
        """Return the root certificates and the CRLs of an issuer's CA."""
        document = await self._send_read_request("GET", f"/issuers/{quote(issuer, safe='')}/trust")
        return self._parse_response_document(OfferedTrust.from_json, document)

    async def find_serials_droppable_from_crl(self, issuer: str, serials: Iterable[int]) -> frozenset[int]:
        """Return which of these revoked serial numbers need not stay in an issuer's CRL. This changes nothing."""
        return await self._send_revocation_restore(issuer, {"serials": [f"{serial:x}" for serial in sorted(serials)]})

    async def restore_revocations(self, issuer: str, crl: str) -> frozenset[int]:
        """Have the server revoke the certificates in a CRL (PEM) again. Return the serials that the CRL may drop."""
        return await self._send_revocation_restore(issuer, {"crl": crl})

    async def _send_revocation_restore(self, issuer: str, body: Mapping[str, Any]) -> frozenset[int]:
        path = f"/issuers/{quote(issuer, safe='')}/revocations/restore"
        response = await self._send_write_request("POST", path, body, timeout=_RESTORE_TIMEOUT_SECONDS)
        return self._parse_response_document(
            lambda document: frozenset(int(serial, 16) for serial in document["droppable"]), response
        )

    async def send_host_report(self, document: Mapping[str, Any]) -> None:
        """Report which certificates are installed and served on this host."""
        await self._send_write_request("POST", "/certificate/report", document, timeout=READ_TIMEOUT_SECONDS)

    async def report_discovered_certificates(self, document: Mapping[str, Any]) -> None:
        """Report discovered certificates, in batches of `_DISCOVERY_BATCH_SIZE`."""
        discovered = document["found"]
        for start in range(0, len(discovered) or 1, _DISCOVERY_BATCH_SIZE):
            batch = {**document, "found": discovered[start : start + _DISCOVERY_BATCH_SIZE]}
            await self._send_write_request("POST", "/findings", batch, timeout=READ_TIMEOUT_SECONDS)

    async def list_due_endpoints(self, host: str) -> DueChecksResponse:
        """Return the monitored endpoints that this host should check now."""
        return self._parse_response_document(
            lambda document: msgspec.convert(document, DueChecksResponse),
            await self._send_read_request("GET", f"/endpoint-checks?{urlencode({'host': host})}"),
        )

    async def report_endpoint_check(self, endpoint_id: str, report: EndpointProbeReport) -> None:
        """Report what this host has seen at a monitored endpoint."""
        path = f"/endpoint-checks/{quote(endpoint_id, safe='')}"
        await self._send_write_request("POST", path, attrs.asdict(report), timeout=READ_TIMEOUT_SECONDS)

    async def _send_read_request(
        self, method: str, path: str, *, long_poll_timeout: float = 0.0, stream: StreamOptions | None = None
    ) -> Any:
        """Send a read-only request, with retries on every server.

        With `long_poll_timeout`, the request may take that many seconds, and is sent to each server only once.
        Returns the JSON document, or the result of `stream.read` if the response is an event stream.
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
                response = await self._send_with_token_fallback(method, path, None, timeout, may_stream=bool(stream))
                if stream and _is_event_stream(response):
                    async with aclosing(response):
                        return await stream.read(response)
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
        self, method: str, path: str, body: Mapping[str, Any] | None = None, *, timeout: float | None = None
    ) -> Any:
        """Send a request that changes state. It is repeated only if it arrived during a leader change.

        The new leader continues the work of the previous leader, and the repeated request joins that work.
        """
        leader_change: _LeaderChangeInProgress | None = None
        for attempt in range(self._common.http_client_retry_max + 1):
            try:
                return await self._send_write_request_once(method, path, body, timeout)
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
        self, method: str, path: str, body: Mapping[str, Any] | None, timeout: float | None
    ) -> Any:
        """Send a request that changes state to the first server that can be reached."""
        last_error = ""
        for _ in self._settings.urls:
            try:
                response = await self._send_with_token_fallback(
                    method, path, body, timeout or self._common.certificate_timeout
                )
            except httpx.HTTPError as error:
                last_error = describe_connection_error(self._urls[0], error, self._settings)
                # With TLS 1.3, a client learns only after sending that the handshake has failed.
                if isinstance(error, _REQUEST_NOT_SENT_ERRORS) or str(error) == CLIENT_CERTIFICATE_REQUIRED_MESSAGE:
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
            if response.is_error and is_key_rejection_problem(parse_problem_document(response)):
                raise build_key_refused_error(response, str((body or {}).get("csr", "")))
            if response.status_code in _RETRYABLE_STATUSES:
                if parse_problem_document(response).get("type") in _IN_PROGRESS_PROBLEMS:
                    raise OrderInProgress(f"{method} {path}: {extract_error_message(response)}")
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


@asynccontextmanager
async def open_server_client(
    settings: ServerConnectionSettings,
    common: CommonSection,
    server_selector: PreferredServerSelector | None = None,
    connections: ReusableResource[httpx.AsyncClient] | None = None,
) -> AsyncIterator[ServerClient]:
    """Yield a client for the server's API. `server_selector` and `connections` may outlive the block."""

    def create_http_client() -> httpx.AsyncClient:
        transport = ProxyAwareHttpTransport(
            settings.tls or create_client_tls_context(),
            settings.environ,
            max_connections=_MAX_CONNECTIONS,
            idle_timeout=_IDLE_CONNECTION_SECONDS,
            max_age=_MAX_CONNECTION_AGE_SECONDS,
        )
        return httpx.AsyncClient(transport=transport, follow_redirects=False, headers=_USER_AGENT_HEADERS)

    async with (connections or ReusableResource()).open_or_reuse(settings.tls, create_http_client) as client:
        yield ServerClient(settings, common, client, server_selector)


def _is_event_stream(response: httpx.Response) -> bool:
    return response.is_success and response.headers.get("Content-Type", "").startswith(EVENT_STREAM_MEDIA_TYPE)


def _parse_host_enrollment(document: Mapping[str, Any]) -> HostEnrollment:
    entry = document["certificate"]
    key_type = document.get("key_type") or entry.get("key_type", "")
    return HostEnrollment(
        document["owner"],
        document["names"],
        entry,
        document["token"],
        key_type,
        document.get("uid", ""),
        staging=document.get("staging") is True,
        trusted_issuer=document.get("trusted_issuer", ""),
    )


def _parse_change_event(document: Mapping[str, Any]) -> CertificateChangeEvent:
    redeliveries = {str(name): int(requested_at) for name, requested_at in document.get("redeliver", {}).items()}
    return CertificateChangeEvent(str(document["digest"]), document["changed"] is True, redeliveries)


def _build_certificate_id_params(certificate: Certificate | CertificateStateEntry) -> dict[str, str]:
    return {"issuer": certificate.issuer, "domain": certificate.domain, "name": certificate.name}


def _build_certificate_api_path(certificate: Certificate | CertificateStateEntry) -> str:
    """Return the path of a certificate, with its name if it has one."""
    path = f"/certificate/{quote(certificate.issuer, safe='')}/{quote_domain_for_api_path(certificate.domain)}"
    return f"{path}?name={quote(certificate.name, safe='')}" if certificate.name else path


def _is_fingerprint_revoked(versions: Sequence[Mapping[str, Any]] | None, fingerprint: str) -> bool | None:
    if versions is None:  # from the Go program
        return None
    matching = [version for version in versions if version["fingerprint"] == fingerprint]
    if not matching:  # revoked versions are destroyed, and their fingerprints may be lost
        return any(version["destroyed"] for version in versions)
    return not any(version["valid"] and not version["unrevoked"] for version in matching)


def _parse_certificate_list(document: Any) -> Sequence[ListedCertificate]:
    if document is None:  # the Go program's empty list
        return []
    if not isinstance(document, list):
        raise TypeError("not a list")
    return [ListedCertificate.of(entry) for entry in document]


def build_request_from_config(
    configured: ConfiguredCertificate, common: CommonSection, csr: str = ""
) -> dict[str, Any]:
    """Return the request body for a configured certificate. Raises InvalidRequest like `build_request_params`."""
    days = configured.days or common.cert_days
    key_type = configured.key_type or DEFAULT_KEY_TYPE
    return build_request_params(attrs.evolve(configured, days=days, key_type=key_type), csr=csr)


def build_request_params(certificate: ConfiguredCertificate | Certificate, **overrides: Any) -> dict[str, Any]:
    """Return the complete request body for a certificate: omitting a field would change it and cause a new order.

    Empty values are left out, as they mean the same. Raises InvalidRequest if a value contains a private key: this
    server would reject the key, but the Go original stores it.
    """
    params = {**{name: getattr(certificate, name) for name in AGENT_SETTINGS}, **overrides}
    for name, value in params.items():
        refuse_private_keys(value, name)
    return {name: value for name, value in params.items() if value}


class _LeaderChangeInProgress(ServerUnavailable):
    """The cluster is changing its leader. Repeat the request after `retry_after` seconds; None if not specified."""

    def __init__(self, message: str, retry_after: float | None) -> None:
        super().__init__(message)
        self.retry_after = retry_after
