"""Contract tests for every adapter of the SharedMap and Cluster ports, run on the leader."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.errors import NotFound
from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.ring.shared_map.large_values import find_orphaned_part_keys
from tests.fakes.fences import MemoryFence
from tests.fakes.network import MemoryNetwork
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import FixedClock


@pytest.fixture(params=["alone", "ring"])
async def node(request: pytest.FixtureRequest) -> AsyncIterator[SingleNode | Ring]:
    if request.param == "alone":
        yield SingleNode("n1")
        return
    address = RingAddress(bind=("10.0.0.1", 7946), host="10.0.0.1")
    with MemoryNetwork(random.Random(1)).transport(address.host) as transport:
        async with open_ring(
            RingSettings(name="n1", address=address),
            transport=transport,
            fences=MemoryFence(),
            clock=FixedClock(),
            rng=random.Random(1),
        ) as ring:
            with trio.fail_after(60):
                while not ring.is_leader():  # noqa: ASYNC110 nothing else happens in this harness
                    await trio.sleep(0.1)
            yield ring


@pytest.mark.exhaustive
async def test_value_is_readable_until_removed(node: SingleNode | Ring, autojump_clock: MockClock) -> None:
    node.put("certificate/a", b"1")
    node.put("certificate/b", b"2")
    node.put("token/a", b"3")
    node.put("certificate/a", b"4")
    assert node.get("certificate/a") == b"4"
    assert sorted(node.items("certificate/")) == [("certificate/a", b"4"), ("certificate/b", b"2")]
    node.remove("certificate/a")
    node.remove("certificate/a")
    assert node.get("certificate/a") is None
    assert list(node.items("certificate/")) == [("certificate/b", b"2")]


async def test_watcher_receives_existing_entries_and_then_changes_synchronously(
    node: SingleNode | Ring, autojump_clock: MockClock
) -> None:
    changes: list[tuple[str, bytes | None]] = []
    node.put("certificate/a", b"1")
    with node.watch("certificate/", lambda key, value: changes.append((key, value))):
        assert changes == [("certificate/a", b"1")]
        node.put("token/x", b"-")
        node.put("certificate/b", b"2")
        node.remove("certificate/a")
        assert changes[1:] == [("certificate/b", b"2"), ("certificate/a", None)]
    node.put("certificate/c", b"3")
    assert len(changes) == 3


async def test_put_all_behaves_like_separate_puts(node: SingleNode | Ring, autojump_clock: MockClock) -> None:
    changes: list[tuple[str, bytes | None]] = []
    node.put("certificate/a", b"1" * 1_000_000)
    with node.watch("certificate/", lambda key, value: changes.append((key, value))):
        values = {"certificate/a": b"2", "certificate/b": b"3" * 1_000_000, "certificate/c": b"4"}
        node.put_all(values)
        node.put_all(values)  # nothing is new
        assert sorted(changes[1:]) == sorted(node.items("certificate/")) == list(values.items())
        node.remove("certificate/b")
        assert not isinstance(node, Ring) or not find_orphaned_part_keys(node.replica.local_map.items())


async def test_megabyte_value_appears_as_a_single_entry(node: SingleNode | Ring, autojump_clock: MockClock) -> None:
    large = b"1" * 1_000_000
    larger = b"2" * 1_200_000
    changes: list[tuple[str, bytes | None]] = []
    with node.watch("certificate/", lambda key, value: changes.append((key, value))):
        node.put("certificate/a", large)
        node.put("certificate/a", larger)
        assert changes == [("certificate/a", large), ("certificate/a", larger)]
        assert node.get("certificate/a") == larger
        assert [entry for entry in node.items("") if not entry[0].startswith(("member/", "ring/"))] == [
            ("certificate/a", larger)
        ]
        node.remove("certificate/a")
    assert changes[2:] == [("certificate/a", None)]
    assert list(node.items("certificate/")) == []


async def test_leader_confirms_leadership_and_sees_its_own_writes(
    node: SingleNode | Ring, autojump_clock: MockClock
) -> None:
    assert node.is_leader()
    assert node.get_leader_name() == node.name == "n1"
    await node.confirm_leadership()
    node.put("certificate/a", b"1")
    with trio.fail_after(1):
        await node.wait_for_stamp(node.get_latest_stamp())
    assert [(member["name"], member["state"]) for member in node.describe_members()] == [("n1", "ACTIVE")]


async def test_forgetting_an_unknown_member_raises_not_found(
    node: SingleNode | Ring, autojump_clock: MockClock
) -> None:
    with pytest.raises(NotFound):
        node.forget_member("n9")
