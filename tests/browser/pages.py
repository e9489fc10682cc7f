"""The list of all pages, and sample data for them."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import urlencode

import attrs
import httpx
from playwright.sync_api import ViewportSize, expect
from quart import Quart

from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.discovery.discovered import extract_discovery_fields
from acme_manager.server.web.routes import UI_BLUEPRINTS
from tests.browser.browser_user import PHONE, BrowserUser
from tests.browser.endpoints import add_checked_endpoint, build_endpoint_id
from tests.browser.environment import Stage
from tests.support.node import AS_ADMINISTRATOR
from tests.unit.domain.discovery.samples import make_certificate, pem

CERTIFICATES = "/api/v1/certificate"
SHOP = {"owner": "alice", "issuer": "pebble", "domain": "www.example.test"}
OTHER_NAMES = ("shop.example.test", "xn--bcher-kva.example.test")
NOWHERE = {"owner": "alice", "issuer": "pebble", "domain": "www.nowhere.example"}  # no server has this zone

ISSUED_HEADING = re.compile(r"(Not deployed yet|No known deployment|Downloaded)\s*$")  # once an order has ended
PROTECTED = "pay.example.test"
_APPROVED = "api.pay.example.test"
STRANGER = make_certificate("old.example.test", "old.example.test", by="Old CA")
# Routes for programs and downloads, and redirects.
NO_PAGES = {
    "events",
    "fleet",
    "fleet-part",
    "audit-csv",
    "certificate-file",
    "certificates-csv",
    "findings-csv",
    "inventory-csv",
    "readiness-csv",
    "readiness-cyclonedx",
    "login-oidc",
    "login-callback",
    "manual",
}
ZOOMED: ViewportSize = {"width": 320, "height": 256}  # a desktop at 400 % (WCAG 2.2, 1.4.10)
# Finds UI words that break across two lines, because a flexible neighbour leaves them too little room.
_BROKEN_WORDS = """
[...document.querySelectorAll("main :is(button, .button, summary, legend, dt, .ends > span)")].flatMap((one) => {
  const texts = [...one.childNodes].filter((node) => node.nodeType === Node.TEXT_NODE);
  return texts.flatMap((text) => [...text.data.matchAll(/\\p{L}+/gu)].filter((word) => {
    const range = document.createRange();
    range.setStart(text, word.index);
    range.setEnd(text, word.index + word[0].length);
    return new Set([...range.getClientRects()].map((line) => line.top)).size > 1;
  }).map((word) => `${word[0]} in ${one.outerHTML.slice(0, 80)}`));
})
"""


@attrs.frozen(kw_only=True)
class SampleData:
    """Sample data that exists in addition to each test's own data."""

    token_id: str
    machine_id: str  # the ID of a host token
    pending_approval_id: str
    given_approval_id: str


async def enroll_spare_host(admin: httpx.AsyncClient, owner: str, **certificate: str) -> str:
    """Enroll a host that never reports, and return the ID of its token."""
    command = (await admin.post(f"/api/v1/enrollments?owner={owner}", json=certificate)).raise_for_status().json()
    enrolled = await admin.post("/api/v1/invitation/host", json={"code": command["enrollment_token"], "host": "spare"})
    return decode_bearer_token(enrolled.raise_for_status().json()["token"])[0]


