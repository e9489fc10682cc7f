"""Builds the IDs and texts of notifications, and merges related notifications."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.state import (
    DIGEST_KEY,
    NotificationState,
    TrackedAlert,
)
from acme_manager.domain.times import format_utc_time_with_month_name

RESOLVED_ID_SUFFIX = "-over"  # all notification IDs of one alert are equal up to the first dash
_MAX_SEPARATE_NOTIFICATIONS = 10  # of one kind; if more are due together, they are merged
_MAX_LISTED_TITLES = 50  # per notification


class Notification(msgspec.Struct, frozen=True, kw_only=True):
    """A notification. `about` has the keys of the alerts that it reports as active or, with `over`, as resolved."""

    id: str
    title: str
    text: str
    severity: Severity = Severity.GOOD
    about: Sequence[str] = ()
    over: bool = False
    digest: str = ""  # the month that a digest covers

    @property
    def subject_keys(self) -> Sequence[str]:
        """The keys under which a NotificationState tracks this notification."""
        return self.about or (DIGEST_KEY,)

    @property
    def incident_id(self) -> str:
        """The ID of the incident that this notification opens, updates or closes."""
        return self.id.partition("-")[0]

    @property
    def kind(self) -> str:
        """The machine-readable type: problem, solved, digest or test."""
        if self.digest:
            return "digest"
        if not self.about:
            return "test"
        return "solved" if self.over else "problem"


def derive_notification_id(key: str, occurrence: object) -> str:
    """Return the ID for one occurrence of an alert or digest. Every leader derives the same ID."""
    return hashlib.sha256(f"{key} {occurrence}".encode()).hexdigest()[:16]


def build_alert_notification(alert: Alert, tracked: TrackedAlert, unix_now: float, base_url: str) -> Notification:
    """Return the notification that reports an alert as active."""
    since = f"Active since {format_timestamp(tracked.since)}."
    links = f"Details: {base_url}/ui/{alert.page}" if base_url else ""
    if base_url and alert.runbook_link:
        links += f"\nTroubleshooting: {base_url}/ui/{alert.runbook_link}"
    headline = "This alert is critical." if tracked.additions and alert.severity is Severity.BAD else ""
    impact = ""
    if alert.by and alert.by.timestamp() <= unix_now:
        headline = "An outage is in progress."  # without a time, because `by` is the present if the start is unknown
    elif alert.by:
        impact = _describe_predicted_outage(alert.by.timestamp())
    title = alert.title
    if tracked.reminder_for > unix_now:
        title = f"Reminder: {title}"
        impact = _describe_predicted_outage(tracked.reminder_for)
    notification_id = f"{tracked.id}-{tracked.worse:.0f}" if tracked.worse else tracked.id
    if tracked.additions:
        notification_id += f"-{tracked.additions}"
    paragraphs = (
        headline,
        alert.detail,
        " ".join(filter(None, (since, impact))),
        links,
        format_notification_footer(notification_id),
    )
    return Notification(
        id=notification_id,
        title=title,
        text="\n\n".join(filter(None, paragraphs)),
        severity=alert.severity,
        about=(alert.key,),
    )


def _describe_predicted_outage(outage_time: float) -> str:
    return f"Unless this is fixed, clients will get TLS errors from {format_timestamp(outage_time)}."


def build_incident_update(incident_id: str, notifications: Sequence[Notification]) -> Notification:
    """Return one notification for an open incident. Another ID would open an incident that no resolution closes."""
    update, *others = notifications
    if others:
        title = f"{update.title}, and {len(others)} more"
        lines = (_strip_footer(update), "", "Further alerts:", *_format_title_list(others))
        update = _build_merged_notification(notifications, title, *lines)
    if update.incident_id == incident_id:
        return update
    update_id = f"{incident_id}-{update.id}"
    return replace(update, id=update_id, text=f"{_strip_footer(update)}\n\n{format_notification_footer(update_id)}")


def _strip_footer(notification: Notification) -> str:
    return notification.text.rpartition("\n\n")[0]


def build_resolved_notification(
    notification_id: str, tracked_alerts: Sequence[tuple[str, TrackedAlert]], is_dismissed: Callable[[str], bool]
) -> Notification:
    """Return the notification that resolves all alerts of the notification with this ID."""
    first, *others = (tracked for _, tracked in tracked_alerts)
    since = min(tracked.since for _, tracked in tracked_alerts)
    ended_at = max(tracked.inactive_since for _, tracked in tracked_alerts)
    if any(is_dismissed(key) for key, _ in tracked_alerts):
        resolution = "Dismissed"
        summary = "This alert was dismissed, and is no longer monitored"
    elif any(tracked.has_ended_as_planned for _, tracked in tracked_alerts):
        resolution = "Closed"
        summary = "This alert has ended automatically, and is no longer monitored"
    else:
        resolution = "Resolved"
        summary = "This alert is resolved"
    text = f"{summary}. It was active from {format_timestamp(since)} to {format_timestamp(ended_at)}."
    title = f"{resolution}: {first.title}{f', and {len(others)} more' if others else ''}"
    return Notification(
        id=notification_id + RESOLVED_ID_SUFFIX,
        title=title,
        text=f"{text}\n\n{format_notification_footer(notification_id + RESOLVED_ID_SUFFIX)}",
        about=[key for key, _ in tracked_alerts],
        over=True,
    )


def merge_same_cause_notifications(notifications: Sequence[Notification]) -> Notification:
    """Return a single notification for alerts that have the same cause."""
    first, *others = notifications
    if not others:
        return first
    title = f"{first.title}, and {len(others)} more with the same cause"
    return _build_merged_notification(
        notifications, title, _strip_footer(first), "", "Alerts with the same cause:", *_format_title_list(others)
    )


def merge_resolutions(resolutions: Sequence[Notification], state: NotificationState) -> Sequence[Notification]:
    """Return a single resolution for the alerts that have shared a notification, and end together."""
    if len(resolutions) > _MAX_SEPARATE_NOTIFICATIONS:
        return merge_notifications_if_many(resolutions)
    groups: dict[str, list[Notification]] = {}
    for resolution in resolutions:
        groups.setdefault(state.problems[resolution.about[0]].merged_into or resolution.id, []).append(resolution)
    merged = []
    for group in groups.values():
        first, *others = group
        title = f"{first.title}, and {len(others)} more"
        merged.append(_build_merged_notification(group, title, *_format_title_list(group)) if others else first)
    return merged


def merge_notifications_if_many(notifications: Sequence[Notification]) -> Sequence[Notification]:
    """Merge a flood of notifications into one: so many simultaneous alerts need a single investigation."""
    if len(notifications) <= _MAX_SEPARATE_NOTIFICATIONS:
        return notifications
    description = "alerts resolved" if all(notification.over for notification in notifications) else "new alerts"
    return [
        _build_merged_notification(
            notifications, f"{len(notifications)} {description}", *_format_title_list(notifications)
        )
    ]


def _build_merged_notification(notifications: Sequence[Notification], title: str, *lines: str) -> Notification:
    notification_id = derive_notification_id("", " ".join(sorted(notification.id for notification in notifications)))
    return Notification(
        id=notification_id,
        title=title,
        text="\n".join((*lines, "", format_notification_footer(notification_id))),
        severity=min((notification.severity for notification in notifications), key=lambda severity: severity.rank),
        about=[key for notification in notifications for key in notification.about],
        over=all(notification.over for notification in notifications),
    )


def _format_title_list(notifications: Sequence[Notification]) -> Sequence[str]:
    overflow = (
        [f"- and {len(notifications) - _MAX_LISTED_TITLES} more"] if len(notifications) > _MAX_LISTED_TITLES else []
    )
    return [*(f"- {notification.title}" for notification in notifications[:_MAX_LISTED_TITLES]), *overflow]


def build_test_notification(unix_now: float, sender: str) -> Notification:
    """Return a test notification."""
    notification_id = derive_notification_id("test", unix_now)
    text = f"Notifications from {sender} work. You will be notified of each alert, and again when it is resolved."
    return Notification(
        id=notification_id, title="Test notification", text=f"{text}\n\n{format_notification_footer(notification_id)}"
    )


def format_timestamp(unix_seconds: float) -> str:
    """Format a time for display, such as `24 Nov 2026 17:05 UTC`."""
    return format_utc_time_with_month_name(datetime.fromtimestamp(unix_seconds, UTC))


def format_notification_footer(notification_id: str) -> str:
    """Return the last paragraph of a notification."""
    return f"Notification ID: {notification_id}"
