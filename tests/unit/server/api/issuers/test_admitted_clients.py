"""A new issuer whose clients existing services would admit needs a confirmation, in each interface."""

from __future__ import annotations

from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

FILE = "version: 1\nissuers: [{name: guests, type: vault-pki, role: clients, restricted: true}]"
REASON = "would also admit the clients of 'guests'"


@asynccontextmanager
async def open_private_ca():
    async with open_site() as site:
        validator_class = type(site.services.issuer_settings.validator)
        with patch.object(validator_class, "_check_private_ca", return_value=()):  # the site has no embedded storage
            assert (await put_issuer(site, "web", "servers"), await put_issuer(site, "staff", "clients")) == (201, 201)
            yield site


async def put_issuer(site, name, role) -> int:
    body = {"type": "vault-pki", "role": role}
    return (await site.server.api.client.put(f"/api/v1/issuers/{name}", json=body, headers=ADMIN)).status_code


def report_trust(site, issuer) -> None:
    crl = InstalledCrl(issuer=issuer, this_update="2027-01-01T00:00:00Z", next_update="2027-01-08T00:00:00Z")
    site.services.hosts.reports.accept_report("alice", AgentHostReport(host="vpn", version="1", crls=(crl,)))


async def test_only_a_new_client_issuer_beside_a_used_client_issuer_is_refused():
    async with open_private_ca() as site:
        report_trust(site, "web")
        assert await put_issuer(site, "mesh", "workloads") == 201
        stored = await site.server.api.harness.certificates.request(ALICE, certificate_params())
        client_certificate = replace(stored.certificate, issuer="mesh")
        site.services.state.certificates.publish(client_certificate.key, client_certificate)
        assert await put_issuer(site, "guests", "clients") == 400
        assert await put_issuer(site, "jobs", "workloads") == 400
        assert await put_issuer(site, "intranet", "servers") == 201
        assert await put_issuer(site, "staff", "clients") == 200


@pytest.mark.parametrize(
    "command",
    [("issuer", None, "create", "guests", "--private-ca", "clients", "--no-test"), ("apply", FILE, "--yes")],
    ids=["create", "apply"],
)
async def test_cli_needs_the_flag_that_its_refusal_names(command):
    async with open_private_ca() as site:
        report_trust(site, "staff")
        refusal = await site.run(*command)
        assert all(text in refusal.stderr for text in (REASON, "trust that root: vpn", "--allow-in-use")), refusal
        assert "guests" not in site.services.settings.issuers
        assert (await site.run(*command, "--allow-in-use")).exit_code == 0
        assert "guests" in site.services.settings.issuers


async def test_page_shows_the_impact_before_it_saves():
    async with open_private_ca() as site:
        report_trust(site, "staff")
        admin = await administrator(site.server.api)
        form = (await admin.get("issuer-edit?ca=private")).form("issuer-edit")
        page = await admin.submit(form, name="guests", role="clients")
        assert "trust that root: vpn" in page.id("impact").text
        assert "guests" not in site.services.settings.issuers
        await admin.submit(page.form("issuer-edit"))
        assert "guests" in site.services.settings.issuers