async def create_sample_data(stage: Stage) -> SampleData:
    """Create a certificate, a failed request, a token that expires soon, a bulk operation and two approval requests."""
    request_body = {
        "issuer": "pebble",
        "domain": SHOP["domain"],
        "san": ",".join(OTHER_NAMES),
        "labels": "env=prod,team=web",
    }
    async with stage.node.client() as client:
        (await client.post(CERTIFICATES, json=request_body)).raise_for_status()
        report = {"host": "web-1.example.test", "certificates": [{"issuer": "pebble", "domain": SHOP["domain"]}]}
        (await client.post(f"{CERTIFICATES}/report", json=report)).raise_for_status()
        seen = [
            {
                "certificate": pem(STRANGER),
                "place": "web-1.example.test:443",
                "program": "nginx",
                "file": "web-1:/x.pem",
            }
        ]
        (await client.post("/api/v1/discovery", json={"by": "agent", "found": seen})).raise_for_status()
        await add_checked_endpoint(client)
        refused = await client.post(CERTIFICATES, json={"issuer": "pebble", "domain": NOWHERE["domain"]})
        assert refused.is_error
    async with stage.node.anonymous(**AS_ADMINISTRATOR) as client:
        token: dict[str, Any] = {"username": "bob", "scope": ["read"], "duration": "5d", "domains": ["*.example.test"]}
        created = (await client.post("/api/v1/token", json=token)).raise_for_status().json()
        machine_id = await enroll_spare_host(client, "alice", issuer="pebble", domain=SHOP["domain"])
        operation = await client.post("/api/v1/operations/replace", json={"owners": ["alice"]})
        assert operation.status_code == httpx.codes.ACCEPTED, operation.text
        (await client.put("/api/v1/team/pay", json={"protected_names": [PROTECTED, _APPROVED]})).raise_for_status()
        receiver = {"url": "json://127.0.0.1:1", "owners": ["nobody"]}
        (await client.put("/api/v1/receivers/stored-hook", json=receiver)).raise_for_status()
    async with stage.node.client() as client:
        for name in (PROTECTED, _APPROVED):
            approval = {"issuer": "pebble", "domain": name, "purpose": "New checkout"}
            (await client.post("/api/v1/approvals", json=approval)).raise_for_status()
    leader = await stage.cluster.wait_for_leader()  # it may have changed, and other nodes list the requests later
    async with leader.anonymous(**AS_ADMINISTRATOR) as client:
        approvals = (await client.get("/api/v1/approvals")).raise_for_status().json()
        approval_ids = {request["name"]: request["id"] for request in approvals}
        (await client.post(f"/api/v1/approvals/{approval_ids[_APPROVED]}/approve")).raise_for_status()
    return SampleData(
        token_id=created["id"],
        machine_id=machine_id,
        pending_approval_id=approval_ids[PROTECTED],
        given_approval_id=approval_ids[_APPROVED],
    )


def admin_page_urls(furniture: SampleData) -> dict[str, str]:
    """Return the URLs of an administrator's pages by name."""
    token = urlencode({"id": furniture.token_id})
    return {
        **owner_page_urls(),
        "audit-verify": "audit-verify",
        "certificates-deleted": "certificates-deleted",
        "host-add": "host-add",
        "endpoints-lan": f"endpoints-lan?certificate=alice/pebble/{SHOP['domain']}",
        "hosts of a certificate": f"host-add?{urlencode({'certificate': '/'.join(SHOP.values())})}",
        "host-lock-out": "host-lock-out?owner=alice&host=web-1.example.test",
        "hosts-dismiss": "hosts-dismiss?owner=alice&host=web-1.example.test",
        "host-remove": f"host-remove?{urlencode({'id': furniture.machine_id})}",
        "token": f"token?{token}",
        "token-create": "token-create",
        "agent-token-create": "agent-token-create",
        "acme-client-create": "acme-client-create",
        "token-extend": f"token-extend?{token}",
        "token-replace": f"token-replace?{token}",
        "token-rotate": f"token-rotate?{token}",
        "token-revoke": f"token-revoke?{token}",
        "tokens": "tokens",
        "no token": "tokens?q=nobody",
        "teams": "teams",
        "approvals": "approvals",
        "approval-deny": f"approval-deny?{urlencode({'id': furniture.pending_approval_id})}",
        "approval-withdraw": f"approval-withdraw?{urlencode({'id': furniture.given_approval_id})}",
        "readiness": "readiness",
        "team": "team?owner=pay",
        "team-details": "team-details?owner=pay",
        "dns propagation": "dns?tab=propagation",
        "new team": "team",
        "team-remove": "team-remove?owner=pay",
        "operations": "operations",
        "operation": "operation?id=1",
        "operation-abort": "operation-abort?id=1",
        "operation-new": "operation-new?owners=alice",
        "cluster": "cluster",
        "notifications": "notifications",
        "backups": "backups",
        "new receiver": "receiver-edit?type=email",
        "new chat receiver": "receiver-edit?type=slack",
        "receiver-edit": "receiver-edit?edited=stored-hook",
        "receiver-delete": "receiver-delete?name=stored-hook",
        "acme-clients": "acme-clients",
        "acme-clients-clear": "acme-clients-clear",
    }


