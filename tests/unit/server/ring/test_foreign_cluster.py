"""Tests for two clusters that share a gossip key but use different storage."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio

from acme_manager.domain.cluster import formats
from acme_manager.server.ring.cluster_identity import ClusterIdentity
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.protocol.meta import UNKNOWN_ORIGIN, ClusterOrigin, encode_meta
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, StorageWatermark
from acme_manager.server.ring.types import Member
from acme_manager.server.services.node_checks.monitors import check_foreign_cluster_nodes
from tests.fakes.fences import MemoryFence
from tests.unit.server.ring.harness import Harness, Running, restart, until, virtually

SOON = 10.0
LONG = 100.0  # seconds; enough to look for all members that are missing

OURS, THEIRS = ClusterOrigin("ours", joined=True), ClusterOrigin("theirs", joined=True)


@pytest.mark.parametrize(
    ("first", "other", "excludes"),
    [
        (OURS, THEIRS, True),
        (OURS, ClusterOrigin("theirs"), True),
        (OURS, UNKNOWN_ORIGIN, False),  # it starts, or is of an earlier release
        (OURS, ClusterOrigin("ours"), False),
        (OURS, ClusterOrigin("new", before="ours"), False),  # an administrator has accepted it a moment ago
        (ClusterOrigin("new", before="ours"), THEIRS, True),
    ],
)
def test_only_clusters_with_storages_that_are_known_to_differ_exclude_each_other(
    first: ClusterOrigin, other: ClusterOrigin, excludes: bool
) -> None:
    assert first.is_different_cluster(other) is excludes
    assert other.is_different_cluster(first) is excludes
    here, there = ClusterIdentity(lambda _: None), ClusterIdentity(lambda _: None)
    here.origin, there.origin = first, other
    for belonging in (here, there):
        belonging.update_origin_header_support([])
    assert there.strip_origin_header_untrusted(here.add_origin_header(b"vote")) == (None if excludes else b"vote")


def test_payloads_carry_origin_once_all_members_support_it() -> None:
    belonging = ClusterIdentity(lambda _: None)
    belonging.join_cluster_of_watermark(StorageWatermark(identity=StorageIdentity(id="ours")))
    old, new = (Member(name="n", address=("", 1), meta=encode_meta("", origin)) for origin in (UNKNOWN_ORIGIN, OURS))
    belonging.update_origin_header_support([old, new])
    assert belonging.add_origin_header(b"vote") == b"vote"
    belonging.update_origin_header_support([new])
    assert belonging.add_origin_header(b"vote") != b"vote"


def test_foreign_nodes_are_forgotten_once_gone() -> None:
    belonging = ClusterIdentity(lambda _: None)
    belonging.join_cluster_of_watermark(StorageWatermark(identity=StorageIdentity(id="ours")))
    stranger = Member(name="n", address=("10.0.0.9", 1), meta=encode_meta("", THEIRS))
    belonging.record_foreign_node(stranger, 0.0)
    assert belonging.list_recent_foreign_nodes(LONG) == [stranger]
    assert belonging.list_recent_foreign_nodes(4 * LONG) == []


async def running(harness: Harness, names: Sequence[str]) -> Running:
    """The leader of these nodes, after checks that they have nothing from any others."""
    nodes = [harness.nodes[name] for name in names]
    leader = await harness.agreed(*nodes)
    for node in nodes:
        assert {member["name"] for member in node.ring.describe_members() if member["state"] == "ACTIVE"} == {*names}
        assert {key for key, _ in node.ring.items("certificate/")} == {f"certificate/{names[0]}"}
        assert node.ring.storage.error is None
    return leader


@pytest.mark.exhaustive
def test_two_clusters_that_meet_are_unaffected() -> None:
    async def scenario(harness: Harness) -> None:
        other = MemoryFence(delay=0.01, place="elsewhere")
        other.fence, other.version = FenceRecord(term=9, holder="n4", voters=("n4",)), 1
        other.identity, other.identity_version = StorageIdentity(id="theirs", format=formats.NEWEST), 1
        await harness.cluster(4)
        harness.kill(harness.nodes["n4"])  # a voter, which comes back in the other cluster
        harness.network.partition({f"10.0.0.{n}" for n in (1, 2, 3)}, {f"10.0.0.{n}" for n in (4, 5, 6)})
        for number in (4, 5, 6):
            await harness.start(number, fences=other, joins=range(1, 7))
        clusters = ("n1", "n2", "n3"), ("n4", "n5", "n6")
        for names in clusters:
            leader = await harness.agreed(*(harness.nodes[name] for name in names), within=LONG)
            leader.ring.put(f"certificate/{names[0]}", b"1")
        await trio.sleep(SOON)
        leaders = [await running(harness, names) for names in clusters]
        terms = [leader.ring.election.leader_term() for leader in leaders]
        harness.network.heal()
        await trio.sleep(LONG)
        assert [await running(harness, names) for names in clusters] == leaders
        assert [leader.ring.election.leader_term() for leader in leaders] == terms
        for names, others in (clusters, clusters[::-1]):
            for name in names:
                [alert] = (await check_foreign_cluster_nodes(harness.nodes[name].ring)).values()
                assert [node_name in alert for node_name in (*names, *others)] == [False] * 3 + [True] * 3

        for node in [node for node in harness.nodes.values() if node.name in {"n2", "n6"}]:
            again = await restart(harness, node, node.fences, joins=range(1, 7))
            with trio.fail_after(SOON):
                await again.ring.ready.wait()
        await until(
            lambda: all(len(node.ring.get_statistics()["voters"]) == 3 for node in harness.nodes.values()), LONG
        )
        await trio.sleep(SOON)  # for the other nodes to learn that it has synced
        for names in clusters:
            await running(harness, names)

    virtually(scenario)
