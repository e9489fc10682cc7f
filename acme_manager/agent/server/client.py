"""The agent's client for the server's API.

A request is retried, and sent to other servers, only if that is safe: if it only reads, or if it did not reach a
server. A request that may have reached a server is never repeated, because the CA would see two orders. The next run
determines its outcome.
"""

from __future__ import annotations

import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from typing import Any, TypeVar
from urllib.parse import quote, urlencode, urljoin, urlsplit

import attrs
import httpx
import msgspec
import structlog
import trio

from acme_manager import __version__
from acme_manager.agent.config.model import CommonSection, ListedNames, WantedCertificate
from acme_manager.agent.diff import DEFAULT_KEY_TYPE
from acme_manager.agent.resources import KeptOpen
from acme_manager.agent.server.key_refusal import refuses_key
from acme_manager.agent.state.model import KnownCertificate
from acme_manager.domain.certificate import AGENT_SETTINGS, Certificate, StoredCertificate, stored_from_json
from acme_manager.domain.encoding import object_in
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.sanitize import refuse_private_keys
from acme_manager.domain.service_snippets import UPGRADE_SCRIPT_PATH
from acme_manager.domain.times import parse_http_date
from acme_manager.errors import AcmeManagerError, OrderUnderWay
from acme_manager.net.errors import NEEDS_CERTIFICATE, causes, distrust, page_in, remedy_for
from acme_manager.net.pool import Connections
from acme_manager.net.proxy_transport import DOUBT
from acme_manager.net.tls import client_tls
from acme_manager.util.backoff import Pauses
from acme_manager.util.systemd import how_to_apply

_log = structlog.get_logger(__name__)

_WHO = {"User-Agent": f"acme-manager-client/{__version__}"}
_CONNECTIONS = 16  # more than the number of concurrent steps in a run
_IDLE = 30.0
_RESTORE_TIMEOUT_SECONDS = 120.0
_LATE = {HostUse.OLD_SERVED, HostUse.ARRIVING}


class Event(msgspec.Struct, frozen=True):
    """The server's response to a long poll: the digest of the agent's certificates, and whether it has changed.

    `redeliver` maps each destination that must be deployed to again to the server's time of that request.
    """

    digest: str
    changed: bool
    redeliver: Mapping[str, int] = {}


class AcmeKey(msgspec.Struct, frozen=True):
    """The External Account Binding with which an ACME client orders using the token's rights, limited to `domains`."""

    directory: str
    kid: str
    hmac_key: str
    domains: tuple[str, ...]


class HostCode(msgspec.Struct, frozen=True):
    """The result of redeeming an enrollment token: the certificate's owner, names and entry, and an API token."""

    owner: str
    names: Sequence[str]
    entry: Mapping[str, Any]
    token: str
    key_type: str = ""  # of the issued certificate; older servers do not send it


