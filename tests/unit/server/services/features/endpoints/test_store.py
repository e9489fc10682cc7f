"""The settings of endpoints: validation, limits, and their survival of restarts, failovers and restores."""

from __future__ import annotations

import json

import pytest
import trio
import trio.testing

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.endpoints.endpoint import EndpointParams, MonitoredEndpoint
from acme_manager.server.services.features.endpoints.validation import parse_endpoint
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.collections.harness import FaultyStorage
from tests.unit.server.services.features.endpoints.monitoring import HANGS, SHOP, Monitor, issue_chain, open_monitor
from tests.unit.server.services.harness import FixedClock
from tests.unit.server.web.browser import administrator


async def list_addresses(monitor: Monitor) -> list[str]:
    return [endpoint["address"] for endpoint in await monitor.send("GET", "endpoints")]


@pytest.mark.parametrize(
    ("text", "address"),
    [
        (" Shop.Example.test. ", f"{SHOP}:443"),
        (f"https://{SHOP}:8443/cart?id=1", f"{SHOP}:8443"),
        ("müller.test:25/smtp", "xn--mller-kva.test:25"),
        ("0::1", "[::1]:443"),
        ("[::1]:636", "[::1]:636"),
    ],
)
def test_spellings_of_an_address_are_normalized(text: str, address: str) -> None:
    assert parse_endpoint(EndpointParams(address=text)).address == address


@pytest.mark.parametrize(
    "settings",
    [
        *(
            {"address": text}
            for text in ("", "a:0", "a:65536", "*.a.test", "http://a", "u:p@a:1", "a:1?b", "a\nb", "[")
        ),
        {"address": SHOP, "starttls": "smtp"},
        {"address": "a:25/smtp", "starttls": "imap"},
        {"address": "a:25", "starttls": "telnet"},
        {"address": SHOP, "server_name": "a'>\r\nb"},
        {"address": SHOP, "agent": "a b"},
        {"address": SHOP, "certificate": "bob/shop"},
    ],
)
def test_invalid_settings_are_refused(settings: dict[str, str]) -> None:
    with pytest.raises(InvalidRequest):
        parse_endpoint(EndpointParams(owner="alice", **settings))


@pytest.mark.exhaustive
async def test_list_of_discovered_certificates_shows_no_endpoint_id() -> None:
    async with open_monitor() as monitor:
        endpoint = await monitor.add()
        await monitor.run_checks()
        page = await (await administrator(monitor.api)).get("findings")
    assert "endpoint monitoring" in page.id("discovery-list").text
    assert endpoint["id"] not in page.id("discovery-list").text


@pytest.mark.exhaustive
async def test_endpoints_survive_their_team_and_a_cold_start_but_not_their_removal() -> None:
    async with open_monitor() as monitor:
        await monitor.api.services.access.teams.update_team("alice", lambda team: team)
        await monitor.add()
        await monitor.add(status=200)
        removed = await monitor.add(f"{SHOP}:8443")
        await monitor.run_checks()
        await monitor.send("DELETE", f"endpoints/{removed['id']}", status=204)
        assert (await monitor.send("GET", "discovery"))[0]["location_count"] == 1
        await monitor.send("DELETE", "team/alice?revoke_tokens=true", status=204)
    async with open_monitor(storage=monitor.api.harness.storage) as restarted:
        assert await list_addresses(restarted) == [f"{SHOP}:443"]
        assert await restarted.run_checks() == ("healthy", [])


@pytest.mark.exhaustive
async def test_outage_survives_a_restart_and_an_unchanged_result_is_not_written() -> None:
    async with open_monitor() as monitor:
        harness = monitor.api.harness
        monitor.network.servers = {"127.0.0.1": issue_chain("other.example.test")}
        await monitor.add()
        for _ in range(2):
            await monitor.run_checks(hours=1)
            await harness.base.collections.flush()
        assert (await harness.storage.get("certificates/.acme-manager/endpoint-results/s")).version == 1
    async with open_monitor(storage=harness.storage) as restarted:
        assert len(await restarted.send("GET", "endpoints?health=outage")) == 1
        assert not restarted.network.connections


async def test_record_of_format_25_is_read_and_checked() -> None:
    key = MonitoredEndpoint(owner="alice", host=SHOP, port=443).key
    record = json.dumps({"endpoints": {key: {"owner": "alice", "host": SHOP, "port": 443}}})
    storage = MemoryStorage(FixedClock())
    await storage.put("certificates/.acme-manager/endpoints/alice", {"record": record}, expected=0)
    async with open_monitor(storage=storage) as monitor:
        assert await monitor.run_checks() == ("healthy", [])


async def test_deleted_endpoint_and_its_result_stay_deleted_after_a_rollback() -> None:
    storage = FaultyStorage()
    async with open_monitor(storage=storage) as monitor:
        harness = monitor.api.harness
        endpoint = await monitor.add()
        await harness.base.collections.flush()
        snapshot = storage.take_snapshot()
        await monitor.send("DELETE", f"endpoints/{endpoint['id']}", status=204)
        await harness.base.collections.flush()
        storage.restore(snapshot)
        harness.cluster.storage.rolled_back = True
        await harness.base.collections.reconcile(after_rollback=True)
        await monitor.api.services.features.endpoints.store.remove_orphaned_results()
        assert not list(harness.cluster.items("endpoint"))


async def test_endpoint_that_is_removed_during_its_check_leaves_no_state(autojump_clock: trio.abc.Clock) -> None:
    async with open_monitor() as monitor:
        services = monitor.api.services.features.endpoints
        monitor.network.servers["127.0.0.1"] = HANGS
        await monitor.add()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(services.checker.check_due_endpoints)
            await trio.testing.wait_all_tasks_blocked()
            await services.store.remove(*services.registry.endpoints.records())
        assert not list(monitor.api.harness.cluster.items("endpoint"))


async def test_limits_apply_per_owner_and_removals_give_no_new_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.store.MAX_ENDPOINTS_PER_OWNER", 1)
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.budget._MAX_CHECKS_PER_PERIOD", 2)
    async with open_monitor() as monitor:
        path = f"endpoints/{(await monitor.add())['id']}"
        await monitor.add("second.test", status=409)
        await monitor.send("POST", f"{path}/check")
        await monitor.send("POST", f"{path}/check", status=429)
        await monitor.send("DELETE", path, status=204)
        await monitor.add("second.test", status=429)
        await monitor.add("second.test", owner="bob")


async def test_edit_keeps_the_problems_until_the_next_check() -> None:
    async with open_monitor() as monitor:
        await monitor.add(agent="gateway")
        await monitor.run_checks(hours=3)
        await monitor.add(agent="gateway", allow_untrusted=True, status=200)
        assert await monitor.run_checks() == ("at_risk", ["endpoint_not_checked"])


@pytest.mark.exhaustive
async def test_new_outage_survives_a_crash() -> None:
    async with open_monitor() as monitor:
        monitor.network.servers = {"127.0.0.1": issue_chain("other.example.test")}
        await monitor.add()
        await monitor.run_checks()
        async with run_in_background(monitor.api.harness.base.collections.run_early_flushes):
            await trio.testing.wait_all_tasks_blocked()
    async with open_monitor(storage=monitor.api.harness.storage) as restarted:
        assert len(await restarted.send("GET", "endpoints?health=outage")) == 1
