"""Process-level tasks of a node: signal handling, systemd notifications, and the start of the runtime's monitors."""

from __future__ import annotations

import os
import signal
from functools import partial

import structlog
import trio

from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.domain.certificates.names import load_public_suffixes
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.readiness import HealthResults, NodeHealthChecker
from acme_manager.server.services.settings import Settings
from acme_manager.server.workers.event_loop import EventLoopMonitor
from acme_manager.server.workers.garbage_collection import (
    collect_when_heap_has_doubled,
    freeze_gc_periodically,
    limit_gc_pauses,
)

_log = structlog.get_logger(__name__)

SHUTDOWN_TIMEOUT_SECONDS = 60.0  # the default of systemd's TimeoutStopSec is 90 s


async def handle_process_signals(
    stopping: trio.Event,
    reload_requested: WakeupEvent,
    systemd: SystemdNotifier,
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
                systemd.notify_reloading()
                reload_requested.notify()
                continue
            if stopping.is_set():
                _log.warning("second stop signal, exiting without cleanup", signal=signal.Signals(signal_number).name)
                os._exit(128 + signal_number)
            _log.info("stopping", signal=signal.Signals(signal_number).name)
            stopping.set()
            systemd.notify_stopping()
            # A system task, because a response that its client does not read is shielded from all cancellations.
            trio.lowlevel.spawn_system_task(_exit_after_shutdown_timeout)


async def _exit_after_shutdown_timeout() -> None:
    await trio.sleep(SHUTDOWN_TIMEOUT_SECONDS)
    _log.error("shutdown took too long, exiting without waiting for unfinished work", seconds=SHUTDOWN_TIMEOUT_SECONDS)
    os._exit(1)


_HEALTH_CHECK_TIMEOUT_SECONDS = 10.0  # for all checks together
# Intervals between status messages to systemd, before and after the node is ready.
_STARTUP_STATUS_INTERVAL_SECONDS = 0.5
_STATUS_INTERVAL_SECONDS = 5.0


async def report_status_to_systemd(systemd: SystemdNotifier, health: NodeHealthChecker, settings: Settings) -> None:
    """Report the status of `/ready` and errors in a changed configuration to systemd. Never returns.

    The start-up lasts until `/ready` returns 200. If no other node can supply the state, that is until storage is
    available.
    """
    while True:
        required_checks = await _run_required_health_checks(health)
        if not any(required_checks.values()):
            break
        systemd.notify_starting(f"not ready yet: {_format_failed_checks({**health.latest, **required_checks})}")
        await trio.sleep(_STARTUP_STATUS_INTERVAL_SECONDS)
    while True:
        config_errors = {"config.yml is not applied": settings.reload_error or settings.pending_restart}
        systemd.notify_running(
            _format_failed_checks({**config_errors, **health.latest, **await _run_required_health_checks(health)})
            or "all health checks pass"
        )
        await trio.sleep(_STATUS_INTERVAL_SECONDS)


async def _run_required_health_checks(health: NodeHealthChecker) -> HealthResults:
    with trio.move_on_after(_HEALTH_CHECK_TIMEOUT_SECONDS):
        return await health.check_required_components()
    return {"checks": f"health checks did not finish within {_HEALTH_CHECK_TIMEOUT_SECONDS:g} s"}


def _format_failed_checks(results: HealthResults) -> str:
    return "; ".join(f"{component}: {error}" for component, error in results.items() if error)


def register_process_tasks(deps: NodeDeps) -> None:
    """Register the tasks that keep the event loop responsive and preload data that is slow to load."""
    context = deps.context
    node_tasks = deps.tasks.on_every_node
    node_tasks.add_loops(
        EventLoopMonitor(context.registry, context.pauses).run,
        partial(freeze_gc_periodically, deps.state.loaded),
        limit_gc_pauses,
        partial(collect_when_heap_has_doubled, deps.state.loaded),
        context.descriptions.refresh_descriptions_forever,
    )
    node_tasks.add_loops(partial(trio.to_thread.run_sync, load_public_suffixes))
