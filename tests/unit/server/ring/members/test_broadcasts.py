from __future__ import annotations

import random
import time

import pytest

from acme_manager.server.ring.members.state import BroadcastQueue, GossipQueues
from acme_manager.server.ring.protocol.messages import User, encode_message, parse_packet_untrusted


def message(text: str, size: int = 0) -> bytes:
    return encode_message(User(text.encode().ljust(size, b".")))


def broadcasts(**knobs: int) -> GossipQueues:
    return GossipQueues(**({"max_packet_bytes": 1400, "max_members": 100, "max_user_messages": 100} | knobs))


def texts(packet: bytes) -> list[str]:
    messages = parse_packet_untrusted(packet)
    assert all(isinstance(parsed, User) for parsed in messages)
    return [parsed.payload.decode().rstrip(".") for parsed in messages if isinstance(parsed, User)]


def test_each_message_is_sent_up_to_retransmit_limit() -> None:
    queues = broadcasts()
    queues.user.put("k", message("x"))
    assert [queues.build_packets(1, 3) for _ in range(5)] == [[message("x")]] * 3 + [[]] * 2
    assert not queues
    assert queues.user.queued_bytes == 0


def test_the_least_sent_come_first_then_the_largest_then_the_newest() -> None:
    queue = BroadcastQueue(100)
    queue.put("sent", message("sent", 30))
    picked = queue.take_least_sent(1000)
    assert picked is not None
    queue.requeue_sent_items([picked], 9)
    for key, size in (("small", 10), ("older", 20), ("newer", 20)):
        queue.put(key, message(key, size))
    order = []
    while (item := queue.take_least_sent(1000)) is not None:
        order.append(item.key)
    assert order == ["newer", "older", "small", "sent"]


def test_oversized_message_yields_to_messages_that_fit() -> None:
    queues = broadcasts(max_packet_bytes=100)
    for key, size in (("a", 60), ("b", 50), ("c", 20)):
        queues.user.put(key, message(key, size))
    assert [texts(packet) for packet in queues.build_packets(9, 9)] == [["a", "c"], ["b"]]


def test_newer_message_replaces_same_key_and_resets_send_count() -> None:
    queues = broadcasts()
    queues.members.put("k", message("old"))
    queues.build_packets(1, 9)
    queues.members.put("k", message("new"))
    assert len(queues.members) == 1
    assert [texts(packet) for _ in range(9) for packet in queues.build_packets(1, 9)] == [["new"]] * 9
    assert not queues


def test_members_come_first_and_others_fill_the_rest() -> None:
    queues = broadcasts(max_packet_bytes=60)
    queues.user.put("user", message("user", 10))
    for number in range(2):
        queues.members.put(str(number), message(str(number), 20))
    assert texts(queues.build_packets(1, 9)[0]) == ["1", "0"]
    queues.members.remove("0")
    assert texts(queues.build_packets(1, 9)[0]) == ["1", "user"]


def test_member_message_flood_does_not_starve_user_messages() -> None:
    queues = broadcasts(max_packet_bytes=60)
    queues.user.put("user", message("user", 10))
    for number in range(50):
        queues.members.put(str(number), message(str(number), 20))
    assert "user" in texts(queues.build_packets(2, 9)[1])


def test_one_receiver_gets_a_message_once() -> None:
    queues = broadcasts()
    for number in range(90):
        queues.user.put(str(number), message(str(number), 100))
    packets = queues.build_packets(8, 9)
    got = [text for packet in packets for text in texts(packet)]
    assert sorted(got, key=int) == [str(number) for number in range(90)]
    assert all(len(packet) <= 1400 for packet in packets)


def test_compound_part_count_is_bounded() -> None:
    queues = broadcasts(max_packet_bytes=60_000, max_user_messages=1000)
    for number in range(600):
        queues.user.put(str(number), message(str(number)))
    assert [len(texts(packet)) for packet in queues.build_packets(9, 9)] == [255, 255, 90]


@pytest.mark.parametrize(("budget", "lengths"), [(302, [302]), (301, [202, 98])])
def test_packets_fill_their_budget_exactly(budget: int, lengths: list[int]) -> None:
    queues = broadcasts(max_packet_bytes=budget)
    for number in range(3):
        queues.user.put(str(number), encode_message(User(bytes(97))))  # 2 + 3 * (2 + 98) = 302
    assert [len(packet) for packet in queues.build_packets(9, 9)] == lengths


def test_message_longer_than_packet_is_sent_alone() -> None:
    queues = broadcasts()
    queues.user.put("long", message("long", 5000))
    queues.user.put("short", message("short"))
    assert [texts(packet) for packet in queues.build_packets(9, 9)] == [["long"], ["short"]]
    assert texts(queues.build_packets(1, 9, message("ack"))[0]) == ["ack", "short"]


def test_piggybacked_messages_count_as_sent_and_respect_budget() -> None:
    queues = broadcasts(max_packet_bytes=100)
    for number in range(9):
        queues.user.put(str(number), message(str(number), 30))
    [packet] = queues.build_packets(1, 1, message("ping", 20))
    assert len(packet) <= 100
    assert texts(packet)[0] == "ping"
    assert len(queues.user) == 9 - len(texts(packet)[1:])


def test_full_queue_drops_most_sent_message_and_counts_it() -> None:
    queue = BroadcastQueue(3)
    for key in ("twice", "once", "never"):
        queue.put(key, message(key))
    for key, times in (("twice", 2), ("once", 1)):
        for _ in range(times):
            item = queue._items[key]
            queue._sorted_items.remove(item)
            queue.requeue_sent_items([item], 9)
    queue.put("new", message("new"))
    assert (set(queue._items), queue.dropped) == ({"once", "never", "new"}, 1)
    queue.put("newer", message("newer"))
    assert (set(queue._items), queue.dropped) == ({"never", "new", "newer"}, 2)


def test_replacing_in_a_full_queue_drops_nothing() -> None:
    queue = BroadcastQueue(2)
    for key in ("a", "b", "a", "b"):
        queue.put(key, message(key))
    assert (len(queue), queue.dropped) == (2, 0)


def test_byte_count_matches_queued_messages() -> None:
    queue = BroadcastQueue(50)
    rng = random.Random(1)
    for number in range(200):
        queue.put(str(rng.randrange(70)), message(str(number), rng.randrange(300)))
        item = queue.take_least_sent(rng.randrange(400))
        if item is not None:
            queue.requeue_sent_items([item], 3)
        assert queue.queued_bytes == sum(len(item.message) for item in queue._items.values())
        assert queue._sorted_items == sorted(queue._items.values())


@pytest.mark.exhaustive
def test_a_pick_from_a_long_queue_takes_no_longer_than_from_a_short_one() -> None:
    def per_pick(length: int) -> float:
        queue = BroadcastQueue(length)
        for number in range(length):
            queue.put(str(number), message(str(number), 100 + number % 200))
        best = float("inf")
        for _ in range(5):
            start = time.thread_time()
            for _ in range(200):
                item = queue.take_least_sent(250)
                assert item is not None
                queue.requeue_sent_items([item], 99)
            best = min(best, time.thread_time() - start)
        return best

    assert per_pick(20_000) < 10 * per_pick(400)  # proportional to the length, it would be 50 times


@pytest.mark.parametrize("count", [1, 5])
def test_empty_queues_fill_no_packet(count: int) -> None:
    assert broadcasts().build_packets(count, 9) == []
    assert broadcasts().build_packets(count, 9, message("x")) == [message("x")]
