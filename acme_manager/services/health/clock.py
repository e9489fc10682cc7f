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
_TELL_EVERY = 60.0  # seconds between two of these
_SHAPE = re.compile(rb"\d{1,11}")
_FRESH = 180.0  # seconds for which one counts: then its node is gone, or too busy

StorageClock = Callable[[float], datetime | None]
"""What storage's clock shows, if storage has answered within so many seconds."""


class _Told(msgspec.Struct, frozen=True):
    """What another node has published. `at` is the monotonic time at which it came; None: it may be old."""

    text: bytes
    at: float | None = None


class ClockWatch:
    """Compares this node's clock with the monotonic one, which nobody can set, with storage's, and with other nodes'.

    A wrong clock is not corrected here. What it has done by then is undone where dates are read (domain/clock_skew.py),
    and nothing is destroyed on its word alone (`Clock.passed`). `jumped` is called when the clock was set, or
    the machine has slept.
    """

    def __init__(self, clock: SystemClock, storage: StorageClock, ring: RingPort, jumped: Callable[[], None]) -> None:
        self._clock, self._storage, self._shown = clock, storage, Fact(ring, CLOCK)
        self._steps = ClockSteps()
        self._looked = self._told = float("-inf")
        self._nodes: dict[str, _Told] = {}
        self._jumped = jumped

    async def look(self) -> Findings:
        """Return the part `clock` of `/ready`, which is there only if somebody has to do something."""
        now, at, since = trio.current_time(), self._clock.now(), self._looked
        self._looked = now
        if now >= self._told + _TELL_EVERY:
            self._told = now
            self._shown.tell(b"%d" % at.timestamp())
        if step := self._steps.step(at.timestamp(), now):
            self._jump(step)
            since = now  # what others have said before a sleep is old
        others = dict(self._others(now, since))
        self._clock.look(now, others.values())
        off = {name: (at - other).total_seconds() for name, other in others.items()}
        said = [f"{_in_words(seconds)} the clock of {name}" for name, seconds in off.items() if abs(seconds) > SKEW]
        if not said:
            return {}
        return {CLOCK: f"this node's clock is {', and '.join(said)}"}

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
        """Yield the names of other clocks, and what they show now."""
        if (storage := self._storage(now - since)) is not None:
            yield "storage", storage
        shown = {name: text for name, text in self._shown.others().items() if _SHAPE.fullmatch(text)}
        self._nodes = {name: told for name, told in self._nodes.items() if name in shown}
        for name, text in shown.items():
            told = self._nodes.setdefault(name, _Told(text))
            if told.text != text:
                told = self._nodes[name] = _Told(text, now)
            if told.at is not None and now < told.at + _FRESH:
                yield name, datetime.fromtimestamp(int(text) + now - told.at, UTC)


def _in_words(seconds: float) -> str:
    return f"{span(abs(seconds))} {'ahead of' if seconds > 0 else 'behind'}"
