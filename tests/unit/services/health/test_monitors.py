"""What a node notices about other nodes, and about a Vault that people keep themselves."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import msgspec
import pytest
import trio

from acme_manager.config.model import CommonConfig
from acme_manager.observability.recent_warnings import recent_warnings
from acme_manager.services.alerts.system import compute_system_alerts, node_local_alerts
from acme_manager.services.health.monitors import (
    ABSENT_MEMBER_GRACE_SECONDS,
    CONFIG_ROLLOUT_GRACE_SECONDS,
    PersistentConditionFilter,
    check_abandoned_embedded_storage,
    check_absent_members,
    check_issuers_match_across_nodes,
    check_vault_secret_id_expiry,
)
from acme_manager.storage.login import SecretIdValidity
from tests.fakes.single_node import SingleNode
from tests.unit.services.world import NOW, FixedClock, open_world, settings_with


class Placed(SingleNode):
    addresses: Sequence[str] = ("10.0.0.1:7946", "[fd00::2]:7946")

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": one, "address": one} for one in self.addresses]


async def test_an_address_without_a_node_is_told_after_a_day(autojump_clock: trio.abc.Clock) -> None:
    common = CommonConfig(ring_members=("10.0.0.1", "fd00::2", "10.0.0.3:7946", "nodes.example"))
    ring = Placed()
    look = partial(
        check_absent_members, settings_with(common), ring, PersistentConditionFilter(ABSENT_MEMBER_GRACE_SECONDS)
    )
    assert await look() == {}
    await trio.sleep(ABSENT_MEMBER_GRACE_SECONDS)
    assert await look() == {"members": "no node has been running at 10.0.0.3 for a day"}
    ring.addresses = (*ring.addresses, "10.0.0.3:7946")  # it has come back
    assert await look() == {}
    ring.addresses = ring.addresses[:2]
    assert await look() == {}


async def test_nodes_that_advertise_other_addresses_are_not_taken_for_absent(autojump_clock: trio.abc.Clock) -> None:
    ring = Placed()
    ring.addresses = ("192.0.2.1:7946",)
    settings = settings_with(attrs.evolve(CommonConfig(), ring_members=("10.0.0.1", "10.0.0.2")))
    look = partial(check_absent_members, settings, ring, PersistentConditionFilter(ABSENT_MEMBER_GRACE_SECONDS))
    assert await look() == {}
    await trio.sleep(ABSENT_MEMBER_GRACE_SECONDS)
    assert await look() == {}


class Five(SingleNode):
    """Five nodes: one is of an earlier release, and one is down."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        states = {"a": "ACTIVE", "b": "ACTIVE", "c": "ACTIVE", "old": "ACTIVE", "down": "Unhealthy"}
        return [{"name": name, "state": state} for name, state in states.items()]

    def has(self, node: str, **issuers: str) -> None:
        self.put(f"member/{node}/config", b"0123456789ab" + msgspec.json.encode(issuers))


