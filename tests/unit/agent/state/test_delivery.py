"""What is delivered when, and by which command."""

from __future__ import annotations

import attrs
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.agent.state.model import (
    UNVERIFIED_DELIVERY_MESSAGE,
    DeliveryFailureCause,
    DeliveryStage,
    DestinationDeliveryState,
    LocalDeploymentState,
    PostDeployHook,
    group_deployments_by_command,
    select_due_deployments,
    update_deployments_after_verification,
)

NOW, HOUR, DAY = 1_800_000_000.0, 3600.0, 86400.0
OWN, COMMON = frozenset({PostDeployHook.OWN}), frozenset({PostDeployHook.COMMON})


def test_tries_in_vain_are_repeated_later_and_later_but_daily_at_least() -> None:
    now, one, pauses = 0.0, LocalDeploymentState(), []
    for _ in range(2000):
        one = select_due_deployments({"web": one}, now)["web"].without(frozenset(PostDeployHook), now)
        assert select_due_deployments({"web": one}, now) == {}
        pauses.append(one.next_try - now)
        now = one.next_try
    assert pauses[:4] == [240, 480, 960, 1920]
    assert pauses == sorted(pauses)
    assert pauses[-1] == 24 * HOUR


def test_nobody_waits_for_a_date_that_a_wrong_clock_has_noted() -> None:
    one = LocalDeploymentState().with_attempt_started(365 * 24 * HOUR)
    assert select_due_deployments({"web": one}, 0.0) == {"web": LocalDeploymentState(tries=1)}


def test_a_command_may_run_from_when_it_was_begun_until_its_time_is_over() -> None:
    one = select_due_deployments({"web": LocalDeploymentState(left=COMMON)}, NOW)["web"]
    for _ in range(3):
        assert not one.may_hook_be_running(NOW, HOUR)
        begun = one.with_attempt_started(NOW)
        assert "stopped while post_cmd_run was running" in begun.why
        assert begun.may_hook_be_running(NOW + HOUR - 1, HOUR)
        assert not begun.may_hook_be_running(NOW + HOUR, HOUR)
        assert not begun.without(COMMON, NOW).may_hook_be_running(NOW, HOUR)
        one = select_due_deployments({"web": begun}, NOW, forced=True)["web"]
        assert one.left == COMMON
    assert one.without(OWN, NOW) == one  # the next command is a part of the same try


def test_a_delivery_is_served_if_the_service_shows_it_and_over_if_nobody_can_tell() -> None:
    done, failed = (
        LocalDeploymentState().without(frozenset(PostDeployHook), 0.0),
        LocalDeploymentState().without(OWN, 0.0),
    )
    after = update_deployments_after_verification(
        {"unseen": done, "old": done, "new": done, "failed": failed}, {"old": "old", "new": ""}, ()
    )
    assert after["unseen"] is None
    assert (after["old"], after["new"]) == (attrs.evolve(done, why="old"), attrs.evolve(done, served=True, why=""))
    assert set(select_due_deployments(after | {"failed": failed, "unseen": done}, HOUR)) == {"unseen", "old", "failed"}


def test_what_was_served_is_delivered_again_if_another_certificate_shows_up_but_not_to_a_service_that_is_off() -> None:
    served = attrs.evolve(LocalDeploymentState().without(frozenset(PostDeployHook), 0.0), served=True, why="")
    assert update_deployments_after_verification({"web": served}, {"web": "connection refused"}, ()) == {}
    again = update_deployments_after_verification({"web": served}, {"web": "old"}, {"web"})
    assert again == {"web": attrs.evolve(served, served=False, why="old")}
    assert (
        select_due_deployments(again, HOUR)["web"].with_attempt_started(HOUR).next_try == HOUR + 480
    )  # it does not begin anew


def test_a_command_that_ends_the_agent_each_time_is_done_once_the_service_shows_the_certificate() -> None:
    once = LocalDeploymentState().with_attempt_started(0.0)
    twice = once.with_attempt_started(once.next_try)
    failed = select_due_deployments({"web": twice}, twice.next_try)["web"]
    after = update_deployments_after_verification(
        {"once": once, "twice": twice, "failed": failed}, {"once": "", "twice": "", "failed": ""}, ()
    )
    assert after == {"twice": attrs.evolve(twice, left=frozenset(), served=True, why="")}
    assert (
        update_deployments_after_verification({"twice": twice}, {}, ())
        == update_deployments_after_verification({"twice": twice}, {"twice": "old"}, {"twice"})
        == {}
    )


texts = st.sampled_from(["", "reload a", "reload b"])


@given(
    st.dictionaries(st.text(), st.builds(LocalDeploymentState, left=st.frozensets(st.sampled_from(PostDeployHook)))),
    st.dictionaries(st.text(), texts),
    texts,
)
def test_each_command_is_run_once_and_for_all_who_need_it(
    deliveries: dict[str, LocalDeploymentState], own: dict[str, str], common: str
) -> None:
    found = group_deployments_by_command(deliveries, own, common)
    for identity, one in deliveries.items():
        needed = {own.get(identity, ""): OWN & one.left}
        needed[common] = needed.get(common, frozenset()) | (COMMON & one.left)
        assert {text: for_whom[identity] for text, for_whom in found.items() if identity in for_whom} == {
            text: which for text, which in needed.items() if which
        }
    assert list(found)[-1] == common


NEW = DestinationDeliveryState().of("new")
SERVED = NEW.with_attempt_started(NOW).delivered(NOW).with_verification_result("", NOW, serves_other_certificate=False)


