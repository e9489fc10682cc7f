"""Tests for nodes that find a different storage than before, or an older state of their storage."""

from __future__ import annotations

import copy
import itertools
from functools import partial

import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.errors import Conflict, NoQuorum, StorageUnavailable, WrongStorage
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.fence_store import FenceWriteOutcome
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from tests.fakes.fences import MemoryFence
from tests.unit.server.ring.harness import Harness, restart, until, virtually

pytestmark = pytest.mark.exhaustive

SOON = 10.0
NOTICED = 60.0


def snapshot(fences: MemoryFence, place: str = "copy") -> MemoryFence:
    copied = copy.copy(fences)
    copied.location, copied.history = place, []
    return copied


def restore(fences: MemoryFence, old: MemoryFence) -> None:
    fences.fence, fences.version = old.fence, old.version
    fences.identity, fences.identity_version = old.identity, old.identity_version


async def change_something(harness: Harness) -> None:
    leader = await harness.agreed()
    leader.ring.storage.record_write("a", present)
    await trio.sleep(3)


async def present() -> bool:
    return True


class Standby(MemoryFence):
    """The records of another storage, as they were when the fence record was last read here."""

    def __init__(self, active: MemoryFence) -> None:
        super().__init__(place=active.location)
        self._active = active

    async def read(self) -> tuple[FenceRecord | None, int]:
        restore(self, self._active)
        return await super().read()


def storage_errors(harness: Harness) -> dict[str, str]:
    return {name: str(node.ring.storage.error or "") for name, node in harness.nodes.items()}


def test_node_with_different_token_path_never_leads() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await harness.agreed()
        elsewhere = copy.copy(harness.fences)
        elsewhere.token_path = "token"
        node = await restart(harness, harness.followers()[0], elsewhere)
        await until(lambda: node.ring.storage.error, NOTICED)
        assert "storage.vault.token_prefix" in str(node.ring.storage.error)
        for other in [running for running in harness.nodes.values() if running is not node]:
            harness.kill(other)
        await trio.sleep(300)
        assert not node.ring.is_leader()

    virtually(scenario)


@pytest.mark.parametrize("kind", ["empty", "a copy", "a copy that lacks something", "of another cluster"])
def test_rolling_restart_with_different_storage_changes_nothing_until_accepted(kind: str) -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster()
        leader = await harness.agreed()
        leader.ring.put("certificate/a", b"1")
        await trio.sleep(SOON)
        other = MemoryFence(delay=0.01, place="the new one")
        if kind.startswith("a copy"):
            other = snapshot(harness.fences, "the new one")
        if kind == "of another cluster":
            async with trio.open_nursery() as nursery:
                elsewhere = Harness(nursery, 2)
                await elsewhere.cluster()
                await trio.sleep(SOON)
                other = snapshot(elsewhere.fences, "the new one")
                nursery.cancel_scope.cancel()
        if kind.endswith("something"):
            await change_something(harness)
        before = other.version, other.identity_version
        for node in sorted(nodes, key=lambda node: node is leader):
            restarted = await restart(harness, node, other)
            await until(lambda restarted=restarted: restarted.ring.storage.error, NOTICED)
            assert restarted.ring.get("certificate/a") == b"1"
        await trio.sleep(30)
        assert (other.version, other.identity_version) == before
        assert not any(node.ring.get_leader_name() for node in harness.nodes.values())
        for error in storage_errors(harness).values():
            assert "the new one" not in error
            assert "memory" not in error  # everybody may read it
            assert f"the cluster's (identity {harness.fences.identity.id})" in error

        await restarted.ring.storage.adopt_storage()
        new = await harness.agreed(within=30)
        await until(lambda: other.identity and other.identity.id != harness.fences.identity.id, SOON)
        new.ring.put("certificate/a", b"2")  # also where the terms of the new storage are lower
        await until(lambda: not any(storage_errors(harness).values()), NOTICED)
        await until(lambda: all(node.ring.get("certificate/a") == b"2" for node in harness.nodes.values()), SOON)
        await until(lambda: len(new.ring.get_statistics()["voters"]) == 3, SOON)
        late = await restart(harness, harness.followers()[0], harness.fences)
        await until(lambda: late.ring.storage.error, NOTICED)  # the old one is no longer the cluster's

    virtually(scenario)


