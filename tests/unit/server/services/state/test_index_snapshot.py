from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from acme_manager.common.errors import (
    CertificateNotFound,
    IssuerUnavailable,
    NotAuthenticated,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.state import index_snapshot as module
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    Harness,
    certificate_params,
    open_harness,
    token_params,
)
from tests.unit.server.services.leader.preloader import preload
from tests.unit.server.services.state.snapshots import FOLDER, IDENTITY, Dying, identify, leading, storage_with_snapshot

pytestmark = pytest.mark.exhaustive

HEAD = f"{FOLDER}/head"


@pytest.fixture(autouse=True)
def _worth_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_MIN_CHANGES_WHEN_IDLE", 1)


def labels_by_key(harness: Harness) -> dict[str, str]:
    return {key: certificate.labels for key, certificate in harness.state.certificates.items()}


def secrets_read(storage: Dying) -> set[str]:
    """Return the certificates whose secrets were read."""
    return {key for key in storage.read if key.startswith("certificates/alice/")}


async def relabel(harness: Harness, name: str, labels: str) -> None:
    await harness.certificates.update(ALICE, certificate_params(name=name, labels=labels))


async def remove(harness: Harness, name: str) -> None:
    await harness.removal.delete(CertificateId("alice", name=name), revoke=False)


async def test_first_node_loads_the_snapshot_and_later_changes() -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        assert (len(labels_by_key(harness)), secrets_read(storage)) == (20, set())
        await harness.certificates.request(ALICE, certificate_params(name="new"))
        await relabel(harness, "n1", "a=b")
        await remove(harness, "n3")
    storage.read.clear()
    async with leading(storage) as harness:
        assert secrets_read(storage) == {f"certificates/alice/{name}" for name in ("new", "n1", "n3")}
        assert labels_by_key(harness) == {
            **{f"alice/n{number}": "" for number in range(20) if number != 3},
            "alice/new": "",
            "alice/n1": "a=b",
        }
        assert (await harness.reconciler.resync()).figures["certificates that differed"] == 0


@pytest.mark.parametrize("late", [False, True])
async def test_first_node_matches_storage_after_a_leader_crash_at_any_write(
    late: bool, autojump_clock: trio.testing.MockClock, request: pytest.FixtureRequest
) -> None:
    """The leader is killed at writes of certificates, dirty log entries, layers and heads, and at their removal.

    With `--long`, it is killed at every write.
    """
    before = await storage_with_snapshot()
    for writes in range(0, 200, 1 if request.config.getoption("--long") else 3):
        storage = copy.deepcopy(before)
        storage.late = late
        acknowledged: dict[str, str | None] = {}
        async with leading(storage) as harness:
            storage.left = writes
            with trio.move_on_after(60), suppress(StorageUnavailable):
                for turn in range(2):  # the second snapshot replaces the first
                    await relabel(harness, f"n{turn}", "x=y")
                    acknowledged[f"alice/n{turn}"] = "x=y"
                    await remove(harness, f"n{turn + 10}")
                    acknowledged[f"alice/n{turn + 10}"] = None
                    await harness.certificates.request(ALICE, certificate_params(name=f"m{turn}"))
                    acknowledged[f"alice/m{turn}"] = ""
                    await harness.reconciler.snapshot.update_if_worthwhile()
        finished, storage.left = storage.left >= 0, 10**9
        async with leading(storage) as harness:
            there = labels_by_key(harness)
            assert {key: there.get(key) for key in acknowledged} == acknowledged, f"after {writes} writes"
            resync_result = await harness.reconciler.resync()
            assert resync_result.figures["certificates that differed"] == 0, f"after {writes} writes: {resync_result}"
        if finished:
            break
    assert 20 < writes < 198


async def spoil(storage: MemoryStorage, folder: str, /, **fields: object) -> None:
    """Change fields of the first record below a folder, or of that record; without fields, remove it."""
    place = next(iter(await storage.list(folder)), folder)
    record = await storage.get(place)
    assert record.value is not None
    if fields:
        await storage.put(place, {**record.value, **fields}, expected=record.version)
    else:
        await storage.purge(place)