class Manager:
    """A client for the server's API. Its methods raise ServerUnavailable and ServerRejectedRequest.

    Methods that wait for a CA raise OrderUnderWay if the order takes too long; repeating the request joins that order.
    """

    def __init__(
        self, access: Access, common: CommonSection, client: httpx.AsyncClient, preference: Preference | None = None
    ) -> None:
        self._access = access
        self._common = common
        self._client = client
        self._preference = preference or Preference()
        self._urls = self._preference.order(access.urls)
        self.tokens = [access.token, *access.earlier]
        self.renewal_due = False  # whether the server has asked for the token to be renewed
        self.date: datetime | None = None  # from the Date header of the last response
        self.configured = access.urls[0]  # the first URL that the administrator configured
        self.nodes: tuple[str, ...] | None = None  # as announced by the server; None until it does

    async def renew_token(self) -> str:
        """Renew the API token and return its successor.

        The old token stays valid until it expires, and renewing it again returns the same successor.
        """
        return self._read(lambda document: str(document["token"]), await self._change("POST", "/token/self/renew"))

    async def use_code(self, code: str, host: str = "", trouble: str = "") -> HostCode:
        """Return the details of an enrollment token.

        If `host` is given and has no API token yet, the enrollment token is consumed and the result has an API token.
        With `failure_reason`, the host only reports why it does not use the enrollment token.
        """
        body = {"code": code, "host": host, "trouble": trouble}
        document = await self._change("POST", "/invitation/host", body, patience=READ_TIMEOUT)
        return self._read(_host_code, document)

    async def upgrade_script(self) -> str:
        """Return the shell script that upgrades the agent, from the first server that answers."""
        last_error = ""
        for url in self._urls:
            try:
                response = await self._client.get(
                    url.removesuffix(_API) + UPGRADE_SCRIPT_PATH,
                    timeout=httpx.Timeout(READ_TIMEOUT, connect=CONNECT_TIMEOUT),
                )
            except httpx.HTTPError as error:
                last_error = why_none(url, error, self._access)
                continue
            if response.status_code == httpx.codes.NOT_FOUND:
                advice = (
                    "upgrade the server first. If it is behind a reverse proxy, the proxy must forward "
                    f"{UPGRADE_SCRIPT_PATH}"
                )
                raise ManagerRefused(
                    f"{_public(url)} does not provide the agent's upgrade script: {advice}", response.status_code
                )
            if response.is_success and response.headers.get("Content-Type", "").startswith("text/plain"):
                return response.text
            last_error = message(response)
        raise ManagerUnavailable(
            f"no server has sent the upgrade script: {last_error}. Check that the server is reachable, then run the "
            "upgrade again"
        )

    async def acme_key(self) -> AcmeKey:
        """Return the EAB credentials that belong to the API token."""
        domains = self._read(
            lambda token: tuple(map(str, token.get("domains", ()))), await self._ask("GET", "/token/self")
        )
        document = await self._ask("POST", "/token/self/acme-key")  # this POST changes nothing
        return self._read(lambda key: AcmeKey(key["directory"], key["kid"], key["hmac_key"], domains), document)

    async def issuers(self) -> Sequence[str]:
        """Return the issuers that the token may use; none if the server does not list them, like the Go original."""
        with suppress(ManagerRefused):
            return self._read(
                lambda issuers: [str(issuer["name"]) for issuer in issuers], await self._ask("GET", "/issuers")
            )
        return ()

    async def certificates(self) -> Sequence[ListedNames]:
        """Return the metadata of all certificates of the token's owner."""
        return self._read(_all_listed, await self._ask("GET", "/certificate/metadata"))

    async def fetch(self, certificate: Certificate | KnownCertificate) -> StoredCertificate:
        """Fetch a certificate with its PEM."""
        return self._read(stored_from_json, await self._ask("GET", _path(certificate)))

    async def has_revoked(self, entry: KnownCertificate, seen: str) -> bool | None:
        """Return True if the certificate's version with this fingerprint is revoked, or about to be.

        Return None if the server does not provide that information.
        """
        query = _id_of(entry) | {"versions": "true"}
        with suppress(ManagerRefused):
            document = await self._ask("GET", f"/certificate/metadata?{urlencode(query)}")
            return self._read(lambda certificates: _is_revoked(certificates[0].get("versions"), seen), document)
        return None

    async def listed_on(self, certificate: Certificate | KnownCertificate, *, old: bool = False) -> Mapping[str, str]:
        """Return the hosts that reported within a day that their configuration lists the certificate.

        With `outdated`, return instead the hosts that had installed or served an earlier version in their last report,
        within a week. Each host maps to its installed fingerprint. Older servers return no hosts.
        """
        try:
            document = await self._ask("GET", f"/certificate/reports?{urlencode(_id_of(certificate))}")
        except ManagerRefused as error:
            if error.status == httpx.codes.NOT_FOUND:
                return {}
            raise
        return self._read(
            lambda reports: {
                report["host"]: report["fingerprint"] for report in reports if self._counts(report, old=old)
            },
            document,
        )

    def _counts(self, one: Mapping[str, Any], *, old: bool) -> bool:
        if old:
            matches = not one["current"] or one.get("use") in _LATE
            max_age = timedelta(days=7)
        else:
            matches = bool(one.get("listed"))
            max_age = timedelta(days=1)
        cutoff = self.date and self.date - max_age  # by the server's clock
        return matches and (cutoff is None or datetime.fromisoformat(one["reported_at"]) > cutoff)

    async def objections(self, params: Mapping[str, Any]) -> Sequence[str]:
        """Return why a certificate request would fail, with remedies, as far as the server knows without an order."""
        try:
            document = await self._change("POST", "/certificate/check", params, patience=READ_TIMEOUT)
        except ManagerRefused as error:
            if error.status in {httpx.codes.NOT_FOUND, httpx.codes.METHOD_NOT_ALLOWED}:  # the Go program has no check
                return []
            raise
        failures = self._read(
            lambda result: [finding for finding in result["findings"] if finding["ok"] is False], document
        )
        return [": ".join(filter(None, (failure["detail"], failure.get("remedy")))) for failure in failures]

    async def create(self, params: Mapping[str, Any], *, refuse_revoked_key: bool = False) -> StoredCertificate:
        """Request a certificate and wait for it.

        With `refuse_revoked_key`, raises KeyRefused if a certificate with the same key was revoked for any reason.
        """
        path = "/certificate?refuse_revoked_key=true" if refuse_revoked_key else "/certificate"
        return self._read(stored_from_json, await self._change("POST", path, params))

    async def update(self, params: Mapping[str, Any]) -> StoredCertificate:
        """Reissue a certificate, or update its metadata."""
        return self._read(stored_from_json, await self._change("PUT", "/certificate", params))

    async def renew(self, certificate: Certificate | KnownCertificate) -> StoredCertificate:
        """Renew a certificate now."""
        return self._read(stored_from_json, await self._change("POST", "/certificate/renew", _id_of(certificate)))

    async def delete(self, certificate: Certificate, *, revoke: bool) -> None:
        """Delete a certificate; with `revoke`, only after it is revoked. A missing certificate is not an error."""
        try:
            path = f"{_path(certificate)}{'&' if certificate.name else '?'}revoke={str(revoke).lower()}"
            await self._change("DELETE", path)
        except ManagerRefused as error:
            if error.status != httpx.codes.NOT_FOUND:
                raise

    async def events(self, known: str, wait: float, followed: Sequence[str] = ()) -> Event:
        """Wait at most `timeout` seconds until the digest of the certificates differs from `last_digest`.

        `identities` (names, or `issuer/domain`) limits the digest to those certificates. If a server does not respond,
        the next server is tried; none is tried twice.
        """
        query = [("digest", known), ("wait", f"{wait:g}"), *(("certificate", identity) for identity in followed)]
        return self._read(_event, await self._ask("GET", f"/events?{urlencode(query)}", long=wait + CONNECT_TIMEOUT))

    async def trust(self, issuer: str) -> tuple[str, str]:
        """Return the root certificates and the CRLs of an issuer's CA, in PEM."""
        document = await self._ask("GET", f"/issuers/{quote(issuer, safe='')}/trust")
        return self._read(lambda bundle: (str(bundle["roots"]), str(bundle["revoked"])), document)

    async def droppable_serials(self, issuer: str, serials: Iterable[int]) -> frozenset[int]:
        """Return which of these revoked serial numbers need not stay in an issuer's CRL. This changes nothing."""
        return await self._restore(issuer, {"serials": [f"{serial:x}" for serial in sorted(serials)]})

    async def restore_revocations(self, issuer: str, crl: str) -> frozenset[int]:
        """Have the server revoke the certificates in a CRL (PEM) again. Return the serials that the CRL may drop."""
        return await self._restore(issuer, {"crl": crl})

    async def _restore(self, issuer: str, body: Mapping[str, Any]) -> frozenset[int]:
        path = f"/issuers/{quote(issuer, safe='')}/revocations/restore"
        response = await self._change("POST", path, body, patience=_RESTORE_TIMEOUT_SECONDS)
        return self._read(lambda document: frozenset(int(serial, 16) for serial in document["droppable"]), response)

    async def report(self, document: Mapping[str, Any]) -> None:
        """Report which certificates are installed and served on this host."""
        await self._change("POST", "/certificate/report", document, patience=READ_TIMEOUT)

    async def tell_found(self, document: Mapping[str, Any]) -> None:
        """Report discovered certificates, in batches of `_DISCOVERY_BATCH_SIZE`."""
        discovered = document["found"]
        for start in range(0, len(discovered) or 1, _TOGETHER):
            batch = {**document, "found": discovered[start : start + _TOGETHER]}
            await self._change("POST", "/findings", batch, patience=READ_TIMEOUT)

    async def _ask(self, method: str, path: str, *, long: float = 0.0) -> Any:
        """Send a read-only request, with retries on every server.

        With `long_poll_timeout`, the request may take that many seconds, and is sent to each server only once.
        """
        last_error = "no server is configured"
        attempts = len(self._urls) if long else max(self._common.http_client_retry_max + 1, len(self._urls))
        for attempt in range(attempts):
            retry_after: float | None = None
            has_untried_server = attempt + 1 < len(self._urls)
            timeout = long or (_GLANCE if has_untried_server else READ_TIMEOUT)
            try:
                response = await self._send(method, path, None, timeout)
            except httpx.HTTPError as error:
                last_error = why_none(self._urls[0], error, self._access)
                self._turn_to_the_next()
            else:
                if response.status_code not in {*_AGAIN, *self._common.http_client_retry_status_code}:
                    return self._document(response)
                last_error = message(response)
                retry_after = _retry_after(response)
                self._turn_to_the_next()
            all_servers_tried = (attempt + 1) % len(self._urls) == 0
            if all_servers_tried and attempt < self._common.http_client_retry_max and not long:
                delay = self._pause(attempt, retry_after)
                _log.debug("server did not answer", path=path, error=last_error, retry_in=round(delay, 3))
                await trio.sleep(delay)
        raise ManagerUnavailable(
            f"no server answered {method} {path.partition('?')[0]} (check that the ACME Manager server is running and "
            f"reachable): {last_error}"
        )

    async def _change(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, *, patience: float | None = None
    ) -> Any:
        """Send a request that changes state. It is repeated only if it arrived during a leader change.

        The new leader continues the work of the previous leader, and the repeated request joins that work.
        """
        leader_change: _LeaderChanges | None = None
        for attempt in range(self._common.http_client_retry_max + 1):
            try:
                return await self._change_once(method, path, body, patience)
            except _LeaderChanges as error:
                leader_change = error
            except ManagerRefused as error:
                if leader_change is None or error.status != httpx.codes.CONFLICT:
                    raise
                raise leader_change from error  # the first attempt succeeded: the next run finds the result
            if attempt < self._common.http_client_retry_max:
                await trio.sleep(self._pause(attempt, leader_change.pause))
        assert leader_change is not None, "there is at least one attempt"
        raise leader_change

    async def _change_once(self, method: str, path: str, body: Mapping[str, Any] | None, patience: float | None) -> Any:
        """Send a request that changes state to the first server that can be reached."""
        last_error = ""
        for _ in self._access.urls:
            try:
                response = await self._send(method, path, body, patience or self._common.certificate_timeout)
            except httpx.HTTPError as error:
                last_error = why_none(self._urls[0], error, self._access)
                # With TLS 1.3, a client learns only after sending that the handshake has failed.
                if isinstance(error, _UNSENT) or str(error) == NEEDS_CERTIFICATE:
                    self._turn_to_the_next()
                    continue
                raise ManagerUnavailable(
                    f"{method} {path} was sent, but its outcome is unknown (check `acme-manager-client status` "
                    f"before you repeat the request): {last_error}"
                ) from error
            # A renewal that was carried out would be carried out again.
            retryable_types = _LEADERLESS if path == "/certificate/renew" else (*_LEADERLESS, _CUT_OFF)
            if (
                response.status_code == httpx.codes.SERVICE_UNAVAILABLE
                and _problem(response).get("type") in retryable_types
            ):
                self._turn_to_the_next()
                raise _LeaderChanges(f"{method} {path}: {message(response)}", _retry_after(response))
            if response.is_error and refuses_key(_problem(response)):
                raise _key_refusal(response, str((body or {}).get("csr", "")))
            if response.status_code in _AGAIN:
                if _problem(response).get("type") in _UNDER_WAY:
                    raise OrderUnderWay(f"{method} {path}: {message(response)}")
                is_order_failure = response.status_code == httpx.codes.INTERNAL_SERVER_ERROR
                error_class = OrderFailed if is_order_failure else ManagerUnavailable
                raise error_class(f"{method} {path}: {message(response)}")
            return None if response.status_code == httpx.codes.NO_CONTENT else self._document(response)
        raise ManagerUnavailable(
            f"no server can be reached for {method} {path} (check the network, and that the ACME Manager server is "
            f"running): {last_error}"
        )

    def _document(self, response: httpx.Response) -> Any:
        if response.status_code == httpx.codes.UNAUTHORIZED and self._access.remedy:
            raise ManagerRefused(f"{message(response)}; {self._access.remedy}", response.status_code)
        if not response.is_success:
            raise ManagerRefused(message(response), response.status_code)
        try:
            return response.json()
        except ValueError:
            raise ManagerUnavailable(foreign(response)) from None

    def _read(self, read: Callable[[Any], T], document: Any) -> T:
        try:
            return read(document)
        except (ValueError, LookupError, AttributeError, TypeError) as error:
            raise ManagerUnavailable(
                f"the answer of {self._urls[0]} can't be read: {error!r}. Check that this URL is the API of an "
                "ACME Manager server"
            ) from error

    def _pause(self, attempt: int, asked_for: float | None) -> float:
        """Return the seconds until the next attempt: `retry_after` or a random backoff, up to the configured limit."""
        min_delay = self._common.http_client_retry_wait_min
        max_delay = self._common.http_client_retry_wait_max
        if asked_for is not None:
            return min(asked_for, max_delay)
        return random.uniform(min_delay, max(min_delay, Pauses(min_delay, max_delay).after(attempt)))  # noqa: S311 to spread the load

    def _turn_to_the_next(self) -> None:
        self._urls.append(self._urls.pop(0))
        self._preference.url = self._urls[0]

    async def _send(self, method: str, path: str, body: Mapping[str, Any] | None, patience: float) -> httpx.Response:
        while True:
            token = self.tokens[0]
            response = await self._client.request(
                method,
                self._urls[0].rstrip("/") + path,
                json=None if body is None else dict(body),
                headers={"Authorization": f"Bearer {token}"} if token else {},
                timeout=httpx.Timeout(patience, connect=CONNECT_TIMEOUT),
            )
            if response.status_code != httpx.codes.UNAUTHORIZED or token == self.tokens[-1]:
                self.renewal_due = response.headers.get("Token-Renewal") == "due"
                self.date = parse_http_date(response.headers.get("Date", ""))
                cluster_nodes = response.headers.get("Cluster-Nodes")
                is_server_authenticated = (
                    response.is_success and self._access.verified and response.url.scheme == "https"
                )
                if cluster_nodes is not None and is_server_authenticated:
                    self.nodes = tuple(
                        f"{url}/api/v1" for url in cluster_nodes.split(",") if url.startswith("https://")
                    )
                return response
            if token == self.tokens[0]:  # otherwise another task has already moved on to the next token
                del self.tokens[0]


