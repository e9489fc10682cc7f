from __future__ import annotations

import copy
import resource
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import attrs
import pytest
import structlog.testing
import trio
import trio.testing
from trio.testing import MockClock

from acme_manager.common.errors import InvalidRequest, StorageUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.audit.entries import AuditGap, AuditRecord
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.audit.segments import AuditSegmentStore
from tests.unit.server.services.audit.nodes import FOLDER, AuditNode, AuditStorage, copy_of, files, leader, node
from tests.unit.server.services.harness import MovableClock

GAP = "2026-11-24T12:00:00Z/2026-11-24T12:00:00Z"


async def test_entry_is_visible_and_logged_immediately_and_stored_within_seconds(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        with structlog.testing.capture_logs() as logged:
            node_under_test.does("one", request_id="r1", source="192.0.2.1")
        assert await node_under_test.search_results() == ["one"]
        (line,) = [line for line in logged if line["event"] == "audit"]
        assert (line["action"], line["object"], line["request_id"]) == ("token.create", "one", "r1")
        await trio.testing.wait_all_tasks_blocked()
        assert await node_under_test.stored() == ["one"], "the first of a burst does not wait"
        node_under_test.does("two")
        node_under_test.does("three")
        assert (node_under_test.metric("entries_waiting"), await node_under_test.stored()) == (2, ["one"])
        node_under_test.storage.reads = 0
        await trio.sleep(5)
        assert node_under_test.storage.reads == 1, "only the head"
        assert await node_under_test.stored() == ["one", "two", "three"]
        assert node_under_test.metric("entries_waiting") == node_under_test.metric("entries_lost_total") == 0
        assert node_under_test.metric("entries_total", action="token.create") == 3
        assert len(await node_under_test.storage.list(FOLDER)) == 3, "two that come together lie together"
        assert await node_under_test.whole()


async def test_pending_entries_stay_in_the_map_during_a_storage_outage(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.does("before")
        await trio.sleep(5)
        node_under_test.storage.down = StorageUnavailable("sealed")
        with structlog.testing.capture_logs() as logged:
            node_under_test.does("meanwhile")
            await trio.sleep(60)
        assert any("audit log not stored" in line["event"] and str(line["error"]) == "sealed" for line in logged)
        assert (node_under_test.metric("store_failures_total") or 0) >= 2
        assert node_under_test.metric("entries_waiting") == 1
        assert await node_under_test.search_results() == ["meanwhile", "before"]
        node_under_test.storage.down = None
        await trio.sleep(60)
        assert await node_under_test.stored() == ["before", "meanwhile"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("sequence_known", [True, False])
async def test_oldest_of_over_a_thousand_pending_entries_is_dropped_and_reported(
    sequence_known: bool, autojump_clock: MockClock
) -> None:
    storage = AuditStorage(MovableClock())
    # The newest sequence number is then unknown.
    storage.down = None if sequence_known else StorageUnavailable("sealed")
    async with leader(storage=storage) as node_under_test:
        node_under_test.storage.down = StorageUnavailable("sealed")
        with structlog.testing.capture_logs() as logged:
            for number in range(1002):
                node_under_test.does(f"{number}")
        assert node_under_test.metric("entries_lost_total") == 2
        assert [line["object"] for line in logged if "dropped before" in line["event"]] == ["0", "1"]
        node_under_test.storage.down = None
        await trio.sleep(60)
        assert await node_under_test.stored() == [*(f"{number}" for number in range(2, 1002)), GAP]
        (gap,) = (await node_under_test.audit.verify_hash_chain()).gaps
        assert f"{gap.since}/{gap.until}" == GAP
        assert node_under_test.metric("last_gap_timestamp_seconds") == node_under_test.clock.at.timestamp()


@pytest.mark.exhaustive
async def test_permanently_rejected_entry_does_not_block_later_entries(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.storage.down = StorageUnavailable("sealed")
        for number in range(100):
            node_under_test.does("banned" if number == 70 else f"{number}", source="192.0.2.1", request_id=f"{number}")
        node_under_test.storage.down, node_under_test.storage.max_strings = None, 60
        with structlog.testing.capture_logs() as logged:
            await trio.sleep(60)
        assert await node_under_test.stored() == [*(f"{number}" for number in range(100) if number != 70), GAP]
        assert (node_under_test.metric("entries_waiting"), node_under_test.metric("entries_lost_total")) == (0, 1)
        (line,) = [line for line in logged if "can't be stored" in line["event"]]
        assert (line["object"], "max_request_json_strings" in line["reason"]) == ("banned", True)
        node_under_test.does("later")
        await trio.sleep(60)
        assert (await node_under_test.stored())[-1] == "later"
        assert await node_under_test.whole()


async def test_next_leader_stores_pending_entries(autojump_clock: MockClock) -> None:
    storage = AuditStorage(MovableClock())
    async with leader(storage=storage) as first:
        first.does("stored")
        await trio.sleep(5)
        storage.down = StorageUnavailable("sealed")
        first.does("left")
        first.cluster.leading = False
        other = copy_of(first.cluster)
    storage.down = None
    async with leader(other, storage) as second:
        await trio.sleep(5)
        assert await second.stored() == ["stored", "left"]
        assert await second.whole()


async def test_entries_stored_without_confirmation_are_not_stored_twice(autojump_clock: MockClock) -> None:
    async with leader() as first:
        first.does("one")
        await trio.sleep(5)
        first.does("two")
        await trio.sleep(5)
        first.cluster.leading = False
    async with leader(copy_of(first.cluster, "audit/stored"), first.storage) as second:
        second.does("three")
        await trio.sleep(5)
        assert await second.stored() == ["one", "two", "three"]
        assert await second.search_results() == ["three", "two", "one"]


async def test_two_leaders_that_gave_the_same_number_lose_no_entry(autojump_clock: MockClock) -> None:
    async with leader() as first:
        for name in ("one", "two"):
            first.does(name)
            await trio.sleep(5)
        first.cluster.leading = False
    # The other leader lacks the second entry, and can't reach storage when it records its own.
    other = copy_of(first.cluster, "audit/002", "audit/stored")
    async with node(other, first.storage) as second:
        second.does("three")
        second.does("four")
        async with run_in_background(lambda: second.audit(2)):
            await trio.sleep(10)
        assert await second.stored() == ["one", "two", "four", "three"]
        assert await second.search_results() == ["three", "four", "two", "one"]
        assert await second.whole()


async def test_a_segment_that_was_written_without_the_head_counts(autojump_clock: MockClock) -> None:
    async with leader() as first:
        first.does("one")
        await trio.sleep(5)
        first.storage.headless = True
        first.does("two")
        await trio.sleep(5)
        first.cluster.leading = False
    first.storage.headless = False
    async with leader(copy_of(first.cluster), first.storage) as second:
        await trio.sleep(5)
        second.does("three")
        await trio.sleep(5)
        assert await second.stored() == ["one", "two", "three"]
        assert await second.whole()


async def test_log_continues_after_a_full_cluster_restart(autojump_clock: MockClock) -> None:
    async with leader() as first:
        for name in ("one", "two"):
            first.does(name)
            await trio.sleep(5)
    async with leader(storage=first.storage) as again:
        again.does("three")
        await trio.sleep(5)
        assert await again.stored() == ["one", "two", "three"]
        again.storage.down = StorageUnavailable("sealed")
        assert await again.search_results() == ["three", "two", "one"], "the map shows also what was there before"


async def test_entries_missing_from_a_restored_snapshot_are_stored_again(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.does("one")
        await trio.sleep(5)
        snapshot = copy.deepcopy(node_under_test.storage._histories)
        node_under_test.does("two")
        await trio.sleep(5)
        node_under_test.storage._histories = snapshot
        node_under_test.does("three")
        await trio.sleep(5)
        assert await node_under_test.stored() == ["one", "two", "three"]
        assert await node_under_test.whole()


async def test_leader_stores_pending_entries_at_shutdown(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.does("one")
        await trio.testing.wait_all_tasks_blocked()
        node_under_test.does("two")
    assert await node_under_test.stored() == ["one", "two"]


@asynccontextmanager
async def killed(storage: AuditStorage, folder: Path) -> AsyncIterator[AuditNode]:
    """Run a leader that exits without storing anything, as if killed."""
    async with leader(storage=storage, folder=folder) as node_under_test:
        yield node_under_test
        node_under_test.cluster.leading = False


@contextmanager
def full_disk(file: Path) -> Iterator[None]:
    """Leave room for a few more bytes of a file."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (file.stat().st_size + 10, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


async def test_journal_keeps_entries_of_a_node_killed_during_a_storage_outage(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    storage = AuditStorage(MovableClock())
    async with killed(storage, tmp_path) as node_under_test:
        node_under_test.does("stored")
        await trio.sleep(5)
        assert files(tmp_path) == []
        storage.down = StorageUnavailable("sealed")
        with structlog.testing.capture_logs() as logged:
            node_under_test.does("one")
            node_under_test.does("bücher")
            await trio.sleep(5)
        assert [(line["waiting"], line["on_disk"]) for line in logged if "not stored" in line["event"]] == [(2, 2)]
    async with killed(storage, tmp_path) as node_under_test:  # while storage is still unavailable
        node_under_test.does("two")
        await trio.sleep(60)
    async with killed(storage, tmp_path) as node_under_test:
        with structlog.testing.capture_logs(), full_disk(files(tmp_path)[0]):
            node_under_test.does("without room")
        node_under_test.does("with room")
    (file,) = files(tmp_path)
    assert file.stat().st_mode & 0o077 == 0
    file.write_bytes(file.read_bytes() + b'{"at": 1')  # the disk was full
    storage.down = None
    async with leader(storage=storage, folder=tmp_path) as node_under_test:
        node_under_test.does("three")
        await trio.sleep(5)
        assert await node_under_test.stored() == ["stored", "one", "bücher", "two", "with room", "three"]
        assert await node_under_test.search_results() == ["three", "with room", "two", "bücher", "one", "stored"]
        assert await node_under_test.whole()
    assert not file.exists()


@pytest.mark.exhaustive
async def test_journal_entries_already_stored_are_not_replayed(autojump_clock: MockClock, tmp_path: Path) -> None:
    storage = AuditStorage(MovableClock())
    async with killed(storage, tmp_path) as first:
        storage.down = StorageUnavailable("sealed")
        for name in ("shared", "stored", "unheard of"):
            first.does(name)
        await trio.sleep(5)
    storage.down = None
    async with leader(copy_of(first.cluster, "audit/003"), storage) as second:
        await trio.sleep(5)
        second.clock.at += timedelta(days=2)
        for number in range(200):
            second.does(f"{number}")
        await trio.sleep(60)
    back = copy_of(second.cluster)
    back.name = first.cluster.name
    async with leader(back, storage, tmp_path) as again:
        again.clock.at = second.clock.at
        await trio.sleep(5)
        assert await again.stored() == ["shared", "stored", *(f"{number}" for number in range(200)), "unheard of"]
        late = await again.audit.search(AuditSearchCriteria(since=to_unix_milliseconds(again.clock.at)), limit=1000)
        assert len(late.entries) == 200, "an old entry among new ones does not end a search"


async def test_log_reports_possible_loss_without_a_journal(autojump_clock: MockClock, tmp_path: Path) -> None:
    (tmp_path / ".acme-manager").write_text("no folder")
    for folder in (None, tmp_path):
        async with leader(folder=folder) as node_under_test:
            node_under_test.storage.down = StorageUnavailable("sealed")
            with structlog.testing.capture_logs() as logged:
                node_under_test.does("one")
                await trio.sleep(5)
            assert (1, 0) in [(line["waiting"], line["on_disk"]) for line in logged if "not stored" in line["event"]]
            node_under_test.storage.down = None
            await trio.sleep(60)
            assert await node_under_test.stored() == ["one"]


@pytest.mark.exhaustive
async def test_a_flood_of_refusals_makes_one_entry_a_minute_for_each_source(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        for number in range(1000):
            for source in ("192.0.2.1", "192.0.2.2"):
                node_under_test.does("", actor="", status=401, source=source, request_id=f"{number}")
        node_under_test.does("done")
        assert len(await node_under_test.search_results()) == 3
        node_under_test.clock.at += timedelta(minutes=1)
        await trio.sleep(30)
        page = await node_under_test.audit.search(AuditSearchCriteria(action="token.create"), limit=10)
        assert sorted((entry.source, entry.count) for entry in page.entries if entry.status == 401) == [
            ("192.0.2.1", 1),
            ("192.0.2.1", 999),
            ("192.0.2.2", 1),
            ("192.0.2.2", 999),
        ]
        assert node_under_test.metric("entries_total", action="token.create") == 2001
        for number in range(5000):
            node_under_test.does("", actor="", status=401, source=f"2001:db8::{number:x}")
        assert len(await node_under_test.search_results()) <= 5 + 501, "many sources are no way round that"


async def test_follower_logs_its_entries_and_forwards_them_to_the_leader(
    autojump_clock: MockClock,
) -> None:
    async with node() as node_under_test, run_in_background(node_under_test.audit.outbox.deliver_forever):
        node_under_test.cluster.leading = False
        with structlog.testing.capture_logs() as logged:
            node_under_test.does("one")
            node_under_test.does("refused", status=503)
            node_under_test.audit.record_system_action("config.reload", Ref(kind=ObjectKind.FILE, name="config.yml"))
        assert [line["object"] for line in logged] == ["one", "refused"]
        assert await node_under_test.search_results() == []
        async with leader(storage=node_under_test.storage) as other:
            await trio.sleep(30)
            assert await other.stored() == ["one"]


async def test_entry_recorded_just_after_lease_loss_is_preserved(autojump_clock: MockClock) -> None:
    async with node() as node_under_test:
        async with run_in_background(lambda: node_under_test.audit(1)):
            await trio.testing.wait_all_tasks_blocked()
            node_under_test.cluster.leading = False
        node_under_test.does("late")
        assert node_under_test.metric("entries_waiting") == 1
        node_under_test.cluster.leading = True
        async with run_in_background(lambda: node_under_test.audit(3), node_under_test.audit.outbox.deliver_forever):
            await trio.sleep(40)
        assert await node_under_test.stored() == ["late"]


@pytest.mark.parametrize("is_committed", [True, False])
async def test_entry_of_a_partitioned_leader_is_stored_once(is_committed: bool, autojump_clock: MockClock) -> None:
    async with leader() as first:
        first.does("shared")
        await trio.sleep(1)
        other = copy_of(first.cluster)
        first.does("cut off")
        if is_committed:
            await first.audit.commit()
        first.cluster.leading = False
    async with leader(other, first.storage) as second:
        second.does("later")
        await trio.sleep(10)
        assert ("cut off" in await second.stored()) == is_committed
        async with run_in_background(first.audit.run_outbox_and_throttle):
            await trio.sleep(60)
        assert sorted(await second.stored()) == sorted(await second.search_results()) == ["cut off", "later", "shared"]


@pytest.mark.parametrize("headless", [True, False])
async def test_stored_entries_that_gossip_has_lost_are_shown(headless: bool, autojump_clock: MockClock) -> None:
    async with leader() as first:
        first.does("1")
        await trio.sleep(1)
        other = copy_of(first.cluster)
        first.storage.headless = headless
        first.does("2")
        first.does("3")
        await trio.sleep(5)
        first.cluster.leading = False
    first.storage.headless = False
    async with leader(other, first.storage) as second:
        second.does("4")
        await trio.sleep(10)
        assert await second.search_results() == ["4", "3", "2", "1"]
        assert await second.stored() == ["1", "2", "3", "4"]


async def test_entry_that_an_earlier_release_has_stored_is_not_repeated(autojump_clock: MockClock) -> None:
    async with node() as first:
        entry = first.audit.build_entry(
            action="certificate.issue", subject=Ref(kind=ObjectKind.CERTIFICATE, name="one"), serial="1f"
        )
        first.audit.record_once(entry)
        await first.audit.commit()
    segments = AuditSegmentStore(first.storage, "certificates")
    await segments.append_segment(await segments.read_head(), [attrs.evolve(entry, number=1, id="", serial="")])
    async with leader(storage=first.storage) as second:
        second.does("two")
        await trio.sleep(10)
        assert await second.stored() == ["one", "two"]
        assert await second.whole()


@pytest.mark.exhaustive
async def test_rollback_beyond_the_shared_map_is_reported_as_a_gap(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.storage.max_strings = 10_000
        node_under_test.does("in the snapshot")
        await trio.sleep(5)
        snapshot = copy.deepcopy(node_under_test.storage._histories)
        node_under_test.clock.at += timedelta(hours=1)
        for number in range(1100):
            node_under_test.does(f"{number}")
            await trio.sleep(0.02)
        node_under_test.storage._histories = snapshot
        node_under_test.does("afterwards")
        await trio.sleep(60)
        assert (await node_under_test.audit.verify_hash_chain()).gaps == (
            AuditGap("2026-11-24T12:00:00Z", "2026-11-24T13:00:00Z", "storage was rolled back"),
        )


@asynccontextmanager
async def long_log() -> AsyncIterator[AuditNode]:
    """3000 entries, ten in a segment, the newest thousand of them in the map; those of `n % 7` have one owner."""
    async with leader() as node_under_test:
        for number in range(3000):
            if number % 10 == 0:
                await trio.sleep(20)
                node_under_test.clock.at += timedelta(minutes=10)
            node_under_test.does(f"{number}", owner=f"o{number % 7}")
        await trio.sleep(20)
        yield node_under_test


@pytest.mark.exhaustive
async def test_pages_lead_from_the_map_back_through_storage_without_gap_or_repetition(
    autojump_clock: MockClock,
) -> None:
    async with long_log() as node_under_test:
        seen, cursor, pages = list[AuditRecord](), "", 0
        while True:
            page = await node_under_test.audit.search(AuditSearchCriteria(owner="o3"), limit=100, before=cursor)
            seen += page.entries
            cursor, pages = page.cursor, pages + 1
            assert len(page.entries) <= 100
            if page.complete:
                break
        expected = [f"{number}" for number in range(3000) if number % 7 == 3]
        assert [entry.object for entry in reversed(seen)] == expected
        assert pages >= 5

        node_under_test.storage.reads = 0
        page = await node_under_test.audit.search(AuditSearchCriteria(q="nowhere"), limit=100)
        assert (page.entries, page.complete) == ([], False)
        assert node_under_test.storage.reads < 160, "one search reads a bounded part of storage"
        assert page.back_to > 0
        while not page.complete:
            before = page.back_to
            page = await node_under_test.audit.search(AuditSearchCriteria(q="nowhere"), limit=100, before=page.cursor)
            assert page.back_to < before

        at = to_unix_milliseconds(node_under_test.clock.at - timedelta(minutes=10 * 250))
        node_under_test.storage.reads = 0
        span = AuditSearchCriteria(since=at, until=at + 600_000)
        page = await node_under_test.audit.search(span, limit=100)
        assert 10 <= len(page.entries) <= 20
        assert page.complete
        assert node_under_test.storage.reads < 80, "a span of long ago is found without reading all that came after it"

        node_under_test.storage.down = StorageUnavailable("sealed")
        page = await node_under_test.audit.search(AuditSearchCriteria(owner="o3"), limit=1000)
        assert (len(page.entries), page.complete, page.storage_error) == (143, False, "sealed")
        node_under_test.storage.down = None
        rest = await node_under_test.audit.search(AuditSearchCriteria(owner="o3"), limit=1000, before=page.cursor)
        assert rest.entries[0].number < page.entries[-1].number
        for cursor in ("x", "1", "-1.5", "1.2.3"):
            with pytest.raises(InvalidRequest, match="cursor"):
                await node_under_test.audit.search(AuditSearchCriteria(), limit=1, before=cursor)


async def test_tampering_in_storage_is_detected(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        for name in ("one", "two", "three", "four"):
            node_under_test.does(name)
            await trio.sleep(5)
        verdict = await node_under_test.audit.verify_hash_chain()
        assert (verdict.first, verdict.last, verdict.segments, verdict.entries, verdict.next) == (1, 4, 4, 4, 0)
        part = await node_under_test.audit.verify_hash_chain(1, 2)
        assert (part.segments, part.next, part.breaks) == (2, 3, ())
        assert (await node_under_test.audit.verify_hash_chain(3)).breaks == ()
        node_under_test.storage.behind = {f"{FOLDER}/000000/000000002"}
        assert (await node_under_test.audit.verify_hash_chain()).breaks == (), (
            "a standby of storage that is behind has not lost anything"
        )

        key = f"{FOLDER}/000000/000000002"
        original = (await node_under_test.storage.get(key)).value
        assert original is not None
        await node_under_test.storage.put(
            key, {**original, "entries": [{**original["entries"][0], "object": "x"}]}, expected=1
        )
        assert [chain_break.segment for chain_break in (await node_under_test.audit.verify_hash_chain()).breaks] == [3]
        assert [chain_break.segment for chain_break in (await node_under_test.audit.verify_hash_chain(3)).breaks] == [
            3
        ], "also where a look begins in between"
        await node_under_test.storage.purge(key)
        assert [chain_break.segment for chain_break in (await node_under_test.audit.verify_hash_chain()).breaks] == [2]
        await node_under_test.storage.purge(f"{FOLDER}/000000/000000004")
        assert [chain_break.segment for chain_break in (await node_under_test.audit.verify_hash_chain()).breaks] == [
            2,
            4,
        ]
        assert await node_under_test.stored() == ["one", "three"]
        node_under_test.does("five")
        await trio.sleep(5)
        assert (await node_under_test.stored())[-1] == "five", "a broken chain stops nobody"


async def test_pruning_old_segments_leaves_a_valid_chain(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        for name in ("one", "two", "three", "four"):
            node_under_test.does(name)
            await trio.sleep(5)
            node_under_test.clock.at += timedelta(days=150)
        await node_under_test.audit.purge_expired_entries(400 * 86400.0)
        assert await node_under_test.stored() == ["three", "four"]
        assert await node_under_test.whole()
        assert (await node_under_test.audit.verify_hash_chain()).first == 3
        node_under_test.cluster.leading = False
        node_under_test.clock.at += timedelta(days=4000)
        await node_under_test.audit.purge_expired_entries(400 * 86400.0)
        node_under_test.cluster.leading = True
        assert await node_under_test.stored() == ["three", "four"], "the leader alone removes"
        await node_under_test.audit.purge_expired_entries(400 * 86400.0)
        assert await node_under_test.stored() == ["four"], "the last one stays: the next is written after it"
        node_under_test.does("five")
        await trio.sleep(5)
        assert await node_under_test.whole()
        await node_under_test.storage.purge(f"{FOLDER}/000000/000000004")
        assert [chain_break.segment for chain_break in (await node_under_test.audit.verify_hash_chain()).breaks] == [
            4
        ], "who else removes one is noticed"


@pytest.mark.parametrize("head", [None, {"first": "x"}])
async def test_without_a_head_the_segments_are_listed(head: dict[str, Any] | None, autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        for name in ("one", "two"):
            node_under_test.does(name)
            await trio.sleep(5)
        if head is None:
            await node_under_test.storage.purge(f"{FOLDER}/head")
        else:
            await node_under_test.storage.put(f"{FOLDER}/head", head, expected=2)
        node_under_test.does("three")
        await trio.sleep(5)
        assert await node_under_test.stored() == ["one", "two", "three"]
        assert await node_under_test.whole()