@pytest.mark.parametrize(
    "spoil_it",
    [
        lambda storage: spoil(storage, HEAD, layout=2),
        lambda storage: spoil(storage, HEAD, layers="none"),
        lambda storage: spoil(storage, HEAD, storage="there"),
        lambda storage: spoil(storage, f"{FOLDER}/parts"),
        lambda storage: spoil(storage, f"{FOLDER}/parts", entries="eJzT0yMAAGTvBe8="),
        lambda storage: spoil(storage, f"{FOLDER}/parts", entries="eJyr"),
        lambda storage: spoil(storage, f"{FOLDER}/parts", entries="*"),
        lambda storage: spoil(storage, f"{FOLDER}/parts", entries=None),
        lambda storage: spoil(storage, f"{FOLDER}/changes", secrets=None),
        lambda storage: spoil(storage, IDENTITY),
        lambda storage: identify(storage, id="made anew"),
    ],
)
async def test_untrustworthy_snapshot_is_replaced(
    spoil_it: Callable[[MemoryStorage], Awaitable[None]],
) -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        await relabel(harness, "n1", "a=b")
    await spoil_it(storage)
    storage.read.clear()
    with capture_logs() as logs:
        async with leading(storage) as harness:
            assert [entry["log_level"] for entry in logs if entry["event"].startswith("index snapshot")] == ["warning"]
            assert len(secrets_read(storage)) == len(labels_by_key(harness)) == 20
            assert labels_by_key(harness)["alice/n1"] == "a=b"
            assert not ((await storage.get(HEAD)).value or {})["layers"]
            await identify(storage)
            await harness.reconciler.snapshot.update_if_worthwhile()
    storage.read.clear()
    async with leading(storage) as harness:
        assert (len(labels_by_key(harness)), secrets_read(storage)) == (20, set())


async def test_a_token_that_was_revoked_while_all_nodes_were_stopped_never_works_again() -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        token, bearer = await harness.tokens.create_token(token_params())
        _, valid_secret = await harness.tokens.create_token(token_params())
        await harness.reconciler.snapshot.update_if_worthwhile()
    await storage.purge(f"tokens/bob/{token.id}")  # manually, or by an older release
    async with open_harness(storage, load=False) as harness:
        await harness.reconciler.take_over_as_leader()
        assert not harness.state.loaded.is_set()
        harness.state.announce_load_complete(harness.cluster.get_latest_stamp())
        assert len(labels_by_key(harness)) == 20
        assert harness.tokens.authenticate(valid_secret).username == "bob"
        with pytest.raises(NotAuthenticated):
            harness.tokens.authenticate(bearer)


async def test_tokens_work_before_the_snapshot_is_loaded() -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        token, _ = await harness.tokens.create_token(token_params())
    storage.read.clear()
    async with leading(storage):
        read = [key for key in storage.read if key.startswith(("tokens/", f"{FOLDER}/parts/"))]
        assert (set(read[:-1]), read[-1].startswith(FOLDER)) == ({f"tokens/bob/{token.id}"}, True)


async def test_external_changes_are_found_and_reported_by_reconciliation() -> None:
    storage = await storage_with_snapshot()
    await storage.purge("certificates/alice/n1")
    await spoil(storage, "certificates/alice/n2", labels="by=hand")
    async with leading(storage) as harness:
        done = await harness.reconciler.resync(throttled=True)
        assert (done.certificates_gone, done.certificates_changed) == (["alice/n1"], ["alice/n2"])
        assert (len(labels_by_key(harness)), labels_by_key(harness)["alice/n2"]) == (19, "by=hand")
        await harness.reconciler.snapshot.update_if_worthwhile()
    async with leading(storage) as harness:
        assert (await harness.reconciler.resync()).figures["certificates that differed"] == 0


async def test_externally_removed_certificate_is_not_renewed() -> None:
    storage = await storage_with_snapshot()
    await storage.delete("certificates/alice/n1")
    async with leading(storage) as harness:
        with pytest.raises(CertificateNotFound):
            await harness.certificates.renew(CertificateId("alice", name="n1"), "it is due")
        assert harness.ca.placed == []
        assert "alice/n1" not in labels_by_key(harness)


