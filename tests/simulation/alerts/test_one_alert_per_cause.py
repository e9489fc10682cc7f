"""Each cause gives each affected reader one alert and one notification, and following the alert ends it."""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import partial
from itertools import combinations

import pytest
import trio

from tests.simulation.alerts.faults import FAULTS, Fault, Script, finish_script
from tests.simulation.alerts.installation import ADMINISTRATOR, READERS, Installation
from tests.simulation.full_stack.cluster import Cluster, run_with_stopped_cluster

_PAIR_SEED = 1
_LONG_PAIRS = 6
# The faults of a group are unrelated, and share one installation. The counts after each repair separate their alerts.
_GROUPS = (
    ("dns-key-rotated", "ca-policy-changed", "token-expiring"),
    ("dns-zone-moved", "ca-unreachable", "name-mistyped"),
    ("dns-server-down", "caa-record-added", "config-mistyped"),
    ("dns-secondary-stale", "host-disk-full", "ca-account-deactivated"),
    ("host-reload-broken", "port-80-closed", "protected-name-requested"),
    ("host-service-stopped", "ca-clock-behind"),
)


def list_single_faults():
    """Return each fault as a parameter. A fault that is part of a group runs alone only in long runs."""
    grouped = {name for group in _GROUPS for name in group}
    return [pytest.param(name, marks=pytest.mark.long if name in grouped else ()) for name in FAULTS]


def list_unrelated_faults():
    """Return the groups, and random pairs for long runs."""
    names = sorted(name for name, fault in FAULTS.items() if fault.area)
    pairs = [(first, second) for first, second in combinations(names, 2) if FAULTS[first].area != FAULTS[second].area]
    chosen = random.Random(_PAIR_SEED).sample(pairs, _LONG_PAIRS)
    return [*_GROUPS, *(pytest.param(pair, marks=pytest.mark.long) for pair in chosen)]


async def inject(site: Installation, faults: Sequence[Fault]) -> dict[Fault, Script]:
    scripts = {fault: fault.script(site) for fault in faults}
    for fault in faults:
        if fault.delays:
            await anext(scripts[fault])
    for delay in max((fault.delays for fault in faults), key=len):
        await site.skip_time(delay)
    await trio.sleep(max(fault.timeout_seconds for fault in faults))
    await site.log_in()
    for fault in faults:
        if not fault.delays:
            await anext(scripts[fault])
    return scripts


async def compare_notifications(site: Installation, faults: Sequence[Fault], kind: str) -> list[str]:
    """Return the differences between the new notifications, and one notification of this kind for each fault."""
    differences = []
    for reader, notifications in (await site.receive_notifications()).items():
        if reader == ADMINISTRATOR:
            expected = sum(fault.notifies_administrator for fault in faults)
        else:
            expected = sum(reader in fault.notified_teams for fault in faults)
        if [notification.kind for notification in notifications] != [kind] * expected:
            received = [(notification.title, notification.about) for notification in notifications]
            differences.append(f"{reader} expects {expected} '{kind}' notifications, but gets {received}")
    return differences


async def compare_alerts(site: Installation, faults: Sequence[Fault]) -> list[str]:
    """Return the differences between what the API and the Overview page show, and one alert for each fault."""
    differences = []
    for reader in READERS:
        expected = sum(reader == ADMINISTRATOR or reader in fault.teams for fault in faults)
        alerts = await site.call("GET", "alerts", reader)
        rows = await site.read_alert_rows(reader)
        if not len(alerts) == len(rows) == expected:
            listed = [(alert["title"], alert["detail"]) for alert in alerts]
            differences.append(f"{reader} expects {expected} alerts, but the page has {len(rows)}, the API {listed}")
        for row in rows:
            for link in row.one(class_="alert-action").all("a"):
                if not link["href"].startswith("manual/"):  # only packages contain the manual
                    await site.open_page(link["href"], reader)
    return differences


async def inject_and_repair(faults: Sequence[Fault], cluster: Cluster) -> list[str]:
    site = Installation(cluster)
    async with site.open():
        scripts = await inject(site, faults)
        differences = await compare_notifications(site, faults, "problem")
        differences += await compare_alerts(site, faults)
        for index, fault in enumerate(faults):
            rows = await site.read_alert_rows(ADMINISTRATOR)
            matches = [row for row in rows if fault.text in row.text]
            assert matches, f"no alert mentions '{fault.text}': {[row.text for row in rows]}"
            await finish_script(scripts[fault], matches[0])
            await site.finish_orders()
            differences += await compare_notifications(site, [fault], "solved")
            differences += await compare_alerts(site, faults[index + 1 :])
    return differences


def simulate(*names: str) -> list[str]:
    # Hosts are repaired first: each further renewal that a broken host misses is a new problem, and is notified.
    faults = sorted((FAULTS[name] for name in names), key=lambda fault: fault.area != "hosts")
    node_count = max(fault.node_count for fault in faults)
    return run_with_stopped_cluster(partial(inject_and_repair, faults), 0, print, node_count)


@pytest.mark.parametrize("name", list_single_faults())
def test_one_fault_gives_one_alert(name):
    assert simulate(name) == []


@pytest.mark.parametrize("names", list_unrelated_faults(), ids="+".join)
def test_unrelated_faults_give_one_alert_each(names):
    assert simulate(*names) == []
