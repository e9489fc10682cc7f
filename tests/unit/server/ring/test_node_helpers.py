"""Tests for the helpers of a ring node: gap detection, member metadata, settings, the fence store and messaging."""

from __future__ import annotations

import random
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgpack
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.common.config.flags import MEMBERLIST_FLAG_PREFIX, MEMBERLIST_FLAGS, Flags
from acme_manager.common.errors import ConfigInvalid, StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.util.concurrency import DeadlineTimer
from acme_manager.server.ring import member_registry
from acme_manager.server.ring.election.fence import FenceRecord, fence_to_json
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.member_registry import NodeRecord
from acme_manager.server.ring.protocol import meta
from acme_manager.server.ring.protocol.envelope import GossipEnvelope, Keyring
from acme_manager.server.ring.protocol.messages import Ack, Err, Ping, User, encode_message
from acme_manager.server.ring.protocol.meta import encode_serf_leave_intent
from acme_manager.server.ring.protocol.streams import StreamMessage
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.shared_map.entries import Stamp, StampGapDetector
from acme_manager.server.ring.transport import GossipMessageTransport, SendReply
from acme_manager.server.ring.types import Address, BadPacket, Member, MemberStatus, SendPacket
from tests.fakes.clock import virtual_clock
from tests.fakes.fences import MemoryFence
from tests.fakes.network import MemoryNetwork
from tests.fakes.storage import MemoryStorage
from tests.fuzz.compress import with_crc

AT = datetime(2026, 1, 1, tzinfo=UTC)


class Still:
    """A clock that stands still."""

    def now(self) -> datetime:
        return AT


# --- what a copy has seen ----------------------------------------------------------------------------------------


@given(st.permutations(range(1, 12)), st.integers(0, 10))
def test_gap_is_detected_in_any_order_and_closes_with_last_entry(order: Sequence[int], missing: int) -> None:
    seen = StampGapDetector()
    seen.mark_complete_until(Stamp(3, 0))
    for number in order:
        if number != missing:
            seen.record_arrival(Stamp(3, number))
    assert seen.complete_until == Stamp(3, missing - 1 if missing else 11)
    seen.record_arrival(Stamp(3, missing))
    assert seen.complete_until == Stamp(3, 11)


def test_term_is_incomplete_before_its_first_sync() -> None:
    seen = StampGapDetector()
    seen.mark_complete_until(Stamp(1, 5))
    seen.record_arrival(Stamp(2, 6))
    seen.record_arrival(Stamp(2, 7))
    assert seen.complete_until == Stamp(1, 5)
    seen.mark_complete_until(Stamp(2, 6))
    assert seen.complete_until == Stamp(2, 7)
    seen.mark_complete_until(Stamp(1, 9))
    assert seen.complete_until == Stamp(2, 7)


# --- what members say of themselves ------------------------------------------------------------------------------


def test_member_metadata_is_marked_as_acme_manager() -> None:
    written = meta.encode_meta("https://[2001:db8::1]:8989")
    assert written[0] == 0xAC
    assert meta.parse_meta_untrusted(written) == meta.MemberMetadata(v=1, api="https://[2001:db8::1]:8989")
    with pytest.raises(ValueError, match="too long"):
        meta.encode_meta("https://" + "x" * 510)


@given(st.binary(max_size=512))
def test_parsing_member_metadata_never_raises(junk: bytes) -> None:
    for value in (junk, b"\xac" + junk):
        assert meta.parse_meta_untrusted(value) is None or value[0] == 0xAC
    member_registry.MemberRegistry("n", None, lambda _key: junk, 0.0).get_node_record("n")


@pytest.mark.parametrize("foreign", [b"", b"\xff\x81\xa4role\xa3web", b"\x01\x01\x00", b"role=web"])
def test_nodes_of_other_programs_are_not_cluster_nodes(foreign: bytes) -> None:
    assert meta.parse_meta_untrusted(foreign) is None


def test_newer_metadata_is_parsed_ignoring_unknown_fields() -> None:
    later = b"\xac" + bytes(msgpack.packb({"v": 2, "api": "http://x", "more": [1, 2]}))
    assert meta.parse_meta_untrusted(later) == meta.MemberMetadata(v=2, api="http://x")