def test_nodes_of_another_cluster_come_back_and_go_without_a_vote() -> None:
    async def scenario(harness: Harness) -> None:
        nodes, other = await harness.cluster(), MemoryFence(delay=0.01)
        other.identity, other.identity_version = StorageIdentity(id="lost"), 7
        other.fence, other.version = FenceRecord(term=9, holder="n4", voters=("n4", "n5", "n6")), 40
        strangers = [await harness.start(number, fences=other) for number in (4, 5, 6)]
        leader = await harness.agreed(*nodes)
        term = leader.ring.election.leader_term()
        await until(lambda: all(node.ring.storage.error for node in strangers), NOTICED)
        await trio.sleep(SOON)
        members = {member["name"]: member for member in leader.ring.describe_members()}
        assert ["trouble" in members[node.name] for node in strangers] == [True] * 3
        for node in strangers:
            harness.kill(node)
        await trio.sleep(SOON)
        assert leader.ring.election.leader_term() == term
        assert {name for fence in harness.fences.history for name in fence.voters} == {node.name for node in nodes}
        await until(lambda: not any("trouble" in member for member in leader.ring.describe_members()), NOTICED)

    virtually(scenario)


def test_another_storage_is_accepted_after_the_last_node_with_the_old_one_was_stopped() -> None:
    async def scenario(harness: Harness) -> None:
        nodes, other = await harness.cluster(), MemoryFence(delay=0.01)
        leader = await harness.agreed()
        for node in nodes:
            if node is not leader:
                restarted = await restart(harness, node, other)
                await until(lambda restarted=restarted: restarted.ring.storage.error, NOTICED)
        await until(lambda: leader.ring.get_statistics()["voters"] == [leader.name], SOON)
        leader.stop.set()
        await leader.ended.wait()
        del harness.nodes[leader.name]
        await until(lambda: restarted.ring.get_leader_name() is None, SOON)
        await restarted.ring.storage.adopt_storage()
        await until(
            lambda: not any(storage_errors(harness).values()) and len(restarted.ring.describe_members()), NOTICED
        )
        assert await harness.agreed() is restarted

    virtually(scenario)


def test_lagging_storage_standby_is_not_mistaken_for_copy_or_snapshot() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await harness.agreed()
        with capture_logs() as logs:
            node = await restart(harness, harness.followers()[0], Standby(harness.fences))
            for _ in range(5):
                await change_something(harness)
                await trio.sleep(SOON)
                await node.ring.storage.require_usable()
        assert [entry for entry in logs if entry["log_level"] in {"warning", "error"} and "storage" in str(entry)] == []

    virtually(scenario)


def test_storage_cannot_be_accepted_while_a_leader_exists() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        with pytest.raises(Conflict, match="already"):
            await leader.ring.storage.adopt_storage()
        stranger = await restart(harness, harness.followers()[0], MemoryFence())
        await until(lambda: stranger.ring.storage.error, NOTICED)
        with pytest.raises(Conflict, match=f"'{leader.name}' still leads"):
            await stranger.ring.storage.adopt_storage()
        with pytest.raises(WrongStorage):
            await stranger.ring.storage.require_usable()
        harness.network.partition(
            {stranger.host}, {node.host for node in harness.nodes.values() if node is not stranger}
        )
        await trio.sleep(60)
        with pytest.raises(NoQuorum):
            await stranger.ring.storage.adopt_storage()
        assert isinstance(stranger.ring.explain_why_not_writable(), WrongStorage)

    virtually(scenario)


def test_a_node_that_is_forced_to_be_the_only_voter_can_accept_another_storage() -> None:
    async def scenario(harness: Harness) -> None:
        left, *others = await harness.cluster(5)
        await trio.sleep(SOON)
        for node in others:
            harness.kill(node)
        await until(lambda: not left.ring.is_leader(), SOON)
        forced = await harness.start(4, fences=MemoryFence(), force_new_cluster=True)
        await until(lambda: forced.ring.storage.error, NOTICED)  # the one that is left remembers the other one
        await forced.ring.storage.adopt_storage()
        assert await harness.agreed(within=30) is forced

    virtually(scenario)


