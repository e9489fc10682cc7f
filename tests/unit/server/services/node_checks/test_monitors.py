"""Health monitors for other nodes and for an external Vault."""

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

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.observability.recent_warnings import recent_warnings
from acme_manager.common.storage.login import SecretIdValidity
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.server.services.monitoring.alerts.system import find_local_problems
from acme_manager.server.services.node_checks.monitors import (
    ABSENT_MEMBER_GRACE_SECONDS,
    CONFIG_ROLLOUT_GRACE_SECONDS,
    PersistentConditionFilter,
    check_abandoned_embedded_storage,
    check_absent_members,
    check_issuers_match_across_nodes,
    check_vault_secret_id_expiry,
)
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import NOW, FixedClock, open_harness, settings_with
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts


class Placed(SingleNode):
    addresses: Sequence[str] = ("10.0.0.1:7946", "[fd00::2]:7946")

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": address, "address": address} for address in self.addresses]


async def test_address_without_a_node_is_reported_after_a_day(autojump_clock: trio.abc.Clock) -> None:
    common = CommonConfig(ring_members=("10.0.0.1", "fd00::2", "10.0.0.3:7946", "nodes.example"))
    ring = Placed()
    check = partial(
        check_absent_members, settings_with(common), ring, PersistentConditionFilter(ABSENT_MEMBER_GRACE_SECONDS)
    )
    assert await check() == {}
    await trio.sleep(ABSENT_MEMBER_GRACE_SECONDS)
    assert await check() == {"members": "no node has been running at 10.0.0.3 for a day"}
    ring.addresses = (*ring.addresses, "10.0.0.3:7946")  # it has come back
    assert await check() == {}
    ring.addresses = ring.addresses[:2]
    assert await check() == {}


async def test_nodes_that_advertise_other_addresses_are_not_taken_for_absent(autojump_clock: trio.abc.Clock) -> None:
    ring = Placed()
    ring.addresses = ("192.0.2.1:7946",)
    settings = settings_with(attrs.evolve(CommonConfig(), ring_members=("10.0.0.1", "10.0.0.2")))
    check = partial(check_absent_members, settings, ring, PersistentConditionFilter(ABSENT_MEMBER_GRACE_SECONDS))
    assert await check() == {}
    await trio.sleep(ABSENT_MEMBER_GRACE_SECONDS)
    assert await check() == {}


class Five(SingleNode):
    """Five nodes: one is of an earlier release, and one is down."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        states = {"a": "ACTIVE", "b": "ACTIVE", "c": "ACTIVE", "old": "ACTIVE", "down": "Unhealthy"}
        return [{"name": name, "state": state} for name, state in states.items()]

    def has(self, node: str, **issuers: str) -> None:
        self.put(f"member/{node}/config", b"0123456789ab" + msgspec.json.encode(issuers))


async def test_differing_issuers_are_reported_after_a_propagation_delay(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_harness(cluster=(ring := Five("a"))) as harness:
        services = harness.services
        check = partial(
            check_issuers_match_across_nodes,
            ring,
            services.activity.node_status,
            PersistentConditionFilter(CONFIG_ROLLOUT_GRACE_SECONDS),
        )
        ring.put("member/old/config", b"0123456789ab")
        ring.has("down", other="1")
        for node in ("a", "b", "c"):
            ring.has(node, le="1", corp="2")
        assert await check() == {}
        ring.has("a", le="1", corp="2", new="3", newer="4")
        assert await check() == {}
        await trio.sleep(CONFIG_ROLLOUT_GRACE_SECONDS / 2)
        ring.has("b", le="1", corp="9", new="3", newer="4")
        assert await check() == {}
        await trio.sleep(CONFIG_ROLLOUT_GRACE_SECONDS / 2)
        message = (await check())["issuers"] or ""
        assert message == "new, newer: missing on c"
        await trio.sleep(CONFIG_ROLLOUT_GRACE_SECONDS / 2)
        message = (await check())["issuers"] or ""
        assert message == "corp: points to one CA on a, c, and to another CA on b; new, newer: missing on c"
        await services.health.dependencies.run_probe(check)
        (problem,) = (
            problem for problem in find_local_problems(services.monitoring.alerts.context) if problem.key == "issuers"
        )
        alert = describe_from_runbook([problem], Reader())
        assert alert.runbook_key == "issuers"
        assert alert.detail.startswith(f"{message}. Use the same `issuer` section")
        for node in ("a", "b", "c"):
            ring.has(node, le="1", corp="2", new="3", newer="4")
        assert await check() == {}
        ring.has("c", le="1")
        assert await check() == {}


async def test_storage_log_errors_are_shared_cluster_wide_and_notified_if_persistent() -> None:
    async with open_harness(cluster=(ring := Five("a"))) as harness:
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
            NOW,
            "http_server.responses.problems",
            "error",
            "request failed unexpectedly",
            "",
            is_alerted_elsewhere=False,
        )
        recent_warnings.record_warning(NOW, "dns.writer", "warn", "has passed", "", is_alerted_elsewhere=False)
        recent_warnings.record_warning(
            NOW, "notifier", "error", "message not sent", "", is_alerted_elsewhere=False, runbook_key="messages"
        )
        alerts = await compute_viewed_alerts(harness.services)
        titles = {alert.title: alert.until for alert in alerts if alert.key.startswith("log")}
        assert titles.pop("Notifications can't be delivered") == NOW + timedelta(days=1)
        persistent_title = "Log message on a, b: not removed"
        assert titles == {
            persistent_title: None,
            "Log message on a: request failed unexpectedly": NOW + timedelta(days=1),
        }
        others = await compute_viewed_alerts(harness.services, is_public=True)
        assert not [alert for alert in others if alert.key.startswith("log")]
        messages = (await compute_notified_alerts(harness.services.monitoring.alerts.collector, None)).values()
        assert [alert.title for alert in messages if alert.key.startswith("log")] == [persistent_title]


async def test_secret_id_appears_in_health_only_when_expiring_soon() -> None:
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
    ("logins", "message"), [(1000, ""), (math.inf, ""), (3, "3 more logins"), (0, "next login will fail")]
)
async def test_secret_id_appears_in_health_when_few_uses_remain(logins: float, message: str) -> None:
    async def life() -> SecretIdValidity:
        return SecretIdValidity(logins_left=logins)

    results = await check_vault_secret_id_expiry(life, FixedClock(), {})
    assert message in str(results) if message else results == {}


async def nothing() -> None:
    """Simulate a Vault that does not provide the information."""


async def test_abandoned_storage_appears_in_health_until_its_certificates_are_migrated(tmp_path: Path) -> None:
    old, certificates = tmp_path / "storage", dict[str, str]()
    check = partial(check_abandoned_embedded_storage, str(tmp_path / "config.yml"), certificates)
    assert await check() == {}
    (old / "data").mkdir(parents=True)
    (old / "data" / "complete").touch()
    assert str(old) in str((await check())["storage move"])
    certificates["ca/example.test"] = "restored"
    assert await check() == {}