@pytest.mark.parametrize("made", [False, True])
@pytest.mark.parametrize("before", [False, True])
async def test_late_write_of_an_earlier_leader_hides_no_change(before: bool, made: bool) -> None:
    storage = await storage_with_snapshot()
    if not before:
        await storage.purge(HEAD)
    async with leading(storage) as old, leading(storage, term=2) as new:
        await relabel(new, "n1", "a=b")
        await relabel(old, "n2", "c=d")  # it does not know yet that it no longer leads
        await old.reconciler.snapshot.update_if_worthwhile()
        await relabel(new, "n3", "e=f")
        if made:
            await new.reconciler.snapshot.update_if_worthwhile()
    async with leading(storage, term=3) as harness:
        assert (labels_by_key(harness)["alice/n1"], labels_by_key(harness)["alice/n3"]) == ("a=b", "e=f")


async def test_rolled_back_storage_has_no_snapshot_until_reconciled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        await relabel(harness, "n1", "a=b")
        earlier = copy.deepcopy(storage)
        await relabel(harness, "n2", "c=d")
        await harness.reconciler.snapshot.update_if_worthwhile()
        vars(storage).update(vars(earlier))  # an administrator restores a snapshot
        went_back = [True]
        monkeypatch.setattr(harness.cluster.storage, "is_rolled_back", lambda: answer(bool(went_back)))
        monkeypatch.setattr(harness.cluster.storage, "acknowledge_rollback", went_back.clear)
        assert (await harness.reconciler.resync()).certificates_changed == ["alice/n2"]
        assert not ((await storage.get(HEAD)).value or {})["layers"]
        await relabel(harness, "n1", "g=h")
    async with leading(storage) as harness:
        assert (labels_by_key(harness)["alice/n1"], labels_by_key(harness)["alice/n2"]) == ("g=h", "")


async def test_snapshot_restored_with_storage_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = await storage_with_snapshot()
    earlier = copy.deepcopy(storage)
    await storage.purge(HEAD)
    async with leading(storage) as harness:
        vars(storage).update(vars(earlier))
        monkeypatch.setattr(harness.cluster.storage, "is_rolled_back", lambda: answer(True))
        await harness.reconciler.resync()
        await relabel(harness, "n1", "a=b")
    async with leading(storage) as harness:
        assert labels_by_key(harness)["alice/n1"] == "a=b"


async def answer(value: bool) -> bool:
    return value


async def test_node_without_a_leader_loads_the_snapshot() -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        await relabel(harness, "n1", "a=b")
    storage.read.clear()
    cluster = SingleNode()
    cluster.leading = False
    async with open_harness(storage, load=False, lead=False, cluster=cluster) as harness:
        await preload(harness).load_from_storage()
        assert (len(labels_by_key(harness)), labels_by_key(harness)["alice/n1"]) == (20, "a=b")
        assert secrets_read(storage) == {"certificates/alice/n1"}


async def test_an_order_that_is_resumed_does_not_hide_the_certificate_that_it_replaces() -> None:
    stuck = trio.Event()

    async def before(step: str) -> None:
        if step == "finalize":
            if stuck.is_set():
                await trio.sleep_forever()
            raise IssuerUnavailable("away")

    storage = await storage_with_snapshot()
    async with leading(storage, before=before) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.renew(CertificateId("alice", name="n1"), "it is due")
    stuck.set()
    async with leading(storage, before=before) as harness:
        await trio.testing.wait_all_tasks_blocked()
        assert harness.jobs.running_keys() == ["alice/n1"]
        assert len(labels_by_key(harness)) == 20


async def test_few_changes_cost_little_however_many_certificates_there_are(monkeypatch: pytest.MonkeyPatch) -> None:
    storage, written = await storage_with_snapshot(100), list[int]()
    pack = module.pack_snapshot_part
    monkeypatch.setattr(module, "pack_snapshot_part", lambda entries: (written.append(len(entries)), pack(entries))[1])
    async with leading(storage) as harness:
        for turn in range(20):
            await relabel(harness, f"n{turn}", "a=b")
            await harness.reconciler.snapshot.update_if_worthwhile()
        assert max(written) < 50
        assert sum(written) < 150
        assert len(await storage.list(f"{FOLDER}/parts")) < 8
    async with leading(storage) as harness:
        assert (await harness.reconciler.resync()).figures["certificates that differed"] == 0


