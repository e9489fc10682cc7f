from __future__ import annotations

from acme_manager.domain.clock_skew import ClockJumpDetector, is_recorded_in_future, should_wait_until

NOW, DAY = 1_800_000_000.0, 86400.0


def test_clocks_may_differ_by_minutes_but_not_by_hours() -> None:
    assert not is_recorded_in_future(NOW - DAY, NOW)
    assert not is_recorded_in_future(NOW + 240, NOW)
    assert is_recorded_in_future(NOW + 3600, NOW)


def test_nobody_waits_for_a_date_that_is_further_away_than_any_wait_is_long() -> None:
    assert should_wait_until(NOW + 3700, NOW, 3600)
    assert not should_wait_until(NOW - 1, NOW, 3600)
    assert not should_wait_until(NOW + DAY, NOW, 3600)


def test_a_step_is_told_once_whichever_way_it_goes() -> None:
    steps = ClockJumpDetector()
    assert [
        steps.measure_jump(NOW + shown, float(now)) for now, shown in ((0, 0), (10, 10), (20, 20 + DAY), (30, 30 + DAY))
    ] == [
        0,
        0,
        DAY,
        0,
    ]
    assert steps.measure_jump(NOW + 40, 40.0) == -DAY


def test_a_machine_that_sleeps_again_and_again_for_some_seconds_is_noticed() -> None:
    steps = ClockJumpDetector()
    found = [steps.measure_jump(NOW + 50 * number, 10.0 * number) for number in range(4)]
    assert found == [0, 0, 80, 0]
