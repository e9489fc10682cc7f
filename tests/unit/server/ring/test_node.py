from __future__ import annotations

import random
from base64 import b64encode
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from itertools import product
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace
from prometheus_client import generate_latest
from structlog.testing import capture_logs

from acme_manager.common.errors import (
    Conflict,
    InvalidRequest,
    NoQuorum,
    NotFound,
    NotLeader,
    StorageDenied,
    Unavailable,
)
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.ring.shared_map.entries import MAX_VALUE_BYTES
from acme_manager.server.ring.types import Address
from tests.fakes.clock import virtual_clock
from tests.fakes.fences import MemoryFence
from tests.fakes.network import MemoryNetwork, MemoryTransport, NetworkConditions
from tests.unit.server.ring.harness import Harness, Running, VirtualClock, literally, until, virtually

pytestmark = pytest.mark.exhaustive

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 5))]  # simulations have hundreds


def the_others_have(harness: Harness, key: str, value: bytes | None) -> Callable[[], bool]:
    return lambda: all(node.ring.get(key) == value for node in harness.nodes.values())


@pytest.mark.parametrize("seed", SEEDS)
def test_three_nodes_form_a_ring_elect_one_leader_and_share_what_it_writes(seed: int) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        assert sum(node.ring.is_leader() for node in harness.nodes.values()) == 1
        leader = await harness.agreed()
        assert [member["state"] for member in leader.ring.describe_members()] == ["ACTIVE"] * 3
        leader.ring.put("certificate/a", b"1")
        await until(the_others_have(harness, "certificate/a", b"1"), 1.0)
        leader.ring.remove("certificate/a")
        await until(the_others_have(harness, "certificate/a", None), 1.0)

    virtually(scenario, seed)


def test_a_node_alone_leads_within_a_second_and_is_ready_at_once() -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        with trio.fail_after(1.0):
            await node.ring.ready.wait()
        await until(node.ring.is_leader, 1.0)
        assert node.ring.get_leader_url() == "http://10.0.0.1:8989"

    virtually(scenario)


def test_only_the_leader_writes() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        [follower, _] = harness.followers()
        with pytest.raises(NotLeader) as caught:
            follower.ring.put("certificate/a", b"1")
        assert caught.value.leader == leader.name
        assert follower.ring.get_leader_url() == f"http://{leader.host}:8989"
        with pytest.raises(InvalidRequest):
            leader.ring.put("member/n9/node", b"1")
        with pytest.raises(InvalidRequest):
            leader.ring.put("x" * 513, b"1")

    virtually(scenario)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_is_killed_is_replaced_within_seconds_and_nothing_is_lost(seed: int) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        old = await harness.agreed()
        for number in range(50):
            old.ring.put(f"certificate/{number}", b"x")
        await until(lambda: all(len(list(node.ring.items("certificate/"))) == 50 for node in harness.followers()), 1.0)
        harness.kill(old)
        killed = trio.current_time()
        new = await harness.agreed()
        assert trio.current_time() - killed < 6.0
        assert len(list(new.ring.items("certificate/"))) == 50
        new.ring.put("certificate/after", b"y")
        await until(the_others_have(harness, "certificate/after", b"y"), 1.0)

    virtually(scenario, seed)


def test_replicated_write_survives_immediate_leader_crash() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        old = await harness.agreed()
        for number in range(5):
            old.ring.put(f"certificate/{number}", b"x")
        with trio.fail_after(1.0):
            await old.ring.wait_until_replicated()
        harness.kill(old)
        new = await harness.agreed()
        await until(lambda: len(list(new.ring.items("certificate/"))) == 5, 1.0)

    virtually(scenario)


