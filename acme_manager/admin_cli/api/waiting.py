"""Polls the server until background work has finished."""

from __future__ import annotations

import time
from collections.abc import Iterator

_FIRST_DELAY_SECONDS = 0.05
_MAX_DELAY_SECONDS = 2.0


def poll(timeout_seconds: float) -> Iterator[float]:
    """Yield the elapsed seconds at once, and then after growing delays, until the timeout has passed."""
    start = time.monotonic()
    delay = _FIRST_DELAY_SECONDS
    yield 0.0
    while time.monotonic() - start < timeout_seconds:
        time.sleep(delay)
        delay = min(1.5 * delay, _MAX_DELAY_SECONDS)
        yield time.monotonic() - start
