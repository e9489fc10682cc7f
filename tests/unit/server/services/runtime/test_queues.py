from __future__ import annotations

import random
from itertools import islice

from acme_manager.server.services.runtime.queues import DelayQueue, IssuerPriorityQueue, KeyBacklog


def test_due_keys_are_returned_earliest_first_and_once() -> None:
    agenda = DelayQueue()
    for key, at in {"b": 2.0, "a": 1.0, "c": 3.0}.items():
        agenda.schedule(key, at)
    assert agenda.next_due_time() == 1.0
    assert list(agenda.pop_due(2.0)) == ["a", "b"]
    assert list(agenda.pop_due(2.5)) == []
    assert (agenda.next_due_time(), len(agenda)) == (3.0, 1)


def test_a_key_that_is_moved_or_removed_leaves_nothing_behind() -> None:
    agenda = DelayQueue()
    for at in range(1000):
        agenda.schedule("a", float(at % 7))
        agenda.schedule("b", 50.0)
    agenda.remove("b")
    agenda.remove("nobody")
    assert list(agenda.pop_due(100.0)) == ["a"]
    assert (agenda.next_due_time(), len(agenda)) == (None, 0)
    agenda.schedule("b", 50.0)
    assert list(agenda.pop_due(50.0)) == ["b"]


def test_times_that_are_weeks_apart_come_in_order_whatever_changes_meanwhile() -> None:
    chance, agenda, expected = random.Random(3), DelayQueue(), dict[str, float]()
    for now in range(0, 100 * 86400, 7 * 3600):
        for key in map(str, range(20)):
            if chance.random() < 0.3:
                expected[key] = now + chance.random() * 60 * 86400
                agenda.schedule(key, expected[key])
        assert agenda.next_due_time() == min(expected.values(), default=None)
        due = sorted((at, key) for key, at in expected.items() if at <= now)
        assert list(agenda.pop_due(now)) == [key for _, key in due]
        for _, key in due:
            del expected[key]


def test_keys_added_during_iteration_are_returned_too() -> None:
    backlog = KeyBacklog(["a", "b", "c"])
    assert list(islice(backlog.drain(), 2)) == ["a", "b"]
    backlog.add("a")
    backlog.add("a")
    assert sorted(backlog.drain()) == ["a", "c"]
    assert list(backlog.drain()) == []


def test_all_keys_include_those_of_an_earlier_call() -> None:
    backlog = KeyBacklog(["a", "b", "c"])
    assert list(islice(backlog.drain(), 1)) == ["a"]
    backlog.add_all({"a": 1, "b": 2, "d": 3})
    assert sorted(backlog.drain()) == ["a", "b", "d"]


def test_most_urgent_goes_first_and_keys_blocked_by_one_limit_wait_together() -> None:
    queue = IssuerPriorityQueue()
    for key, urgency in {"late": 9.0, "soon": 1.0, "later": 10.0, "soon too": 2.0}.items():
        queue.add(key, urgency)
        queue.add(key, 0.0)  # already queued
    assert queue.pop(0.0) == (1.0, "soon")
    queue.hold_back("soon", 1.0, "limit of a domain", until=100.0)
    assert queue.pop(0.0) == (2.0, "soon too")
    queue.hold_back("soon too", 2.0, "limit of a domain", until=90.0)
    assert (queue.count_held_back(), len(queue), "soon" in queue) == (2, 4, True)
    assert (queue.next_due_time(), queue.pop(0.0), queue.pop(0.0)) == (0.0, (9.0, "late"), (10.0, "later"))
    assert queue.pop(0.0) is None
    assert queue.next_due_time() == 90.0
    assert queue.pop(95.0) == (1.0, "soon")
    assert queue.pop(95.0) == (2.0, "soon too")
    assert (queue.pop(95.0), queue.next_due_time(), len(queue)) == (None, None, 0)


def test_shorter_wait_is_not_extended_by_other_waiters() -> None:
    queue = IssuerPriorityQueue()
    for key, urgency in {"first": 1.0, "second": 2.0}.items():
        queue.add(key, urgency)
        assert queue.pop(0.0) == (urgency, key)
        queue.hold_back(key, urgency, "a limit", until=50.0 * urgency)
    assert queue.next_due_time() == 50.0
    assert queue.pop(50.0) == (1.0, "first")
    queue.hold_back("first", 1.0, "a limit", until=300.0)  # after that wait, the limit may have changed
    assert (queue.next_due_time(), queue.pop(299.0)) == (300.0, None)
