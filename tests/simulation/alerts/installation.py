"""An installation with three teams, three CAs, seven certificates and four hosts, which is used only through HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from typing import Any

import attrs
import httpx
import trio

from acme_manager.common.observability.recent_warnings import recent_warnings
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.times import format_rfc3339, parse_go_time
from tests.simulation.alerts.external_systems import DNS_ZONES, Outside
from tests.simulation.alerts.logs import use_production_logging
from tests.simulation.full_stack.cluster import API_KEY, ISSUER, Cluster, get_virtual_date
from tests.simulation.full_stack.tokens import ADMIN, create_token
from tests.unit.server.web.browser import Element, Form, Page

ADMINISTRATOR = "administrator"
TEAMS = ("shop", "blog", "wiki")
READERS = (ADMINISTRATOR, *TEAMS)
DNS_ISSUER = "dns-ca"
HTTP_ISSUER = "http-ca"
DNS_CREDENTIALS = "name-server"
UNTIL_RENEWAL = timedelta(days=4)
_CERTIFICATES = (
    ("shop", DNS_ISSUER, "www.example.com"),
    ("shop", DNS_ISSUER, "api.example.org"),
    ("blog", DNS_ISSUER, "blog.example.com"),
    ("shop", HTTP_ISSUER, "pay.example.net"),
    ("blog", HTTP_ISSUER, "news.example.net"),
    ("shop", ISSUER, "static.example.edu"),
    ("wiki", ISSUER, "wiki.example.edu"),
)
_HOST_OWNERS = {"web1": "shop", "web2": "shop", "blog1": "blog", "wiki1": "wiki"}
_LIFETIME = timedelta(days=90)
_ORDER_SECONDS = 4
_NOTIFICATION_DELAY_SECONDS = 6  # short, because idle time costs CPU time

Json = dict[str, Any]


@attrs.define
class Host:
    """A host that installs all certificates of its team, and reports as an agent does. Dicts are by domain."""

    owner: str
    is_running: bool = True
    can_write: bool = True
    can_reload: bool = True
    is_service_running: bool = True
    _installed: dict[str, Json] = attrs.field(factory=dict)
    _served: dict[str, Json] = attrs.field(factory=dict)

    def deploy(self, certificates: list[Json]) -> Json:
        """Install the server's versions, and return the report."""
        undone = []
        for certificate in certificates:
            domain = certificate["domain"]
            if self._installed.get(domain, {}).get("serial") == certificate["serial"]:
                continue
            if self.can_write:
                self._installed[domain] = certificate | {"installed_at": format_rfc3339(get_virtual_date())}
            else:
                undone.append(f"fetch {certificate['issuer']}/{domain}: No space left on device")
        if self.can_reload:
            self._served = dict(self._installed)
        return {"certificates": list(map(self._describe_deployment, self._installed)), "undone": undone}

    def _describe_deployment(self, domain: str) -> Json:
        fields = ("issuer", "domain", "fingerprint", "serial", "installed_at")
        probe = self._probe_service(domain) | {"at": format_rfc3339(get_virtual_date())}
        return {field: self._installed[domain][field] for field in fields} | {"check": f"{domain}:443", "served": probe}

    def _probe_service(self, domain: str) -> Json:
        if not self.is_service_running or domain not in self._served:
            return {"ok": False, "why": "connection refused"}
        served = self._served[domain]
        is_current = served == self._installed[domain]
        return {
            "ok": is_current,
            "why": "" if is_current else "the service presents an earlier version",
            "serial": served["serial"],
            "not_after": format_rfc3339(parse_go_time(served["expires"])),
        }


