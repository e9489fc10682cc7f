"""The agent's client for the server's API."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote, urlencode

import attrs
import httpx
import msgspec

from acme_manager import __version__
from acme_manager.agent.config.model import DEFAULT_KEY_TYPE, CommonSection, ConfiguredCertificate, ListedCertificate
from acme_manager.agent.host.identity import get_reported_host_name, read_machine_id
from acme_manager.agent.resources import ReusableResource
from acme_manager.agent.server.connection import (
    CONNECT_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    PreferredServerSelector,
    ServerConnectionSettings,
)
from acme_manager.agent.server.errors import (
    API_PREFIX,
    ServerRejectedRequest,
    ServerUnavailable,
    describe_connection_error,
    extract_error_message,
    strip_secrets_from_url,
)
from acme_manager.agent.server.failover import FailoverClient
from acme_manager.agent.server.offered_trust import OfferedTrust
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.net.tls import create_client_tls_context
from acme_manager.common.net.transport import ProxyAwareHttpTransport
from acme_manager.domain.certificates.certificate import (
    AGENT_SETTINGS,
    Certificate,
    StoredCertificate,
    stored_certificate_from_json,
)
from acme_manager.domain.certificates.names import quote_domain_for_api_path
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.key_exchange import HOST_CSR_API_PATH, HostCsrParams
from acme_manager.domain.hosts.migration import MigrationStatus
from acme_manager.domain.hosts.service_snippets import UPGRADE_SCRIPT_PATH
from acme_manager.domain.hosts.sync import SYNC_API_PATH
from acme_manager.domain.text.sanitize import refuse_private_keys

if TYPE_CHECKING:
    from acme_manager.domain.endpoints.probe_report import DueChecksResponse, EndpointProbeReport

_Response = TypeVar("_Response")
_USER_AGENT_HEADERS = {"User-Agent": f"acme-manager-client/{__version__}"}
_MAX_CONNECTIONS = 16  # more than the number of concurrent steps in a run
_IDLE_CONNECTION_SECONDS = 30.0
_MAX_CONNECTION_AGE_SECONDS = 6 * 3600.0  # several event streams share one TLS handshake
_RESTORE_TIMEOUT_SECONDS = 120.0
_OUTDATED_HOST_USES = {HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.ARRIVING}
_DISCOVERY_BATCH_SIZE = 200  # certificates in a request


class CertificateChangeEvent(msgspec.Struct, frozen=True):
    """The server's response to a long poll: the digest of the agent's certificates, and whether it has changed.

    `redeliver` maps each destination that must be deployed to again to the server's time of that request.
    `is_csr_awaited` is True if an order has begun to wait for a CSR from this host.
    """

    digest: str
    changed: bool
    redeliver: Mapping[str, int] = {}
    is_csr_awaited: bool = False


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
    key_type: str = ""  # of the issued certificate
    uid: str = ""  # of the certificate
    readable_certificates: Sequence[Certificate] | None = None  # with the host's existing token; None: no token
    staging: bool = False  # the certificate is from a staging CA
    trusted_issuer: str = ""  # the host gets this issuer's roots and CRLs, instead of a certificate
    needs_route: bool = False  # the names' HTTP-01 challenges must reach the server
    has_foreign_key: bool = False  # another host holds the key, so this host gets no further version

    @property
    def title(self) -> str:
        """What the setup is for."""
        return f"the clients of {self.trusted_issuer}" if self.trusted_issuer else self.names[0]


class RenewalFailure(msgspec.Struct, frozen=True):
    """A check that has failed in the server's renewal test."""

    check: str
    detail: str
    remedy: str = ""
    record: str = ""  # the DNS record that is the fix


