"""The check that keeps monotonic time and Unix time apart."""

from __future__ import annotations

import pytest

from scripts.checks.clock_rules import find_mixed_clocks

MODULE = """class Lease:
    def renew(self, now: float): ...
    def record(self, unix_now: float): ...
def run(lease, clock, now: float, unix_now: float):
    {}
"""


@pytest.mark.parametrize(
    ("statement", "correct", "wrong"),
    [
        ("now = {}", "trio.current_time()", "clock.now().timestamp()"),
        ("lease.renew({})", "now", "unix_now"),
        ("lease.record({})", "clock.now().timestamp()", "time.monotonic()"),
        ("lease.record(unix_now={})", "now + clock_offset", "now + 5"),
        ("deadline = now + 5; return deadline < {}", "now", "unix_now"),
        ("return lease.end.timestamp() - {}", "unix_now", "now"),
        ("return min(now, {})", "now + (lease.end.timestamp() - unix_now)", "lease.end.timestamp()"),
        ("trio.sleep_until({} + 5)", "now", "lease.unix_now"),
    ],
)
def test_only_the_wrong_clock_is_reported(statement: str, correct: str, wrong: str) -> None:
    module = MODULE.format(statement)
    assert list(find_mixed_clocks({"lease.py": module.format(correct)})) == []
    assert list(find_mixed_clocks({"lease.py": module.format(wrong)})) == ["lease.py:5"]
