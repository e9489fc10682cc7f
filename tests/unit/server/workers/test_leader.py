from __future__ import annotations

from datetime import timedelta

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.workers.leader import LeaderTermRunner
from tests.unit.server.services.certificates.cleanup.harness import WEB, open_cleaning, put, secret
from tests.unit.server.services.harness import open_harness, worker_runs
from tests.unit.server.services.state.snapshots import storage_with_snapshot


async def test_a_leader_waits_a_while_and_then_cleans_up_each_interval(autojump_clock: trio.testing.MockClock) -> None:
    async with open_cleaning() as cleaning:
        await put(cleaning.storage, WEB, secret(5), secret(60))
        async with run_in_background(lambda: cleaning.cleanup(1)):
            await trio.sleep(59)
            assert cleaning.revoked == []
            await trio.sleep(2)
            assert (len(cleaning.revoked), await cleaning.destroyed()) == (1, [])
            await trio.sleep(3600)
            assert await cleaning.destroyed() == [1]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("ago", "waits"),
    [
        (timedelta(minutes=10), 3000),
        (timedelta(minutes=59, seconds=50), 60),
        (timedelta(hours=5), 60),
        (-timedelta(days=9), 3600),  # a clock that was set back
    ],
)
async def test_new_leader_continues_the_previous_cleanup_schedule(ago: timedelta, waits: float) -> None:
    async with open_cleaning() as cleaning:
        cleaning.harness.cluster.put("cleanup", str(to_unix_milliseconds(cleaning.clock.at - ago)).encode())
        assert cleaning.cleanup.initial_delay_seconds() == waits


@pytest.mark.exhaustive
async def test_deletions_are_retained_after_a_snapshot_start_until_reconciliation_ends(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr("acme_manager.server.services.state.index_snapshot._MIN_CHANGES_WHEN_IDLE", 1)
    storage = await storage_with_snapshot()
    compared = list[int]()
    await storage.purge("certificates/alice/n1")
    get = storage.get

    async def slow_get(key: str, version: int | None = None) -> VersionedValue:
        await trio.sleep(1)
        return await get(key, version)

    async with open_harness(storage, lead=False, load=False) as harness:
        runs = worker_runs()
        leader = LeaderTermRunner(
            cluster=harness.cluster,
            state=harness.state,
            jobs=harness.jobs,
            reconciler=harness.reconciler,
            snapshot=harness.reconciler.snapshot,
            worker_runs=runs,
            on_reconciled=compared.append,
            reconcile_interval=1800,
        )
        with capture_logs() as logs:
            async with run_in_background(lambda: leader(5)):
                await harness.state.loaded.wait()
                assert (len(harness.state.certificates), compared) == (20, [])
                monkeypatch.setattr(storage, "get", slow_get)
                await trio.sleep(10)
                (run,) = runs.latest_runs()
                assert run.under_way
                assert run.figures["certificates in total"] == 20
                await trio.sleep(120)
                assert (len(harness.state.certificates), compared) == (19, [5])
                (run,) = runs.latest_runs()
                assert not run.under_way
                assert run.figures["certificates that differed"] == 1
        assert [entry["first"] for entry in logs if entry["event"].startswith("storage differed")] == ["alice/n1"]