def owner_page_urls() -> dict[str, str]:
    """Return the URLs of the pages that owners can see too, by name."""
    shop = urlencode(SHOP)
    return {
        "home": "",
        "certificates": (
            "certificates?columns=domain&columns=issuer&columns=condition&columns=deployment&columns=expires&columns=labels"
        ),
        "no certificate": "certificates?q=nothing",
        "certificate": f"certificate?{shop}",
        "certificate deployments": f"certificate?{shop}&tab=deployments",
        "certificate history": f"certificate?{shop}&tab=history",
        "certificate installation": f"certificate?{shop}&tab=installation",
        "certificate-revoke-earlier": f"certificate-revoke-earlier?{shop}",
        "request that failed": f"certificate?{urlencode(NOWHERE)}",
        "certificate-request": "certificate-request?domain=new.example.test&issuer=pebble",
        "certificate-update": f"certificate-update?{shop}",
        "certificate-revoke": f"certificate-revoke?{shop}",
        "certificate-replace-key": f"certificate-replace-key?{shop}",
        "certificate-delete": f"certificate-delete?{shop}",
        "findings": "findings",
        "no finding": "findings?q=nothing",
        "finding": f"finding?id={extract_discovery_fields(STRANGER)['certificate']}",
        "findings-add": "findings-add",
        "finding-delete": f"finding-delete?id={extract_discovery_fields(STRANGER)['certificate']}",
        "endpoints": "endpoints",
        "endpoint": f"endpoint?id={build_endpoint_id('alice')}",
        "endpoints-import": "endpoints-import",
        "endpoint-form": "endpoint-form",
        "endpoint-remove": f"endpoint-remove?id={build_endpoint_id('alice')}",
        "endpoints-of-certificate": f"endpoints-of-certificate?certificate=alice/pebble/{SHOP['domain']}",
        "hosts": "hosts",
        "host": "host?owner=alice&host=web-1.example.test",
        "no host": "hosts?q=nothing",
        "health": "health",
        "inventory": "inventory",
        "issuers": "issuers",
        "issuer": "issuer?name=pebble",
        "dns": "dns",
        "supported dns providers": "dns?tab=supported&q=rfc2136",
        "ratelimits": "ratelimits",
        "audit": "audit",
        "find": "find?q=exmaple",
    }


def at_provider(person: BrowserUser, name: str) -> BrowserUser:
    page = person.page
    if "login" not in page.url:
        person.go("login")
    page.get_by_role("link", name="Log in with the staff directory").click()
    page.locator("input[name=sub]").fill(f"id-{name}")
    page.get_by_role("button", name="Authorize", exact=True).click()
    expect(page).to_have_url(re.compile(re.escape(f"{person.url}/ui/")))
    return person


async def issue_certificate(stage: Stage, domain: str) -> None:
    async with stage.node.client() as client:
        (await client.post(CERTIFICATES, json={"issuer": "pebble", "domain": domain})).raise_for_status()


def list_page_paths() -> set[str]:
    """Return the path below `/ui/` of every page."""
    site = Quart("site")
    for routes in UI_BLUEPRINTS:
        site.register_blueprint(routes)
    paths = {rule.rule.removeprefix("/ui/") for rule in site.url_map.iter_rules() if "GET" in (rule.methods or ())}
    return {path for path in paths if "/" not in path} - NO_PAGES


def too_wide_for_phone(person: BrowserUser) -> list[str]:
    """Return a violation if the open page scrolls horizontally at 400 % zoom or on a phone. Leaves it at that width."""
    problems = list[str]()
    for size in (ZOOMED, PHONE):
        person.page.set_viewport_size(size)
        wider = person.page.evaluate("document.documentElement.scrollWidth - innerWidth")
        problems += [f"{wider} pixels wider than {size['width']}"] if wider > 0 else []
        problems += [f"broken at {size['width']} pixels: {word}" for word in person.page.evaluate(_BROKEN_WORDS)]
    return problems