def test_a_minority_reads_and_does_not_write_and_is_back_after_the_partition() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        old = await harness.agreed()
        old.ring.put("certificate/a", b"1")
        await until(the_others_have(harness, "certificate/a", b"1"), 1.0)
        majority = harness.followers()
        harness.network.partition({old.host}, {node.host for node in majority})
        new = await harness.agreed(*majority, instead=old)
        assert not old.ring.is_leader()
        with pytest.raises(Unavailable):
            old.ring.put("certificate/b", b"lost")

        def reports_no_quorum() -> bool:
            return isinstance(old.ring.explain_why_not_writable(), NoQuorum)

        await until(reports_no_quorum, 10.0)
        with pytest.raises(NoQuorum, match=r"1 of 3"):
            old.ring.put("certificate/b", b"lost")
        assert old.ring.get("certificate/a") == b"1"
        new.ring.put("certificate/a", b"2")
        new.ring.put("certificate/c", b"3")
        await trio.sleep(120)  # long after all nodes have declared each other dead
        harness.network.heal()
        for key, value in (("certificate/a", b"2"), ("certificate/c", b"3")):
            await until(the_others_have(harness, key, value), 30.0)
        assert old.ring.get("certificate/b") is None
        assert await harness.agreed() is new
        await until(lambda: [member["state"] for member in old.ring.describe_members()] == ["ACTIVE"] * 3, 30.0)

    virtually(scenario)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_stops_hands_over_in_less_than_a_second(seed: int) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        old = await harness.agreed()
        rest = harness.followers()
        await trio.sleep(5)  # who has just started may not vote yet
        began = trio.current_time()
        old.stop.set()
        new = await harness.agreed(*rest, instead=old)
        assert trio.current_time() - began < 1.0
        with trio.fail_after(3.0):
            await old.ended.wait()
        await until(lambda: all(state(node, old.name) == "LEAVING" for node in rest), 1.0)
        term, since = new.ring.election.leader_term(), new.ring.get_statistics()["leader_since"]
        assert since
        await until(lambda: {reported_leader(node) for node in rest} == {(term, since)}, 5.0)

    virtually(scenario, seed)


@pytest.mark.parametrize("seed", range(6))
def test_last_of_three_keeps_leading_after_others_stop_in_turn(seed: int) -> None:
    async def scenario(harness: Harness) -> None:
        first, second, last = random.Random(seed).sample(await harness.cluster(), 3)
        harness.fences.delay = 0.2
        for node in (first, second):
            await trio.sleep(5)
            node.stop.set()
            await node.ended.wait()
        await until(lambda: last.ring.get_statistics()["voters"] == [last.name], 2.0)
        await trio.sleep(10)
        assert last.ring.is_leader()

    virtually(scenario, seed)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("pause_seconds", [0.0, 0.15])
def test_leader_with_slow_storage_keeps_its_term_when_all_followers_stop(seed: int, pause_seconds: float) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster(5)
        leader = await harness.agreed()
        followers = random.Random(seed).sample(harness.followers(), 4)
        harness.fences.delay = 0.6
        for node in followers:
            node.stop.set()
            await trio.sleep(pause_seconds)
        await until(lambda: all(node.ended.is_set() for node in followers), 3.1)
        await trio.sleep(5)
        assert leader.ring.voters == (leader.name,)
        assert leader.ring.election.terms_lost == 0

    virtually(scenario, seed)


def reported_leader(node: Running) -> tuple[int | None, str | None]:
    figures = node.ring.get_statistics()
    return figures["leader_term"], figures["leader_since"]


def state(node: Running, name: str) -> str | None:
    return next((member["state"] for member in node.ring.describe_members() if member["name"] == name), None)


def test_a_node_that_is_not_kept_after_its_stop_is_shown_no_more() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster(keep_on_shutdown=False)
        nodes[2].stop.set()
        await until(lambda: state(nodes[0], "n3") is None, 5.0)

    virtually(scenario)


NEXT_FORMAT = formats.NEWEST + 1
NEXT_RELEASE = {"max_readable_format": NEXT_FORMAT}


async def all_write(harness: Harness, format: int, within: float) -> None:
    await until(lambda: {node.ring.get_data_format() for node in harness.nodes.values()} == {format}, within)


async def upgrade(harness: Harness, number: int) -> None:
    harness.nodes[f"n{number}"].stop.set()
    await trio.sleep(5)
    await harness.start(number, **NEXT_RELEASE)
    await harness.agreed()


def test_new_format_is_enabled_permanently_once_all_nodes_support_it() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        for number in (1, 2, 3):
            await all_write(harness, formats.NEWEST, within=1)
            await upgrade(harness, number)
        await all_write(harness, NEXT_FORMAT, within=10)
        for node in tuple(harness.nodes.values()):
            harness.kill(node)
        await trio.sleep(5)
        again = [await harness.start(1, **NEXT_RELEASE), await harness.start(2, **NEXT_RELEASE), await harness.start(3)]
        await harness.agreed(*again[:2])
        assert all(node.ring.get_data_format() == NEXT_FORMAT for node in again[:2])

    virtually(scenario)


def test_absent_voter_blocks_new_format() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        harness.kill(harness.nodes["n3"])
        for number in (1, 2):
            await upgrade(harness, number)
        await trio.sleep(60)
        await all_write(harness, formats.NEWEST, within=1)
        await harness.start(3, **NEXT_RELEASE)
        await all_write(harness, NEXT_FORMAT, within=20)

    virtually(scenario)


def test_lost_node_stops_blocking_new_format_with_external_storage() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        for number in (1, 2):
            await upgrade(harness, number)
        harness.kill(harness.nodes["n3"])
        await all_write(harness, NEXT_FORMAT, within=300)

    virtually(scenario)