@pytest.mark.parametrize(
    ("status", "record", "state"),
    [
        (MemberStatus.ALIVE, NodeRecord(), "ACTIVE"),
        (MemberStatus.ALIVE, NodeRecord(joining=True), "JOINING"),
        (MemberStatus.ALIVE, None, "JOINING"),
        (MemberStatus.SUSPECT, NodeRecord(), "Unhealthy"),
        (MemberStatus.DEAD, NodeRecord(), "Unhealthy"),
        (MemberStatus.LEFT, NodeRecord(), "LEAVING"),
    ],
)
def test_member_state_is_derived_from_status_and_metadata(
    status: MemberStatus, record: NodeRecord | None, state: str
) -> None:
    member = Member(name="n1", address=("10.0.0.1", 7946), meta=meta.encode_meta("http://x"), status=status)
    description = member_registry.describe_member(member, record, AT, leader="n1", voters=("n1",))
    assert (description["state"], description["heartbeat"]) == (state, AT)
    assert description["tokens"][0] == 0
    assert (description["address"], description["url"], description["voter"]) == ("10.0.0.1:7946", "http://x", True)


@pytest.mark.parametrize(
    ("record", "has"),
    [
        (NodeRecord(storage="ours"), True),
        (NodeRecord(storage=""), None),
        (NodeRecord(storage="theirs"), None),  # until the node has learned of ours
        (NodeRecord(storage="ours", storage_error="an older copy"), False),
        (NodeRecord(), True),  # of an earlier release
        (NodeRecord(storage_error="another one"), False),
    ],
)
def test_member_reports_whether_it_has_cluster_storage(record: NodeRecord, has: bool | None) -> None:
    assert record.uses_storage("ours") is has


def test_node_of_another_program_is_listed_with_available_details() -> None:
    serf = Member(name="serf", address=("2001:db8::1", 7946))
    description = member_registry.describe_member(serf, None, None, leader=None, voters=())
    assert description["address"] == "[2001:db8::1]:7946"
    assert (description["state"], description["tokens"], description["voter"]) == ("ACTIVE", [], False)
    assert not {"url", "version", "heartbeat", "health"} & set(description)


def test_a_nodes_token_is_its_own_and_never_the_leaders() -> None:
    tokens = {member_registry.compute_ring_token(f"node{number}") for number in range(100)}
    assert len(tokens) == 100
    assert 0 not in tokens
    assert member_registry.compute_ring_token("node1") == 0xCA12F31B  # the first four bytes of SHA-256("node1")


def test_leave_message_for_serf_uses_serf_encoding() -> None:
    assert encode_serf_leave_intent("py", 32) == b"\x00\x83\xa5LTime\x20\xa4Node\xa2py\xa5Prune\xc2"


# --- what the command line asks for ------------------------------------------------------------------------------


def flags(memberlist: dict[str, Any] | None = None, **given: Any) -> Flags:
    defaults = {flag.name.removeprefix(MEMBERLIST_FLAG_PREFIX): flag.default for flag in MEMBERLIST_FLAGS}
    return Flags(ring_memberlist={**defaults, **(memberlist or {})}, **{"ring_instance_addr": "127.0.0.1", **given})


def test_flags_become_settings() -> None:
    settings = RingSettings.from_flags(
        flags(
            {"cluster-label": "prod", "join": ("10.0.0.2",)},
            ring_instance_id="node1",
            ring_join_members="10.0.0.3",
            ring_heartbeat_timeout=10.0,
            ring_leader_lease=9.0,
            ring_keep_instance_in_ring_on_shutdown=False,
        ),
        api_url="http://127.0.0.1:8989",
        ring_keys=("generated",),
    )
    assert settings.name == "node1"
    assert (settings.config.label, settings.ring_keys) == ("prod", ("generated",))
    assert settings.lease.forget_after == 30.0
    assert settings.lease.leader_lease == 9.0
    assert not settings.keep_on_shutdown
    assert list(map(str, settings.list_seeds(("node1", "node2")))) == [
        "10.0.0.3:7946",
        "10.0.0.2:7946",
        "dns+node2:7946",
    ]


