"""The settings of endpoints: validation, limits, and their survival of restarts, failovers and restores."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from acme_manager.domain.endpoints.endpoint import EndpointParams
from acme_manager.errors import InvalidRequest
from acme_manager.services.endpoints.validation import parse_endpoint
from tests.unit.services.endpoints.monitoring import HANGS, SHOP, Monitor, open_monitor
from tests.unit.web.browser import administrator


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


async def test_list_of_discovered_certificates_shows_no_endpoint_id() -> None:
    async with open_monitor() as monitor:
        endpoint = await monitor.add()
        await monitor.run_checks()
        page = await (await administrator(monitor.api)).get("findings")
    assert "endpoint monitoring" in page.id("discovery-list").text
    assert endpoint["id"] not in page.id("discovery-list").text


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
    async with open_monitor(storage=monitor.api.world.storage) as restarted:
        assert await list_addresses(restarted) == [f"{SHOP}:443"]
        assert await restarted.run_checks() == ("healthy", [])


async def test_leader_that_has_missed_changes_undoes_none_and_continues_the_schedule() -> None:
    async with open_monitor() as stale:
        removed = await stale.add("removed.test")
        await stale.add()
        await stale.run_checks()
        async with open_monitor(storage=stale.api.world.storage) as former:
            await former.send("DELETE", f"endpoints/{removed['id']}", status=204)
            await former.add("a.test:1")
            await former.add("c.test:3", owner="bob")
        await stale.add("b.test:2")
        await stale.api.services.endpoints.store.sync_with_storage()
        assert await list_addresses(stale) == ["a.test:1", "b.test:2", f"{SHOP}:443", "c.test:3"]
        stale.network.connections.clear()
        await stale.run_checks()
        assert {target.port for target in stale.network.connections} == {1, 2, 3}


async def test_rolled_back_storage_gets_its_endpoints_back(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_rolled_back() -> bool:
        return True

    async with open_monitor() as monitor:
        world = monitor.api.world
        await monitor.add()
        await world.storage.purge("certificates/.acme-manager/endpoints/alice")
        monkeypatch.setattr(world.cluster.storage, "is_rolled_back", is_rolled_back)
        await monitor.api.services.endpoints.store.load_if_needed()
    async with open_monitor(storage=world.storage) as restarted:
        assert await list_addresses(restarted) == [f"{SHOP}:443"]


async def test_endpoint_that_is_removed_during_its_check_leaves_no_state(autojump_clock: trio.abc.Clock) -> None:
    async with open_monitor() as monitor:
        services = monitor.api.services.endpoints
        monitor.network.servers["127.0.0.1"] = HANGS
        await monitor.add()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(services.checker.check_due_endpoints)
            await trio.testing.wait_all_tasks_blocked()
            await services.store.remove(*services.registry.endpoints.records())
        assert not list(monitor.api.world.cluster.items("endpoint"))


async def test_nothing_is_stored_while_older_nodes_run(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_monitor() as monitor:
        monkeypatch.setattr(monitor.api.world.cluster, "get_data_format", lambda: 21)
        assert "upgrade all nodes" in (await monitor.add(status=409))["detail"]
        assert not await monitor.api.world.storage.list("certificates/.acme-manager/endpoints")


async def test_limits_apply_per_owner_and_removals_give_no_new_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.services.endpoints.store.MAX_ENDPOINTS_PER_OWNER", 1)
    monkeypatch.setattr("acme_manager.services.endpoints.budget._MAX_CHECKS_PER_PERIOD", 2)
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
