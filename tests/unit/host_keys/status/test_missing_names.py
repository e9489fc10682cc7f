"""Every interface keeps showing the wanted names of a certificate, and says which names its version lacks."""

from __future__ import annotations

from datetime import timedelta

import pytest
import yaml

from acme_manager.domain.renewal.omitted_names import MIN_REJECTIONS
from acme_manager.domain.renewal.plan import get_validity_period
from tests.unit.host_keys.rejections import start_rejecting
from tests.unit.host_keys.status.site import QUERY, WWW, wait_until
from tests.unit.server.api.hosts.migrating_host import SHOP
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


@pytest.fixture
async def short_site(site, monkeypatch):
    """A site whose current version lacks `WWW`."""
    await site.start_pending_edit()
    await site.answer()
    start_rejecting(site.api.harness.ca, monkeypatch).add(WWW)
    for _ in range(MIN_REJECTIONS):
        await site.cli(f"certificate renew {SHOP}", 1)
    await site.world.run(site.host)
    site.clock.ahead += get_validity_period(site.world.certificate).end - site.clock.now() - timedelta(days=2)
    site.host.clock.at = site.clock.now()
    async with site.running_operations():
        site.api.harness.services.renewal.scheduler.wakeup.notify()
        await wait_until(lambda: site.world.certificate.missing_names)
    await site.world.run(site.host)
    return site


async def test_api_cli_and_pages_show_the_missing_name(short_site):
    details = await short_site.get_details()
    assert (details["names"], details["missing_names"]) == ([SHOP, WWW], [WWW])
    (listed,) = await short_site.get("certificate/metadata")
    assert (listed["san"], listed["missing_names"]) == (WWW, WWW)
    lines = (await short_site.cli(f"certificate show {SHOP}")).splitlines()
    assert any(line.startswith("Missing names") and line.endswith(WWW) for line in lines)
    browser = await administrator(short_site.api)
    page = await browser.get(f"certificate?{QUERY}")
    assert f"The current version lacks {WWW}, which the CA has rejected." in page.text
    assert f"{WWW} Missing from the current version" in page.text
    assert f"missing: {WWW}" in (await browser.get("certificates")).text
    assert len(await short_site.list_alerts()) == 1


async def test_apply_finds_no_drift(short_site):
    before = short_site.world.certificate
    (certificate,) = yaml.safe_load((await short_site.run_cli("export")).stdout)["certificates"]
    assert certificate["san"] == [WWW]
    file = short_site.world.folder / "certificates.yml"
    file.write_text(yaml.safe_dump({"version": 1, "certificates": [certificate]}))
    assert WWW in await short_site.cli(f"apply -f {file} --yes")
    assert short_site.world.certificate == before


async def test_missing_name_can_be_removed_without_the_host_or_a_confirmation_of_its_use(short_site):
    await short_site.cli(f"certificate update {SHOP} --remove-domain {WWW} --yes")
    await short_site.world.run(short_site.host)
    details = await short_site.get_details()
    assert (details["names"], details["missing_names"]) == ([SHOP], [])
    assert await short_site.list_alerts() == []