def test_node_name_is_stable_and_has_three_sources() -> None:
    assert (
        RingSettings.from_flags(
            flags({"nodename": "a"}, ring_instance_id="b"), api_url="", ring_keys=("generated",)
        ).name
        == "a"
    )
    assert RingSettings.from_flags(flags(ring_instance_id="b"), api_url="", ring_keys=("generated",)).name == "b"
    assert (
        RingSettings.from_flags(flags(), api_url="", ring_keys=("generated",)).name
        == RingSettings.from_flags(flags(), api_url="", ring_keys=("generated",)).name
        != ""
    )


def test_a_wrong_seed_is_refused_at_the_start() -> None:
    with pytest.raises(ConfigInvalid, match=r"--ring.join-members"):
        RingSettings.from_flags(flags(ring_join_members="a:b:c"), api_url="", ring_keys=("generated",))


# --- the fence record in storage ---------------------------------------------------------------------------------


async def test_fence_record_is_written_with_check_and_set() -> None:
    for fences in (FenceRecordStore(MemoryStorage(Still()), "fence", "identity", "gossip-key"), MemoryFence()):
        assert await fences.read() == (None, 0)
        first = FenceRecord(term=1, holder="a", voters=("a",), since="now")
        assert await fences.write(first, 0) is FenceWriteOutcome.OK
        assert await fences.write(FenceRecord(term=1, holder="b", voters=("b",)), 0) is FenceWriteOutcome.STALE
        assert await fences.read() == (first, 1)


async def test_storage_that_keeps_all_versions_of_the_record_is_noticed() -> None:
    storage, fence = MemoryStorage(Still(), kept=1000), FenceRecord(term=1, holder="a", voters=("a",))
    fences = FenceRecordStore(storage, "fence", "identity", "gossip-key")
    with capture_logs() as logs:
        for version in range(999):
            await fences.write(fence, version)
        assert logs == []
        assert await fences.write(fence, 999) is FenceWriteOutcome.OK
    assert [entry["kept"] for entry in logs] == [1000]


async def test_invalid_fence_record_error_names_the_field() -> None:
    storage = MemoryStorage(Still())
    await storage.put("fence", {"term": "x"}, expected=0)
    with pytest.raises(ValueError, match="term"):
        await FenceRecordStore(storage, "fence", "identity", "gossip-key").read()


async def test_read_only_fence_record_counts_as_unavailable() -> None:
    class ReadOnly(MemoryStorage):
        async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
            raise StorageUnavailable("the active node does not respond")

    storage = ReadOnly(Still())
    await storage.put("fence", fence_to_json(FenceRecord(term=1, holder="a", voters=("a",), since="now")), expected=0)
    with pytest.raises(StorageUnavailable):
        await FenceRecordStore(storage, "fence", "identity", "gossip-key").read()


async def test_unreachable_fence_record_is_reported() -> None:
    fences = MemoryFence()
    fences.away = True
    with pytest.raises(StorageUnavailable):
        await fences.read()


# --- the alarm ---------------------------------------------------------------------------------------------------


def test_alarm_fires_at_state_machine_deadline_even_after_change() -> None:
    async def body() -> None:
        rung: list[float] = []
        due = [100.0]
        began = trio.current_time()

        def tick() -> None:
            rung.append(trio.current_time() - began)
            due[0] = began + 1e9

        due[0] += began
        alarm = DeadlineTimer(lambda: due[0], tick)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(alarm.run)
            await trio.sleep(1)
            for after in (50.0, 3.0):
                due[0] = began + after
                alarm.reschedule()
            await trio.sleep(10)
            assert rung == [3.0]
            due[0] = began + 5  # in the past by now
            alarm.reschedule()
            await trio.sleep(1)
            assert rung == [3.0, 11.0]
            nursery.cancel_scope.cancel()

    trio.run(body, clock=virtual_clock())


# --- the wire ----------------------------------------------------------------------------------------------------


async def _answer(question: StreamMessage, peer: Address, reply: SendReply) -> None:
    match question:
        case Ping():
            await reply(Ack(sequence=question.sequence))
        case User():
            await reply(User(question.payload[::-1]))