def test_emptied_storage_stops_leader_and_founds_no_new_cluster() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await trio.sleep(SOON)
        restore(harness.fences, MemoryFence())
        await until(lambda: all(storage_errors(harness).values()), NOTICED)
        await until(lambda: not any(node.ring.get_leader_name() for node in harness.nodes.values()), NOTICED)
        await trio.sleep(60)
        assert (harness.fences.fence, harness.fences.identity) == (None, None)

    virtually(scenario)


@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.parametrize("before_identity", [False, True])
def test_storage_rollback_is_detected_and_leadership_continues(dies: bool, before_identity: bool) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await trio.sleep(SOON)
        old = snapshot(harness.fences)
        if before_identity:
            old.identity, old.identity_version = None, 0
            old.fence = FenceRecord(term=1, holder="n1", voters=("n1", "n2", "n3"))
            await restart(harness, await harness.agreed(), harness.fences)
        await change_something(harness)
        leader = await harness.agreed()
        assert leader.ring.storage.acknowledge_rollback() is None  # nothing to catch up with
        if dies:
            harness.kill(leader)
        restore(harness.fences, old)
        leader = await harness.agreed(within=30)
        with trio.fail_after(NOTICED):
            await leader.ring.storage.wait_for_rollback()
        assert await leader.ring.storage.is_rolled_back()
        assert not any(storage_errors(harness).values())
        leader.ring.storage.acknowledge_rollback()
        assert not await leader.ring.storage.is_rolled_back()
        await change_something(harness)
        assert await harness.agreed() is leader
        assert not await leader.ring.storage.is_rolled_back()
        assert not any(storage_errors(harness).values())

    virtually(scenario)


def test_undo_of_a_rollback_is_detected_although_its_version_is_higher() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await trio.sleep(SOON)
        old = snapshot(harness.fences)
        for _ in range(5):
            await change_something(harness)
        for restored in (old, snapshot(harness.fences)):
            restore(harness.fences, restored)
            await trio.sleep(SOON)
            leader = await harness.agreed(within=30)
            assert await leader.ring.storage.is_rolled_back()
            leader.ring.storage.acknowledge_rollback()
            await change_something(harness)
            assert not await leader.ring.storage.is_rolled_back()

    virtually(scenario)


def test_announced_restore_is_handled_once() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await trio.sleep(SOON)
        guard = (await harness.agreed()).ring.storage
        fences = harness.fences
        announced = replace(fences.identity, generation=1, overwritten=(0, fences.identity_version))
        await fences.write_identity(announced, fences.identity_version)
        assert await guard.is_rolled_back()
        guard.acknowledge_rollback()
        await trio.sleep(SOON)
        assert not await guard.is_rolled_back()
        assert fences.identity == replace(announced, overwritten=None)

    virtually(scenario)


def test_a_change_that_is_lost_before_the_leader_has_noted_it_is_missed() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        await trio.sleep(SOON)
        old = snapshot(harness.fences)
        storage = {"a", "b"}

        async def has(key: str) -> bool:
            return key in storage

        leader.ring.storage.record_write("a", partial(has, "a"))
        leader.ring.storage.record_write("b", partial(has, "b"))
        storage.remove("a")
        restore(harness.fences, old)
        leader.ring.storage.record_write("c", present)  # after that
        with trio.fail_after(NOTICED):
            await leader.ring.storage.wait_for_rollback()
        leader.ring.storage.acknowledge_rollback()
        await trio.sleep(SOON)
        assert not await leader.ring.storage.is_rolled_back()
        assert await harness.agreed() is leader

    virtually(scenario)


def test_identity_write_after_rollback_does_not_hide_it(monkeypatch: pytest.MonkeyPatch) -> None:
    storage, write = {"a"}, MemoryFence.write_identity

    async def has() -> bool:
        return "a" in storage

    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        await trio.sleep(SOON)
        old = snapshot(harness.fences)

        async def late(fences: MemoryFence, identity: StorageIdentity, expected: int) -> FenceWriteOutcome:
            if storage:
                storage.clear()
                restore(harness.fences, old)
            return await write(fences, identity, expected)

        monkeypatch.setattr(MemoryFence, "write_identity", late)
        leader.ring.storage.record_write("a", has)
        with trio.fail_after(NOTICED):
            await leader.ring.storage.wait_for_rollback()
        assert not storage

    virtually(scenario)


