"""What is delivered when, and by which command."""

from __future__ import annotations

import attrs
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.agent.state.model import UNSEEN, After, Delivery, FailureCause, Handover, Stage, calls, due, looked

NOW, HOUR, DAY = 1_800_000_000.0, 3600.0, 86400.0
OWN, COMMON = frozenset({After.OWN}), frozenset({After.COMMON})


def test_tries_in_vain_are_repeated_later_and_later_but_daily_at_least() -> None:
    now, one, pauses = 0.0, Delivery(), []
    for _ in range(2000):
        one = due({"web": one}, now)["web"].without(frozenset(After), now)
        assert due({"web": one}, now) == {}
        pauses.append(one.next_try - now)
        now = one.next_try
    assert pauses[:4] == [240, 480, 960, 1920]
    assert pauses == sorted(pauses)
    assert pauses[-1] == 24 * HOUR


def test_nobody_waits_for_a_date_that_a_wrong_clock_has_noted() -> None:
    one = Delivery().begun(365 * 24 * HOUR)
    assert due({"web": one}, 0.0) == {"web": Delivery(tries=1)}


def test_a_command_may_run_from_when_it_was_begun_until_its_time_is_over() -> None:
    one = due({"web": Delivery(left=COMMON)}, NOW)["web"]
    for _ in range(3):
        assert not one.may_be_running(NOW, HOUR)
        begun = one.begun(NOW)
        assert "stopped while post_cmd_run was running" in begun.why
        assert begun.may_be_running(NOW + HOUR - 1, HOUR)
        assert not begun.may_be_running(NOW + HOUR, HOUR)
        assert not begun.without(COMMON, NOW).may_be_running(NOW, HOUR)
        one = due({"web": begun}, NOW, forced=True)["web"]
        assert one.left == COMMON
    assert one.without(OWN, NOW) == one  # the next command is a part of the same try


def test_a_delivery_is_served_if_the_service_shows_it_and_over_if_nobody_can_tell() -> None:
    done, failed = Delivery().without(frozenset(After), 0.0), Delivery().without(OWN, 0.0)
    after = looked({"unseen": done, "old": done, "new": done, "failed": failed}, {"old": "old", "new": ""}, ())
    assert after["unseen"] is None
    assert (after["old"], after["new"]) == (attrs.evolve(done, why="old"), attrs.evolve(done, served=True, why=""))
    assert set(due(after | {"failed": failed, "unseen": done}, HOUR)) == {"unseen", "old", "failed"}


def test_what_was_served_is_delivered_again_if_another_certificate_shows_up_but_not_to_a_service_that_is_off() -> None:
    served = attrs.evolve(Delivery().without(frozenset(After), 0.0), served=True, why="")
    assert looked({"web": served}, {"web": "connection refused"}, ()) == {}
    again = looked({"web": served}, {"web": "old"}, {"web"})
    assert again == {"web": attrs.evolve(served, served=False, why="old")}
    assert due(again, HOUR)["web"].begun(HOUR).next_try == HOUR + 480  # it does not begin anew


def test_a_command_that_ends_the_agent_each_time_is_done_once_the_service_shows_the_certificate() -> None:
    once = Delivery().begun(0.0)
    twice = once.begun(once.next_try)
    failed = due({"web": twice}, twice.next_try)["web"]
    after = looked({"once": once, "twice": twice, "failed": failed}, {"once": "", "twice": "", "failed": ""}, ())
    assert after == {"twice": attrs.evolve(twice, left=frozenset(), served=True, why="")}
    assert looked({"twice": twice}, {}, ()) == looked({"twice": twice}, {"twice": "old"}, {"twice"}) == {}


texts = st.sampled_from(["", "reload a", "reload b"])


@given(
    st.dictionaries(st.text(), st.builds(Delivery, left=st.frozensets(st.sampled_from(After)))),
    st.dictionaries(st.text(), texts),
    texts,
)
def test_each_command_is_run_once_and_for_all_who_need_it(
    deliveries: dict[str, Delivery], own: dict[str, str], common: str
) -> None:
    found = calls(deliveries, own, common)
    for identity, one in deliveries.items():
        needed = {own.get(identity, ""): OWN & one.left}
        needed[common] = needed.get(common, frozenset()) | (COMMON & one.left)
        assert {text: for_whom[identity] for text, for_whom in found.items() if identity in for_whom} == {
            text: which for text, which in needed.items() if which
        }
    assert list(found)[-1] == common


NEW = Handover().of("new")
SERVED = NEW.begun(NOW).delivered(NOW).looked("", NOW, other=False)


