from __future__ import annotations

import pytest

from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.members.rules import SuspicionTimer, compute_suspicion_timeout


@pytest.mark.parametrize(
    ("members", "interval", "low", "high"),
    [
        (4, 1.0, 4.0, 24.0),
        (10, 1.0, 4.0, 24.0),
        (100, 1.0, 8.0, 48.0),
        (1000, 1.0, 12.0, 72.0),
        (50, 1.0, 6.792, 40.752),  # the logarithm is cut to three digits
        (10, 5.0, 20.0, 120.0),
    ],
)
def test_suspicion_timeout_is_within_memberlist_bounds(members: int, interval: float, low: float, high: float) -> None:
    suspicion = SuspicionTimer(RingConfig(probe_interval=interval), member_count=members, accuser="x", now=100.0)
    assert suspicion.deadline == pytest.approx(100 + high)
    assert suspicion.add_confirmation("y")
    assert suspicion.add_confirmation("z")
    assert suspicion.deadline == pytest.approx(100 + low)


@pytest.mark.parametrize("members", [1, 2, 3])
def test_suspicion_timeout_is_minimal_with_too_few_confirmers(members: int) -> None:
    suspicion = SuspicionTimer(RingConfig(probe_interval=5.0), member_count=members, accuser="x", now=0.0)
    assert suspicion.deadline == 20.0
    assert not suspicion.add_confirmation("y")
    assert suspicion.deadline == 20.0


def test_each_accuser_counts_once_up_to_expected_confirmations() -> None:
    suspicion = SuspicionTimer(RingConfig(), member_count=9, accuser="x", now=0.0)
    assert [suspicion.add_confirmation(accuser) for accuser in ("x", "y", "y", "z", "w")] == [
        False,
        True,
        False,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("confirmations", "required", "expected"),
    [(0, 2, 24.0), (1, 2, 11.381), (2, 2, 4.0), (0, 0, 4.0), (1, 3, 14.0), (2, 3, 8.15), (9, 3, 4.0)],
)
def test_each_confirmation_shortens_the_wait(confirmations: int, required: int, expected: float) -> None:
    assert compute_suspicion_timeout(confirmations, required, 4.0, 24.0) == pytest.approx(expected)


def test_restarted_suspicion_resets_timeout_and_keeps_accusers() -> None:
    suspicion = SuspicionTimer(RingConfig(), member_count=9, accuser="x", now=0.0)
    suspicion.add_confirmation("y")
    suspicion.add_confirmation("z")
    suspicion.started_at = 50.0
    assert suspicion.deadline == 54.0
