"""The scenes of a newly installed server: empty lists, no single sign-on, and then a private CA in use."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

from playwright.sync_api import Page, Route

from tests.browser.browser_user import PHONE
from tests.browser.server_thread import ServerThread
from tests.browser.tour.harness import Scene, Visitors, click, expand, fill, submit, wait_for
from tests.integration.site import eventually
from tests.support.embedded_cluster import open_embedded_cluster
from tests.support.mutual_tls import CLIENT_ISSUER, ISSUERS
from tests.support.node import API_KEY, AS_ADMINISTRATOR, Node

_EMPTY_PAGES = (
    "certificates",
    "findings",
    "endpoints",
    "health",
    "hosts",
    "host-add",
    "approvals",
    "issuers",
    "dns",
    "ratelimits",
    "inventory",
    "readiness",
    "operations",
    "tokens",
    "teams",
    "notifications",
    "backups",
    "acme-clients",
    "audit",
    "cluster",
    "find",
)
_CLIENT_CERTIFICATE = f"certificate?owner=billing&issuer={CLIENT_ISSUER}&domain=worker-1"


@asynccontextmanager
async def open_new_server(folder: Path) -> AsyncIterator[Node]:
    """Start one node with embedded storage, and wait until its private CA exists."""
    async with open_embedded_cluster(folder, count=1, issuers=ISSUERS) as cluster:
        [node] = cluster.nodes
        await node.start()
        async with node.anonymous(**AS_ADMINISTRATOR) as client:

            async def issuers_are_healthy() -> bool:
                issuers = (await client.get("/api/v1/issuers")).raise_for_status().json()
                return all(issuer.get("health", {}).get("ok") for issuer in issuers)

            await eventually(issuers_are_healthy, within=120)
        yield node


def scenes(site: ServerThread[Node], visitors: Visitors) -> Iterator[Scene]:
    """Yield the scenes in order."""
    node = site.value
    admin = visitors.add(node.url, API_KEY)
    yield Scene("new-login", visitors.add(node.url), "login")
    yield Scene("new-home", admin, "")
    for address in _EMPTY_PAGES:
        yield Scene(f"new-{address}", admin, address)
    yield Scene("new-dns-propagation", admin, "dns?tab=propagation")

    yield Scene("new-phone-menu", admin, "", lambda page: page.set_viewport_size(PHONE), click(".sidebar-toggle"))
    disconnected = visitors.add(node.url, API_KEY)
    disconnected.page.route("**/ui/events**", _abort)
    yield Scene("new-connection-lost", disconnected, "hosts", _block_updates, wait_for("Connection lost"))

    owner = visitors.add(node.url, site.call(node.new_token, "billing"))
    yield Scene("new-owner-home", owner, "")
    yield Scene("private-request", owner, "certificate-request", click("[name=usage][value=client]"), expand)
    site.call(_issue_client_certificate, node)
    yield Scene("private-home", owner, "")
    yield Scene("private-certificate", owner, _CLIENT_CERTIFICATE, expand)
    yield Scene("private-certificate-deployments", owner, f"{_CLIENT_CERTIFICATE}&tab=deployments")
    yield Scene("private-certificate-installation", owner, f"{_CLIENT_CERTIFICATE}&tab=installation")
    yield Scene("private-issuer", admin, f"issuer?name={CLIENT_ISSUER}")
    yield Scene("private-roots", admin, f"private-ca?issuer={CLIENT_ISSUER}")
    revoke_form = f"private-ca-revoke?issuer={CLIENT_ISSUER}"
    yield Scene("private-revoke", admin, revoke_form)
    yield Scene("private-revoke-error", admin, revoke_form, fill("serial", "xyz"), submit("Revoke"), status=400)
    yield Scene("private-root-add", admin, f"root-add?issuer={CLIENT_ISSUER}")
    yield Scene("private-root-added", admin, f"root-add?issuer={CLIENT_ISSUER}", submit("Create root"))
    retire_old_root = submit("Create root"), click("a[href^=root-retire]")
    yield Scene("private-root-retire", admin, f"root-add?issuer={CLIENT_ISSUER}", *retire_old_root)

    yield Scene("setup-issuer-choice", admin, "issuer-edit")
    yield Scene("setup-issuer-eab", admin, "issuer-edit?ca=zerossl")
    yield Scene("setup-issuer-private", admin, "issuer-edit?ca=private")
    yield Scene("setup-dns-choice", admin, "dns-credentials-edit")
    yield Scene("setup-dns-new", admin, "dns-credentials-edit?provider=cloudflare")
    site.call(_add_unreachable_settings, node)
    yield Scene("setup-issuer-edit", admin, "issuer-edit?edited=lab")
    yield Scene("setup-issuer-test", admin, f"issuer?name={CLIENT_ISSUER}", submit("Test"))
    yield Scene("setup-issuer-delete", admin, "issuer-delete?name=lab")
    yield Scene("setup-dns-list", admin, "dns")
    yield Scene("setup-dns-edit", admin, "dns-credentials-edit?edited=lab")
    yield Scene("setup-dns-delete", admin, "dns-credentials-delete?name=lab")


async def _add_unreachable_settings(node: Node) -> None:
    fields = {"PDNS_API_URL": "https://127.0.0.1:1", "PDNS_API_KEY": "not-a-real-key"}
    credentials = {"provider": "pdns", "zones": ["example.test"], "fields": fields}
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        (await client.put("/api/v1/dns/credentials/lab", json=credentials)).raise_for_status()
        (await client.put("/api/v1/issuers/lab", json={"ca_dir_url": "https://127.0.0.1:1/dir"})).raise_for_status()


def _abort(route: Route) -> None:
    route.abort("aborted")


def _block_updates(page: Page) -> None:
    page.route(f"{page.url}*", _abort)


async def _issue_client_certificate(node: Node) -> None:
    async with node.client(await node.new_token("billing")) as client:
        request_body = {"issuer": CLIENT_ISSUER, "domain": "worker-1", "san": "spiffe://example.test/billing/worker"}
        (await client.post("/api/v1/certificate", json=request_body)).raise_for_status()
