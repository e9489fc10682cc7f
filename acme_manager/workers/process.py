"""A node as a process: how signals end it, what systemd is told of it, and how late its event loop is.

While that is busy, this node answers nobody.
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

STOP_BUDGET = 60.0  # seconds; the default of systemd's TimeoutStopSec is 90 s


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
        async for number in signals:
            if number == signal.SIGHUP:
                systemd.reloading()
                hangup.ring()
                continue
            if stopping.is_set():
                _log.warning("second stop signal, exiting without cleanup", signal=signal.Signals(number).name)
                os._exit(128 + number)
            _log.info("stopping", signal=signal.Signals(number).name)
            stopping.set()
            systemd.stopping()
            # A system task, because a response that nobody reads is shielded from all our cancellations.
            trio.lowlevel.spawn_system_task(_exit_when_late)


async def _exit_when_late() -> None:
    await trio.sleep(STOP_BUDGET)
    _log.error("shutdown took too long, exiting without waiting for unfinished work", seconds=STOP_BUDGET)
    os._exit(1)


_PATIENCE = 10.0  # seconds for all checks
# seconds between messages: before the node is ready, and after
_SOON = 0.5
_INTERVAL = 5.0


async def keep_systemd_informed(systemd: Systemd, health: Health, settings: Settings) -> None:
    """Say what `/ready` says, and what is wrong with a changed configuration. Never returns.

    The start lasts until `/ready` is 200: for as long as storage is away, if this node has nobody else to ask.
    """
    while any((needed := await _needed(health)).values()):
        systemd.starting(f"not ready yet: {_text({**health.latest, **needed})}")
        await trio.sleep(_SOON)
    while True:
        refused = {"config.yml is not applied": settings.refused or settings.postponed}
        systemd.running(_text({**refused, **health.latest, **await _needed(health)}) or "all health checks pass")
        await trio.sleep(_INTERVAL)


async def _needed(health: Health) -> Findings:
    with trio.move_on_after(_PATIENCE):
        return await health.report()
    return {"checks": f"health checks did not finish within {_PATIENCE:g} s"}


def _text(found: Findings) -> str:
    return "; ".join(f"{part}: {wrong}" for part, wrong in found.items() if wrong)


_SAMPLES = 0.1  # seconds between samples
_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_LONG = 1.0  # seconds; a lease lasts 3 s, and is renewed each second
_SETTLING = 60.0  # seconds after loading, until everything else has been made that is kept for each certificate
_DAY = 86400.0  # much later, too many certificates would be others; much sooner, too much garbage would stay for ever


async def measure_delay(delays: Histogram) -> None:
    """Ask to be woken, and measure how late that happens. Never returns."""
    while True:
        due = trio.current_time() + _SAMPLES
        await trio.sleep_until(due)
        delay = max(trio.current_time() - due, 0.0)
        delays.observe(delay)
        if delay >= _LONG:
            _log.warning(
                "the event loop was blocked, which delayed requests; if this repeats, check the CPU load of this host",
                seconds=round(delay, 3),
            )


async def spare_records(loaded: trio.Event) -> None:
    """Exclude what is known from garbage collection: once it is `loaded`, a minute later, and each day. Never returns.

    Records have no reference cycles, so they are freed all the same.
    """
    await loaded.wait()
    gc.freeze()  # with what little garbage a start leaves: to find that now would hold up the first requests
    await trio.sleep(_SETTLING)
    while True:
        gc.collect(1)  # what was garbage now would never be found
        gc.freeze()
        await trio.sleep(_DAY)


def look_after_process(base: Base) -> None:
    """Keep the event loop quick, and have ready what takes long to load."""
    context = base.context
    always = base.duties.always
    delays = Histogram(
        f"{PREFIX}_event_loop_delay_seconds",
        "Delay of the event loop in seconds, sampled ten times a second; high values mean that the node is overloaded",
        buckets=_BUCKETS,
        registry=context.registry,
    )
    always.run(partial(measure_delay, delays), partial(spare_records, base.state.loaded), context.descriptions.run)
    always.run(partial(trio.to_thread.run_sync, load_public_suffixes))
