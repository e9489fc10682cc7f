"""Tests from this host whether a name's challenges reach the server, before a CA counts a failed validation."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from http import HTTPStatus
from urllib.parse import urlsplit

import httpx
import trio

from acme_manager.agent.setup.challenges.relay_service import RELAY_SERVICE
from acme_manager.agent.setup.challenges.routes import edits_site_files
from acme_manager.agent.setup.transaction.addresses import find_local_host
from acme_manager.agent.setup.transaction.comparison import RELOAD_TIMEOUT_SECONDS
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange
from acme_manager.agent.setup.web_servers.processes import list_listening_addresses
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.agent.web_config.model import HTTP_PORT, HTTPS_PORT
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PROBE_TOKEN
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.net.transport import DirectHttpTransport, read_response_body
from acme_manager.common.tls_probe.handshake import PROXY_HEADER
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.util.concurrency import map_concurrently

_PROBE_PATH = ACME_CHALLENGE_PATH + PROBE_TOKEN
_POLL_INTERVAL_SECONDS = 0.2
_NAMES_PER_TIMEOUT = 100  # more names get more time
_MAX_CONCURRENT_REQUESTS = 8
_MAX_REDIRECTS = 3
_MAX_BODY_BYTES = 4096
_GATEWAY_ERRORS = {HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT}
_RELAY_ADVICE = (
    f"See `journalctl -u {RELAY_SERVICE}`. If that log is empty on a host with SELinux, run "
    "`/usr/lib/acme-manager-client/set-up-selinux` from the agent's RPM, which allows web servers to connect to the "
    "relay. Without the RPM, follow the section SELinux of the manual's page Download and install"
)


def find_unrouted_names(
    names: Collection[str], change: WebServerConfigChange | None = None, timeout_seconds: float = RELOAD_TIMEOUT_SECONDS
) -> Mapping[str, str]:
    """Wait until the challenges of these names reach the server. Return the reason for each name that still fails.

    `change` is the applied result of `plan_routes`. Without a change, the relay itself has port 80.
    """
    return trio.run(_RouteCheck(change.outcomes if change else ()).wait_for_routes, names, timeout_seconds)


def probe_routes_once(names: Collection[str], change: WebServerConfigChange | None) -> Collection[str]:
    """Return the names whose challenges don't reach the server now. `change` would add their routes.

    A redirect to another name fails while a site lacks its route. The CA would follow that redirect, but the server
    accepts only the name's own site as this host's proof.
    """
    lacks_routes = change is not None and (edits_site_files(change) or bool(change.left_out))
    check = _RouteCheck(change.outcomes if change else (), follows_other_names=not lacks_routes)
    return trio.run(check.list_failing_names, names)


def _scale_timeout(seconds: float, names: Collection[str]) -> float:
    return seconds * max(1, len(names) / _NAMES_PER_TIMEOUT)


class _RouteCheck:
    """Requests the probe token at this host's own addresses, also after a redirect."""

    def __init__(self, outcomes: Sequence[NameOutcome], *, follows_other_names: bool = True) -> None:
        self._follows_other_names = follows_other_names
        configured = {outcome.address for outcome in outcomes}
        listening = list_listening_addresses(WEB_SERVER_PROGRAMS) if outcomes else ()
        hosts = {address: find_local_host(address, configured, listening) for address in configured}
        self._targets: dict[tuple[str, int], ProbeTarget] = {}  # by name and port
        for outcome in sorted(outcomes, key=lambda outcome: not outcome.has_own_site):
            port = outcome.address[1]
            if hosts[outcome.address]:
                target = ProbeTarget(host=hosts[outcome.address], port=port, proxy_protocol=outcome.proxy_protocol)
                self._targets.setdefault((outcome.name, port), target)

    async def wait_for_routes(self, names: Collection[str], timeout_seconds: float) -> Mapping[str, str]:
        failures = dict.fromkeys(names, f"a challenge request on this host gets no answer. {_RELAY_ADVICE}")

        async def check(name: str) -> None:
            failures[name] = await self._explain_failure(name)
            if not failures[name]:
                del failures[name]

        with trio.move_on_after(_scale_timeout(timeout_seconds, names)):
            while failures:
                await map_concurrently(check, list(failures), max_concurrency=_MAX_CONCURRENT_REQUESTS)
                if failures:
                    await trio.sleep(_POLL_INTERVAL_SECONDS)
        return failures

    async def list_failing_names(self, names: Collection[str]) -> Collection[str]:
        failing = set(names)

        async def check(name: str) -> None:
            if not await self._explain_failure(name):
                failing.remove(name)

        with trio.move_on_after(_scale_timeout(RELOAD_TIMEOUT_SECONDS, names)):
            await map_concurrently(check, names, max_concurrency=_MAX_CONCURRENT_REQUESTS)
        return failing

    async def _explain_failure(self, name: str) -> str:
        url = f"http://{name}{_PROBE_PATH}"
        for _ in range(_MAX_REDIRECTS + 1):  # HAProxy's `redirect` rules precede the route
            try:
                response = await self._request(url)
            except (ValueError, httpx.TransportError, httpx.InvalidURL) as error:
                return f"the request for {url} on this host has failed: {error}. Check the web server's log"
            if str(ChallengeNotFound(PROBE_TOKEN)).encode() in response.content:
                return ""
            result = f"{url} answers with status {response.status_code} on this host"
            if response.status_code in _GATEWAY_ERRORS:
                return f"{result}. {_RELAY_ADVICE}"
            url = response.headers.get("Location", "")
            keeps_name = url.lower().startswith((f"http://{name}/", f"https://{name}/", f"https://{name}:"))
            if not (url.endswith(_PROBE_PATH) and (keeps_name or self._follows_other_names)):
                return f"{result}. Exempt {ACME_CHALLENGE_PATH} from the rule that answers before the challenge route"
        return f"the challenge request is redirected too often. Exempt {ACME_CHALLENGE_PATH} from the redirects"

    async def _request(self, url: str) -> httpx.Response:
        """Request the probe token, and return the status, any redirect, and the body unless that is long."""
        name = urlsplit(url).hostname or ""
        port = HTTPS_PORT if url.startswith("https:") else HTTP_PORT
        target = self._targets.get((name, port)) or ProbeTarget(host="127.0.0.1", port=port)
        request = httpx.Request(
            "GET",
            httpx.URL(scheme="http" if port == HTTP_PORT else "https", host=target.host, port=port, path=_PROBE_PATH),
            headers={"Host": name, "User-Agent": "acme-manager-setup", "Connection": "close"},
            extensions={"sni_hostname": name},
        )
        transport = DirectHttpTransport(
            create_unverified_tls_context(),  # as a CA does
            max_connections=1,
            idle_timeout=0,
            preamble=PROXY_HEADER if target.proxy_protocol else b"",
        )
        response = await transport.handle_async_request(request)
        body = await read_response_body(response, _MAX_BODY_BYTES)
        location = re.sub(r"[^!-~]", "_", response.headers.get("Location", ""))
        return httpx.Response(response.status_code, headers={"Location": location}, content=body)