class Installation:
    """Each of `READERS` has API credentials, a browser and a receiver."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.node = cluster.nodes[0]
        self.outside = Outside(cluster)
        self.hosts = {name: Host(owner) for name, owner in _HOST_OWNERS.items()}
        self._headers = {ADMINISTRATOR: ADMIN}
        self._browsers = {reader: cluster.create_client(self.node.host) for reader in READERS}

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run the healthy installation. All certificates are due for renewal after `UNTIL_RENEWAL`."""
        issuer = {"http_challenge": "builtin"}
        self.cluster.config_overrides = {
            "common": {"notifications": list(map(_configure_receiver, READERS))},
            "tls": {"allow_plain_http": True},
            "issuer": {name: issuer | {"ca_dir_url": f"https://{name}.test/"} for name in (DNS_ISSUER, HTTP_ISSUER)},
        }
        async with AsyncExitStack() as stack:
            stack.enter_context(self.outside.connect())
            stack.enter_context(use_production_logging(self.cluster.trace))
            await stack.enter_async_context(self.cluster.open())
            for browser in self._browsers.values():
                await stack.enter_async_context(browser)
            await self._populate()
            yield

    async def add_dns_credentials(self) -> None:
        """Store the credentials for all zones."""
        fields = {
            "RFC2136_NAMESERVER": "127.0.0.1:1",
            "RFC2136_TSIG_KEY": "key",
            "RFC2136_TSIG_SECRET": self.outside.name_server.secret,
        }
        await self.call("PUT", f"dns/credentials/{DNS_CREDENTIALS}", provider="rfc2136", zones=DNS_ZONES, fields=fields)

    async def _populate(self) -> None:
        await self.add_dns_credentials()
        for team in TEAMS:
            await self.call("PUT", f"team/{team}", max_certificates=10)
            self._headers[team] = await create_token(self.node, team, ("create", "read", "update", "delete", "report"))
        for team, issuer, domain in _CERTIFICATES:
            await self.request_certificate(team, issuer, domain, days_left=33)
        await self.run_agents()

    async def request_certificate(self, team: str, issuer: str, domain: str, *, days_left: int) -> None:
        """Request a certificate whose first version is backdated."""
        ca = self.outside.cas[issuer]
        challenge = {"dns_challenge": DNS_CREDENTIALS} if issuer == DNS_ISSUER else {}
        ca.lifetime = timedelta(days=days_left)
        ca.backdated = _LIFETIME - ca.lifetime
        await self.call(
            "POST", "certificate", team, issuer=issuer, domain=domain, renewal_days="30", key_type="ec256", **challenge
        )
        ca.lifetime = _LIFETIME
        ca.backdated = timedelta()

    async def send(self, method: str, path: str, reader: str = ADMINISTRATOR, **body: object) -> httpx.Response:
        """Send an API request."""
        url = f"/api/v1/{path.removeprefix('/api/v1/')}"
        return await self.node.client.request(method, url, json=body or None, headers=self._headers[reader])

    async def call(self, method: str, path: str, reader: str = ADMINISTRATOR, **body: object) -> Any:
        """Send an API request that must succeed, and return the JSON response."""
        response = await self.send(method, path, reader, **body)
        assert response.is_success, f"{method} {path}: {response.text}"
        return response.json() if response.content else None

    async def log_in(self) -> None:
        """Start a new session in each reader's browser."""
        for reader in READERS:
            await self._log_in(reader)

    async def _log_in(self, reader: str) -> None:
        self._browsers[reader].cookies.clear()
        secret = self._headers[reader].get("Authorization", API_KEY).removeprefix("Bearer ")
        form = (await self.open_page("login", reader)).form("login")
        await self.submit(form.action, form.with_({"secret": secret}), reader)

    async def open_page(self, address: str, reader: str = ADMINISTRATOR) -> Page:
        """Return a page that the reader must be able to open."""
        response = await self._browsers[reader].get(f"/ui/{address.removeprefix('/ui/')}")
        assert response.is_success, f"{reader} gets {response.status_code} for {address}"
        return _convert_to_page(response)

    async def submit(self, action: str, values: Json, reader: str = ADMINISTRATOR) -> None:
        """Submit a form that must be accepted."""
        response = await self._browsers[reader].post(f"/ui/{action}", data=values)
        assert not response.is_error, _convert_to_page(response).text

    async def read_alert_rows(self, reader: str) -> list[Element]:
        """Return the alerts on a reader's Overview page."""
        return (await self.open_page("", reader)).root.all("li", class_="alert")

    async def click(self, element: Element, label: str) -> Element:
        """Click a button in an element as the administrator. Return the linked page, or after a POST the element."""
        for form in element.all("form"):
            if form.text.startswith(label):
                await self.submit(form["action"], Form.read(form).values)
                return element
        links = [link["href"] for link in element.all("a") if link.text == label]
        assert links, f"no button '{label}' in: {element.text}"
        return (await self.open_page(links[0])).root.one("main")

    async def receive_notifications(self) -> dict[str, list[Notification]]:
        """Wait for the notifications that are due, and empty the inboxes."""
        await trio.sleep(2 * _NOTIFICATION_DELAY_SECONDS + 4)
        return {reader: self.outside.inboxes.pop(reader, []) for reader in READERS}

    async def run_agents(self) -> None:
        """Let each running host deploy its certificates and report."""
        listings = {team: await self.call("GET", "certificate/metadata", team) for team in TEAMS}
        for name, host in self.hosts.items():
            if host.is_running:
                report = host.deploy(listings[host.owner])
                await self.call("POST", "certificate/report", host.owner, host=name, **report)

    async def finish_orders(self) -> None:
        """Wait for the orders that are due, and deploy the new versions."""
        await trio.sleep(_ORDER_SECONDS)
        await self.run_agents()

    async def skip_time(self, duration: timedelta) -> None:
        """Let time pass while the only node is stopped, because an idle day would take minutes of CPU time."""
        await self.cluster.stop(self.node)
        await trio.sleep(duration.total_seconds())
        recent_warnings.clear()  # as in a new process
        self.cluster.start(self.node)
        await self.cluster.wait_until_healthy()
        await self.finish_orders()


def _configure_receiver(reader: str) -> Json:
    receiver = {"name": reader, "to": f"https://receiver.test/{reader}", "signing_secret": "whsec_" + "A" * 32}
    if reader != ADMINISTRATOR:
        receiver["owners"] = [reader]
    return receiver | {"after": f"{_NOTIFICATION_DELAY_SECONDS}s"}


def _convert_to_page(response: httpx.Response) -> Page:
    return Page(status=response.status_code, headers=response.headers, body=response.text)
