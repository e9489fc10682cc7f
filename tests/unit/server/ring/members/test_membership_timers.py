from __future__ import annotations

from acme_manager.server.ring.members.state import KeyedTimers


class Script:
    """Timers, and what they did."""

    def __init__(self) -> None:
        self.timers = KeyedTimers()
        self.done: list[tuple[str, float]] = []

    def set(self, key: str, when: float) -> None:
        self.timers.schedule(key, when, lambda now: self.done.append((key, now)))


def test_due_timers_fire_once_in_time_order() -> None:
    script = Script()
    for key, when in (("late", 3.0), ("early", 1.0), ("future", 9.0), ("middle", 2.0)):
        script.set(key, when)
    script.timers.run_due_actions(3.0)
    script.timers.run_due_actions(3.0)
    assert script.done == [("early", 3.0), ("middle", 3.0), ("late", 3.0)]
    assert script.timers.next_deadline() == 9.0


def test_scheduling_a_key_again_reschedules_it() -> None:
    script = Script()
    script.set("k", 1.0)
    script.set("k", 5.0)
    assert script.timers.next_deadline() == 5.0
    script.timers.run_due_actions(4.0)
    assert script.done == []
    assert script.timers.get_due_time("k") == 5.0


def test_cancelled_timer_does_not_fire() -> None:
    script = Script()
    script.set("k", 1.0)
    script.timers.cancel("k")
    script.timers.cancel("unknown")
    script.timers.run_due_actions(2.0)
    assert (script.done, script.timers.next_deadline()) == ([], float("inf"))


def test_action_can_cancel_and_reschedule_other_due_timers() -> None:
    script = Script()

    def interfere(_now: float) -> None:
        script.timers.cancel("second")
        script.set("third", 9.0)

    script.timers.schedule("first", 1.0, interfere)
    script.set("second", 2.0)
    script.set("third", 2.0)
    script.timers.run_due_actions(3.0)
    assert script.done == []
    assert script.timers.next_deadline() == 9.0


def test_an_action_that_sets_itself_again_does_not_run_for_ever() -> None:
    timers = KeyedTimers()
    runs = []

    def again(now: float) -> None:
        runs.append(now)
        timers.schedule("k", now, again)

    timers.schedule("k", 1.0, again)
    timers.run_due_actions(1.0)
    assert runs == [1.0]


def test_only_overdue_timers_are_postponed() -> None:
    script = Script()
    for key, when in (("b", 2.0), ("a", 1.0), ("c", 11.0)):
        script.set(key, when)
    script.timers.postpone_overdue_actions(10.0, 10.5)
    assert script.timers.next_deadline() == 10.5
    script.timers.run_due_actions(11.0)
    assert [key for key, _ in script.done] == ["a", "b", "c"]