@asynccontextmanager
async def open_manager(
    access: Access,
    common: CommonSection,
    preference: Preference | None = None,
    connections: KeptOpen[httpx.AsyncClient] | None = None,
) -> AsyncIterator[Manager]:
    """Yield a client for the server's API. `server_selector` and `connections` may outlive the block."""

    def create_http_client() -> httpx.AsyncClient:
        transport = Connections(access.tls or client_tls(), access.environ, most=_CONNECTIONS, idle=_IDLE)
        return httpx.AsyncClient(transport=transport, follow_redirects=False, headers=_WHO)

    async with (connections or KeptOpen()).use(access.tls, create_http_client) as client:
        yield Manager(access, common, client, preference)


def _host_code(document: Mapping[str, Any]) -> HostCode:
    entry = document["certificate"]
    key_type = document.get("key_type") or entry.get("key_type", "")
    return HostCode(document["owner"], document["names"], entry, document["token"], key_type)


def _event(document: Mapping[str, Any]) -> Event:
    redeliveries = {str(name): int(requested_at) for name, requested_at in document.get("redeliver", {}).items()}
    return Event(str(document["digest"]), document["changed"] is True, redeliveries)


def _id_of(certificate: Certificate | KnownCertificate) -> dict[str, str]:
    return {"issuer": certificate.issuer, "domain": certificate.domain, "name": certificate.name}