def test_a_handover_is_done_once_it_was_delivered_and_nobody_has_seen_anything_else() -> None:
    failed, delivered = NEW.begun(NOW).failed("refused", FailureCause.UNKNOWN, NOW), NEW.begun(NOW).delivered(NOW)
    wrong = delivered.looked("shows the old one", NOW, other=True)
    assert [one.done for one in (NEW, failed, delivered, wrong, SERVED)] == [False, False, True, False, True]
    words = [one.in_words for one in (NEW, failed, delivered, wrong, SERVED)]
    assert words == ["due", "refused", f"delivered: {UNSEEN}", "shows the old one", "served"]
    assert (NEW.tried, failed.tried) == (0.0, NOW)
    assert wrong.holds_back(NOW)
    assert failed.looked("no answer", NOW, other=False) == failed
    assert NEW.looked("", NOW, other=False).has == "new"  # somebody else has brought it there
    assert SERVED.of("new") == SERVED


def test_pauses_grow_until_it_is_served_and_begin_anew_with_the_next_version() -> None:
    now, pauses, one = NOW, [], NEW
    for _ in range(20):
        one = one.begun(now).delivered(now).looked("shows the old one", now, other=True)
        pauses.append(one.next_try - now)
        assert one.waits(now, answers=True)
        now = one.next_try
        assert not one.waits(now, answers=True)
    assert pauses[:3] == [240, 480, 960]
    assert pauses[-1] == DAY
    assert (one.of("newer").tries, one.of("newer").has, one.of("newer").stage) == (0, "new", Stage.DUE)


def test_what_was_off_has_its_turn_as_soon_as_it_answers_but_whoever_locks_us_out_does_not() -> None:
    off = NEW.begun(NOW).failed("no answer", FailureCause.UNAVAILABLE, NOW, off=True)
    assert off.waits(NOW, answers=False)
    assert not off.waits(NOW, answers=True)
    locked = NEW.begun(NOW).failed("wrong password", FailureCause.CREDENTIALS, NOW)
    assert locked.waits(NOW, answers=True)
    assert not off.holds_back(NOW)
    assert not locked.holds_back(NOW)


def test_what_is_busy_is_tried_every_hour_at_least_and_others_ever_more_rarely() -> None:
    pauses = dict[FailureCause, float]()
    for cause in FailureCause:
        one = NEW
        for _ in range(20):
            one = one.begun(NOW).failed("no", cause, NOW)
            pauses[cause] = one.next_try - NOW
            one = one.begun(one.next_try + 1)  # which is a try of its own
    assert pauses == {FailureCause.UNKNOWN: DAY, FailureCause.CREDENTIALS: DAY, FailureCause.UNAVAILABLE: 3840}


def test_a_pause_counts_from_the_end_of_a_try_and_is_no_longer_after_one_by_hand() -> None:
    late = NEW.begun(NOW).failed("no answer", FailureCause.UNKNOWN, NOW + 300)
    assert (late.tried, late.next_try) == (NOW + 300, NOW + 540)
    by_hand = late.begun(NOW + 310).failed("no answer", FailureCause.UNKNOWN, NOW + 311)
    assert by_hand.next_try == NOW + 311 + 240


def test_a_failure_holds_back_others_for_a_day_and_only_once() -> None:
    failed = NEW.begun(NOW).failed("refused", FailureCause.UNKNOWN, NOW)
    assert failed.holds_back(NOW + DAY - 1)
    again = failed.begun(NOW + DAY).failed("refused", FailureCause.UNKNOWN, NOW + DAY)
    assert not again.holds_back(NOW + DAY)
    assert not again.looked("", NOW, other=False).holds_back(NOW)


def test_a_device_that_is_off_still_has_its_certificate_unless_it_comes_back_with_another() -> None:
    off = SERVED.looked("no answer", NOW, other=False)
    assert (off.stage, off.done, off.verified, off.in_words) == (Stage.SERVED, True, False, "not verified: no answer")
    assert off.looked("", NOW, other=True) == SERVED
    reverted = SERVED.looked("shows the old one", NOW + DAY, other=True)
    assert (reverted.stage, reverted.done, reverted.waits(NOW + DAY, answers=True)) == (Stage.DELIVERED, False, False)


def test_a_clock_that_was_years_ahead_stops_nothing() -> None:
    ahead = NEW.begun(NOW + 900 * DAY).failed("refused", FailureCause.UNKNOWN, NOW + 900 * DAY)
    assert not ahead.waits(NOW, answers=True)
    assert not ahead.holds_back(NOW)