def wires(*envelopes: GossipEnvelope) -> list[GossipMessageTransport]:
    network = MemoryNetwork(random.Random(1))
    return [
        GossipMessageTransport(network.transport(f"10.0.0.{n}"), envelope) for n, envelope in enumerate(envelopes, 1)
    ]


@pytest.mark.parametrize(
    "envelope",
    [GossipEnvelope(), GossipEnvelope(label=b"prod"), GossipEnvelope(keyring=Keyring(bytes(16)), label=b"prod")],
    ids=["plain", "label", "sealed"],
)
async def test_stream_requests_are_answered_in_the_same_envelope(
    envelope: GossipEnvelope, autojump_clock: MockClock
) -> None:
    here, there = wires(envelope, envelope)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(there.serve_requests, _answer, 5.0)
        address = ("10.0.0.2", 7946)
        assert await here.send_request(address, Ping(sequence=7, node="x")) == Ack(sequence=7)
        assert await here.send_request(address, User(b"abc" * 100_000)) == User(b"cba" * 100_000)
        await wait_all_tasks_blocked()
        ours, theirs = here._transport.traffic, there._transport.traffic
        assert ours.stream_bytes_out == theirs.stream_bytes_in > 300_000
        assert ours.stream_bytes_in == theirs.stream_bytes_out > 300_000
        nursery.cancel_scope.cancel()


async def test_a_connection_that_can_not_be_made_is_counted(autojump_clock: MockClock) -> None:
    (here,) = wires(GossipEnvelope())
    with pytest.raises(OSError, match="nobody"):
        await here.send_request(("10.0.0.9", 7946), Ping(sequence=7))
    assert (here._transport.traffic.streams_unopened, here._transport.traffic.streams_out) == (1, 0)


async def test_peer_with_wrong_key_gets_reason_and_is_counted(autojump_clock: MockClock) -> None:
    here, there = wires(GossipEnvelope(), GossipEnvelope(keyring=Keyring(bytes(16))))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(there.serve_requests, _answer, 5.0)
        with pytest.raises(BadPacket):
            await here.send_request(("10.0.0.2", 7946), Ping(sequence=7))
        assert there.rejections.bad == 1
        nursery.cancel_scope.cancel()


async def test_peer_error_message_is_propagated(autojump_clock: MockClock) -> None:
    async def refuse(question: StreamMessage, peer: Address, reply: SendReply) -> None:
        await reply(Err(error="not today"))

    here, there = wires(GossipEnvelope(), GossipEnvelope())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(there.serve_requests, refuse, 5.0)
        with pytest.raises(BadPacket, match="not today"):
            await here.send_request(("10.0.0.2", 7946), Ping(sequence=7))
        nursery.cancel_scope.cancel()


async def test_a_peer_that_hangs_up_without_an_answer_is_an_error(autojump_clock: MockClock) -> None:
    async def hang_up(question: StreamMessage, peer: Address, reply: SendReply) -> None:
        pass

    here, there = wires(GossipEnvelope(), GossipEnvelope())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(there.serve_requests, hang_up, 5.0)
        with pytest.raises(BadPacket, match="ended before"):
            await here.send_request(("10.0.0.2", 7946), Ping(sequence=7))
        nursery.cancel_scope.cancel()


async def test_unreadable_packets_are_counted_by_reason_and_skipped(autojump_clock: MockClock) -> None:
    sealed = GossipEnvelope(keyring=Keyring(bytes(16)))
    here, there = wires(sealed, sealed)
    to = ("10.0.0.2", 7946)
    good = encode_message(Ack(sequence=9))
    stranger = GossipMessageTransport(here._transport, GossipEnvelope())
    stranger.send_packet(SendPacket(to, good))
    here.send_packet(SendPacket(to, b"\xee nonsense"))
    here.send_packet(SendPacket(to, with_crc(good)))
    assert await there.receive_messages() == ([Ack(sequence=9)], ("10.0.0.1", 7946))
    assert (there.rejections.unauthenticated, there.rejections.bad) == (1, 1)
