"""The server's API as the agent uses it.

Requests are retried, and sent to other servers, if that is safe. It is for requests that only read, and for any request
that did not reach a server. A request that may have reached one is never repeated: the CA behind it would see two
orders. The next run finds out what became of it.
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
_CONNECTIONS = 16  # more than the steps that a run takes at once
_IDLE = 30.0  # seconds that an unused connection is kept
_RESTORE_TIMEOUT_SECONDS = 120.0
_LATE = {HostUse.OLD_SERVED, HostUse.ARRIVING}


class Event(msgspec.Struct, frozen=True):
    """What a server reports about our certificates: their digest, and whether it is a new one.

    `redeliver` are the destinations that shall get theirs again, with the server's time of that wish.
    """

    digest: str
    changed: bool
    redeliver: Mapping[str, int] = {}


class AcmeKey(msgspec.Struct, frozen=True):
    """What an ACME client needs to order with our token's rights, which are limited to `domains`."""

    directory: str
    kid: str
    hmac_key: str
    domains: tuple[str, ...]


class HostCode(msgspec.Struct, frozen=True):
    """What a host gets for a code: whose certificate, its names, its entry in the configuration, and a token."""

    owner: str
    names: Sequence[str]
    entry: Mapping[str, Any]
    token: str
    key_type: str = ""  # of the issued certificate; older servers do not send it


