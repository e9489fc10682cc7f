"""Decides when deliveries run: in the background, so that the host's own certificates never wait for a device."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping

import structlog
import trio

from acme_manager.agent.config.model import (
    Destination,
)
from acme_manager.agent.destinations.results import DeliveryPassResult

_log = structlog.get_logger(__name__)

_FOREGROUND_WAIT_SECONDS = 20.0  # how long a run waits for its deliveries


class DeliveryPassScheduler:
    """Runs one delivery pass at a time, in `nursery`. Without a nursery, the caller waits for each pass to end."""

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._lock = trio.Lock()

    async def run_delivery_pass(self, delivery_pass: Callable[[], Awaitable[DeliveryPassResult]]) -> DeliveryPassResult:
        """Run a delivery pass and return its result. A slow pass continues in the background, and logs its result."""
        if self.nursery is None:
            return await delivery_pass()
        if not self._lock.statistics().tasks_waiting:  # otherwise a queued pass starts as soon as this one could
            result_sender, result_receiver = trio.open_memory_channel[DeliveryPassResult](1)
            self.nursery.start_soon(self._run_pass_in_background, delivery_pass, result_sender)
            with result_receiver, trio.move_on_after(_FOREGROUND_WAIT_SECONDS):
                return await result_receiver.receive()
        return DeliveryPassResult(
            (
                "deliveries continue in the background because a destination is slow; the result will be in the "
                "agent's log",
            )
        )

    async def _run_pass_in_background(
        self,
        delivery_pass: Callable[[], Awaitable[DeliveryPassResult]],
        result_sender: trio.MemorySendChannel[DeliveryPassResult],
    ) -> None:
        async with self._lock:
            try:
                result = await delivery_pass()
            except Exception as error:  # noqa: BLE001 the next pass may succeed
                _log.error(
                    "certificate deliveries to destinations failed with an unexpected error; the next run retries. If "
                    "this repeats, please report it as a bug",
                    err=f"{type(error).__name__}: {error}",
                    exc_info=error,
                )
                result = DeliveryPassResult((f"deliveries failed: {error}",))
        try:
            result_sender.send_nowait(result)
        except trio.BrokenResourceError:  # the run has stopped waiting
            for problem in result.problems:
                _log.error("agent run incomplete; fix the problem in the err field", err=problem, alerted_as="refused")


class RedeliveryTracker:
    """Tracks which destinations need a new delivery, because a user requested it or their settings changed.

    The server repeats each redelivery request for a while; this class counts each request once.
    """

    def __init__(self) -> None:
        self._last_request_times = dict[str, int]()  # by destination, by the server's clock
        self._pending = set[str]()
        self._last_settings: Mapping[str, Destination] = {}

    def add_redelivery_requests(self, request_times: Mapping[str, int], own_destinations: Collection[str]) -> bool:
        """Record the server's redelivery requests, and return whether any for this agent's destinations is new."""
        new_requests = {
            name: requested_at
            for name, requested_at in request_times.items()
            if name in own_destinations and requested_at > self._last_request_times.get(name, 0)
        }
        self._last_request_times |= new_requests
        self._pending |= new_requests.keys()
        return bool(new_requests)

    def pop_pending_destinations(self) -> Collection[str]:
        """Return the destinations with a pending redelivery request, and mark those requests as fulfilled."""
        pending = self._pending
        self._pending = set()
        return pending

    def detect_reconfigured_destinations(
        self, destinations: Mapping[str, Destination], initial_settings: Mapping[str, Destination]
    ) -> Collection[str]:
        """Return the destinations whose settings changed since the last pass, and so may point to another device.

        The first pass compares with `initial_settings`.
        """
        previous = self._last_settings or initial_settings
        self._last_settings = destinations
        return {name for name, destination in destinations.items() if previous.get(name, destination) != destination}