class ServerClient(FailoverClient):
    """A client for the server's API. Its methods raise ServerUnavailable and ServerRejectedRequest.

    Methods that wait for a CA raise OrderInProgress if the order takes too long; repeating the request joins that
    order.
    """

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
        may_consume_token = bool(host) and not failure_reason
        document = await self._send_write_request(
            "POST", "/invitation/host", body, timeout=READ_TIMEOUT_SECONDS, is_idempotent=not may_consume_token
        )
        return self._parse_response_document(_parse_host_enrollment, document)

    async def release_certificates(self, uids: Collection[str], host: str) -> None:
        """End the access of this host's token to certificates. Repeating the request changes nothing."""
        body = {"uids": sorted(uids), "host": host, "machine_id": read_machine_id()}
        await self._send_write_request("POST", "/token/self/release", body, timeout=READ_TIMEOUT_SECONDS)

    async def send_migration_request(self, path: str, params: object) -> MigrationStatus:
        """Send one of the messages of a host migration, and return the migration's status."""
        timeout = READ_TIMEOUT_SECONDS if path == "/status" else None  # a node may freeze during the long poll
        document = await self._send_write_request(
            "POST", f"/invitation/migration{path}", msgspec.to_builtins(params), timeout=timeout, is_idempotent=True
        )
        return self._parse_response_document(lambda status: msgspec.convert(status, MigrationStatus), document)

    async def send_sync_request(self, path: str, params: object, response_type: type[_Response]) -> _Response:
        """Send one of the messages of `sync`. `path` is relative to SYNC_API_PATH, and empty for that route itself."""
        document = await self._send_write_request(
            "POST", SYNC_API_PATH + path, msgspec.to_builtins(params), is_idempotent=True
        )
        return self._parse_response_document(lambda response: msgspec.convert(response, response_type), document)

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
                advice = f"if the server is behind a reverse proxy, the proxy must forward {UPGRADE_SCRIPT_PATH}"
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

    async def is_version_revoked(
        self, entry: CertificateStateEntry, fingerprint: str, *, issued_at: int = 0
    ) -> bool | None:
        """Return True if the certificate's version with this fingerprint is revoked, or about to be.

        Return None if the server does not provide that information. A version that the server doesn't list shares the
        fate of all versions that were current at `issued_at` (Unix milliseconds) or later.
        """
        query = _build_certificate_id_params(entry) | {"versions": "true"}
        with suppress(ServerRejectedRequest):
            document = await self._send_read_request("GET", f"/certificate/metadata?{urlencode(query)}")
            return self._parse_response_document(
                lambda certificates: _is_fingerprint_revoked(certificates[0].get("versions"), fingerprint, issued_at),
                document,
            )
        return None

    async def list_hosts_using_certificate(
        self, certificate: Certificate | CertificateStateEntry, *, outdated: bool = False
    ) -> Mapping[str, str]:
        """Return the hosts that reported within a day that their configuration lists the certificate.

        With `outdated`, return instead the hosts that may use an earlier version, however old their last report is.
        Each host maps to its installed fingerprint. The Go server returns no hosts.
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

    async def list_renewal_failures(self, entry: Mapping[str, Any]) -> Sequence[RenewalFailure]:
        """Have the server test the renewal of an enrollment's certificate."""
        body = {field: entry.get(field, "") for field in ("issuer", "domain", "name")}
        document = await self._send_write_request(
            "POST", "/certificate/renew/check/agent", body, timeout=READ_TIMEOUT_SECONDS
        )
        return self._parse_response_document(
            lambda result: msgspec.convert(result["failures"], list[RenewalFailure]), document
        )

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

    async def send_host_csr(self, params: HostCsrParams) -> StoredCertificate | None:
        """Send the CSR for a key that this host holds, and return any version that the server has ordered with it."""
        document = await self._send_write_request("POST", HOST_CSR_API_PATH, attrs.asdict(params), is_idempotent=True)
        return self._parse_response_document(stored_certificate_from_json, document) if document else None

    async def deletion_revokes_by_default(self, certificate: Certificate) -> bool:
        """Return True if the server would revoke a certificate with its deletion, as a client certificate."""
        body = {"action": "delete", "certificates": [certificate.key]}
        try:
            document = await self._send_write_request(
                "POST", "/impact", body, timeout=READ_TIMEOUT_SECONDS, is_idempotent=True
            )
        except ServerRejectedRequest as error:
            if error.status in {httpx.codes.NOT_FOUND, httpx.codes.METHOD_NOT_ALLOWED}:  # the Go program has no preview
                return False
            raise
        return self._parse_response_document(lambda result: bool(result["impacts"][0].get("revokes")), document)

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
        if stream:
            query += [("stream", f"{stream.seconds:g}"), ("host", stream.host), ("machine_id", read_machine_id())]
        result = await self._send_read_request(
            "GET",
            f"/events?{urlencode(query)}",
            long_poll_timeout=timeout + CONNECT_TIMEOUT_SECONDS,
            read_stream=stream.read if stream else None,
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
            await self._send_write_request("POST", "/discovery", batch, timeout=READ_TIMEOUT_SECONDS)

    async def list_due_endpoints(self, host: str) -> DueChecksResponse:
        """Return the monitored endpoints that this host should check now."""
        from acme_manager.domain.endpoints.probe_report import DueChecksResponse  # noqa: PLC0415 only for the service

        return self._parse_response_document(
            lambda document: msgspec.convert(document, DueChecksResponse),
            await self._send_read_request("GET", f"/endpoint-checks?{urlencode({'host': host})}"),
        )

    async def report_endpoint_check(self, endpoint_id: str, report: EndpointProbeReport) -> None:
        """Report what this host has seen at a monitored endpoint."""
        path = f"/endpoint-checks/{quote(endpoint_id, safe='')}"
        await self._send_write_request("POST", path, attrs.asdict(report), timeout=READ_TIMEOUT_SECONDS)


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
        needs_route=document.get("needs_route") is True,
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


def _is_fingerprint_revoked(
    versions: Sequence[Mapping[str, Any]] | None, fingerprint: str, issued_at: int
) -> bool | None:
    if versions is None:  # from the Go program
        return None
    matching = [version for version in versions if version["fingerprint"] == fingerprint]
    if not matching:  # revoked versions are destroyed, and their fingerprints may be lost
        candidates = _select_versions_current_since(versions, issued_at) if issued_at else versions
        return any(version["destroyed"] or version["unrevoked"] for version in candidates)
    return not any(version["valid"] and not version["unrevoked"] for version in matching)


def _select_versions_current_since(versions: Sequence[Mapping[str, Any]], unix_ms: int) -> Sequence[Mapping[str, Any]]:
    """Return the version that was current at a time, and all later versions."""
    creation_times = [datetime.fromisoformat(version["created"]).timestamp() * 1000 for version in versions]
    start = max((created for created in creation_times if created <= unix_ms), default=0)
    return [version for version, created in zip(versions, creation_times, strict=True) if created >= start]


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


async def list_other_hosts_using_certificate(
    server_client: ServerClient, certificate: Certificate | CertificateStateEntry
) -> Mapping[str, str]:
    """Return the other hosts whose configuration lists a certificate, with their installed fingerprints."""
    return {
        host: fingerprint
        for host, fingerprint in (await server_client.list_hosts_using_certificate(certificate)).items()
        if host != get_reported_host_name()
    }
