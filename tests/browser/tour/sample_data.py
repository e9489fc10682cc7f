"""Teams, approvals, receivers and other data that the tour adds to the demo cluster."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import attrs
import httpx
import yaml

from acme_manager.domain.discovery.discovered import extract_discovery_fields
from tests.bench.acme_client import AcmeClient
from tests.browser.endpoints import add_checked_endpoint
from tests.browser.environment import EVERYTHING, Stage
from tests.browser.pages import enroll_spare_host
from tests.integration.site import eventually
from tests.support.node import AS_ADMINISTRATOR
from tests.unit.domain.discovery.samples import make_certificate, pem

_CERTIFICATES = "/api/v1/certificate"


@attrs.frozen(kw_only=True)
class SampleData:
    """The secrets and IDs that the scenes need. `web_token` has all scopes, and `read_token` only `read`."""

    web_token: str
    read_token: str
    token_id: str
    host_token_id: str
    discovered_id: str


async def _enroll_reporting_host(stage: Stage, admin: httpx.AsyncClient) -> None:
    """Enroll the host `shop-1`, whose agent could hold keys, for a certificate with a key on the server."""
    certificate = {"issuer": "public", "domain": "shop.example.test"}
    command = (await admin.post("/api/v1/enrollments?owner=web", json=certificate)).raise_for_status().json()
    enrolled = await admin.post("/api/v1/invitation/host", json={"code": command["enrollment_token"], "host": "shop-1"})
    async with stage.leader.client(enrolled.raise_for_status().json()["token"]) as client:
        report = {"host": "shop-1", "holds_keys": True, "certificates": [certificate]}
        (await client.post(f"{_CERTIFICATES}/report", json=report)).raise_for_status()


async def add_sample_data(stage: Stage) -> SampleData:
    """Fill the pages that the demo cluster leaves empty."""
    async with stage.leader.anonymous(**AS_ADMINISTRATOR) as admin:
        await _add_teams_and_receivers(admin)
        web = await _create_token(admin, scope=[*EVERYTHING, "report"], token_name="ci", duration="90d")
        reader = await _create_token(admin, scope=["read"], token_name="dashboard")
        host_token_id = await enroll_spare_host(admin, "web", issuer="public", domain="shop.example.test")
        await _enroll_reporting_host(stage, admin)
        async with stage.leader.client(web["token"]) as client:
            await _request_protected_names(client, admin)
            (await client.delete(f"{_CERTIFICATES}/public/staging.example.test?revoke=false")).raise_for_status()
            discovered_id = await _report_discovered_certificates(client)
            await add_checked_endpoint(client)
    await eventually(lambda: _register_acme_client(stage), within=120)
    return SampleData(
        web_token=web["token"],
        read_token=reader["token"],
        token_id=web["id"],
        host_token_id=host_token_id,
        discovered_id=discovered_id,
    )


async def add_web_team(stage: Stage) -> None:
    """Turn the owner `web` into a team, whose members manage its tokens."""
    async with stage.node.anonymous(**AS_ADMINISTRATOR) as admin:
        (await admin.put("/api/v1/team/web", json={"groups": ["web-team"]})).raise_for_status()


async def _create_token(admin: httpx.AsyncClient, **fields: object) -> dict[str, str]:
    request_body = {"username": "web", "domains": ["example.test", "*.example.test", "*.pay.example.test"], **fields}
    return (await admin.post("/api/v1/token", json=request_body)).raise_for_status().json()


async def _add_teams_and_receivers(admin: httpx.AsyncClient) -> None:
    teams = {
        "pay": {"protected_names": ["pay.example.test", "*.pay.example.test"], "contact": "pay@example.test"},
        "mail": {"max_certificates": 4, "max_orders_per_week": 20},
    }
    for name, team in teams.items():
        (await admin.put(f"/api/v1/team/{name}", json=team)).raise_for_status()
    receiver = {"url": "json://127.0.0.1:1", "owners": ["pay"]}
    (await admin.put("/api/v1/receivers/pay-on-call", json=receiver)).raise_for_status()


async def _request_protected_names(client: httpx.AsyncClient, admin: httpx.AsyncClient) -> None:
    """Leave one request queued, one approved and one denied."""
    queued = await client.post(f"{_CERTIFICATES}?queue=true", json={"issuer": "public", "domain": "pay.example.test"})
    assert queued.status_code in {httpx.codes.ACCEPTED, httpx.codes.FORBIDDEN}, queued.text
    for name, decision in (("api", "approve"), ("test", "deny")):
        request_body = {"issuer": "public", "domain": f"{name}.pay.example.test", "purpose": "New checkout service"}
        (await client.post("/api/v1/approvals", json=request_body)).raise_for_status()
        approvals = (await admin.get("/api/v1/approvals")).raise_for_status().json()
        [approval] = [approval for approval in approvals if approval["name"] == request_body["domain"]]
        (await admin.post(f"/api/v1/approvals/{approval['id']}/{decision}")).raise_for_status()


async def _report_discovered_certificates(client: httpx.AsyncClient) -> str:
    """Report an expired and a valid certificate. Return the ID of the expired certificate."""
    now = datetime.now(UTC)  # noqa: TID251 the nodes have no other clock either
    certificates = {
        name: make_certificate(name, name, by="Old Corporate CA", ends=now + timedelta(days=days_left))
        for name, days_left in (("printer.example.test", -3), ("intranet.example.test", 200))
    }
    found = [
        {"certificate": pem(certificate), "place": f"{name}:443", "program": "nginx", "file": "web-1:/etc/ssl/site.pem"}
        for name, certificate in certificates.items()
    ]
    (await client.post("/api/v1/discovery", json={"by": "agent", "found": found})).raise_for_status()
    return extract_discovery_fields(certificates["printer.example.test"])["certificate"]


async def _register_acme_client(stage: Stage) -> bool:
    """Register a client without EAB credentials. Return False while the ACME server has no certificate yet."""
    settings = yaml.safe_load((stage.leader.folder / "config.yml").read_text())["acme_server"]
    address = urlsplit(f"//{settings['listen_address']}").hostname

    async def send_to_leader(request: httpx.Request) -> None:
        request.url = request.url.copy_with(host=address)  # only the test CA resolves the server's name

    client = AcmeClient(str(stage.cluster.ca.ca_pem))
    options = {"headers": {"User-Agent": "Caddy/2.10.2"}, "event_hooks": {"request": [send_to_leader]}}
    async with httpx.AsyncClient(verify=False, trust_env=False, timeout=30, **options) as client.http:
        try:
            await client.register(f"{settings['url']}/acme/directory")
        except httpx.TransportError:
            return False
    return True
