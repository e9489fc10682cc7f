"""Decides when an alert is sent again, because its predicted outage has come closer.

A reminder is due if one of the fixed times before the outage has passed since the alert's last notification. No
reminders are counted, so a date that moves or flaps repeats nothing, and several missed reminders become one.
A reminder does not make an alert worse (domain/alerts/level.py), and therefore ends no silence.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.notifications.state import NotificationState
from acme_manager.domain.times import SECONDS_PER_DAY

_REMINDER_DAYS = (30, 14, 7, 3, 1)  # before the outage
_MIN_SECONDS_AFTER_NOTIFICATION = SECONDS_PER_DAY  # an earlier reminder is skipped


def schedule_reminders(
    state: NotificationState, alerts: Mapping[str, Alert], next_outages: Mapping[str, datetime | None], unix_now: float
) -> NotificationState:
    """Return the state in which each alert that needs a reminder awaits another notification.

    `alerts` may be sent now, and `next_outages` has their predicted outages by key. Alerts with the same cause share
    the reminders of their earliest outage, so that a hundred hosts don't cause a hundred series of reminders.
    """
    reminders_since = min(state.reminders_since or unix_now, unix_now)
    outage_times = _find_outage_times_by_cause(alerts, next_outages)
    problems = dict(state.problems)
    for key, tracked in state.problems.items():
        if key not in alerts or not tracked.delivered:
            continue
        outage_time = outage_times.get(alerts[key].cause or key)
        if outage_time is None:
            continue
        not_before = max(tracked.delivered + _MIN_SECONDS_AFTER_NOTIFICATION, reminders_since)
        if any(not_before < outage_time - days * SECONDS_PER_DAY <= unix_now for days in _REMINDER_DAYS):
            problems[key] = replace(tracked, delivered=0.0, additions=tracked.additions + 1, reminder_for=outage_time)
    return replace(state, problems=problems, reminders_since=reminders_since)


def _find_outage_times_by_cause(
    alerts: Mapping[str, Alert], next_outages: Mapping[str, datetime | None]
) -> dict[str, float]:
    """Return the earliest predicted outage of each cause, in Unix seconds."""
    outage_times = dict[str, float]()
    for key, alert in alerts.items():
        outage_at = next_outages[key]
        if outage_at is None:
            continue
        cause = alert.cause or key
        outage_time = outage_at.timestamp()
        outage_times[cause] = min(outage_time, outage_times.get(cause, outage_time))
    return outage_times
