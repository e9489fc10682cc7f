"""Compares the access history with a plain scan of all stored segments."""

from __future__ import annotations

import base64
import copy
import random
import zlib
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import attrs
import pytest
import trio

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.origin import Person
from acme_manager.domain.audit.actions import TRANSFER_TARGET_PREFIX
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.offboarding.access_history import read_access_history
from acme_manager.server.services.audit import access_index
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.audit.nodes import FOLDER, AuditStorage, copy_of, leader, node
from tests.unit.server.services.harness import MovableClock

INDEX = f"{FOLDER}-access-index"
DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(access_index, "_UPDATE_INTERVAL_SEGMENTS", 2)
    monkeypatch.setattr(access_index, "_MAX_PAGE_SEGMENTS", 5)
    monkeypatch.setattr(access_index, "_MAX_PAGE_BYTES", 600)
    monkeypatch.setattr(access_index, "_RETRY_DELAY_SECONDS", 10)


@asynccontextmanager
async def indexing_leader(storage=None, downloads=0, *, keeps_index=True):
    async with (
        leader(SingleNode(), storage) as current,
        run_in_background(current.audit.access_index.maintain if keeps_index else trio.sleep_forever),
    ):
        for number in range(downloads):
            current.does(f"web/{number}", actor="token t", action="key.download")
            await trio.sleep(4)
        await trio.sleep(1)
        yield current


async def review(storage, cluster=None):
    """Return the history that another node reads, by default with an empty map."""
    async with node(cluster, storage) as reader:
        return await read_access_history(reader.audit, Person("anna"))


def list_downloaded(history):
    return {download.certificate_key for download in history.iter_downloads(["t"])}


async def assert_equals_full_scan(history, storage):
    head = (await storage.get(f"{FOLDER}/head")).value
    entries = []
    for number in range(head["first"], head["last"] + 1):
        entries += (await storage.get(f"{FOLDER}/000000/{number:09d}")).value["entries"]
    assert history.searched_back_to == entries[0]["at"]
    for path in (f"{FOLDER}-write-ahead", *await storage.list(f"{FOLDER}-inbox")):
        entries += (await storage.get(path)).value["entries"]

    def select(action, *actors):
        accepted = (entry for entry in entries if entry.get("status") != 403)
        return {entry["object"] for entry in accepted if entry["action"] == action and entry["actor"] in actors}

    assert list_downloaded(history) == select("key.download", "token t", "oidc Anna")
    assert history.list_requested_by_tokens(["t"]) == select("certificate.request", "token t")
    assert history.requested_by_person == select("certificate.request", "oidc Anna")
    assert history.obtained_token_ids == select("token.create", "oidc Anna")
    assert set(history.owner_by_token) == select("token.create", "oidc Anna", "token t", "system")


async def run_random_term(rng, storage, day):
    async with indexing_leader(storage, keeps_index=rng.choice([False, True, True])) as current:
        current.clock.at += timedelta(days=day)
        for _ in range(rng.randrange(3, 10)):
            fields = {
                "object": f"web/{rng.random()}",
                "owner": "web",
                "actor": rng.choice(["token t", "oidc Anna", "system"]),
                "action": rng.choice(["key.download", "certificate.request", "token.create"]),
                "status": rng.choice([200, 200, 200, 403, 500]),
            }
            with suppress(StorageUnavailable):
                if rng.random() < 0.2:
                    late_at = to_unix_milliseconds(current.clock.at) - rng.randrange(5) * DAY_MS
                    await current.audit.outbox.inbox.submit_batch([AuditRecord(at=late_at, **fields)])
                else:
                    current.does(**fields)
                if rng.random() < 0.03:
                    await current.audit.purge_expired_entries(3 * 86400)
            for _ in range(rng.randrange(20)):
                await trio.lowlevel.checkpoint()
            if rng.random() < 0.2:
                storage.fail_next.append(StorageUnavailable("interrupted"))
            await trio.sleep(rng.choice([0, 4, 4]))
        current.cluster.leading = False
    storage.fail_next.clear()


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(6))
async def test_history_equals_a_full_scan_after_random_faults(seed, autojump_clock):
    rng = random.Random(seed)
    async with indexing_leader(downloads=2) as first:
        storage = first.storage
    backups = []
    for day in range(8):
        backups.append(copy.deepcopy(storage._histories))
        await run_random_term(rng, storage, day)
        pages = {path: storage._histories[path] for path in await storage.list(INDEX)}
        fault = rng.randrange(8)
        if fault == 0:
            storage._histories = copy.deepcopy(rng.choice(backups))
        elif fault == 1:  # the index outlives the segments from which it was built
            storage._histories = copy.deepcopy(rng.choice(backups)) | pages
        elif fault == 2 and pages:
            await storage.purge(rng.choice(list(pages)))
        elif fault == 3 and pages:
            storage.seed(rng.choice(list(pages)), {"events": "damaged"})
        history = await review(storage)
        assert history.is_complete
        await assert_equals_full_scan(history, storage)
        assert await first.whole()


async def test_page_of_another_history_is_ignored_and_replaced(autojump_clock):
    async with indexing_leader(downloads=4) as other, indexing_leader(keeps_index=False) as old:
        for number in range(4):
            old.does(f"shop/{number}", actor="token t", action="key.download")
            await trio.sleep(4)
    foreign_page = (await other.storage.get(f"{INDEX}/1-4")).value
    old.storage.seed(f"{INDEX}/1-4", foreign_page)
    await assert_equals_full_scan(await review(old.storage), old.storage)
    async with indexing_leader(old.storage):
        assert (await old.storage.get(f"{INDEX}/1-4")).value not in (None, foreign_page)