@pytest.mark.parametrize("remedy", ["upgrade", "removal"])
def test_absent_member_of_embedded_storage_blocks_new_format(remedy: str) -> None:
    async def scenario(harness: Harness) -> None:
        hosts: list[str] | None = ["host1", "host2", "host3"]

        async def start_upgraded(number: int) -> None:
            await harness.start(
                number,
                storage_host=f"host{number}",
                get_storage_hosts=lambda: hosts,
                heartbeat_timeout=10,
                **NEXT_RELEASE,
            )

        async def restart_first_two_nodes() -> None:
            for number in (1, 2):
                harness.kill(harness.nodes[f"n{number}"])
            await trio.sleep(5)
            for number in (1, 2):
                await start_upgraded(number)
            await harness.agreed(within=60)

        async def check_after(seconds: float, data_format: int, blocking_hosts: list[str]) -> None:
            await trio.sleep(seconds)
            for node in harness.nodes.values():
                assert node.ring.get_data_format() == data_format
                assert node.ring.get_statistics()["format_blocked_by"] == blocking_hosts

        await harness.cluster()
        await restart_first_two_nodes()
        await check_after(10, formats.NEWEST, [])
        harness.kill(harness.nodes["n3"])
        await check_after(90, formats.NEWEST, ["host3"])

        hosts = None  # storage has not reported its members yet, and no node remembers n3
        await restart_first_two_nodes()
        await check_after(30, formats.NEWEST, [])
        hosts = ["host1", "host2", "host3"]
        await check_after(30, formats.NEWEST, ["host3"])

        if remedy == "upgrade":
            await start_upgraded(3)
        else:
            hosts.remove("host3")
        await check_after(30, NEXT_FORMAT, [])

    virtually(scenario)


def test_new_storage_gets_newest_format_without_waiting_for_its_members() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.start(1, joins=(), get_storage_hosts=lambda: None)
        await all_write(harness, formats.NEWEST, within=30)

    virtually(scenario)


def test_single_node_leads_in_the_old_format_until_its_backup_is_made() -> None:
    async def scenario(harness: Harness) -> None:
        old = await harness.start(1, joins=())
        await until(old.ring.is_leader, 30)
        harness.kill(old)
        backup_made = trio.Event()
        node = await harness.start(
            1, joins=(), is_format_switch_delayed=lambda: not backup_made.is_set(), **NEXT_RELEASE
        )
        await trio.sleep(90)
        assert node.ring.is_leader()
        assert node.ring.get_data_format() == formats.NEWEST
        backup_made.set()
        await all_write(harness, NEXT_FORMAT, within=30)

    virtually(scenario)


def test_node_that_cannot_read_stored_format_reports_it_and_does_not_lead() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster(**NEXT_RELEASE)
        await all_write(harness, NEXT_FORMAT, within=10)
        harness.kill(harness.nodes["n3"])
        with capture_logs() as logs:
            old = await harness.start(3)
            await until(lambda: list(harness.nodes["n1"].ring.get_statistics()["voters"]) == ["n1", "n2"], 10)
            await until(lambda: old.ring.get_leader_name() is not None, 5)
            for number in (1, 2):
                harness.kill(harness.nodes[f"n{number}"])
            await trio.sleep(60)
        assert not old.ring.is_leader()
        [error] = [entry["error"] for entry in logs if "can't become leader or write" in entry["event"]]
        assert error.endswith(
            f"this release reads only up to version {formats.NEWEST}. Upgrade ACME Manager on this node"
        )
        assert error == str(old.ring.explain_why_not_writable())

    virtually(scenario)


def test_permanently_lost_member_can_be_forgotten() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        lost_member, other = harness.followers()
        with pytest.raises(Conflict):
            leader.ring.forget_member(lost_member.name)
        with pytest.raises(NotFound):
            leader.ring.forget_member("n9")
        harness.kill(lost_member)
        await until(lambda: state(leader, lost_member.name) == "Unhealthy", 60.0)
        await until(lambda: status(leader, lost_member.name) == "dead", 60.0)
        with pytest.raises(NotLeader):
            other.ring.forget_member(lost_member.name)
        leader.ring.forget_member(lost_member.name)
        await until(lambda: leader.ring.get_statistics()["voters"] == sorted([leader.name, other.name]), 5.0)
        await until(lambda: status(other, lost_member.name) == "left", 5.0)

    virtually(scenario)


def status(node: Running, name: str) -> str | None:
    return next((member["status"] for member in node.ring.describe_members() if member["name"] == name), None)