def _path(certificate: Certificate | KnownCertificate) -> str:
    """Return the path of a certificate, with its name if it has one."""
    path = f"/certificate/{quote(certificate.issuer, safe='')}/{quote(certificate.domain, safe='')}"
    return f"{path}?name={quote(certificate.name, safe='')}" if certificate.name else path


def _is_revoked(versions: Sequence[Mapping[str, Any]] | None, seen: str) -> bool | None:
    if versions is None:  # from the Go program
        return None
    matching = [version for version in versions if version["fingerprint"] == seen]
    if not matching:  # revoked versions are destroyed, and their fingerprints with them
        return any(version["destroyed"] for version in versions)
    return not any(version["valid"] and not version["unrevoked"] for version in matching)


def _all_listed(document: Any) -> Sequence[ListedNames]:
    if document is None:  # the Go program's empty list
        return []
    if not isinstance(document, list):
        raise TypeError("not a list")
    return [ListedNames.of(entry) for entry in document]


def as_requested(wanted: WantedCertificate, common: CommonSection, csr: str = "") -> dict[str, Any]:
    """Return the request body for a configured certificate. Raises InvalidRequest like `build_request_params`."""
    days = wanted.days or common.cert_days
    key_type = wanted.key_type or DEFAULT_KEY_TYPE
    return params_of(attrs.evolve(wanted, days=days, key_type=key_type), csr=csr)


