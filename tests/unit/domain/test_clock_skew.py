from __future__ import annotations

from acme_manager.domain.clock_skew import ClockJumpDetector, is_recorded_in_future, should_wait_until

NOW = 1_800_000_000.0
DAY = 86400.0


def test_clocks_may_differ_by_minutes_but_not_by_hours() -> None:
    assert not is_recorded_in_future(NOW - DAY, NOW)
    assert not is_recorded_in_future(NOW + 240, NOW)
    assert is_recorded_in_future(NOW + 3600, NOW)


def test_deadline_beyond_maximum_wait_is_ignored() -> None:
    assert should_wait_until(NOW + 3700, NOW, 3600)
    assert not should_wait_until(NOW - 1, NOW, 3600)
    assert not should_wait_until(NOW + DAY, NOW, 3600)


def test_clock_jump_is_reported_once_in_either_direction() -> None:
    detector = ClockJumpDetector()
    assert [
        detector.measure_jump(NOW + wall_offset, float(now))
        for now, wall_offset in ((0, 0), (10, 10), (20, 20 + DAY), (30, 30 + DAY))
    ] == [
        0,
        0,
        DAY,
        0,
    ]
    assert detector.measure_jump(NOW + 40, 40.0) == -DAY


def test_repeated_short_suspensions_add_up_to_a_jump() -> None:
    detector = ClockJumpDetector()
    jumps = [detector.measure_jump(NOW + 50 * number, 10.0 * number) for number in range(4)]
    assert jumps == [0, 0, 80, 0]