async def test_snapshot_excludes_oversized_entries_and_private_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        monkeypatch.setattr(module, "_MAX_ENTRY_BYTES", 500)
        await relabel(harness, "n1", f"a={'b' * 500}")
        await relabel(harness, "n2", "a=b")
        harness.state.keys_with_pasted_private_key.add("alice/n2")
        await harness.reconciler.snapshot.update_if_worthwhile()
    storage.read.clear()
    async with leading(storage) as harness:
        assert secrets_read(storage) == {"certificates/alice/n1", "certificates/alice/n2"}
        assert (
            len(labels_by_key(harness)),
            len(labels_by_key(harness)["alice/n1"]),
            labels_by_key(harness)["alice/n2"],
        ) == (
            20,
            502,
            "a=b",
        )


async def test_reconciliation_results_survive_a_leader_change(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    storage = await storage_with_snapshot()
    monkeypatch.setattr(module, "_MIN_CHANGES_WHEN_IDLE", 10)
    async with leading(storage) as harness, run_in_background(harness.reconciler.snapshot.dirty_log.flush_continuously):
        await storage.purge("certificates/alice/n1")
        await harness.reconciler.resync()
        await harness.reconciler.snapshot.update_if_worthwhile()
        await trio.sleep(1)
    async with leading(storage) as harness:
        assert len(labels_by_key(harness)) == 19


async def test_policy_that_denies_the_snapshot_blocks_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = await storage_with_snapshot()
    put = storage.put

    async def denied(key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if key.startswith(FOLDER):
            raise StorageDenied("create, update")
        return await put(key, value, expected=expected)

    monkeypatch.setattr(storage, "put", denied)
    async with leading(storage) as harness:
        assert len(secrets_read(storage)) == len(labels_by_key(harness)) == 20
        await relabel(harness, "n1", "a=b")
        await harness.reconciler.snapshot.update_if_worthwhile()
        assert labels_by_key(harness)["alice/n1"] == "a=b"


async def test_secret_changes_without_certificate_changes_do_not_grow_the_snapshot() -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        for number in range(5):
            await harness.services.orders.store._storage.destroy_versions(f"certificates/alice/n{number}", [7])
            await harness.reconciler.snapshot.update_if_worthwhile()
        assert len(((await storage.get(HEAD)).value or {})["layers"]) == 1
        assert await storage.list(f"{FOLDER}/changes") == []


async def test_policy_without_the_snapshot_path_blocks_nothing() -> None:
    class Guarded(MemoryStorage):
        async def _history(self, key: str) -> Any:
            if key.startswith(FOLDER):
                raise StorageDenied(f"read on {key}")
            return await super()._history(key)

    storage = Guarded(FixedClock())
    await identify(storage)
    async with leading(storage) as harness:
        await harness.certificates.request(ALICE, certificate_params(name="n1"))
        with capture_logs() as logs:
            await harness.reconciler.snapshot.update_if_worthwhile()
            await relabel(harness, "n1", "a=b")
        assert not [entry for entry in logs if entry["log_level"] == "error"]
    async with open_harness(storage, load=False) as harness:
        await preload(harness).load_from_storage()
        assert labels_by_key(harness) == {"alice/n1": "a=b"}


async def test_certificate_is_unchanged_if_the_dirty_log_write_fails() -> None:
    storage = await storage_with_snapshot()
    async with leading(storage) as harness:
        notes = harness.reconciler.snapshot.dirty_log
        storage.fail_next = [StorageUnavailable("down")]
        with pytest.raises(StorageUnavailable):
            async with notes.log_before_write("certificates/alice/n1"):
                pytest.fail("the note is missing")
        assert not notes.is_dirty("certificates/alice/n1")
        async with notes.log_before_write("certificates/alice/n1"):
            assert notes.is_dirty("certificates/alice/n1")