def test_a_node_that_starts_gets_its_state_from_a_peer() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        for number in range(3000):
            leader.ring.put(f"certificate/{number}", bytes(300))
        await trio.sleep(20)
        late = await harness.start(4)
        began = trio.current_time()
        await late.ring.ready.wait()
        assert trio.current_time() - began < 2.0
        assert len(list(late.ring.items("certificate/"))) == 3000
        await until(lambda: len(leader.ring.get_statistics()["voters"]) == 4, 10.0)

    virtually(scenario)


def test_a_whole_cluster_that_starts_at_once_is_ready_within_seconds() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = [await harness.start(number) for number in (1, 2, 3)]
        with trio.fail_after(3.0):
            for node in nodes:
                await node.ring.ready.wait()

    virtually(scenario)


def test_a_follower_waits_until_its_copy_has_a_write_even_if_gossip_is_lost() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        follower = harness.followers()[0]
        for number in range(5):
            leader.ring.put("certificate/a", bytes([number]))
            with trio.fail_after(1.0):
                await follower.ring.wait_for_stamp(leader.ring.get_latest_stamp())
            assert follower.ring.get("certificate/a") == bytes([number])
        harness.network.weather = attrs.evolve(harness.network.weather, loss=0.9)
        leader.ring.put("certificate/b", b"1")
        leader.ring.put("certificate/c", b"2")
        stamp = leader.ring.get_latest_stamp()
        with trio.fail_after(2.0):
            await follower.ring.wait_for_stamp(stamp)
        assert (follower.ring.get("certificate/b"), follower.ring.get("certificate/c")) == (b"1", b"2")
        with pytest.raises(InvalidRequest):
            await follower.ring.wait_for_stamp("nonsense")

    virtually(scenario)


def test_an_entry_too_long_for_a_packet_is_everywhere_within_a_second() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster(5)
        leader = await harness.agreed()
        value = bytes(64 * 1024)
        leader.ring.put("certificate/large", value)
        await until(the_others_have(harness, "certificate/large", value), 1.0)

    virtually(scenario)


def test_a_value_too_large_for_an_entry_is_whole_on_every_node_or_not_there_at_all() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster(5)
        leader = await harness.agreed()
        notifications: list[bytes | None] = []
        with harness.followers()[0].ring.watch("certificate/", lambda _, value: notifications.append(value)):
            values = [bytes([number]) * 300_000 for number in range(3)]
            for value in values:
                leader.ring.put("certificate/large", value)
                await until(the_others_have(harness, "certificate/large", value), 2.0)
            late = await harness.start(6)
            await until(lambda: late.ring.get("certificate/large") == values[-1], 5.0)
            leader.ring.put("part/left/0", b"by a leader that died")
            leader.ring.replica.mark_reconciled(1)
            assert leader.ring.get_statistics()["map"]["keys"]["part"] == -(-300_000 // MAX_VALUE_BYTES)
            leader.ring.remove("certificate/large")
            await until(the_others_have(harness, "certificate/large", None), 1.0)
        assert set(notifications) == {*values, None}

    virtually(scenario)


def test_write_burst_replicates_within_seconds_without_evicting_queued_gossip() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster(12)  # more than are announced together
        leader = await harness.agreed()
        for number in range(3000):
            leader.ring.put(f"certificate/{number}", b"x" * 600)
        await until(
            lambda: {len(list(node.ring.items("certificate/"))) for node in harness.nodes.values()} == {3000}, 3.0
        )
        for node in harness.nodes.values():
            assert node.ring.get_statistics()["queue"]["dropped"] == 0
        leader.ring.put("certificate/after", b"y")
        await until(the_others_have(harness, "certificate/after", b"y"), 1.0)

    virtually(scenario)


def test_idle_nodes_find_copies_equal_with_minimal_traffic() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster()
        leader = await harness.agreed()
        for number in range(500):
            leader.ring.put(f"certificate/{number}", b"x" * 600)
        await trio.sleep(10)
        before = [node.ring.get_statistics() for node in nodes]
        await trio.sleep(60)
        for node, was in zip(nodes, before, strict=True):
            statistics = node.ring.get_statistics()
            assert statistics["map"]["syncs"] == was["map"]["syncs"]
            assert statistics["map"]["received"] == was["map"]["received"]
            assert statistics["traffic"]["bytes_out"] - was["traffic"]["bytes_out"] < 60 * 1000
            heartbeats = [member["heartbeat"] for member in node.ring.describe_members()]
            assert len(heartbeats) == 3
            assert all(0 <= (harness.clock.now() - at).total_seconds() < 10 for at in heartbeats)

    virtually(scenario)


def test_watcher_sees_existing_added_and_removed_entries() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        follower = harness.followers()[0]
        leader.ring.put("token/a", b"1")
        await until(the_others_have(harness, "token/a", b"1"), 1.0)
        seen: list[tuple[str, bytes | None]] = []
        with follower.ring.watch("token/", lambda key, value: seen.append((key, value))):
            leader.ring.put("token/b", b"2")
            leader.ring.put("certificate/c", b"3")
            await until(the_others_have(harness, "certificate/c", b"3"), 1.0)
            leader.ring.remove("token/a")
            await until(the_others_have(harness, "token/a", None), 1.0)
        leader.ring.put("token/d", b"4")
        await until(the_others_have(harness, "token/d", b"4"), 1.0)
        assert seen == [("token/a", b"1"), ("token/b", b"2"), ("token/a", None)]

    virtually(scenario)


def test_failing_watcher_does_not_affect_others() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        follower = harness.followers()[0]
        failed_keys = []
        delivered_keys = []

        def broken(key: str, value: bytes | None) -> None:
            failed_keys.append(key)
            raise RuntimeError("a bug")

        def working(key: str, value: bytes | None) -> None:
            delivered_keys.append(key)

        with follower.ring.watch("certificate/", broken), follower.ring.watch("certificate/", working):
            leader.ring.put("certificate/a", b"1")
            await until(the_others_have(harness, "certificate/a", b"1"), 1.0)
            leader.ring.put("certificate/b", b"1")
            await until(the_others_have(harness, "certificate/b", b"1"), 1.0)
        assert failed_keys == delivered_keys == ["certificate/a", "certificate/b"]

    virtually(scenario)


def test_leader_task_is_cancelled_on_partition_and_started_by_next_leader() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster()
        old = await harness.agreed()
        at_work: dict[str, int] = {}

        async def work(name: str, term: int) -> None:
            at_work[name] = term
            try:
                await trio.sleep_forever()
            finally:
                del at_work[name]

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.ring.election.run_in_each_leader_term, partial(work, node.name))
            await until(lambda: at_work, 1.0)
            assert at_work == {old.name: old.ring.election.leader_term()}
            harness.network.partition({old.host}, {node.host for node in nodes if node is not old})
            await until(lambda: not at_work, old.ring.settings.lease.leader_lease)
            new = await harness.agreed(*(node for node in nodes if node is not old), instead=old)
            await until(lambda: at_work == {new.name: new.ring.election.leader_term()}, 1.0)
            nursery.cancel_scope.cancel()

    virtually(scenario)


