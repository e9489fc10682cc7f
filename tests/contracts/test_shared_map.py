"""What every adapter of ports.SharedMap and ports.Cluster keeps to, seen from the node that leads."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator

import pytest
import trio
import trio.testing

from acme_manager.errors import NotFound
from acme_manager.ring.node import Ring, open_ring
from acme_manager.ring.settings import RingAddress, RingSettings
from acme_manager.ring.shared_map.large_values import find_orphaned_part_keys
from tests.fakes.fences import MemoryFence
from tests.fakes.network import MemoryNetwork
from tests.fakes.single_node import SingleNode
from tests.unit.services.world import FixedClock


@pytest.fixture(params=["alone", "ring"])
async def node(
    request: pytest.FixtureRequest, autojump_clock: trio.testing.MockClock
) -> AsyncIterator[SingleNode | Ring]:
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
                while not ring.is_leader():  # noqa: ASYNC110 nothing else happens in this world
                    await trio.sleep(0.1)
            yield ring


async def test_what_was_put_is_read_until_it_is_removed(node: SingleNode | Ring) -> None:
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


async def test_a_watcher_is_told_what_is_there_and_then_every_change_before_put_returns(
    node: SingleNode | Ring,
) -> None:
    told: list[tuple[str, bytes | None]] = []
    node.put("certificate/a", b"1")
    with node.watch("certificate/", lambda key, value: told.append((key, value))):
        assert told == [("certificate/a", b"1")]
        node.put("token/x", b"-")
        node.put("certificate/b", b"2")
        node.remove("certificate/a")
        assert told[1:] == [("certificate/b", b"2"), ("certificate/a", None)]
    node.put("certificate/c", b"3")
    assert len(told) == 3


async def test_many_values_are_written_like_single_ones(node: SingleNode | Ring) -> None:
    told: list[tuple[str, bytes | None]] = []
    node.put("certificate/a", b"1" * 1_000_000)
    with node.watch("certificate/", lambda key, value: told.append((key, value))):
        values = {"certificate/a": b"2", "certificate/b": b"3" * 1_000_000, "certificate/c": b"4"}
        node.put_all(values)
        node.put_all(values)  # nothing is new
        assert sorted(told[1:]) == sorted(node.items("certificate/")) == list(values.items())
        node.remove("certificate/b")
        assert not isinstance(node, Ring) or not find_orphaned_part_keys(node.replica.local_map.items())


async def test_a_value_of_a_megabyte_is_one_value(node: SingleNode | Ring) -> None:
    large, larger = b"1" * 1_000_000, b"2" * 1_200_000
    told: list[tuple[str, bytes | None]] = []
    with node.watch("certificate/", lambda key, value: told.append((key, value))):
        node.put("certificate/a", large)
        node.put("certificate/a", larger)
        assert told == [("certificate/a", large), ("certificate/a", larger)]
        assert node.get("certificate/a") == larger
        assert [one for one in node.items("") if not one[0].startswith(("member/", "ring/"))] == [
            ("certificate/a", larger)
        ]
        node.remove("certificate/a")
    assert told[2:] == [("certificate/a", None)]
    assert list(node.items("certificate/")) == []


async def test_the_leader_knows_that_it_leads_and_has_its_own_writes(node: SingleNode | Ring) -> None:
    assert node.is_leader()
    assert node.get_leader_name() == node.name == "n1"
    await node.confirm_leadership()
    node.put("certificate/a", b"1")
    with trio.fail_after(1):
        await node.wait_for_stamp(node.get_latest_stamp())
    assert [(member["name"], member["state"]) for member in node.describe_members()] == [("n1", "ACTIVE")]


async def test_nobody_can_give_up_a_member_that_does_not_exist(node: SingleNode | Ring) -> None:
    with pytest.raises(NotFound):
        node.forget_member("n9")
