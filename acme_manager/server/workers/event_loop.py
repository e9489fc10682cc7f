"""Measures the delay of the event loop, and logs the code that blocks the loop.

While the event loop is blocked, the node answers no requests and does not renew its lease.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from types import FrameType

import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Histogram

from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.util.pauses import PauseDetector

_log = structlog.get_logger(__name__)

_SAMPLE_INTERVAL_SECONDS = 0.5  # a stall can be this much longer than the measured delay
_DELAY_BUCKETS_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_STALL_SECONDS = 1.0  # half of the shortest leader lease
_WATCHDOG_INTERVAL_SECONDS = 0.5
_MAX_STACK_FRAMES = 30
_MAX_REMEMBERED_STACKS = 100
_SCHEDULER_FUNCTIONS = frozenset({"trio._core._run.run", "trio._core._run.unrolled_run"})


class EventLoopMonitor:
    """Records the delays of the event loop in metrics, and logs its stalls."""

    def __init__(self, registry: CollectorRegistry, pauses: PauseDetector) -> None:
        self._pauses = pauses
        self._delays = Histogram(
            f"{METRIC_PREFIX}_event_loop_delay_seconds",
            "Delay of the event loop in seconds, sampled twice a second; high values mean that the node is overloaded",
            buckets=_DELAY_BUCKETS_SECONDS,
            registry=registry,
        )
        self._stalls = Counter(
            f"{METRIC_PREFIX}_event_loop_stalls_total",
            "Times that the event loop was blocked for a second or longer; the log shows the blocking code",
            registry=registry,
        )

    async def run(self) -> None:
        """Sleep repeatedly, and record how late each wake-up is. Never returns."""
        clock = trio.lowlevel.current_clock()
        watchdog = StallWatchdog(lambda: self._pauses.get_delay(clock.current_time()))
        stopped = threading.Event()
        threading.Thread(target=watchdog.run, args=(stopped,), name="stall watchdog", daemon=True).start()
        try:
            while True:
                self._record_delay(await self._pauses.sleep_and_measure_delay(_SAMPLE_INTERVAL_SECONDS))
        finally:
            stopped.set()

    def _record_delay(self, seconds: float) -> None:
        self._delays.observe(seconds)
        if seconds >= _STALL_SECONDS:
            self._stalls.inc()
            _log.warning(
                "the event loop was blocked, which delayed requests; if this repeats, check the CPU load of this host",
                seconds=round(seconds, 3),
            )


class StallWatchdog:
    """Logs the stack of the thread that created the watchdog during a stall, even if the stall never ends.

    A stall is logged once, and not at all if an earlier stall was in the same functions.
    """

    def __init__(self, get_delay: Callable[[], float]) -> None:
        self._get_delay = get_delay
        self._thread_id = threading.get_ident()
        self._was_stalled = False
        self._logged_stacks: deque[list[str]] = deque(maxlen=_MAX_REMEMBERED_STACKS)

    def run(self, stopped: threading.Event) -> None:
        """Check for stalls until `stopped` is set. Call this method in another thread."""
        while not stopped.wait(_WATCHDOG_INTERVAL_SECONDS):
            self.check()

    def check(self) -> None:
        """Log the stack if a stall has begun since the last check."""
        is_stalled = self._get_delay() >= _STALL_SECONDS
        if is_stalled and not self._was_stalled:
            frame = sys._current_frames().get(self._thread_id)  # noqa: SLF001 a documented function
            if frame is not None:
                self._log_stack(frame)
        self._was_stalled = is_stalled

    def _log_stack(self, innermost_frame: FrameType) -> None:
        """Log the functions and line numbers of the running task. Variables are omitted, as they can hold secrets."""
        functions: list[str] = []
        locations = []
        for frame, line_number in traceback.walk_stack(innermost_frame):
            function = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"
            if function in _SCHEDULER_FUNCTIONS or len(functions) == _MAX_STACK_FRAMES:
                break
            functions.append(function)
            locations.append(f"{function}:{line_number}")
        # If the whole process was paused, the event loop is only waiting for I/O.
        is_task_running = any(not function.startswith("trio._core.") for function in functions)
        if is_task_running and functions not in self._logged_stacks:
            self._logged_stacks.append(functions)
            _log.warning(
                "code is blocking the event loop; unless this host is overloaded, report this stack as a bug",
                stack_trace=" < ".join(locations),
            )
