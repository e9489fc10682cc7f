"""The audit log has each change of automatic sync once, however often and wherever the host reports the change."""

from __future__ import annotations

import random
from datetime import timedelta

import pytest

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.hosts.reports.changes import HostChanges
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.hosts.migrating_host import SHOP
from tests.unit.server.api.hosts.syncing_host import SyncingHost, open_sync_api
from tests.unit.server.services.harness import MovableClock

pytestmark = pytest.mark.exhaustive


def build_change(number, clock, kind="repair"):
    return {"id": f"id{number}", "at": format_rfc3339(clock.at), "kind": kind, "names": [f"site{number}.example.com"]}


async def report(host, changes, expect=204):
    await host.post("/certificate/report", expect, host=host.name, automatic_sync={"changes": changes[-50:]})


async def list_details(api):
    return sorted(
        entry["detail"] for entry in await entries(api, "?limit=200") if entry["action"] == "host.change_site"
    )


async def test_each_change_has_one_entry_despite_lost_reports_and_removals_of_the_host(monkeypatch):
    async def fail(*_arguments, **_options):
        raise StorageUnavailable("the leader fails before it has stored the report")

    choices = random.Random(1)
    clock = MovableClock()
    changes = []
    async with open_sync_api(clock=clock) as api, audited(api):
        host = await SyncingHost.enroll(api, "web", SHOP)
        for _ in range(25):
            clock.at += timedelta(minutes=choices.choice([1, 50]))
            for _ in range(choices.choice([0, 1, 3])):
                changes.append(build_change(len(changes), clock, choices.choice(["repair", "redirect", "order"])))
            if choices.random() < 0.3:
                with monkeypatch.context() as patch:
                    patch.setattr(HostChanges, "accept_report", fail)
                    await report(host, changes, 503)
            await report(host, changes)
            if choices.random() < 0.2:
                await api.services.hosts.changes.remove_hosts(
                    api.services.hosts.reports.reports_of_host("alice", "web")
                )
        expected = [f"{change['kind']}: {change['names'][0]}" for change in changes if change["kind"] != "order"]
        assert len(expected) > 10
        assert await list_details(api) == sorted(expected)


async def test_stored_report_prevents_a_second_entry_after_the_log_has_moved_on(monkeypatch):
    clock = MovableClock()
    changes = [build_change(number, clock) for number in range(50)]
    async with open_sync_api(clock=clock) as api, audited(api):
        host = await SyncingHost.enroll(api, "web", SHOP)
        await report(host, changes)
        assert len(await list_details(api)) == len(changes)
        recorded = []
        monkeypatch.setattr(AuditLog, "record_once", lambda _log, entry: recorded.append(entry))
        await report(host, [*changes, build_change(50, clock)])
        assert [entry.detail for entry in recorded] == ["repair: site50.example.com"]
