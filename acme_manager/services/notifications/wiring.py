"""Creates the notifier and the dispatcher, and registers the background tasks."""

from __future__ import annotations

from acme_manager.domain.alerts import (
    Message,
)
from acme_manager.services.alerts.alerts import Alerts
from acme_manager.services.audit.log import Audit
from acme_manager.services.catalogue.hosts import HOST
from acme_manager.services.notifications.dispatcher import Teller
from acme_manager.services.notifications.notifier import Notifier
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.runtime.dependencies import Base

_INTERVAL = 30.0  # a run without a change writes nothing


def make_notifications(base: Base, alerts: Alerts, plans: Plans, audit: Audit) -> Notifier:
    """Create the notifier, and register the worker that sends notifications and records alerts in the audit log."""
    context = base.context
    settings = context.settings
    notifier = Notifier(context.registry, settings, base.solvers.secrets, context.clock, teams=base.state.teams.items)

    def record_alert_in_audit_log(message: Message) -> None:
        owners = {key.partition("/")[0] for key in message.about if key.startswith(HOST)} or {""}
        is_single_host = all(key.startswith(f"{owner}/") for owner in owners for key in message.about)
        host = message.about[0].removeprefix(HOST) if is_single_host else ""  # so its owner sees the entry, too
        if message.over:
            audit.note_own("problem.end", host, detail=message.title)
        else:
            audit.note_own("problem.begin", host, detail=message.title)

    dispatcher = Teller(alerts=alerts, plans=plans, notifier=notifier, base=base, log=record_alert_in_audit_log)
    interval = min([_INTERVAL, *(receiver.after for receiver in settings.common.notifications)])
    base.duties.always.every(interval, "notifications", dispatcher.run_once)
    return notifier