class Manager:
    """A client for the API. Its methods raise ManagerUnavailable and ManagerRefused.

    Those that wait for a CA raise OrderUnderWay if it takes longer: the same request joins the order.
    """

    def __init__(
        self, access: Access, common: CommonSection, client: httpx.AsyncClient, preference: Preference | None = None
    ) -> None:
        self._access, self._common, self._client = access, common, client
        self._preference = preference or Preference()
        self._urls = self._preference.order(access.urls)
        self.tokens = [access.token, *access.earlier]
        self.renewal_due = False  # whether the server has asked us to renew the token
        self.date: datetime | None = None  # what the server's clock showed when it last answered
        self.configured = access.urls[0]  # an administrator's address for it
        self.nodes: tuple[str, ...] | None = None  # those of all nodes, as it has told; None: it has not

    async def renew_token(self) -> str:
        """Return what takes the place of our token. That goes on until its own end, and gets the same answer again."""
        return self._read(lambda it: str(it["token"]), await self._change("POST", "/token/self/renew"))

    async def use_code(self, code: str, host: str = "", trouble: str = "") -> HostCode:
        """Return what a host's code is for, with a token if `host` is given and has none yet; then it is used.

        With `trouble`, the host only says why it does not use the code.
        """
        body = {"code": code, "host": host, "trouble": trouble}
        found = await self._change("POST", "/invitation/host", body, patience=READ_TIMEOUT)
        return self._read(_host_code, found)

    async def upgrade_script(self) -> str:
        """Return the shell script that upgrades the agent, from the first server that answers."""
        trouble = ""
        for url in self._urls:
            try:
                response = await self._client.get(
                    url.removesuffix(_API) + UPGRADE_SCRIPT_PATH,
                    timeout=httpx.Timeout(READ_TIMEOUT, connect=CONNECT_TIMEOUT),
                )
            except httpx.HTTPError as error:
                trouble = why_none(url, error, self._access)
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
            trouble = message(response)
        raise ManagerUnavailable(
            f"no server has sent the upgrade script: {trouble}. Check that the server is reachable, then run the "
            "upgrade again"
        )

    async def acme_key(self) -> AcmeKey:
        """Return our token's ACME key."""
        limits = self._read(lambda it: tuple(map(str, it.get("domains", ()))), await self._ask("GET", "/token/self"))
        found = await self._ask("POST", "/token/self/acme-key")  # it changes nothing
        return self._read(lambda it: AcmeKey(it["directory"], it["kid"], it["hmac_key"], limits), found)

    async def issuers(self) -> Sequence[str]:
        """Return the issuers that our token may use; none if the server doesn't tell, as the Go program."""
        with suppress(ManagerRefused):
            return self._read(lambda it: [str(one["name"]) for one in it], await self._ask("GET", "/issuers"))
        return ()

    async def certificates(self) -> Sequence[ListedNames]:
        """Return the metadata of all our certificates."""
        return self._read(_all_listed, await self._ask("GET", "/certificate/metadata"))

    async def fetch(self, certificate: Certificate | KnownCertificate) -> StoredCertificate:
        """Fetch a certificate with its PEM."""
        return self._read(stored_from_json, await self._ask("GET", _path(certificate)))

    async def has_revoked(self, entry: KnownCertificate, seen: str) -> bool | None:
        """Return whether a certificate's version with the fingerprint `seen` is revoked, or about to be.

        None: the server can't tell.
        """
        query = _id_of(entry) | {"versions": "true"}
        with suppress(ManagerRefused):
            found = await self._ask("GET", f"/certificate/metadata?{urlencode(query)}")
            return self._read(lambda it: _is_revoked(it[0].get("versions"), seen), found)
        return None

    async def listed_on(self, certificate: Certificate | KnownCertificate, *, old: bool = False) -> Mapping[str, str]:
        """Return the hosts that have reported within a day that their configuration lists a certificate.

        With `old`, return instead those that had or showed an earlier version when they last reported, within a week.
        Each has the fingerprint of what is installed there. Older servers know of none.
        """
        try:
            found = await self._ask("GET", f"/certificate/reports?{urlencode(_id_of(certificate))}")
        except ManagerRefused as error:
            if error.status == httpx.codes.NOT_FOUND:
                return {}
            raise
        return self._read(lambda its: {it["host"]: it["fingerprint"] for it in its if self._counts(it, old=old)}, found)

    def _counts(self, one: Mapping[str, Any], *, old: bool) -> bool:
        counts = not one["current"] or one.get("use") in _LATE if old else one.get("listed")
        latest = self.date and self.date - timedelta(days=7 if old else 1)  # by the server's clock
        return bool(counts) and (latest is None or datetime.fromisoformat(one["reported_at"]) > latest)

    async def objections(self, params: Mapping[str, Any]) -> Sequence[str]:
        """Return why a request would fail, as far as that is known without an order, and what to do about it."""
        try:
            found = await self._change("POST", "/certificate/check", params, patience=READ_TIMEOUT)
        except ManagerRefused as error:
            if error.status in {httpx.codes.NOT_FOUND, httpx.codes.METHOD_NOT_ALLOWED}:  # the Go program has no check
                return []
            raise
        wrong = self._read(lambda it: [one for one in it["findings"] if one["ok"] is False], found)
        return [": ".join(filter(None, (one["detail"], one.get("remedy")))) for one in wrong]

    async def create(self, params: Mapping[str, Any], *, refuse_revoked_key: bool = False) -> StoredCertificate:
        """Request a certificate and wait for it.

        With `refuse_revoked_key`, raises KeyRefused if a certificate with the same key was revoked for any reason.
        """
        path = "/certificate?refuse_revoked_key=true" if refuse_revoked_key else "/certificate"
        return self._read(stored_from_json, await self._change("POST", path, params))

    async def update(self, params: Mapping[str, Any]) -> StoredCertificate:
        """Have a certificate reissued, or its metadata updated."""
        return self._read(stored_from_json, await self._change("PUT", "/certificate", params))

    async def renew(self, certificate: Certificate | KnownCertificate) -> StoredCertificate:
        """Renew a certificate now."""
        return self._read(stored_from_json, await self._change("POST", "/certificate/renew", _id_of(certificate)))

    async def delete(self, certificate: Certificate, *, revoke: bool) -> None:
        """Delete a certificate; with `revoke`, only once it is revoked. One that does not exist is not an error."""
        try:
            path = f"{_path(certificate)}{'&' if certificate.name else '?'}revoke={str(revoke).lower()}"
            await self._change("DELETE", path)
        except ManagerRefused as error:
            if error.status != httpx.codes.NOT_FOUND:
                raise

    async def events(self, known: str, wait: float, followed: Sequence[str] = ()) -> Event:
        """Wait until the digest of our certificates differs from `known`, for at most `wait` seconds.

        `followed` limits that to some of them: names, or `issuer/domain`. If a server does not answer, the next one is
        asked; none is asked twice.
        """
        query = [("digest", known), ("wait", f"{wait:g}"), *(("certificate", one) for one in followed)]
        return self._read(_event, await self._ask("GET", f"/events?{urlencode(query)}", long=wait + CONNECT_TIMEOUT))

    async def trust(self, issuer: str) -> tuple[str, str]:
        """Return the root certificates of an issuer's CA, and the lists of what it has revoked, in PEM."""
        found = await self._ask("GET", f"/issuers/{quote(issuer, safe='')}/trust")
        return self._read(lambda it: (str(it["roots"]), str(it["revoked"])), found)

    async def droppable_serials(self, issuer: str, serials: Iterable[int]) -> frozenset[int]:
        """Return which of these revoked serial numbers need not stay in an issuer's CRL. This changes nothing."""
        return await self._restore(issuer, {"serials": [f"{serial:x}" for serial in sorted(serials)]})

    async def restore_revocations(self, issuer: str, crl: str) -> frozenset[int]:
        """Have the server revoke again what a CRL (PEM) lists. Returns the serial numbers that need not stay."""
        return await self._restore(issuer, {"crl": crl})

    async def _restore(self, issuer: str, body: Mapping[str, Any]) -> frozenset[int]:
        path = f"/issuers/{quote(issuer, safe='')}/revocations/restore"
        answer = await self._change("POST", path, body, patience=_RESTORE_TIMEOUT_SECONDS)
        return self._read(lambda document: frozenset(int(serial, 16) for serial in document["droppable"]), answer)

    async def report(self, document: Mapping[str, Any]) -> None:
        """Report what is installed and served on this host."""
        await self._change("POST", "/certificate/report", document, patience=READ_TIMEOUT)

    async def tell_found(self, document: Mapping[str, Any]) -> None:
        """Tell which certificates were seen, in requests that are small enough."""
        found = document["found"]
        for start in range(0, len(found) or 1, _TOGETHER):
            part = {**document, "found": found[start : start + _TOGETHER]}
            await self._change("POST", "/findings", part, patience=READ_TIMEOUT)

    async def _ask(self, method: str, path: str, *, long: float = 0.0) -> Any:
        """Send a request that only reads; retry it at every server.

        A `long` one may take so many seconds, and is sent to each server only once.
        """
        trouble = "no server is configured"
        for attempt in range(len(self._urls) if long else max(self._common.http_client_retry_max + 1, len(self._urls))):
            asked_for: float | None = None
            patience = long or (_GLANCE if attempt + 1 < len(self._urls) else READ_TIMEOUT)
            try:
                response = await self._send(method, path, None, patience)
            except httpx.HTTPError as error:
                trouble = why_none(self._urls[0], error, self._access)
                self._turn_to_the_next()
            else:
                if response.status_code not in {*_AGAIN, *self._common.http_client_retry_status_code}:
                    return self._document(response)
                trouble, asked_for = message(response), _retry_after(response)
                self._turn_to_the_next()
            everybody_was_asked = (attempt + 1) % len(self._urls) == 0
            if everybody_was_asked and attempt < self._common.http_client_retry_max and not long:
                pause = self._pause(attempt, asked_for)
                _log.debug("server did not answer", path=path, error=trouble, retry_in=round(pause, 3))
                await trio.sleep(pause)
        raise ManagerUnavailable(
            f"no server answered {method} {path.partition('?')[0]} (check that the ACME Manager server is running and "
            f"reachable): {trouble}"
        )

    async def _change(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, *, patience: float | None = None
    ) -> Any:
        """Send a request that changes something: once, unless it came while the leader changed.

        What the last leader has begun, the next one continues: the same request joins it.
        """
        lost: _LeaderChanges | None = None
        for attempt in range(self._common.http_client_retry_max + 1):
            try:
                return await self._change_once(method, path, body, patience)
            except _LeaderChanges as error:
                lost = error
            except ManagerRefused as error:
                if lost is None or error.status != httpx.codes.CONFLICT:
                    raise
                raise lost from error  # it was done: the next run finds the result
            if attempt < self._common.http_client_retry_max:
                await trio.sleep(self._pause(attempt, lost.pause))
        assert lost is not None, "there is at least one attempt"
        raise lost

    async def _change_once(self, method: str, path: str, body: Mapping[str, Any] | None, patience: float | None) -> Any:
        """Send it to the first server that can be reached."""
        trouble = ""
        for _ in self._access.urls:
            try:
                response = await self._send(method, path, body, patience or self._common.certificate_timeout)
            except httpx.HTTPError as error:
                trouble = why_none(self._urls[0], error, self._access)
                # With TLS 1.3, a client learns only after sending that the handshake has failed.
                if isinstance(error, _UNSENT) or str(error) == NEEDS_CERTIFICATE:
                    self._turn_to_the_next()
                    continue
                raise ManagerUnavailable(
                    f"{method} {path} was sent, but its outcome is unknown (check `acme-manager-client status` "
                    f"before you repeat the request): {trouble}"
                ) from error
            # A renewal that was carried out would be carried out again.
            changing = _LEADERLESS if path == "/certificate/renew" else (*_LEADERLESS, _CUT_OFF)
            if response.status_code == httpx.codes.SERVICE_UNAVAILABLE and _problem(response).get("type") in changing:
                self._turn_to_the_next()
                raise _LeaderChanges(f"{method} {path}: {message(response)}", _retry_after(response))
            if response.is_error and refuses_key(_problem(response)):
                raise _key_refusal(response, str((body or {}).get("csr", "")))
            if response.status_code in _AGAIN:
                tried = OrderFailed if response.status_code == httpx.codes.INTERNAL_SERVER_ERROR else ManagerUnavailable
                kind = OrderUnderWay if _problem(response).get("type") in _UNDER_WAY else tried
                raise kind(f"{method} {path}: {message(response)}")
            return None if response.status_code == httpx.codes.NO_CONTENT else self._document(response)
        raise ManagerUnavailable(
            f"no server can be reached for {method} {path} (check the network, and that the ACME Manager server is "
            f"running): {trouble}"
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
        """Return how long to wait before the next attempt: what the server asks for, but not longer than we want."""
        least, most = self._common.http_client_retry_wait_min, self._common.http_client_retry_wait_max
        if asked_for is not None:
            return min(asked_for, most)
        return random.uniform(least, max(least, Pauses(least, most).after(attempt)))  # noqa: S311 to spread the load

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
                told = response.headers.get("Cluster-Nodes")
                certain = response.is_success and self._access.verified and response.url.scheme == "https"
                if told is not None and certain:  # that the server has sent it
                    self.nodes = tuple(f"{one}/api/v1" for one in told.split(",") if one.startswith("https://"))
                return response
            if token == self.tokens[0]:  # else another task has gone on to the next one
                del self.tokens[0]


@asynccontextmanager
async def open_manager(
    access: Access,
    common: CommonSection,
    preference: Preference | None = None,
    connections: KeptOpen[httpx.AsyncClient] | None = None,
) -> AsyncIterator[Manager]:
    """Open the API while the block runs; `preference` and `connections` may outlive it."""

    def connect() -> httpx.AsyncClient:
        wire = Connections(access.tls or client_tls(), access.environ, most=_CONNECTIONS, idle=_IDLE)
        return httpx.AsyncClient(transport=wire, follow_redirects=False, headers=_WHO)

    async with (connections or KeptOpen()).use(access.tls, connect) as client:
        yield Manager(access, common, client, preference)


def _host_code(document: Mapping[str, Any]) -> HostCode:
    entry = document["certificate"]
    key_type = document.get("key_type") or entry.get("key_type", "")
    return HostCode(document["owner"], document["names"], entry, document["token"], key_type)


def _event(document: Mapping[str, Any]) -> Event:
    wished = {str(name): int(at) for name, at in document.get("redeliver", {}).items()}
    return Event(str(document["digest"]), document["changed"] is True, wished)


def _id_of(certificate: Certificate | KnownCertificate) -> dict[str, str]:
    return {"issuer": certificate.issuer, "domain": certificate.domain, "name": certificate.name}


def _path(certificate: Certificate | KnownCertificate) -> str:
    """Return the path of a certificate, with its name if it has one."""
    path = f"/certificate/{quote(certificate.issuer, safe='')}/{quote(certificate.domain, safe='')}"
    return f"{path}?name={quote(certificate.name, safe='')}" if certificate.name else path


def _is_revoked(versions: Sequence[Mapping[str, Any]] | None, seen: str) -> bool | None:
    if versions is None:  # from the Go program
        return None
    found = [one for one in versions if one["fingerprint"] == seen]
    if not found:  # what is revoked is destroyed, and then nothing tells which one it was
        return any(one["destroyed"] for one in versions)
    return not any(one["valid"] and not one["unrevoked"] for one in found)


def _all_listed(document: Any) -> Sequence[ListedNames]:
    if document is None:  # the Go program's empty list
        return []
    if not isinstance(document, list):
        raise TypeError("not a list")
    return [ListedNames.of(one) for one in document]


def as_requested(wanted: WantedCertificate, common: CommonSection, csr: str = "") -> dict[str, Any]:
    """Return the request for a certificate of the configuration. Raises InvalidRequest as `params_of` does."""
    days, kind = wanted.days or common.cert_days, wanted.key_type or DEFAULT_KEY_TYPE
    return params_of(attrs.evolve(wanted, days=days, key_type=kind), csr=csr)


def params_of(certificate: WantedCertificate | Certificate, **others: Any) -> dict[str, Any]:
    """Return the request for a certificate: to omit a field would change it, and cause a new order.

    Empty values are left out, as they mean the same. Raises InvalidRequest for a private key: our server would refuse
    it, but the Go program's stores it.
    """
    found = {**{name: getattr(certificate, name) for name in AGENT_SETTINGS}, **others}
    for name, value in found.items():
        refuse_private_keys(value, name)
    return {name: value for name, value in found.items() if value}


WRONG_KEY = -1  # the `verify_code` of our own error
_API = "/api/v1"
_WRONG_PLACE = "check that -client.manager-url is the URL of the server's API"


def why_none(server: str, error: httpx.HTTPError, access: Access | None = None) -> str:
    """Return why there was no answer from a server."""
    said = " in time" if isinstance(error, httpx.TimeoutException) else f": {str(error) or type(error).__name__}"
    # A proxy that is known tells of it itself.
    if isinstance(error, httpx.ConnectTimeout) or any(isinstance(one, socket.gaierror) for one in causes(error)):
        way = f"{urlsplit(server).scheme}_proxy (for the service: in /etc/default/acme-manager-client, then restart it)"
        return f"{server} did not answer{said}; if this host needs a proxy to reach the server, set {way}"
    return f"{server} did not answer{said}{_remedy(error, access)}"


def _remedy(error: httpx.HTTPError, access: Access | None) -> str:
    how = " for `setup`, and run it again" if access and access.for_setup else how_to_apply("acme-manager-client")
    if isinstance(error, httpx.ProxyError):
        return "; after changing the proxy variable, restart the agent"
    if str(error) == NEEDS_CERTIFICATE and access and access.client_certificate_file:
        return (
            f"; the server rejected the client certificate {access.client_certificate_file}. Append the intermediate "
            "certificates to that file, and check that their root is in the server's tls.client_ca_file"
        )
    if str(error) == NEEDS_CERTIFICATE:
        return f"; set -client.tls-cert-file and -client.tls-key-file{how}"
    if (untrusted := distrust(error)) is None:
        return ""
    if untrusted.verify_code == WRONG_KEY:
        return (
            "; if a proxy inspects TLS, exempt the server from inspection; if the server has a new key, change "
            f"-client.tls-pinned-key{how}"
        )
    return remedy_for(
        untrusted,
        "; if the server's certificate is self-signed, set -client.tls-pinned-key (for `setup`: -pinned-key) to the "
        "tls_key value in the server's log; otherwise set -client.tls-ca-file to a file with the certificate of the "
        f"server's CA{how}",
        f"; set -client.manager-url to a host name that the server's certificate covers{how}",
    )


def message(response: httpx.Response) -> str:
    """Return the server's error message, from the fields that our server and the Go program use, or what came instead.

    Some servers repeat what they were sent, so our token is masked.
    """
    said = [_problem(response).get(member) for member in ("detail", "error", "err")]
    text = next((one for one in said if isinstance(one, str) and one), None) or foreign(response)
    token = response.request.headers.get("Authorization", "").removeprefix("Bearer ")
    return text.replace(token, "***") if token else text


def foreign(response: httpx.Response) -> str:
    """Describe a response that our API doesn't give: what it is, and where it came from."""
    url, status = _public(str(response.request.url)), f"(HTTP status {response.status_code})"
    likely = response.extensions.get(DOUBT) or ("" if response.is_server_error else _WRONG_PLACE)
    if response.has_redirect_location:
        target, path = _public(urljoin(url, response.headers["Location"])), url.partition(_API)[2]
        moved = target.endswith(_API + path)
        how = how_to_apply("acme-manager-client")
        remedy = f"set -client.manager-url to {target.removesuffix(path)}{how}" if moved else likely
        return f"{url} redirects to {target} {status}; {remedy}"
    kind = response.headers.get("Content-Type", "").partition(";")[0].strip()
    what = "nothing" if not response.content else page_in(kind, response.text) or kind or "unknown data"
    return f"{url} answered with {what} {status}" + (likely and f"; {likely}")


def _public(url: str) -> str:
    """Return a URL without the parts that may be secret."""
    parts = urlsplit(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="").geturl()


T = TypeVar("T")

_TOGETHER = 200  # certificates in a request
READ_TIMEOUT = 60.0  # seconds for a request that does not wait for the CA
CONNECT_TIMEOUT = 10.0
_GLANCE = 10.0  # the same as long as there is another server to ask
_AGAIN = frozenset({429, 500, 502, 503, 504})
_UNSENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError)
_UNDER_WAY = ("/problems/order-under-way", "/problems/operation-in-progress")  # types of problems
_LEADERLESS = ("/problems/not-leader", "/problems/no-quorum", "/problems/ring-not-ready")  # nothing has been done
_CUT_OFF = "/problems/outcome-unknown"  # the leader was lost meanwhile