def test_leader_block_raises_when_leadership_is_lost() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        with pytest.raises(NotLeader), harness.followers()[0].ring.election.leader_scope():
            raise AssertionError("a follower got in")
        harness.network.partition({leader.host}, {node.host for node in harness.followers()})
        with pytest.raises(NotLeader, match="lost during the operation"), leader.ring.election.leader_scope():
            await trio.sleep_forever()

    virtually(scenario)


def test_leader_confirms_with_storage_before_irreversible_action() -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        await node.ring.confirm_leadership()
        harness.fences.away = True
        with pytest.raises(Unavailable):
            await node.ring.confirm_leadership()
        harness.fences.away = False
        assert harness.fences.fence is not None
        harness.fences.fence = replace(harness.fences.fence, term=99, holder="somebody else")
        harness.fences.version += 1
        with pytest.raises(Unavailable):
            await node.ring.confirm_leadership()
        assert not node.ring.is_leader()

    virtually(scenario)


@pytest.mark.parametrize(
    ("stall_seconds", "is_replaced", "is_confirmed"),
    [(4, False, True), (10, False, True), (4, True, False), (3600, False, False)],
)
def test_confirmation_waits_for_stalled_storage(
    monkeypatch: pytest.MonkeyPatch, stall_seconds: int, is_replaced: bool, is_confirmed: bool
) -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        read = harness.fences.read
        stall_ends_at = trio.current_time() + stall_seconds

        async def read_after_stall() -> Any:
            await trio.sleep_until(stall_ends_at)
            return await read()

        async def confirm() -> None:
            with nullcontext() if is_confirmed else pytest.raises(Unavailable):
                await node.ring.confirm_leadership()

        if is_replaced:
            assert harness.fences.fence is not None
            harness.fences.fence = replace(harness.fences.fence, term=99, holder="somebody else")
            harness.fences.version += 1
        with monkeypatch.context() as patched, trio.fail_after(22):
            patched.setattr(harness.fences, "read", read_after_stall)
            async with trio.open_nursery() as nursery:
                for _ in range(8):
                    nursery.start_soon(confirm)

    virtually(scenario)


