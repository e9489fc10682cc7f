"""Calls `common.heartbeat_url` while renewals and notifications work, so that a monitor can report their failure."""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

import attrs
import structlog
import trio

from acme_manager.common.errors import Unavailable
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.notifiers.heartbeat import send_heartbeat
from acme_manager.server.notifiers.send import NotificationFailed
from acme_manager.server.services.monitoring.alerts.alerts import AlertCollector
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext
from acme_manager.server.services.monitoring.notifications.dispatcher import NotificationDispatcher
from acme_manager.server.services.monitoring.notifications.notifier import Notifier

_log = structlog.get_logger(__name__)

_INTERVAL_SECONDS = 60.0  # Healthchecks.io accepts five calls a minute
_REQUIRED_WORKERS = ("renewal", "notifications")
_MAX_WORKER_RUN_DURATION = timedelta(minutes=5)


class _Obstacle(NamedTuple):
    """Why no heartbeat is sent. `alerted_as` is the runbook key of an alert that already reports the reason."""

    reason: str
    alerted_as: str = ""


@attrs.define(eq=False, repr=False)
class Heartbeat:
    """Runs on the leader. Failures are logged as warnings, which raise an alert when they recur."""

    _dispatcher: NotificationDispatcher
    _notifier: Notifier
    _alerts: AlertCollector
    _context: SystemAlertContext
    _accepted_url: str | None = None  # of the last attempt; None after a failure, and empty without a URL

    async def run(self) -> None:
        """Send heartbeats. Never returns."""
        self._accepted_url = ""
        while True:
            await trio.sleep(_INTERVAL_SECONDS)  # first, so that a server that keeps crashing sends no heartbeat
            try:
                await self._send_if_working()
            except (NotificationFailed, Unavailable) as error:
                self._log_obstacle(_Obstacle(str(error)))
            except Exception as error:  # noqa: BLE001 must not stop the leader; the message may contain the URL
                self._log_obstacle(_Obstacle(f"internal error ({type(error).__name__}). Please report this as a bug"))

    async def _send_if_working(self) -> None:
        config = self._context.settings.config
        url = config.common.heartbeat_url
        if url:
            obstacle = await self._find_renewal_blocker() or self._find_stalled_worker() or self._find_receiver_fault()
            if obstacle is not None:
                self._log_obstacle(obstacle)
                return
            await send_heartbeat(url, config.environ)
        if url != self._accepted_url:
            _log.info("heartbeats are being sent" if url else "heartbeats are turned off", resolved=True)
        self._accepted_url = url

    async def _find_renewal_blocker(self) -> _Obstacle | None:
        """Find a problem that stops all renewals. Notifications report the failure of a CA or a DNS provider."""
        for problem in await self._alerts.list_blocking_problems():
            if any(blockage.stops_all_renewals for blockage in problem.blocks):
                return _Obstacle(f"renewals are blocked by the problem '{problem.key}'", problem.code)
        return None

    def _find_stalled_worker(self) -> _Obstacle | None:
        """Find a worker that has failed or hangs. A run that hangs is never overdue, so it has no alert of its own."""
        context = self._context
        runs = {run.worker: run for run in context.worker_runs.latest_runs() if run.node == context.cluster.name}
        for worker in _REQUIRED_WORKERS:
            run = runs.get(worker)
            if run is not None and run.error:
                return _Obstacle(f"the {worker} worker is failing", "worker")
            if run is None or run.succeeded is None:
                return _Obstacle(f"the {worker} worker has not finished its first run")
            if context.clock.now() - run.succeeded > timedelta(seconds=run.interval) + _MAX_WORKER_RUN_DURATION:
                return _Obstacle(f"the {worker} worker has not finished a run in time")
        return None

    def _find_receiver_fault(self) -> _Obstacle | None:
        """Find a reason why administrators may miss alerts. They are notified when an owner's receiver fails."""
        receivers = [receiver for receiver in self._notifier.receivers if not receiver.owners]
        if not receivers:
            return _Obstacle("no receiver gets the alerts of all owners: add or resume such a receiver")
        failing = [receiver.name for receiver in receivers if self._dispatcher.is_delivery_failing(receiver.name)]
        if failing:
            names = format_truncated_name_list(failing)
            return _Obstacle(f"delivery to {names} has failed: fix the receiver, and send a test notification")
        return None

    def _log_obstacle(self, obstacle: _Obstacle) -> None:
        self._accepted_url = None
        _log.warning(
            "heartbeat not sent; it will be retried. If this persists, fix the cause shown in the error field",
            error=obstacle.reason,
            alert_reason=obstacle.reason,
            alerted_as=obstacle.alerted_as,
            runbook="heartbeat",
        )
