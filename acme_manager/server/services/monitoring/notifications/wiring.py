"""Creates the notifier and the dispatcher, and registers the background tasks."""

from __future__ import annotations

import trio

from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.clock_skew import ClockJumpDetector
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.services.activity.notification_attempts import NOTIFICATION_ATTEMPTS
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.hosts.status.evaluator import parse_host_alert_key
from acme_manager.server.services.monitoring.alerts.wiring import AlertServices
from acme_manager.server.services.monitoring.notifications.dispatcher import NotificationDispatcher
from acme_manager.server.services.monitoring.notifications.heartbeat import Heartbeat
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from acme_manager.server.services.monitoring.notifications.receiver_store import ReceiverStore
from acme_manager.server.services.monitoring.notifications.silencer import Silencer
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps

_DISPATCH_INTERVAL_SECONDS = 30.0  # a run without a change writes nothing
_CLOCK_COMPARISON_SECONDS = 25.0  # the clock monitor needs one run to notice a jump, and another to compare clocks


def build_notifier_and_dispatcher(
    deps: NodeDeps,
    alerts: AlertServices,
    plans: RenewalPlanner,
    audit: AuditLog,
    receivers: ReceiverStore,
    silencer: Silencer,
) -> Notifier:
    """Create the notifier, and register the tasks that send notifications and heartbeats, and audit alerts."""
    context = deps.context
    settings = context.settings
    notifier = Notifier(
        context.registry,
        settings,
        deps.solvers.secrets,
        context.clock,
        teams=deps.state.teams.items,
        store=receivers,
        attempts=deps.collections.open(NOTIFICATION_ATTEMPTS),
    )

    def record_alert_in_audit_log(message: Notification) -> None:
        host_keys = [parse_host_alert_key(key) or "" for key in message.about]
        owners = {host_key.partition("/")[0] for host_key in host_keys}
        # Name the host, so its owner sees the entry, too.
        host = None
        if all(host_keys) and len(owners) == 1:
            owner, _, name = host_keys[0].partition("/")
            host = build_owned_subject(ObjectKind.HOST, owner, name)
        if message.over:
            audit.record_system_action("problem.end", host, detail=message.title)
        else:
            audit.record_system_action("problem.begin", host, detail=message.title)

    dispatcher = NotificationDispatcher(
        alerts=alerts.collector,
        context=alerts.context,
        plans=plans,
        notifier=notifier,
        silencer=silencer,
        deps=deps,
        record_in_audit_log=record_alert_in_audit_log,
    )
    clock_jumps = ClockJumpDetector()

    async def send_due_notifications() -> None:
        # After a jump, much looks long overdue, and would be sent before the clock is known to be the cause.
        if clock_jumps.measure_jump(context.clock.now().timestamp(), trio.current_time()) > 0:
            await trio.sleep(_CLOCK_COMPARISON_SECONDS)
        await dispatcher.send_due_notifications()

    interval = min([_DISPATCH_INTERVAL_SECONDS, *(receiver.after for receiver in settings.common.notifications)])
    receivers_changed = WakeupEvent()
    deps.tasks.add_subscriptions(lambda: receivers.watch_changes(receivers_changed.notify))
    if not deps.is_test_copy:
        deps.tasks.on_every_node.add_periodic_worker(
            interval, "notifications", send_due_notifications, receivers_changed
        )
        deps.tasks.on_leader.add_loops(Heartbeat(dispatcher, notifier, alerts.collector, alerts.context).run)
    return notifier