def test_a_handover_is_done_once_it_was_delivered_and_nobody_has_seen_anything_else() -> None:
    failed, delivered = (
        NEW.with_attempt_started(NOW).failed("refused", DeliveryFailureCause.UNKNOWN, NOW),
        NEW.with_attempt_started(NOW).delivered(NOW),
    )
    wrong = delivered.with_verification_result("shows the old one", NOW, serves_other_certificate=True)
    assert [one.done for one in (NEW, failed, delivered, wrong, SERVED)] == [False, False, True, False, True]
    words = [one.status_text for one in (NEW, failed, delivered, wrong, SERVED)]
    assert words == ["due", "refused", f"delivered: {UNVERIFIED_DELIVERY_MESSAGE}", "shows the old one", "served"]
    assert (NEW.tried, failed.tried) == (0.0, NOW)
    assert wrong.blocks_later_destinations(NOW)
    assert failed.with_verification_result("no answer", NOW, serves_other_certificate=False) == failed
    assert (
        NEW.with_verification_result("", NOW, serves_other_certificate=False).has == "new"
    )  # somebody else has brought it there
    assert SERVED.of("new") == SERVED


def test_pauses_grow_until_it_is_served_and_begin_anew_with_the_next_version() -> None:
    now, pauses, one = NOW, [], NEW
    for _ in range(20):
        one = (
            one.with_attempt_started(now)
            .delivered(now)
            .with_verification_result("shows the old one", now, serves_other_certificate=True)
        )
        pauses.append(one.next_try - now)
        assert one.is_in_backoff(now, destination_responds=True)
        now = one.next_try
        assert not one.is_in_backoff(now, destination_responds=True)
    assert pauses[:3] == [240, 480, 960]
    assert pauses[-1] == DAY
    assert (one.of("newer").tries, one.of("newer").has, one.of("newer").stage) == (0, "new", DeliveryStage.DUE)


def test_what_was_off_has_its_turn_as_soon_as_it_answers_but_whoever_locks_us_out_does_not() -> None:
    off = NEW.with_attempt_started(NOW).failed(
        "no answer", DeliveryFailureCause.UNAVAILABLE, NOW, destination_down=True
    )
    assert off.is_in_backoff(NOW, destination_responds=False)
    assert not off.is_in_backoff(NOW, destination_responds=True)
    locked = NEW.with_attempt_started(NOW).failed("wrong password", DeliveryFailureCause.CREDENTIALS, NOW)
    assert locked.is_in_backoff(NOW, destination_responds=True)
    assert not off.blocks_later_destinations(NOW)
    assert not locked.blocks_later_destinations(NOW)


def test_what_is_busy_is_tried_every_hour_at_least_and_others_ever_more_rarely() -> None:
    pauses = dict[DeliveryFailureCause, float]()
    for cause in DeliveryFailureCause:
        one = NEW
        for _ in range(20):
            one = one.with_attempt_started(NOW).failed("no", cause, NOW)
            pauses[cause] = one.next_try - NOW
            one = one.with_attempt_started(one.next_try + 1)  # which is a try of its own
    assert pauses == {
        DeliveryFailureCause.UNKNOWN: DAY,
        DeliveryFailureCause.CREDENTIALS: DAY,
        DeliveryFailureCause.UNAVAILABLE: 3840,
    }


def test_a_pause_counts_from_the_end_of_a_try_and_is_no_longer_after_one_by_hand() -> None:
    late = NEW.with_attempt_started(NOW).failed("no answer", DeliveryFailureCause.UNKNOWN, NOW + 300)
    assert (late.tried, late.next_try) == (NOW + 300, NOW + 540)
    by_hand = late.with_attempt_started(NOW + 310).failed("no answer", DeliveryFailureCause.UNKNOWN, NOW + 311)
    assert by_hand.next_try == NOW + 311 + 240


def test_a_failure_holds_back_others_for_a_day_and_only_once() -> None:
    failed = NEW.with_attempt_started(NOW).failed("refused", DeliveryFailureCause.UNKNOWN, NOW)
    assert failed.blocks_later_destinations(NOW + DAY - 1)
    again = failed.with_attempt_started(NOW + DAY).failed("refused", DeliveryFailureCause.UNKNOWN, NOW + DAY)
    assert not again.blocks_later_destinations(NOW + DAY)
    assert not again.with_verification_result("", NOW, serves_other_certificate=False).blocks_later_destinations(NOW)


def test_a_device_that_is_off_still_has_its_certificate_unless_it_comes_back_with_another() -> None:
    off = SERVED.with_verification_result("no answer", NOW, serves_other_certificate=False)
    assert (off.stage, off.done, off.verified, off.status_text) == (
        DeliveryStage.SERVED,
        True,
        False,
        "not verified: no answer",
    )
    assert off.with_verification_result("", NOW, serves_other_certificate=True) == SERVED
    reverted = SERVED.with_verification_result("shows the old one", NOW + DAY, serves_other_certificate=True)
    assert (reverted.stage, reverted.done, reverted.is_in_backoff(NOW + DAY, destination_responds=True)) == (
        DeliveryStage.DELIVERED,
        False,
        False,
    )


def test_a_clock_that_was_years_ahead_stops_nothing() -> None:
    ahead = NEW.with_attempt_started(NOW + 900 * DAY).failed("refused", DeliveryFailureCause.UNKNOWN, NOW + 900 * DAY)
    assert not ahead.is_in_backoff(NOW, destination_responds=True)
    assert not ahead.blocks_later_destinations(NOW)
