"""The host list and a certificate's deployments are shown in pages."""

from __future__ import annotations

import re

import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import administrator, owner

pytestmark = pytest.mark.exhaustive


async def test_hosts_and_deployments_have_pages_with_problems_first() -> None:
    async with open_api() as api:
        shared = certificate("www.example.com", issuer="test")
        api.harness.state.publish_certificate(shared)
        for number in range(52):
            fingerprint = "old" if number == 51 else shared.fingerprint
            installed = InstalledCertificate(issuer="test", domain=shared.domain, fingerprint=fingerprint)
            api.services.hosts.reports.accept_report(
                "alice", AgentHostReport(host=f"n{number:02}", certificates=(installed,))
            )
        admin = await administrator(api)

        async def list_names(address: str) -> list[str]:
            rows = (await admin.get(address)).root.all("th", scope="row")
            return [name for row in rows for name in re.findall(r"^n\d\d", row.text)]

        for address in ("hosts?", "certificate?owner=alice&issuer=test&domain=www.example.com&tab=deployments&"):
            first_page = await list_names(address)
            assert (len(first_page), first_page[:2]) == (50, ["n51", "n00"])
            assert await list_names(f"{address}offset=50") == ["n49", "n50"]
        assert await list_names("hosts?status=attention") == ["n51"]
        assert await list_names("hosts?status=ok&q=n5") == ["n50"]
        assert await list_names("hosts?owner=bob") == []
        assert len((await admin.json("hosts")).json) == 52
        assert (await (await owner(api, username="bob")).json(f"hosts?owner=alice&certificate={shared.key}")).json == []
