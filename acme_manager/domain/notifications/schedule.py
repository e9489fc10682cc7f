"""Decides which notifications are due: one when an alert starts, even if it flaps, and one when it is resolved."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence

from msgspec.structs import replace

from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.notifications.delivery import (
    is_retry_delayed,
)
from acme_manager.domain.notifications.messages import (
    Notification,
    build_alert_notification,
    build_incident_update,
    build_resolved_notification,
    merge_notifications_if_many,
    merge_resolutions,
    merge_same_cause_notifications,
)
from acme_manager.domain.notifications.state import (
    NotificationState,
    TrackedAlert,
)
from acme_manager.domain.notifications.tracking import (
    list_outage_digests,
)
from acme_manager.domain.times import SECONDS_PER_DAY


def list_due_notifications(
    state: NotificationState,
    alerts: Mapping[str, Alert],
    unix_now: float,
    delay_seconds: float,
    base_url: str = "",
    is_dismissed: Callable[[str], bool] = lambda _key: False,
    *,
    incidents: bool = False,
    independent_keys: Container[str] = (),
) -> Sequence[Notification]:
    """Return the notifications that the receiver should get now. `base_url` is the URL of the web UI's server.

    An alert is sent after it has been active for `delay_seconds`, and resolved after it has been inactive for as long.
    Each recurrence doubles the second delay. With `incidents`, each notification opens an incident at the receiver, and
    one resolution closes it once all of its alerts have ended. A dismissed alert ends without being fixed.

    An alert waits while the receiver knows of its cause, level and outages, unless its key is in `independent_keys`.
    """
    delivered_by_cause = _group_delivered_alerts_by_cause(state, alerts, unix_now - delay_seconds)

    def is_due(alert: Alert, tracked: TrackedAlert) -> bool:
        delivered = delivered_by_cause.get(tracked.cause, ())
        is_worse = all(tracked.level.is_worse_than(other.level) for other in delivered)
        new_outages = set(tracked.outages).difference(*(other.outages for other in delivered))
        if not (is_worse or new_outages or tracked.tried or alert.key in independent_keys):
            return False
        return alert.urgent or unix_now - tracked.since >= delay_seconds

    unsent_by_cause: dict[str, list[tuple[Alert, TrackedAlert]]] = {}
    updates_by_incident: dict[str, list[Notification]] = {}
    for key, tracked in state.problems.items():
        if key not in alerts or tracked.delivered or is_retry_delayed(state, key, unix_now):
            continue
        if incidents and tracked.additions:
            update = build_alert_notification(alerts[key], tracked, unix_now, base_url)
            updates_by_incident.setdefault(tracked.incident_id, []).append(update)
        else:
            unsent_by_cause.setdefault(alerts[key].cause or key, []).append((alerts[key], tracked))
    due_groups = [  # an alert that is due takes the younger alerts with the same cause along
        [build_alert_notification(alert, tracked, unix_now, base_url) for alert, tracked in unsent]
        for unsent in unsent_by_cause.values()
        if any(is_due(alert, tracked) for alert, tracked in unsent)
    ]
    sent_by_id: dict[str, list[tuple[str, TrackedAlert]]] = {}
    unresolved_ids = set[str]()
    for key, tracked in state.problems.items():
        if tracked.tried and not tracked.over:
            notification_id = tracked.incident_id if incidents else tracked.id
            sent_by_id.setdefault(notification_id, []).append((key, tracked))
            if (
                not tracked.inactive_since
                or unix_now - tracked.inactive_since < _compute_resolve_delay(tracked, delay_seconds)
                or is_retry_delayed(state, key, unix_now)
            ):
                unresolved_ids.add(notification_id)
    resolutions = [
        build_resolved_notification(notification_id, group, is_dismissed)
        for notification_id, group in sent_by_id.items()
        if notification_id not in unresolved_ids
    ]
    return [
        *merge_notifications_if_many([merge_same_cause_notifications(group) for group in due_groups]),
        *(build_incident_update(incident_id, updates) for incident_id, updates in updates_by_incident.items()),
        *(resolutions if incidents else merge_resolutions(resolutions, state)),
    ]


def _group_delivered_alerts_by_cause(
    state: NotificationState, alerts: Mapping[str, Alert], active_after: float
) -> Mapping[str, list[TrackedAlert]]:
    """Return the delivered alerts that are active, or have ended later than `active_after`.

    Each alert has only the outages that still last, so that an ended outage hides no new outage on another host.
    """
    groups: dict[str, list[TrackedAlert]] = {}
    for key, tracked in state.problems.items():
        if (
            tracked.cause
            and tracked.delivered
            and (not tracked.inactive_since or tracked.inactive_since > active_after)
        ):
            active_outages = list_outage_digests(alerts[key].outages) if key in alerts else ()
            lasting_outages = tuple(outage for outage in tracked.outages if outage in active_outages)
            groups.setdefault(tracked.cause, []).append(replace(tracked, outages=lasting_outages))
    return groups


def _compute_resolve_delay(tracked: TrackedAlert, delay_seconds: float) -> float:
    """Return how many seconds an alert must be inactive to count as resolved. Recurrences lengthen the delay."""
    return max(delay_seconds, Backoff(delay_seconds, SECONDS_PER_DAY / 2).get_delay(tracked.returns))
