"""Detects clock skew and clock jumps on this node."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import msgspec
import structlog
import trio

from acme_manager.domain.clock_skew import CLOCK, SKEW, ClockSteps
from acme_manager.domain.times import span
from acme_manager.ports.cluster import RingPort
from acme_manager.services.runtime.readiness import Findings
from acme_manager.services.state.tables import Fact
from acme_manager.util.clock import SystemClock

_log = structlog.get_logger(__name__)
_TELL_EVERY = 60.0
_SHAPE = re.compile(rb"\d{1,11}")
_FRESH = 180.0  # after that, the node is gone or too busy

StorageClock = Callable[[float], datetime | None]
"""Returns storage's current time, if storage has responded within the given number of seconds."""


class _Told(msgspec.Struct, frozen=True):
    """A time published by another node. `at` is monotonic; None means that the reading may be old."""

    text: bytes
    at: float | None = None


class ClockWatch:
    """Compares this node's wall clock with the monotonic clock, with storage's clock, and with other nodes' clocks.

    A wrong clock is not corrected here. Its effects are undone where dates are read (domain/clock_skew.py), and nothing
    is deleted on the wall clock's evidence alone (`Clock.passed`). `on_jump` is called when the clock was set, or the
    machine was suspended.
    """

    def __init__(self, clock: SystemClock, storage: StorageClock, ring: RingPort, jumped: Callable[[], None]) -> None:
        self._clock = clock
        self._storage = storage
        self._shown = Fact(ring, CLOCK)
        self._steps = ClockSteps()
        self._looked = self._told = float("-inf")
        self._nodes: dict[str, _Told] = {}
        self._jumped = jumped

    async def look(self) -> Findings:
        """Return the component `clock` of `/ready`, which exists only if the clock is skewed."""
        now = trio.current_time()
        wall_time = self._clock.now()
        since = self._looked
        self._looked = now
        if now >= self._told + _TELL_EVERY:
            self._told = now
            self._shown.tell(b"%d" % wall_time.timestamp())
        if step := self._steps.step(wall_time.timestamp(), now):
            self._jump(step)
            since = now  # readings from before a suspend are stale
        others = dict(self._others(now, since))
        self._clock.look(now, others.values())
        offsets = {name: (wall_time - other).total_seconds() for name, other in others.items()}
        descriptions = [
            f"{_in_words(seconds)} the clock of {name}" for name, seconds in offsets.items() if abs(seconds) > SKEW
        ]
        if not descriptions:
            return {}
        return {CLOCK: f"this node's clock is {', and '.join(descriptions)}"}

    def _jump(self, step: float) -> None:
        _log.warning(
            "the system clock jumped: it was set, or the machine was suspended",
            jump=f"{span(abs(step))} {'ahead' if step > 0 else 'back'}",
            remedy=(
                "Run timedatectl. If the time is right, no action is needed. If the clock is ahead, correct it within "
                "a day. After that, the server deletes API tokens that only look expired because of the wrong time"
            ),
        )
        self._nodes.clear()
        self._jumped()

    def _others(self, now: float, since: float) -> Iterator[tuple[str, datetime]]:
        """Yield the name and the current time of each other clock."""
        if (storage := self._storage(now - since)) is not None:
            yield "storage", storage
        published = {name: text for name, text in self._shown.others().items() if _SHAPE.fullmatch(text)}
        self._nodes = {name: reading for name, reading in self._nodes.items() if name in published}
        for name, text in published.items():
            reading = self._nodes.setdefault(name, _Told(text))
            if reading.text != text:
                reading = self._nodes[name] = _Told(text, now)
            if reading.at is not None and now < reading.at + _FRESH:
                yield name, datetime.fromtimestamp(int(text) + now - reading.at, UTC)


def _in_words(seconds: float) -> str:
    return f"{span(abs(seconds))} {'ahead of' if seconds > 0 else 'behind'}"