async def test_people_hear_which_issuers_differ_once_a_change_has_had_time_to_reach_all_nodes(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_world(cluster=(ring := Five("a"))) as world:
        services = world.services
        look = partial(
            check_issuers_match_across_nodes,
            ring,
            services.node_watch,
            PersistentConditionFilter(CONFIG_ROLLOUT_GRACE_SECONDS),
        )
        ring.put("member/old/config", b"0123456789ab")
        ring.has("down", other="1")
        for node in ("a", "b", "c"):
            ring.has(node, le="1", corp="2")
        assert await look() == {}
        ring.has("a", le="1", corp="2", new="3", newer="4")
        assert await look() == {}
        await trio.sleep(CONFIG_ROLLOUT_GRACE_SECONDS / 2)
        ring.has("b", le="1", corp="9", new="3", newer="4")
        assert await look() == {}
        await trio.sleep(CONFIG_ROLLOUT_GRACE_SECONDS / 2)
        said = (await look())["issuers"] or ""
        assert said == "new, newer: missing on c"
        await trio.sleep(CONFIG_ROLLOUT_GRACE_SECONDS / 2)
        said = (await look())["issuers"] or ""
        assert said == "corp: points to one CA on a, c, and to another CA on b; new, newer: missing on c"
        await services.dependencies.run_probe(look)
        (trouble,) = (one for one in node_local_alerts(services.surroundings) if one.key == "issuers")
        assert trouble.title == "The nodes have different issuer configurations"
        assert trouble.detail.startswith(f"{said}. Use the same `issuer` section")
        for node in ("a", "b", "c"):
            ring.has(node, le="1", corp="2", new="3", newer="4")
        assert await look() == {}
        ring.has("c", le="1")
        assert await look() == {}


async def test_what_logs_say_is_a_trouble_of_all_nodes_and_worth_a_message_if_it_goes_on() -> None:
    async with open_world(cluster=(ring := Five("a"))) as world:
        for minute in (-12, -6, 0):
            recent_warnings.record_warning(
                NOW + timedelta(minutes=minute),
                "dns.writer",
                "warn",
                "not removed",
                "name: x",
                is_alerted_elsewhere=False,
            )
        ring.put("member/b/warned", msgspec.json.encode(recent_warnings.list_newest_first()))
        ring.put("member/c/warned", b"[{}]")  # of another version
        recent_warnings.record_warning(
            NOW, "api.problems", "error", "request failed unexpectedly", "", is_alerted_elsewhere=False
        )
        recent_warnings.record_warning(NOW, "dns.writer", "warn", "has passed", "", is_alerted_elsewhere=False)
        recent_warnings.record_warning(
            NOW, "notifier", "error", "message not sent", "", is_alerted_elsewhere=False, runbook_key="messages"
        )
        found = compute_system_alerts(world.services.surroundings, {}, sees_all=True, is_admin=True)
        titles = {one.title: one.until for one in found if one.key.startswith("log")}
        assert titles.pop("Notifications can't be delivered") == NOW + timedelta(days=1)
        lasting = "Log message on a, b: not removed"
        assert titles == {lasting: None, "Log message on a: request failed unexpectedly": NOW + timedelta(days=1)}
        others = compute_system_alerts(world.services.surroundings, {}, sees_all=True, is_admin=False)
        assert not [one for one in others if one.key.startswith("log")]
        messages = world.services.alerts.compute_alerts(await world.services.alerts.take_snapshot(), None).values()
        assert [one.title for one in messages if one.key.startswith("log")] == [lasting]


async def test_a_secret_id_that_ends_soon_is_a_part_and_any_other_is_none() -> None:
    async def life(days: int) -> SecretIdValidity:
        return SecretIdValidity((NOW - timedelta(days=90), NOW + timedelta(days=days)))

    assert await check_vault_secret_id_expiry(partial(life, 60), FixedClock(), {}) == {}
    assert await check_vault_secret_id_expiry(partial(life, 5), FixedClock(), {}) == {
        "secret id": "the secret ID expires on 29 Nov 2026"
    }
    (expired,) = (await check_vault_secret_id_expiry(partial(life, -1), FixedClock(), {})).values()
    assert expired is not None
    assert expired.startswith("the secret ID expired on 23 Nov 2026")
    assert await check_vault_secret_id_expiry(nothing, FixedClock(), {}) == {}


@pytest.mark.parametrize(
    ("logins", "said"), [(1000, ""), (math.inf, ""), (3, "3 more logins"), (0, "next login will fail")]
)
async def test_a_secret_id_is_a_part_once_it_can_not_be_used_often_any_more(logins: float, said: str) -> None:
    async def life() -> SecretIdValidity:
        return SecretIdValidity(logins_left=logins)

    found = await check_vault_secret_id_expiry(life, FixedClock(), {})
    assert said in str(found) if said else found == {}


async def nothing() -> None:
    """Vault does not tell."""


async def test_storage_that_was_left_behind_is_a_part_until_its_certificates_are_here(tmp_path: Path) -> None:
    old, certificates = tmp_path / "storage", dict[str, str]()
    look = partial(check_abandoned_embedded_storage, str(tmp_path / "config.yml"), certificates)
    assert await look() == {}
    (old / "data").mkdir(parents=True)
    (old / "data" / "complete").touch()
    assert str(old) in str((await look())["storage move"])
    certificates["ca/example.test"] = "restored"
    assert await look() == {}
