"""Process-level tasks of a node: signal handling, systemd notifications, event loop delay and garbage collection.

While the event loop is blocked, the node answers no requests.
"""

from __future__ import annotations

import gc
import os
import signal
from functools import partial

import structlog
import trio
from prometheus_client import Histogram

from acme_manager.domain.names import load_public_suffixes
from acme_manager.observability.metrics import PREFIX
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.readiness import Findings, Health
from acme_manager.services.settings import Settings
from acme_manager.util.concurrency import Bell
from acme_manager.util.systemd import Systemd

_log = structlog.get_logger(__name__)

STOP_BUDGET = 60.0  # the default of systemd's TimeoutStopSec is 90 s


async def watch_signals(
    stopping: trio.Event,
    hangup: Bell,
    systemd: Systemd,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Stop gracefully on the first signal; exit immediately on the second, or if stopping takes too long.

    SIGHUP triggers a check of the configuration.
    """
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        task_status.started()
        async for signal_number in signals:
            if signal_number == signal.SIGHUP:
                systemd.reloading()
                hangup.ring()
                continue
            if stopping.is_set():
                _log.warning("second stop signal, exiting without cleanup", signal=signal.Signals(signal_number).name)
                os._exit(128 + signal_number)
            _log.info("stopping", signal=signal.Signals(signal_number).name)
            stopping.set()
            systemd.stopping()
            # A system task, because a response that its client does not read is shielded from all cancellations.
            trio.lowlevel.spawn_system_task(_exit_when_late)


async def _exit_when_late() -> None:
    await trio.sleep(STOP_BUDGET)
    _log.error("shutdown took too long, exiting without waiting for unfinished work", seconds=STOP_BUDGET)
    os._exit(1)


_PATIENCE = 10.0  # for all checks together
# Intervals between status messages to systemd, before and after the node is ready.
_SOON = 0.5
_INTERVAL = 5.0


async def keep_systemd_informed(systemd: Systemd, health: Health, settings: Settings) -> None:
    """Report the status of `/ready` and errors in a changed configuration to systemd. Never returns.

    The start-up lasts until `/ready` returns 200. If no other node can supply the state, that is until storage is
    available.
    """
    while True:
        required_checks = await _needed(health)
        if not any(required_checks.values()):
            break
        systemd.starting(f"not ready yet: {_text({**health.latest, **required_checks})}")
        await trio.sleep(_SOON)
    while True:
        config_errors = {"config.yml is not applied": settings.refused or settings.postponed}
        systemd.running(_text({**config_errors, **health.latest, **await _needed(health)}) or "all health checks pass")
        await trio.sleep(_INTERVAL)


async def _needed(health: Health) -> Findings:
    with trio.move_on_after(_PATIENCE):
        return await health.report()
    return {"checks": f"health checks did not finish within {_PATIENCE:g} s"}


def _text(found: Findings) -> str:
    return "; ".join(f"{component}: {error}" for component, error in found.items() if error)


_SAMPLES = 0.1
_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_LONG = 1.0  # a lease lasts 3 s, and is renewed each second
_SETTLING = 60.0  # after loading, until all long-lived objects for each certificate exist
# With a much longer interval, too many records would have been replaced. With a much shorter one, too much garbage
# would be frozen permanently.
_DAY = 86400.0


async def measure_delay(delays: Histogram) -> None:
    """Sleep repeatedly, and record how late each wake-up is. Never returns."""
    while True:
        wake_time = trio.current_time() + _SAMPLES
        await trio.sleep_until(wake_time)
        delay = max(trio.current_time() - wake_time, 0.0)
        delays.observe(delay)
        if delay >= _LONG:
            _log.warning(
                "the event loop was blocked, which delayed requests; if this repeats, check the CPU load of this host",
                seconds=round(delay, 3),
            )


async def spare_records(loaded: trio.Event) -> None:
    """Exclude existing objects from garbage collection: when `loaded` is set, a minute later, and daily.

    Records have no reference cycles, so reference counting still frees them. Never returns.
    """
    await loaded.wait()
    gc.freeze()  # includes the little start-up garbage: collecting it now would delay the first requests
    await trio.sleep(_SETTLING)
    while True:
        gc.collect(1)  # frozen garbage would never be collected
        gc.freeze()
        await trio.sleep(_DAY)


def look_after_process(base: Base) -> None:
    """Register the tasks that keep the event loop responsive and preload data that is slow to load."""
    context = base.context
    node_tasks = base.duties.always
    delays = Histogram(
        f"{PREFIX}_event_loop_delay_seconds",
        "Delay of the event loop in seconds, sampled ten times a second; high values mean that the node is overloaded",
        buckets=_BUCKETS,
        registry=context.registry,
    )
    node_tasks.run(partial(measure_delay, delays), partial(spare_records, base.state.loaded), context.descriptions.run)
    node_tasks.run(partial(trio.to_thread.run_sync, load_public_suffixes))
