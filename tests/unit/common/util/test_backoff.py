from __future__ import annotations

from itertools import islice

from acme_manager.common.util.backoff import Backoff


def test_delays_grow_up_to_maximum() -> None:
    assert list(islice(Backoff(2.0, 300.0, growth_factor=5.0), 6)) == [2.0, 10.0, 50.0, 250.0, 300.0, 300.0]
    assert Backoff(0.1, 30.0).get_delay(10**9) == 30.0