def test_read_only_node_names_missing_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    async def denied(*_: object) -> None:
        raise StorageDenied("Vault denies create, update on secret/data/fence")

    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        with monkeypatch.context() as patched:
            patched.setattr(harness.fences, "write", denied)
            await until(lambda: not node.ring.is_leader(), 20.0)
            await until(lambda: "create, update on secret/data/fence" in str(node.ring.explain_why_not_writable()), 1.0)
            await trio.sleep(30)
            assert "create, update on secret/data/fence" in str(node.ring.explain_why_not_writable())
        await until(node.ring.is_leader, 10.0)

    virtually(scenario)


@pytest.mark.parametrize("left", [0.1, 0.2, 0.3, 0.4])
def test_a_leader_whose_storage_answers_again_just_in_time_remains_leader(left: float) -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        version = harness.fences.version
        await until(lambda: harness.fences.version > version, 10.0)
        harness.fences.away = True
        await trio.sleep(15.0 - left)
        harness.fences.away = False
        await node.ring.confirm_leadership()  # as before each request that changes something
        await trio.sleep(left)
        assert harness.fences.fence is not None
        assert (node.ring.is_leader(), harness.fences.fence.term) == (True, 1)

    virtually(scenario)


def test_node_leads_within_a_second_after_long_storage_outage() -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        for seconds in (20.0, 60.0, 61.0, 62.0):
            harness.fences.away = True
            await trio.sleep(seconds)
            assert not node.ring.is_leader()
            harness.fences.away = False
            await until(node.ring.is_leader, 1.0)

    virtually(scenario)