def params_of(certificate: WantedCertificate | Certificate, **others: Any) -> dict[str, Any]:
    """Return the complete request body for a certificate: omitting a field would change it and cause a new order.

    Empty values are left out, as they mean the same. Raises InvalidRequest if a value contains a private key: this
    server would reject the key, but the Go original stores it.
    """
    params = {**{name: getattr(certificate, name) for name in AGENT_SETTINGS}, **others}
    for name, value in params.items():
        refuse_private_keys(value, name)
    return {name: value for name, value in params.items() if value}


WRONG_KEY = -1  # `verify_code` of the error raised when the pinned key does not match
_API = "/api/v1"
_WRONG_PLACE = "check that -client.manager-url is the URL of the server's API"


def why_none(server: str, error: httpx.HTTPError, access: Access | None = None) -> str:
    """Describe why a server did not respond, with a remedy if one is known."""
    detail = " in time" if isinstance(error, httpx.TimeoutException) else f": {str(error) or type(error).__name__}"
    # If a proxy is configured, its own error says so.
    if isinstance(error, httpx.ConnectTimeout) or any(isinstance(cause, socket.gaierror) for cause in causes(error)):
        proxy_setting = (
            f"{urlsplit(server).scheme}_proxy (for the service: in /etc/default/acme-manager-client, then restart it)"
        )
        return f"{server} did not answer{detail}; if this host needs a proxy to reach the server, set {proxy_setting}"
    return f"{server} did not answer{detail}{_remedy(error, access)}"