async def test_old_log_is_indexed_after_the_upgrade(autojump_clock):
    async with indexing_leader(downloads=21, keeps_index=False) as current:
        storage = current.storage
        assert not await storage.list(INDEX)
    async with indexing_leader(storage):
        await trio.sleep(11)
    storage.reads = 0
    history = await review(storage)
    assert (history.is_complete, len(list_downloaded(history))) == (True, 21)
    assert storage.reads == 8, "the write-ahead record, the head, four pages, and the newest and oldest segments"


async def test_expired_events_leave_the_index(autojump_clock):
    async with indexing_leader(downloads=7) as current:
        current.clock.at += timedelta(days=2)
        current.does("recent")
        await trio.sleep(4)
        await current.audit.purge_expired_entries(86400)
        await trio.sleep(1)
        assert await current.storage.list(INDEX) == [f"{INDEX}/8-8"]
        assert await current.whole()


async def test_one_purge_removes_all_expired_entries_from_storage_and_the_map(autojump_clock, monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.audit.segments._MAX_PURGED_SEGMENTS", 2)
    async with indexing_leader(downloads=7) as current:
        assert not (await read_access_history(current.audit)).has_expired_entries
        current.clock.at += timedelta(days=2)
        current.does("recent")
        await trio.sleep(4)
        await current.audit.purge_expired_entries(86400)
        assert await current.stored() == ["recent"]
        page = await current.audit.search(AuditSearchCriteria(), limit=100)
        assert (len(page.entries), page.complete) == (1, True)
        history = await read_access_history(current.audit)
        assert (history.is_complete, history.has_expired_entries) == (True, True)
        assert not list_downloaded(history)


@pytest.mark.parametrize("segment", [1, 3, 6])
async def test_missing_segment_makes_the_history_incomplete(segment, autojump_clock):
    async with indexing_leader(downloads=6, keeps_index=False) as old:
        await old.storage.purge(f"{FOLDER}/000000/{segment:09d}")
    async with indexing_leader(old.storage):
        history = await review(old.storage)
    assert (history.is_complete, len(list_downloaded(history))) == (False, 5)


async def test_history_is_incomplete_without_storage_or_beyond_the_memory_limit(autojump_clock, monkeypatch):
    async with indexing_leader(downloads=8) as current:
        current.storage.fail_next.append(StorageUnavailable("sealed"))
        history = await read_access_history(current.audit)
        assert (history.is_complete, len(list_downloaded(history))) == (False, 8)
        monkeypatch.setattr(access_index, "_MAX_SCAN_EVENTS", 2)
        assert not (await review(current.storage)).is_complete


async def test_history_is_incomplete_if_neither_the_map_nor_storage_has_an_entry(autojump_clock):
    async with indexing_leader(downloads=3) as current:
        rolled_back = AuditStorage(MovableClock())
        assert (await review(rolled_back, copy_of(current.cluster))).is_complete
        assert not (await review(rolled_back, copy_of(current.cluster, "audit/002"))).is_complete


async def test_late_request_follows_a_transfer_in_an_older_page(autojump_clock):
    async with indexing_leader() as first:
        first.does("web/a", actor="system", action="certificate.transfer", detail=f"{TRANSFER_TARGET_PREFIX}shop/a")
    async with indexing_leader(first.storage, downloads=6) as second:
        second.clock.at -= timedelta(days=1)
        second.does("web/a", actor="token t", action="certificate.request")
    assert (await review(second.storage)).list_requested_by_tokens(["t"]) == {"shop/a"}


@pytest.mark.parametrize("change", [{"events": base64.b64encode(zlib.compress(b"")).decode()}, {"before": "forged"}])
async def test_verification_finds_a_changed_page(change, autojump_clock):
    async with indexing_leader(downloads=8) as current:
        path = f"{INDEX}/6-8"
        current.storage.seed(path, (await current.storage.get(path)).value | change)
        (chain_break,) = (await current.audit.verify_hash_chain()).breaks
        assert path in chain_break.words


@pytest.mark.parametrize("keeps_index", [False, True])
async def test_repeated_downloads_count_once_and_keep_the_earliest(keeps_index, autojump_clock, monkeypatch):
    monkeypatch.setattr(access_index, "_MAX_SCAN_EVENTS", 6)
    monkeypatch.setattr(access_index, "_READ_BATCH_SEGMENTS", 1)
    async with indexing_leader(keeps_index=keeps_index) as current:
        now = to_unix_milliseconds(current.clock.at)
        download = AuditRecord(at=now, actor="token t", action="key.download", object="web/a", key_sha256="old")
        others = [attrs.evolve(download, key_sha256="new"), attrs.evolve(download, actor="token u")]
        repetitions = [attrs.evolve(download, at=now + offset) for offset in (1, 2, -5, 3, 4, 5, 6, 7)]
        for entry in (*others, *repetitions):
            current.audit.record_entry(entry)
            await trio.sleep(4)
    scan = access_index.AccessEventScan()
    async with node(None, current.storage) as reader:
        await reader.audit.scan_access_events(scan)
    assert scan.is_complete
    downloads = sorted((event.token_id, event.key_sha256, event.at) for event in scan.events if event.segment)
    assert downloads == [("t", "new", now), ("t", "old", now - 5), ("u", "old", now)]
