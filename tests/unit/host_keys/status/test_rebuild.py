"""What the CLI, the web UI and the alerts say while a host is rebuilt, or shares its names with another host."""

from __future__ import annotations

import pytest

from acme_manager.domain.hosts.migration import NO_CERTIFICATE_REASON
from tests.unit.host_keys.status.site import HOST_NAME, SHOP, WWW
from tests.unit.server.api.hosts.migrating_host import BLOG, MigratingHost, propose
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

REBUILD_COMMAND = "acme-manager host add --owner alice --issuer test"


async def remove_host(site) -> None:
    await site.cli(f"host remove {HOST_NAME} --yes")
    site.advance(hours=2)


def propose_plain_site(name: str):
    return propose(name, unselected_reason=NO_CERTIFICATE_REASON, key_sha256="a" * 64)


async def submit(site, *certificates, **command) -> MigratingHost:
    host = await MigratingHost.create(site.api.client, **command)
    await host.submit(*certificates)
    return host


async def complete(host: MigratingHost, *keys) -> list[str]:
    """Order and install the confirmed certificates, and return their UIDs."""
    selected = await host.order(*keys)
    await host.fetch_token()
    await host.report("migrated", *keys)
    return [selected[key]["uid"] for key in keys]


async def list_selected(host: MigratingHost) -> list[str]:
    return [shown["key"] for shown in (await host.review())["certificates"] if shown["selected"]]


async def list_commands(site) -> list[str]:
    return [step["command"] for alert in await site.list_alerts() for step in alert["steps"] if step.get("command")]


async def cover_two_sites(site) -> None:
    await site.start_pending_edit()
    await site.answer()


async def test_alert_leads_through_the_rebuild_and_the_default_selection_keeps_the_uid(site):
    uid = site.world.certificate.uid
    await remove_host(site)
    assert await list_commands(site) == [REBUILD_COMMAND]
    host = await submit(site, propose_plain_site(SHOP))
    assert await list_commands(site) == [f"acme-manager host confirm {host.id}"]
    assert (await host.send("status"))["unselected_reasons"] == {}
    await site.cli(f"host confirm {host.name} --yes --no-wait")
    assert await complete(host, SHOP) == [uid]
    assert await list_commands(site) == []


async def test_proposal_for_other_names_leaves_the_alert(site):
    await remove_host(site)
    await submit(site, propose_plain_site(BLOG))
    assert await list_commands(site) == [REBUILD_COMMAND]


async def test_beside_a_migrated_certificate_only_the_former_sites_are_selected(site):
    await remove_host(site)
    host = await submit(site, propose(BLOG, old_client="certbot"), propose_plain_site(SHOP), propose_plain_site(WWW))
    assert await list_selected(host) == [BLOG, SHOP]


async def test_site_with_a_pinned_key_stays_unselected(site):
    await site.world.send("PUT", "", reuse_key=True)
    await remove_host(site)
    host = await submit(site, propose_plain_site(SHOP))
    assert "no certificate is selected" in await site.cli(f"host confirm {host.name} --yes", expect=1)


async def test_certificate_of_two_sites_is_taken_over_with_the_command_that_the_proposal_names(site):
    await cover_two_sites(site)
    uid = site.world.certificate.uid
    await remove_host(site)
    host = await submit(site, propose_plain_site(SHOP), propose_plain_site(WWW))
    assert await list_commands(site) == [f"acme-manager host confirm {host.id}"]
    (warning,) = (await host.review())["warnings"]
    assert f"`{REBUILD_COMMAND} --domain {SHOP},{WWW}`" in warning
    await host.decide("decline")
    host = await submit(site, propose(SHOP, WWW), names=[f"{SHOP},{WWW}"])
    assert await complete(host, SHOP) == [uid]


async def test_certificate_of_two_sites_can_be_deleted_once_each_site_has_its_own(site):
    await cover_two_sites(site)
    await remove_host(site)
    host = await submit(site, propose_plain_site(SHOP), propose_plain_site(WWW))
    await site.cli(f"host confirm {host.name} --yes --no-wait")
    await complete(host, SHOP, WWW)
    assert await list_commands(site) == [f"acme-manager certificate delete alice/test/{SHOP}"]


async def test_two_sites_of_a_pinned_certificate_stay_unselected(site):
    await cover_two_sites(site)
    await site.world.send("PUT", "", san=WWW, reuse_key=True)
    await remove_host(site)
    host = await submit(site, *map(propose_plain_site, (SHOP, WWW, BLOG)))
    assert await list_selected(host) == [BLOG]


async def add_second_host(site) -> MigratingHost:
    host = await submit(site, propose(SHOP))
    await host.decide("confirm", keys=[SHOP])
    await complete(host, SHOP)
    return host


async def test_alert_advises_the_rebuild_although_another_host_has_the_same_names(site):
    await add_second_host(site)
    await remove_host(site)
    assert await list_commands(site) == [REBUILD_COMMAND]


async def test_lists_and_errors_name_the_hosts_of_certificates_with_the_same_primary_name(site):
    admin = await administrator(site.api)
    assert "Key kept on" not in await site.cli("certificate list")
    assert "key on" not in (await admin.get("certificates")).text
    second = await add_second_host(site)
    for name in (SHOP, f"alice/{SHOP}"):
        error = await site.cli(f"certificate show {name}", expect=2)
        assert f"alice/test/{SHOP} (key on {HOST_NAME})" in error
        assert f"alice/{SHOP}-2 (key on {second.name})" in error
    listed = await site.cli("certificate list")
    page = await admin.get("certificates")
    for host_name in (HOST_NAME, second.name):
        assert host_name in listed
        assert f"key on {host_name}" in page.text