def test_records_that_come_and_go_are_not_missed() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader, there = await harness.agreed(), set[str]()
        await trio.sleep(SOON)

        async def is_there(key: str, expected: bool) -> bool:
            await trio.sleep(0.05)
            return (key in there) is expected

        with trio.move_on_after(25), capture_logs() as logs:
            for key in map(str, itertools.cycle(range(50))):
                there ^= {key}
                leader.ring.storage.record_write(key, partial(is_there, key, key in there))
                await trio.sleep(0.02)
        assert [entry for entry in logs if "older state" in entry["event"]] == []

    virtually(scenario)


def test_idle_storage_costs_three_reads_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster()
        await trio.sleep(60)
        version, reads = harness.fences.identity_version, 0
        read = MemoryFence.read_identity

        async def counted(fences: MemoryFence) -> object:
            nonlocal reads
            reads += 1
            return await read(fences)

        monkeypatch.setattr(MemoryFence, "read_identity", counted)
        await trio.sleep(180)
        assert harness.fences.identity_version == version
        assert reads <= 9 * len(nodes)

    virtually(scenario)


def test_a_deleted_identity_is_written_again_and_stays_the_same() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        await trio.sleep(SOON)
        identity = harness.fences.identity
        harness.fences.identity = None
        await until(lambda: harness.fences.identity == identity, NOTICED)

    virtually(scenario)


def test_rejected_storage_is_logged_in_one_line() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        with capture_logs() as logs:
            stranger = await restart(harness, harness.followers()[0], MemoryFence(place="elsewhere"))
            await trio.sleep(120)
        log_entries = [entry for entry in logs if "elsewhere" in str(entry)]
        assert [entry["error"] for entry in log_entries] == [str(stranger.ring.storage.error)]
        assert (log_entries[0]["storage"], log_entries[0]["storage_of_cluster"]) == ("elsewhere", "memory")

    virtually(scenario)


def test_storage_is_used_only_once_it_is_known_to_be_the_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(harness: Harness) -> None:
        read = MemoryFence.read_identity

        async def damaged(_fences: MemoryFence) -> object:
            raise ValueError("Expected `str`, got `int` - at `$.id`")

        monkeypatch.setattr(MemoryFence, "read_identity", damaged)
        node = await harness.start(1)
        with pytest.raises(StorageUnavailable, match=r"\$\.id`\); delete .* with `vault kv delete`"):
            await node.ring.storage.require_usable()
        await trio.sleep(SOON)
        assert not node.ring.is_leader()
        monkeypatch.setattr(MemoryFence, "read_identity", read)
        await until(node.ring.is_leader, SOON)
        await node.ring.storage.require_usable()

    virtually(scenario)


def test_no_node_leads_during_restore_from_backup() -> None:
    async def scenario(harness: Harness) -> None:
        harness.fences.identity = StorageIdentity(id="new", restoring="a backup")
        harness.fences.identity_version = 1
        node = await harness.start(1)
        with pytest.raises(WrongStorage, match="is being restored from a backup"):
            await node.ring.storage.require_usable()
        await trio.sleep(NOTICED)
        assert not node.ring.is_leader()
        harness.fences.identity, harness.fences.identity_version = StorageIdentity(id="new"), 2
        await until(node.ring.is_leader, NOTICED)
        assert harness.fences.identity.id == "new"

    virtually(scenario)


def test_storage_check_cost_is_independent_of_change_count() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader, read = await harness.agreed(), list[str]()
        await trio.sleep(SOON)

        async def is_there(key: str) -> bool:
            read.append(key)
            return True

        for key in map(str, range(1000)):
            leader.ring.storage.record_write(key, partial(is_there, key))
            await trio.sleep(0.01)
        assert 5 <= len(read) <= 50

    virtually(scenario)
