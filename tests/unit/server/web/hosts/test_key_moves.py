"""The pages that choose server keys for a host, and move the keys to the host."""

import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.access.harness import DOMAIN, HOST, given_host_with_server_keys, open_scene
from tests.unit.server.access.principals import Principal

pytestmark = pytest.mark.exhaustive


async def read_page(scene, path):
    return (await scene.send(Principal.ADMINISTRATOR, "GET", f"/ui/{path}?owner=shop&host={HOST}", "", None)).text


async def test_page_of_a_host_leads_to_the_keys_that_can_move(tmp_path):
    async with open_scene(tmp_path, given_host_with_server_keys) as scene:
        assert 'name="server_keys"' in await read_page(scene, "host-migrate")
        page = await read_page(scene, "host")
        assert "Also for new certificates" in page
        assert "host-move-keys?" in page
        assert "requests the certificate" in await read_page(scene, "host-move-keys")
        installed = InstalledCertificate(
            issuer="test", domain=DOMAIN, fingerprint=scene.certificate.fingerprint, only_installs=True
        )
        report = AgentHostReport(host=HOST, holds_keys=True, certificates=(installed,))
        scene.services.hosts.reports.accept_report("shop", report, sender=scene.values["host_token"])
        page = await read_page(scene, "host-move-keys")
        assert f"shop/test/{DOMAIN}" in page
        assert "backups keep their keys" in page
