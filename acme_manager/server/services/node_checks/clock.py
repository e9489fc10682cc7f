"""Detects clock skew and clock jumps on this node."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import msgspec
import structlog
import trio

from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.clock_skew import CLOCK_ATTRIBUTE, TOLERATED_CLOCK_SKEW_SECONDS, ClockJumpDetector
from acme_manager.domain.times import format_approximate_duration, format_clock_offset
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.state.tables import NodeAttribute

_log = structlog.get_logger(__name__)
_PUBLISH_INTERVAL_SECONDS = 60.0
_TIMESTAMP_PATTERN = re.compile(rb"\d{1,11}")
_MAX_READING_AGE_SECONDS = 180.0  # after that, the node is gone or too busy

StorageClock = Callable[[float], datetime | None]
"""Returns storage's current time, if storage has responded within the given number of seconds."""


class _PeerClockReading(msgspec.Struct, frozen=True):
    """A time published by another node. `at` is monotonic; None means that the reading may be old."""

    text: bytes
    at: float | None = None


class ClockSkewMonitor:
    """Compares this node's wall clock with the monotonic clock, with storage's clock, and with other nodes' clocks.

    A wrong clock is not corrected here. Its effects are undone where dates are read (domain/clock_skew.py), and nothing
    is deleted on the wall clock's evidence alone (`Clock.passed`). `on_jump` is called when the clock was set, or the
    machine was suspended, with the seconds by which the clock has moved ahead.
    """

    def __init__(
        self, clock: SystemClock, storage: StorageClock, ring: ClusterPort, on_jump: Callable[[float], None]
    ) -> None:
        self._clock = clock
        self._storage = storage
        self._published_time = NodeAttribute(ring, CLOCK_ATTRIBUTE)
        self._steps = ClockJumpDetector()
        self._last_check = self._last_published = float("-inf")
        self._peer_readings: dict[str, _PeerClockReading] = {}
        self._on_jump = on_jump
        self.offsets: dict[str, float] = {}  # the seconds by which this clock is ahead, by the other clock's name

    async def check_clock_skew(self) -> HealthResults:
        """Return the component `clock` of `/ready`, which exists only if the clock is skewed."""
        now = trio.current_time()
        wall_time = self._clock.now()
        since = self._last_check
        self._last_check = now
        if now >= self._last_published + _PUBLISH_INTERVAL_SECONDS:
            self._last_published = now
            self._published_time.publish(b"%d" % wall_time.timestamp())
        if step := self._steps.measure_jump(wall_time.timestamp(), now):
            self._handle_clock_jump(step)
            since = now  # readings from before a suspend are stale
        others = dict(self._read_other_clocks(now, since))
        self._clock.sample_clocks(now, others.values())
        self.offsets = {name: (wall_time - other).total_seconds() for name, other in others.items()}
        descriptions = [
            f"{format_clock_offset(seconds)} the clock of {name}"
            for name, seconds in self.offsets.items()
            if abs(seconds) > TOLERATED_CLOCK_SKEW_SECONDS
        ]
        if not descriptions:
            return {}
        return {CLOCK_ATTRIBUTE: f"this node's clock is {', and '.join(descriptions)}"}

    def _handle_clock_jump(self, jump_seconds: float) -> None:
        _log.warning(
            "the system clock jumped: it was set, or the machine was suspended",
            jump=f"{format_approximate_duration(abs(jump_seconds))} {'ahead' if jump_seconds > 0 else 'back'}",
            remedy=(
                "Run timedatectl. If the time is right, no action is needed. If the clock is ahead, correct it within "
                "a day. After that, the server deletes API tokens that only look expired because of the wrong time"
            ),
        )
        self._peer_readings.clear()
        self._on_jump(jump_seconds)

    def _read_other_clocks(self, now: float, since: float) -> Iterator[tuple[str, datetime]]:
        """Yield the name and the current time of each other clock."""
        if (storage := self._storage(now - since)) is not None:
            yield "storage", storage
        published = {
            name: text
            for name, text in self._published_time.values_of_other_nodes().items()
            if _TIMESTAMP_PATTERN.fullmatch(text)
        }
        self._peer_readings = {name: reading for name, reading in self._peer_readings.items() if name in published}
        for name, text in published.items():
            reading = self._peer_readings.setdefault(name, _PeerClockReading(text))
            if reading.text != text:
                reading = self._peer_readings[name] = _PeerClockReading(text, now)
            if reading.at is not None and now < reading.at + _MAX_READING_AGE_SECONDS:
                yield name, datetime.fromtimestamp(int(text) + now - reading.at, UTC)