def _remedy(error: httpx.HTTPError, access: Access | None) -> str:
    apply_hint = (
        " for `setup`, and run it again" if access and access.for_setup else how_to_apply("acme-manager-client")
    )
    if isinstance(error, httpx.ProxyError):
        return "; after changing the proxy variable, restart the agent"
    if str(error) == NEEDS_CERTIFICATE and access and access.client_certificate_file:
        return (
            f"; the server rejected the client certificate {access.client_certificate_file}. Append the intermediate "
            "certificates to that file, and check that their root is in the server's tls.client_ca_file"
        )
    if str(error) == NEEDS_CERTIFICATE:
        return f"; set -client.tls-cert-file and -client.tls-key-file{apply_hint}"
    untrusted = distrust(error)
    if untrusted is None:
        return ""
    if untrusted.verify_code == WRONG_KEY:
        return (
            "; if a proxy inspects TLS, exempt the server from inspection; if the server has a new key, change "
            f"-client.tls-pinned-key{apply_hint}"
        )
    return remedy_for(
        untrusted,
        "; if the server's certificate is self-signed, set -client.tls-pinned-key (for `setup`: -pinned-key) to the "
        "tls_key value in the server's log; otherwise set -client.tls-ca-file to a file with the certificate of the "
        f"server's CA{apply_hint}",
        f"; set -client.manager-url to a host name that the server's certificate covers{apply_hint}",
    )


def message(response: httpx.Response) -> str:
    """Return the error message in a response, or a description of the response if it has none.

    The message is taken from the fields that this server and the Go original use. The API token is masked, because some
    servers echo the request.
    """
    candidates = [_problem(response).get(member) for member in ("detail", "error", "err")]
    text = next((candidate for candidate in candidates if isinstance(candidate, str) and candidate), None) or foreign(
        response
    )
    token = response.request.headers.get("Authorization", "").removeprefix("Bearer ")
    return text.replace(token, "***") if token else text