class ManagerUnavailable(AcmeManagerError):
    """No server gave a usable answer; retrying later may help."""


class OrderFailed(ManagerUnavailable):
    """The server has tried in vain, and the CA may have counted it."""


class _LeaderChanges(ManagerUnavailable):
    """The request can be sent again in `pause` seconds; None: not said."""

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
    """Nothing was ordered."""


class _KeyRefusedByCa(KeyRefused, OrderFailed):
    """The CA may have counted the order."""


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
    """How to reach the servers, and our token. URLs end in `/api/v1`."""

    urls: tuple[str, ...]
    token: str = attrs.field(repr=False)
    earlier: tuple[str, ...] = attrs.field(default=(), repr=False)  # to try next if a server refuses it
    remedy: str = ""  # where the token is from, and what to do with a new one
    tls: ssl.SSLContext | None = None  # None: the system's CAs are trusted
    environ: Mapping[str, str] = attrs.field(factory=dict, repr=False)  # specifies proxies
    verified: bool = True  # whether the servers have to prove by TLS who they are
    client_certificate_file: str = ""  # for error messages
    for_setup: bool = False  # advice refers to the flags of `setup`, not those of the service


@attrs.define(eq=False)
class Preference:
    """Which server to ask first: the last one used, so that an unavailable server costs its timeout only once."""

    url: str = ""

    def order(self, urls: Sequence[str]) -> list[str]:
        """Return the servers in the order to ask them."""
        first = urls.index(self.url) if self.url in urls else 0
        return [*urls[first:], *urls[:first]]


def _problem(response: httpx.Response) -> Mapping[str, Any]:
    """Return the members of the problem document in a response; none if it has another content."""
    return object_in(response.content) or {}


def _retry_after(response: httpx.Response) -> float | None:
    value = response.headers.get("retry-after", "")
    return float(value) if value.isascii() and value.isdecimal() else None
