"""A host that can't install a replaced key is predicted as an outage, and stays listed until it is repaired."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from acme_manager.admin_cli.commands.certificates import revocation as certificate_revocation
from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.admin_cli.cli import build_api, open_cli, work_in_empty_folder  # noqa: F401 an autouse fixture
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.enrollment import enroll_machine

pytestmark = pytest.mark.exhaustive

DOMAIN = "mx.shop.example"
REPLACE_KEY = f"certificate replace-key {DOMAIN}"
REMEDY = "new install command"


async def deploy(cli):
    """Enroll the host mx1 with a new certificate, and return the ID of the host's token."""
    await cli.run(f"certificate request {DOMAIN} --owner shop --issuer test")
    api = build_api(cli)
    headers = await enroll_machine(api, DOMAIN, "mx1", reports=False)
    record = await (await api.client.get(f"/api/v1/certificate/test/{DOMAIN}", headers=headers)).get_json()
    installed = {key: record[key] for key in ("issuer", "domain", "serial", "fingerprint")}
    report = {"host": "mx1", "certificates": [{**installed, "served": {"ok": True, "serial": record["serial"]}}]}
    await api.client.post("/api/v1/certificate/report", json=report, headers=headers)
    [token_id] = (await cli.json("host show mx1"))["token_ids"]
    return token_id


def set_connection(cli, disconnected_at=0):
    reports = cli.scene.services.hosts.reports
    reports.publish_report(
        replace(reports.all_reports()["shop/mx1"], keeps_stream=True, disconnected_at=disconnected_at)
    )


@pytest.mark.parametrize("path", ["together", "token first", "bulk"])
async def test_host_without_token_is_an_outage_until_it_enrolls_again(path, monkeypatch):
    monkeypatch.setattr(certificate_revocation, "_DEPLOYMENT_TIMEOUT_SECONDS", 0)
    async with open_cli() as cli:
        services = cli.scene.services
        token_id = await deploy(cli)
        set_connection(cli)
        command = f"{REPLACE_KEY} --revoke-token {token_id}"
        if path == "token first":
            await cli.run(f"token revoke {token_id} --yes")
            command = REPLACE_KEY
        elif path == "bulk":
            command = f"operation replace --name {DOMAIN} --revoke-old --reason keyCompromise --revoke-token {token_id}"
        forecast = await cli.text(f"{command} --dry-run")
        assert REMEDY in forecast
        assert "No lasting outage" not in forecast
        assert forecast.count("First outage") == forecast.count("First outage: immediately")
        earlier_count = len(services.features.bulk.operations.list_operations())

        async def renew_when_asked():
            while len(services.features.bulk.operations.list_operations()) == earlier_count:  # noqa: ASYNC110
                await trio.sleep(0.01)
            await services.certificates.actions.renew(CertificateId("shop", issuer="test", domain=DOMAIN), "new key")

        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(renew_when_asked)
                await cli.run(f"{command} --yes", expect=0 if path == "bulk" else 4)
        for disconnected_at in (0, 1):
            set_connection(cli, disconnected_at)
            host = await cli.text("host show mx1")
            assert "Revoked on host" in host
            assert REMEDY in host
            status = await cli.text("status", expect=4)
            assert "mx1 serves a revoked certificate" in status
            assert "acme-manager host add" in " ".join(status.split())
        await enroll_machine(build_api(cli), DOMAIN, "mx1")
        assert "revoked" not in (await cli.text("host show mx1")).lower()


async def test_forecast_relies_only_on_a_connected_agent():
    async with open_cli() as cli:
        await deploy(cli)
        assert "until the agent's next run" in await cli.text(f"{REPLACE_KEY} --dry-run")
        set_connection(cli)
        assert "No lasting outage" in await cli.text(f"{REPLACE_KEY} --dry-run")
        set_connection(cli, disconnected_at=1)
        assert "First outage: immediately" in await cli.text(f"{REPLACE_KEY} --dry-run")


@pytest.mark.parametrize("action", ["certificate-replace-key", "certificate-revoke"])
async def test_form_names_the_remedy_and_keeps_the_host(action):
    async with open_cli() as cli:
        token_id = await deploy(cli)
        admin = await administrator(build_api(cli))
        page = await admin.get(f"{action}?owner=shop&issuer=test&domain={DOMAIN}")
        assert REMEDY in page.id("field-end_tokens").text
        confirmation = {"confirm": DOMAIN} if action == "certificate-revoke" else {}
        await admin.submit(page.form(action), end_tokens=token_id, reason="keyCompromise", **confirmation)
        assert token_id not in await cli.text("token list")
        assert "mx1" in (await admin.get("hosts")).id("host-list").text
