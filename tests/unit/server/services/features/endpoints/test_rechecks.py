"""A new version on a host repeats the checks of the host's endpoints, so that a key replacement raises no alert."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.domain.endpoints.probe_report import AddressProbeReport, EndpointProbeReport
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from tests.unit.server.services.features.bulk_operations.harness import make_runner
from tests.unit.server.services.features.endpoints.monitoring import SHOP, open_monitor
from tests.unit.server.services.features.endpoints.shop import (
    COMMON,
    HTTPS,
    Shop,
    open_shop,
    skip_pauses,  # noqa: F401 a fixture
)

pytestmark = pytest.mark.exhaustive

ADDRESSES = {"web1": "127.0.0.1", "web2": "127.0.0.2"}
REJECTED = ["endpoint_rejected"]


async def read_chain(shop):
    stored = await shop.monitor.send("GET", "certificate/shop", headers=shop.token)
    return stored["cert"] + stored["ca_issuer"]


async def install(shop, host, *sites, **fields):
    shop.monitor.network.servers[ADDRESSES[host]] = await read_chain(shop)
    await shop.report(*sites, host=host, **fields)


async def set_up_pair(shop, *sites, **fields):
    for host in ADDRESSES:
        await install(shop, host, *sites, **fields)
    await shop.check()
    await shop.check(minutes=10)


async def replace_key(shop):
    """Issue a version with a new key, and revoke the earlier version, before any host has installed the new one."""
    path = "certificate/replace-key"
    started = await shop.monitor.send("POST", path, {"name": "shop"}, headers=shop.token, status=202)
    await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
    harness = shop.monitor.api.harness
    with harness.base.tasks.runs.record_run(HOSTS_WORKER, 60, leader_only=True):
        pass
    idle_renewals = SimpleNamespace(is_running=True, is_ari_refresh_pending=lambda _: False)
    runner = make_runner(harness, idle_renewals, CollectorRegistry())
    async with runner.run_during_leader_term():
        with trio.fail_after(30):
            while not shop.services.state.serials.look_up(started["old_serial"]).is_revoked:
                await runner.check_open_operations()
                await trio.sleep(0.01)


async def list_endpoint_reasons(shop, **elapsed):
    automatic = await shop.check(**elapsed)
    endpoints = [*automatic.values(), *await shop.monitor.send("GET", "endpoints")]
    return [reason["code"] for endpoint in endpoints for reason in endpoint["health"]["reasons"]]


async def test_pair_that_installs_at_different_times_raises_no_alert():
    async with open_shop() as shop:
        await set_up_pair(shop, HTTPS)
        await replace_key(shop)
        assert (await shop.check(seconds=1))[HTTPS]["health"]["level"] == "not_verified"
        await install(shop, "web1", HTTPS)
        assert await list_endpoint_reasons(shop, seconds=60) == []
        await install(shop, "web2", HTTPS)
        assert await shop.list_alerts() == []
        assert (await shop.check(seconds=60))[HTTPS]["health"]["level"] == "healthy"


@pytest.mark.parametrize("probe", [{}, {"served": None, "check": ""}], ids=["verified", "not verified"])
async def test_late_installation_alerts_and_ends_the_alert_of_a_manual_endpoint(probe):
    async with open_shop() as shop:
        await shop.monitor.add(allow_untrusted=True)
        await set_up_pair(shop, **probe)
        await replace_key(shop)
        await install(shop, "web1", **probe)
        assert await list_endpoint_reasons(shop, seconds=1) == []
        assert await list_endpoint_reasons(shop, minutes=2) == REJECTED
        assert await list_endpoint_reasons(shop, minutes=10) == REJECTED
        await install(shop, "web2", **probe)
        assert await list_endpoint_reasons(shop) == []


async def test_check_that_overlaps_the_installation_is_repeated():
    async with open_shop() as shop:
        await set_up_pair(shop, HTTPS)
        revoked = AddressProbeReport(address=ADDRESSES["web1"], chain=await read_chain(shop))
        await replace_key(shop)
        assert await list_endpoint_reasons(shop, minutes=10) == REJECTED
        for host in ADDRESSES:
            await install(shop, host, HTTPS)
        await shop.check(seconds=1)
        endpoints = shop.services.features.endpoints
        (status,) = endpoints.registry.iter_all_statuses()
        await endpoints.recorder.record(status.endpoint, EndpointProbeReport(addresses=(revoked,)))
        assert await list_endpoint_reasons(shop, minutes=1) == []


async def test_next_leader_makes_the_check_that_the_previous_leader_has_left():
    async with open_shop() as shop:
        await shop.monitor.add(allow_untrusted=True)
        await set_up_pair(shop)
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        assert await list_endpoint_reasons(shop, days=2) == ["endpoint_outdated"]
        for host in ADDRESSES:
            await install(shop, host)
        await shop.monitor.api.harness.base.collections.flush()
    options = {"storage": shop.monitor.api.harness.storage, "clock": shop.services.clock}
    async with open_monitor(common=COMMON, **options) as monitor:
        monitor.network.servers = shop.monitor.network.servers
        assert await list_endpoint_reasons(Shop(monitor, {}), minutes=1) == []


async def test_renewal_of_a_shared_wildcard_checks_each_site_once_after_its_own_host():
    async with open_shop() as shop:
        sites = {f"web{number}": f"site{number}.{SHOP}:443" for number in range(5)}
        for host, site in sites.items():
            await shop.report(site, host=host)
        await shop.check()
        await shop.check(minutes=10)
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        shop.serve(await read_chain(shop))
        for host, site in sites.items():
            shop.services.clock.at += timedelta(minutes=1)
            await shop.report(site, host=host)
            assert (await shop.services.features.endpoints.checker.check_due_endpoints())["checked"] == 1