def foreign(response: httpx.Response) -> str:
    """Describe a response that does not come from the API: its content, and the URL that sent it."""
    url = _public(str(response.request.url))
    status = f"(HTTP status {response.status_code})"
    advice = response.extensions.get(DOUBT) or ("" if response.is_server_error else _WRONG_PLACE)
    if response.has_redirect_location:
        target = _public(urljoin(url, response.headers["Location"]))
        path = url.partition(_API)[2]
        api_has_moved = target.endswith(_API + path)
        apply_hint = how_to_apply("acme-manager-client")
        remedy = f"set -client.manager-url to {target.removesuffix(path)}{apply_hint}" if api_has_moved else advice
        return f"{url} redirects to {target} {status}; {remedy}"
    content_type = response.headers.get("Content-Type", "").partition(";")[0].strip()
    content = (
        "nothing" if not response.content else page_in(content_type, response.text) or content_type or "unknown data"
    )
    return f"{url} answered with {content} {status}" + (advice and f"; {advice}")


def _public(url: str) -> str:
    """Return a URL without the parts that may be secret."""
    parts = urlsplit(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="").geturl()


T = TypeVar("T")

_TOGETHER = 200  # certificates in a request
READ_TIMEOUT = 60.0  # for a request that does not wait for the CA
CONNECT_TIMEOUT = 10.0
_GLANCE = 10.0  # applies while there is another server to try
_AGAIN = frozenset({429, 500, 502, 503, 504})
_UNSENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError)
_UNDER_WAY = ("/problems/order-under-way", "/problems/operation-in-progress")
_LEADERLESS = ("/problems/not-leader", "/problems/no-quorum", "/problems/ring-not-ready")  # nothing was done
_CUT_OFF = "/problems/outcome-unknown"  # the leader was lost during the request


class ManagerUnavailable(AcmeManagerError):
    """No server gave a usable response; retrying later may help."""


class OrderFailed(ManagerUnavailable):
    """The server's order failed, and the CA may have counted it towards its rate limits."""


class _LeaderChanges(ManagerUnavailable):
    """The cluster is changing its leader. Repeat the request after `retry_after` seconds; None if not specified."""

    def __init__(self, message: str, pause: float | None) -> None:
        super().__init__(message)
        self.pause = pause


class ManagerRefused(AcmeManagerError):
    """The server rejected the request. `status` is the HTTP status."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class KeyRefused(AcmeManagerError):
    """The server or the CA does not accept the key of `csr`, which is empty for a renewal."""

    csr = ""


class _KeyRefusedByServer(KeyRefused, ManagerRefused):
    """The server rejected the key, so nothing was ordered."""


class _KeyRefusedByCa(KeyRefused, OrderFailed):
    """The CA rejected the key, and may have counted the order."""


def _key_refusal(response: httpx.Response, csr: str) -> KeyRefused:
    refusal: KeyRefused
    if response.is_server_error:
        refusal = _KeyRefusedByCa(message(response))
    else:
        refusal = _KeyRefusedByServer(message(response), response.status_code)
    refusal.csr = csr
    return refusal


@attrs.frozen(kw_only=True)
class Access:
    """The servers' URLs, which end in `/api/v1`, with the API token and the TLS and proxy settings."""

    urls: tuple[str, ...]
    token: str = attrs.field(repr=False)
    earlier: tuple[str, ...] = attrs.field(default=(), repr=False)  # tried next if `token` is rejected
    remedy: str = ""  # where the token comes from, and how to replace it
    tls: ssl.SSLContext | None = None  # None: the system's CAs are trusted
    environ: Mapping[str, str] = attrs.field(factory=dict, repr=False)  # specifies proxies
    verified: bool = True  # whether the servers' certificates are verified
    client_certificate_file: str = ""  # for error messages
    for_setup: bool = False  # advice refers to the flags of `setup`, not those of the service


@attrs.define(eq=False)
class Preference:
    """Remembers the server that was used last, so that an unavailable server costs its timeout only once."""

    url: str = ""

    def order(self, urls: Sequence[str]) -> list[str]:
        """Return the URLs in the order in which to try them, starting with the preferred server."""
        first = urls.index(self.url) if self.url in urls else 0
        return [*urls[first:], *urls[:first]]


def _problem(response: httpx.Response) -> Mapping[str, Any]:
    """Return the members of the problem document in a response; none if it has another content."""
    return object_in(response.content) or {}


def _retry_after(response: httpx.Response) -> float | None:
    value = response.headers.get("retry-after", "")
    return float(value) if value.isascii() and value.isdecimal() else None