def count_reads(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The times at which the fence is read from storage from now on."""
    read, reads = harness.fences.read, []

    async def counted() -> Any:
        reads.append(trio.current_time())
        return await read()

    monkeypatch.setattr(harness.fences, "read", counted)
    return reads


def test_concurrent_confirmations_share_the_next_storage_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        reads = count_reads(harness, monkeypatch)
        harness.fences.delay = 0.01
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.ring.confirm_leadership)
            await trio.sleep(0.005)
            for _ in range(8):
                nursery.start_soon(node.ring.confirm_leadership)
        assert len(reads) == 2

    virtually(scenario)


def test_recent_confirmation_skips_storage_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(harness: Harness) -> None:
        node = await harness.start(1)
        await until(node.ring.is_leader, 1.0)
        reads = count_reads(harness, monkeypatch)
        harness.fences.away = True
        for _ in range(2):  # what has failed shows nothing
            with pytest.raises(Unavailable):
                await node.ring.confirm_leadership(max_age=1.0)
        harness.fences.away = False
        for _ in range(3):
            await node.ring.confirm_leadership(max_age=1.0)
        assert len(reads) == 3
        await trio.sleep(1.0)
        await node.ring.confirm_leadership(max_age=1.0)
        await node.ring.confirm_leadership()
        assert len(reads) == 5

    virtually(scenario)


def test_gossip_keys_rotate_without_restart_and_exclude_unknown_keys() -> None:
    first, second = (b64encode(bytes([number]) * 32).decode() for number in (0, 1))
    steps = [("plaintext", first), (first, "plaintext"), (first,), (first, second), (second, first), (second,)]

    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster()
        leader = await harness.agreed()
        for keys, node in product(steps, nodes):
            node.ring.gossip_keys.set_ring_keys(keys)
            assert node.ring.get_statistics()["unencrypted_and_reachable"] == ("plaintext" in keys)
            for _ in range(3):
                await trio.sleep(1)
                leader.ring.put("certificate/a", str(trio.current_time()).encode())
                await until(the_others_have(harness, "certificate/a", leader.ring.get("certificate/a")), 1.0)
        for node in nodes:
            assert set(node.ring.get_statistics()["refusals"].values()) == {0}
        await trio.sleep(20)
        assert [member["state"] for member in leader.ring.describe_members()] == ["ACTIVE"] * 3
        leader.ring.put("certificate/a", b"1")
        await until(the_others_have(harness, "certificate/a", b"1"), 1.0)
        leader.ring.publish_node_attribute("colour", b"red")
        await until(
            lambda: all(node.ring.get_authenticated_node_attribute(leader.name, "colour") == b"red" for node in nodes),
            1.0,
        )
        for settings in ({}, {"ring_keys": (first,)}):
            stranger = await harness.start(4, **settings)
            await trio.sleep(10)
            assert stranger.ring.get("certificate/a") is None
            assert len(stranger.ring.describe_members()) == 1
            assert {member["name"] for member in leader.ring.describe_members()} == {"n1", "n2", "n3"}
            assert not stranger.ring.is_leader()
            harness.kill(stranger)
        assert leader.ring.get_statistics()["refusals"]["bad"] > 0

    virtually(scenario)


def test_another_clusters_label_is_refused() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster(config=RingConfig(label="prod"))
        stranger = await harness.start(4, config=RingConfig(label="test"))
        await trio.sleep(20)
        assert len(stranger.ring.describe_members()) == 1
        assert len(nodes[0].ring.describe_members()) == 3

    virtually(scenario)


def test_garbage_packets_are_counted_and_harmless() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = await harness.cluster()
        stranger = harness.network.transport("10.0.0.66")
        rng = random.Random(3)
        for kind in range(16):
            for _ in range(50):
                stranger.send((nodes[0].host, 7946), bytes([kind]) + rng.randbytes(rng.randrange(60)))
                stranger.send((nodes[0].host, 7946), bytes([8, kind]) + rng.randbytes(rng.randrange(60)))
        for kind in range(16):
            async with await stranger.dial((nodes[0].host, 7946)) as stream:
                with suppress(trio.BrokenResourceError):
                    await stream.send_all(bytes([kind]) + rng.randbytes(100))
        await trio.sleep(10)
        leader = await harness.agreed()
        assert sorted(member["name"] for member in leader.ring.describe_members()) == ["n1", "n2", "n3"]
        figures = nodes[0].ring.get_statistics()
        assert figures["refusals"]["bad"] > 100
        assert figures["map"]["invalid"] > 0

    virtually(scenario)


def test_a_node_comes_back_under_its_name_with_its_own_facts() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        old = harness.followers()[0]
        old.ring.publish_node_attribute("colour", b"red")
        key = f"member/{old.name}/colour"
        await until(the_others_have(harness, key, b"red"), 1.0)
        # There is no key, so anyone could send this.
        assert harness.followers()[0].ring.get_authenticated_node_attribute(old.name, "colour") is None
        harness.kill(old)
        await trio.sleep(2)
        again = await harness.start(int(old.name[1:]))
        again.ring.publish_node_attribute("colour", b"blue")
        await until(the_others_have(harness, key, b"blue"), 10.0)
        await until(lambda: all(state(node, old.name) == "ACTIVE" for node in harness.nodes.values()), 60.0)

    virtually(scenario)


@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_was_killed_is_back_within_seconds_at_another_address(seed: int) -> None:
    async def scenario(harness: Harness) -> None:
        *_, last = await harness.cluster()
        harness.kill(last)
        await harness.start(13, name=last.name)
        await harness.agreed(within=15)

    virtually(scenario, seed)


@pytest.mark.parametrize("leads", [True, False])
def test_duplicate_node_name_is_reported_as_cause_of_missing_leader(leads: bool) -> None:
    async def scenario(harness: Harness) -> None:
        name = next(node.name for node in await harness.cluster() if node.ring.is_leader() is leads)
        second = await harness.start(13, name=name)
        await trio.sleep(30)
        for _ in range(60):
            assert f"another node in the cluster already has the name '{name}'" in str(
                second.ring.explain_why_not_writable()
            )
            await trio.sleep(1)

    virtually(scenario)


def test_failure_of_a_follower_raises_no_log_alert_beside_the_alert_about_the_node() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        with capture_logs() as logs:
            harness.kill(harness.followers()[0])
            await trio.sleep(60)
        warnings = {(line["event"], line.get("alerted_as")) for line in logs if line["log_level"] == "warning"}
        assert warnings == {("member suspect", "node"), ("member dead", "node")}

    virtually(scenario)


def test_isolated_node_reports_its_chosen_address() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        harness.network.partition({f"10.0.0.{number}" for number in (1, 2, 3)}, {"10.0.0.4"})
        with capture_logs() as logs:
            await harness.start(4)
            await trio.sleep(15)
        [log_entry] = [line for line in logs if line["event"].startswith("no other node has sent the cluster state")]
        assert log_entry["address"] == "10.0.0.4"

    virtually(scenario)


def test_unreliable_network_delays_but_loses_no_writes() -> None:
    async def scenario(harness: Harness) -> None:
        harness.network.weather = NetworkConditions(delay=0.02, jitter=0.2, loss=0.2, duplication=0.1)
        nodes = [await harness.start(number) for number in range(1, 6)]
        await harness.agreed(within=60)
        for number in range(100):
            leader = await harness.agreed(within=60)
            with suppress(Unavailable):
                leader.ring.put(f"certificate/{number}", b"x")
        await until(lambda: len({tuple(sorted(node.ring.items("certificate/"))) for node in nodes}) == 1, 60.0)
        assert len(list(nodes[0].ring.items("certificate/"))) > 90

    virtually(scenario)


def test_blocked_udp_keeps_leader_and_is_reported() -> None:
    async def scenario(harness: Harness) -> None:
        harness.network.weather = NetworkConditions(loss=1.0)
        with capture_logs() as logs:
            nodes = [await harness.start(number) for number in range(1, 4)]
            await until(lambda: all(len(node.ring.get_statistics()["voters"]) == 3 for node in nodes), 120.0)
            leader = await harness.agreed(within=60.0)
            term = leader.ring.election.leader_term()
            leader.ring.put("certificate/a", b"x")
            await until(lambda: all(node.ring.get("certificate/a") == b"x" for node in nodes), 60.0)
            await trio.sleep(100)
            assert leader.ring.election.leader_term() == term
        reported_members = {entry["member"] for entry in logs if "answers over TCP only" in entry["event"]}
        assert reported_members == {node.name for node in nodes}

    virtually(scenario)


def test_documented_metrics_exist_with_correct_values() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster()
        leader = await harness.agreed()
        await trio.sleep(10)  # it has noted in storage who has joined
        before = metrics(leader)
        leader.ring.put("certificate/a", b"1")
        leader.ring.remove("certificate/a")
        leader.ring.put("token/b", b"1")
        with pytest.raises(NotLeader):
            harness.followers()[0].ring.put("x", b"1")
        await until(the_others_have(harness, "token/b", b"1"), 1.0)
        await trio.sleep(40)
        leader_metrics, follower = metrics(leader), metrics(harness.followers()[0])
        prefix = "acme_manager_memberlist_client_"
        assert leader_metrics[prefix + "cluster_members_count"] == 3
        assert leader_metrics[prefix + "cas_success_total"] - before[prefix + "cas_success_total"] == 3
        assert follower[prefix + "cas_attempt_total"] == follower[prefix + "cas_failure_total"] == 1
        assert leader_metrics[prefix + 'kv_store_value_tombstones{key="certificate"}'] == 1
        assert leader_metrics[prefix + "kv_store_count"] == follower[prefix + "kv_store_count"] == 3 + 3
        assert follower[prefix + "received_broadcasts_total"] > 0
        assert follower[prefix + "received_broadcasts_invalid_total"] == 0
        assert leader_metrics[prefix + "state_pulls_total"] > 0
        assert leader_metrics['acme_manager_ring_members{name="acme-manager",state="ACTIVE"}'] == 3
        assert leader_metrics['acme_manager_ring_tokens_total{name="acme-manager"}'] == 4
        assert leader_metrics['acme_manager_ring_member_tokens_owned{name="acme-manager"}'] == 2
        assert follower['acme_manager_ring_member_tokens_owned{name="acme-manager"}'] == 1
        assert leader_metrics['acme_manager_ring_member_heartbeats_total{name="acme-manager"}'] >= 8
        oldest = leader_metrics['acme_manager_ring_oldest_member_timestamp{name="acme-manager",state="ACTIVE"}']
        assert 0 <= harness.clock.now().timestamp() - oldest < 12
        assert (leader_metrics["acme_manager_node_role"], follower["acme_manager_node_role"]) == (1, 2)
        assert leader_metrics["acme_manager_ring_unencrypted"] == 1

    virtually(scenario)


def metrics(node: Running) -> dict[str, float]:
    lines = generate_latest(node.registry).decode().splitlines()
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if line[:1] != "#")}


def alone(transport: MemoryTransport) -> AbstractAsyncContextManager[Ring]:
    return open_ring(
        RingSettings(name="n1", address=RingAddress(bind=transport.address, host=transport.address[0])),
        transport=transport,
        fences=MemoryFence(),
        clock=VirtualClock(),
        rng=random.Random(1),
        resolve=literally,
    )


def test_log_shows_ipv6_address_in_brackets() -> None:
    async def body() -> None:
        async with alone(MemoryNetwork(random.Random(1)).transport("2001:db8::1")):
            pass

    with capture_logs() as logs:
        trio.run(body, clock=virtual_clock())
    assert [line["address"] for line in logs if line["event"] == "cluster gossip started"] == ["[2001:db8::1]:7946"]


def test_a_lost_socket_ends_the_block_with_its_error() -> None:
    async def body() -> None:
        network = MemoryNetwork(random.Random(1))
        transport = network.transport("10.0.0.1")

        async def lost() -> tuple[bytes, Address]:
            await trio.sleep(5)
            raise OSError("the socket is lost")

        transport.receive = lost  # type: ignore[method-assign]
        async with alone(transport):
            await trio.sleep_forever()

    with pytest.raises(OSError, match="the socket is lost"):
        trio.run(body, clock=virtual_clock())
