"""Decides which alert notifications are due: one when an alert starts, even if it flaps, and one when it is resolved.

A NotificationState records the notifications of one receiver. The leader writes to storage before it sends a
notification, and again after delivery. The next leader therefore repeats any notification that may have been lost. The
repetition has the same ID, because IDs are derived from the state.

A receiver's address may have several targets, and no target gets a delivered notification twice. A target that missed a
notification is tracked separately until it has caught up, with its own state and its own backoff.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, tzinfo

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.level import WARNING_RANK, Level, compute_level
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.times import SECONDS_PER_DAY, format_utc_time_with_month_name

RESOLVED_ID_SUFFIX = "-over"  # all notification IDs of one alert are equal up to the first dash
DIGEST_KEY = "digest"  # represents the monthly digest among the alert keys
MAX_RETRY_DELAY_SECONDS = 3600.0
_ESCALATION_BACKOFF = Backoff(10.0, 3600.0)  # between notifications about an alert that has become worse
_MAX_SEPARATE_NOTIFICATIONS = 10  # of one kind; if more are due together, they are merged
_MAX_LISTED_TITLES = 50  # per notification
_MAX_TRACKED_ALERTS = 200  # per receiver, because the state is part of a storage record
_MAX_STORED_TITLE_CHARACTERS = 200
_MAX_TRACKED_PARTS = 20  # per alert; further parts cause no notification
_PART_DIGEST_CHARACTERS = 6
_TIMESTAMP_FIELDS = ("since", "gone", "tried", "delivered", "over")
_DIGEST_HOUR = 8


class TrackedAlert(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notification history of one alert at one receiver. Times are in Unix seconds; 0 means not yet."""

    id: str  # of the alert's notification
    title: str
    since: float  # when the alert started, as far as known
    ends: float = 0.0  # when the alert ends automatically, which causes no notification but closes an incident
    gone: float = 0.0  # since when the alert has been inactive
    tried: float = 0.0  # when the notification was first sent; it may have been lost
    delivered: float = msgspec.field(default=0.0, name="told")  # when the notification was delivered
    over: float = 0.0  # when the receiver was notified of the resolution
    returns: int = 0  # how often the alert has recurred since the notification was sent
    within: str = ""  # the ID of the merged notification that included the alert, if any
    worse: float = 0.0  # the time of the last escalation that the receiver was notified of
    parts: str = ""  # digests of the `Alert.parts` that the receiver was notified of, separated by spaces
    additions: int = 0  # how often new parts, a worse level or a reminder have caused another notification
    rank: int | None = None  # the highest rank that the receiver was notified of; None before format 29
    cause: str = ""  # a digest of the `Alert.cause` that the receiver was notified of
    outages: tuple[str, ...] = ()  # digests of the `Alert.outages` that the receiver was notified of, the latest first
    has_all_sites: bool = False  # `outages` comes from an agent's facts; sentences name only some failing sites
    reminder_for: float = 0.0  # if the latest notification is a reminder: the time of the predicted outage

    @property
    def level(self) -> Level:
        """The worst level that the receiver was notified of; for an unsent alert, the present level."""
        return Level(self.rank or WARNING_RANK, int(self.worse))

    @property
    def incident_id(self) -> str:
        """The ID of the incident that the alert's notification opens, if the receiver tracks incidents."""
        return self.within or self.id

    @property
    def has_ended_as_planned(self) -> bool:
        """Whether the alert has lasted until its automatic end, so that nothing suggests a fix."""
        return 0 < self.ends <= self.gone


class FailedSendAttempts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The failed attempts to send a notification. `unsure` counts attempts that may have delivered it nevertheless."""

    number: int = 0
    unsure: int = 0
    again: float = 0.0  # when the next attempt is due, in Unix seconds


class NotificationState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notifications that one receiver has been sent.

    `problems` and `attempts` are indexed by alert key. `digest` is the month of the last digest, such as `2026-12`. An
    address can have several targets: `apart` has a state for each target that missed notifications which the other
    targets received. `address` identifies the receiver's address.
    """

    problems: Mapping[str, TrackedAlert] = {}
    digest: str = ""
    attempts: Mapping[str, FailedSendAttempts] = {}
    apart: Mapping[str, NotificationState] = {}
    address: str = ""  # empty if unknown
    reminders_since: float = 0.0  # reminders that were due earlier, such as before an upgrade, are not sent

    def for_address(self, address: str) -> NotificationState:
        """Return the state for an address. If the address has changed, no alert counts as notified."""
        return replace(
            self if self.address in {"", address} else NotificationState(digest=self.digest), address=address
        )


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


def track_active_alerts(
    state: NotificationState,
    alerts: Mapping[str, Alert],
    unix_now: float,
    delay_seconds: float,
    hidden_keys: Container[str] = (),
    *,
    incidents: bool = False,
) -> NotificationState:
    """Return the state updated with the active alerts. Alerts in `hidden_keys` can't be observed, and don't end.

    An alert that was never sent is dropped after it has been inactive for `delay_seconds`, unless it has recurred.
    An alert that ends as planned is dropped at once, unless the receiver has `incidents` that must be closed.
    """
    if len(alerts) > _MAX_TRACKED_ALERTS:
        keys_by_priority = sorted(alerts, key=lambda key: (key not in state.problems, alerts[key].severity.rank))
        alerts = {key: alerts[key] for key in keys_by_priority[:_MAX_TRACKED_ALERTS]}
    previous = {key: _clamp_future_timestamps(tracked, unix_now) for key, tracked in state.problems.items()}
    updated = {key: _track_active_alert(previous.get(key), alert, unix_now) for key, alert in alerts.items()}
    superseded_keys = {alert.supersedes for alert in alerts.values()}
    for key, tracked in previous.items():
        if key in alerts:
            continue
        inactive_since = tracked.gone or (0.0 if key in hidden_keys or key in superseded_keys else unix_now)
        should_keep = tracked.tried or tracked.over or not inactive_since or unix_now - inactive_since < delay_seconds
        if not should_keep and tracked.returns:
            should_keep = True
            tracked = replace(tracked, over=unix_now)  # noqa: PLW2901
        inactive = replace(tracked, gone=inactive_since)
        has_incident = incidents and tracked.tried
        ends_silently = inactive.has_ended_as_planned and not has_incident
        resolved_long_ago = tracked.over and unix_now - tracked.over >= SECONDS_PER_DAY
        if should_keep and not ends_silently and not resolved_long_ago:
            updated[key] = inactive
    attempts = {key: failures for key, failures in state.attempts.items() if key in updated or key == DIGEST_KEY}
    return replace(state, problems=updated, attempts=attempts)


def _clamp_future_timestamps(tracked: TrackedAlert, unix_now: float) -> TrackedAlert:
    """Return the history with future timestamps set to `unix_now`: a clock that was ahead may have recorded them."""
    clamped = {field: unix_now for field in _TIMESTAMP_FIELDS if getattr(tracked, field) > unix_now}
    return replace(tracked, **clamped)


def _track_active_alert(tracked: TrackedAlert | None, alert: Alert, unix_now: float) -> TrackedAlert:
    """Return the history of an alert that is active now. `tracked` is None for a new alert."""
    title = alert.title[:_MAX_STORED_TITLE_CHARACTERS]
    since = min(unix_now, alert.since.timestamp()) if alert.since else unix_now
    escalated_at = alert.worse.timestamp() if alert.worse else 0.0
    planned_end = alert.until.timestamp() if alert.until else 0.0
    level = compute_level(alert.severity, alert.by, alert.worse, datetime.fromtimestamp(unix_now, UTC))
    cause = compute_subject_digest(alert.cause) if alert.cause else ""
    outages = _list_outage_digests(alert.outages)
    if tracked is None or tracked.over:  # new, or recurred after its resolution was sent
        return TrackedAlert(
            id=_derive_notification_id(alert.key, alert.episode or unix_now),
            title=title,
            since=since,
            ends=planned_end,
            worse=escalated_at,
            rank=level.rank,
            cause=cause,
            outages=outages,
            has_all_sites=bool(alert.legacy_outages),
            parts=_add_part_digests("", alert),
            returns=0 if tracked is None else tracked.returns + 1,
        )
    if tracked.ends:  # an alert that has started without a planned end always gets a resolution
        tracked = replace(tracked, ends=planned_end)
    if alert.legacy_outages and not tracked.has_all_sites:
        tracked = _adopt_reported_sites(tracked, alert)
    if not (tracked.tried and tracked.parts):  # earlier releases recorded no parts
        tracked = replace(tracked, parts=_add_part_digests("", alert))
    if not tracked.tried or tracked.rank is None:  # an upgrade must not repeat a notification
        tracked = replace(tracked, rank=level.rank, cause=cause, outages=outages)
    if not tracked.tried:
        return replace(tracked, title=title, since=min(since, tracked.since), gone=0.0, worse=escalated_at)
    parts = _add_part_digests(tracked.parts, alert)
    has_new_parts = parts != tracked.parts or not set(outages).issubset(tracked.outages)
    pause_seconds = _ESCALATION_BACKOFF.get_delay(max(tracked.returns, tracked.additions))
    may_notify_again = tracked.delivered <= unix_now - pause_seconds
    if may_notify_again and (has_new_parts or level.is_worse_than(tracked.level)):
        needs_new_id = has_new_parts or level.escalated_at <= tracked.worse  # a later escalation changes the ID itself
        is_addition = needs_new_id or bool(tracked.delivered)
        has_recurred = bool(tracked.gone and tracked.delivered) and not has_new_parts
        return replace(
            tracked,
            title=title,
            gone=0.0,
            delivered=0.0,
            returns=tracked.returns + has_recurred,
            worse=max(escalated_at, tracked.worse),
            parts=parts,
            additions=tracked.additions + is_addition,
            rank=max(level.rank, tracked.level.rank),
            cause=cause,
            outages=tuple(dict.fromkeys((*outages, *tracked.outages)))[:_MAX_TRACKED_PARTS],
            reminder_for=0.0,
        )
    return replace(tracked, gone=0.0, returns=tracked.returns + bool(tracked.gone))


def _adopt_reported_sites(tracked: TrackedAlert, alert: Alert) -> TrackedAlert:
    """Count the sites that an upgraded agent names as notified, unless its sentences show a new outage too."""
    outages = tracked.outages
    if set(_list_outage_digests(alert.legacy_outages)).issubset(outages):
        outages = tuple(dict.fromkeys((*_list_outage_digests(alert.outages), *outages)))[:_MAX_TRACKED_PARTS]
    return replace(tracked, outages=outages, has_all_sites=True)


def _add_part_digests(known_digests: str, alert: Alert) -> str:
    """Add the digests of an alert's parts. A resolved part stays known, so a part that flaps notifies only once."""
    digests = dict.fromkeys(known_digests.split())
    for part in alert.parts:
        if len(digests) >= _MAX_TRACKED_PARTS:
            break
        digests[_compute_part_digest(part)] = None
    return " ".join(digests)


def _list_outage_digests(outages: tuple[str, ...]) -> tuple[str, ...]:
    """Return the digests of an alert's outages. More outages than the history can hold count as one large outage."""
    names = outages if len(outages) <= _MAX_TRACKED_PARTS else ("many",)
    return tuple(map(_compute_part_digest, names))


def _compute_part_digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:_PART_DIGEST_CHARACTERS]


def _derive_notification_id(key: str, occurrence: object) -> str:
    return hashlib.sha256(f"{key} {occurrence}".encode()).hexdigest()[:16]


def merge_states_from_other_nodes(
    state: NotificationState, other_states: Iterable[NotificationState], unix_now: float, *, is_leader: bool
) -> NotificationState:
    """Add the notifications that other nodes sent during the last day, while there was no leader.

    An alert that another node has resolved counts as a new alert if it recurs. A leader still merges such an alert,
    because it has to send the resolution.
    """
    merged = dict(state.problems)
    published = [item for other_state in other_states for item in other_state.problems.items()]
    # The latest notification comes first, because a node may still publish the notification of an earlier outage.
    for key, remote in sorted(published, key=lambda item: item[1].delivered, reverse=True):
        local = merged.get(key)
        is_newer = local is None or not local.delivered or (local.over and local.over < remote.delivered)
        if is_newer and (is_leader or not remote.over) and unix_now - remote.delivered < SECONDS_PER_DAY:
            merged[key] = replace(remote, gone=0.0, over=0.0)
    return replace(state, problems=merged)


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
            update = _build_alert_notification(alerts[key], tracked, unix_now, base_url)
            updates_by_incident.setdefault(tracked.incident_id, []).append(update)
        else:
            unsent_by_cause.setdefault(alerts[key].cause or key, []).append((alerts[key], tracked))
    due_groups = [  # an alert that is due takes the younger alerts with the same cause along
        [_build_alert_notification(alert, tracked, unix_now, base_url) for alert, tracked in unsent]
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
                not tracked.gone
                or unix_now - tracked.gone < _compute_resolve_delay(tracked, delay_seconds)
                or is_retry_delayed(state, key, unix_now)
            ):
                unresolved_ids.add(notification_id)
    resolutions = [
        _build_resolved_notification(notification_id, group, is_dismissed)
        for notification_id, group in sent_by_id.items()
        if notification_id not in unresolved_ids
    ]
    return [
        *_merge_notifications_if_many([_merge_same_cause_notifications(group) for group in due_groups]),
        *(_build_incident_update(incident_id, updates) for incident_id, updates in updates_by_incident.items()),
        *(resolutions if incidents else _merge_resolutions(resolutions, state)),
    ]


def _group_delivered_alerts_by_cause(
    state: NotificationState, alerts: Mapping[str, Alert], active_after: float
) -> Mapping[str, list[TrackedAlert]]:
    """Return the delivered alerts that are active, or have ended later than `active_after`.

    Each alert has only the outages that still last, so that an ended outage hides no new outage on another host.
    """
    groups: dict[str, list[TrackedAlert]] = {}
    for key, tracked in state.problems.items():
        if tracked.cause and tracked.delivered and (not tracked.gone or tracked.gone > active_after):
            active_outages = _list_outage_digests(alerts[key].outages) if key in alerts else ()
            lasting_outages = tuple(outage for outage in tracked.outages if outage in active_outages)
            groups.setdefault(tracked.cause, []).append(replace(tracked, outages=lasting_outages))
    return groups


def is_retry_delayed(state: NotificationState, subject_key: str, unix_now: float) -> bool:
    """Return True if it is too early to retry the notification about an alert or the digest."""
    failures = state.attempts.get(subject_key)
    return failures is not None and should_wait_until(failures.again, unix_now, MAX_RETRY_DELAY_SECONDS)


def _compute_resolve_delay(tracked: TrackedAlert, delay_seconds: float) -> float:
    """Return how many seconds an alert must be inactive to count as resolved. Recurrences lengthen the delay."""
    return max(delay_seconds, Backoff(delay_seconds, SECONDS_PER_DAY / 2).get_delay(tracked.returns))


def _build_alert_notification(alert: Alert, tracked: TrackedAlert, unix_now: float, base_url: str) -> Notification:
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
        _format_notification_footer(notification_id),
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


def _build_incident_update(incident_id: str, notifications: Sequence[Notification]) -> Notification:
    """Return one notification for an open incident. Another ID would open an incident that no resolution closes."""
    update, *others = notifications
    if others:
        title = f"{update.title}, and {len(others)} more"
        lines = (_strip_footer(update), "", "Further alerts:", *_format_title_list(others))
        update = _build_merged_notification(notifications, title, *lines)
    if update.incident_id == incident_id:
        return update
    update_id = f"{incident_id}-{update.id}"
    return replace(update, id=update_id, text=f"{_strip_footer(update)}\n\n{_format_notification_footer(update_id)}")


def _strip_footer(notification: Notification) -> str:
    return notification.text.rpartition("\n\n")[0]


def _build_resolved_notification(
    notification_id: str, tracked_alerts: Sequence[tuple[str, TrackedAlert]], is_dismissed: Callable[[str], bool]
) -> Notification:
    """Return the notification that resolves all alerts of the notification with this ID."""
    first, *others = (tracked for _, tracked in tracked_alerts)
    since = min(tracked.since for _, tracked in tracked_alerts)
    ended_at = max(tracked.gone for _, tracked in tracked_alerts)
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
        text=f"{text}\n\n{_format_notification_footer(notification_id + RESOLVED_ID_SUFFIX)}",
        about=[key for key, _ in tracked_alerts],
        over=True,
    )


def _merge_same_cause_notifications(notifications: Sequence[Notification]) -> Notification:
    """Return a single notification for alerts that have the same cause."""
    first, *others = notifications
    if not others:
        return first
    title = f"{first.title}, and {len(others)} more with the same cause"
    return _build_merged_notification(
        notifications, title, _strip_footer(first), "", "Alerts with the same cause:", *_format_title_list(others)
    )


def _merge_resolutions(resolutions: Sequence[Notification], state: NotificationState) -> Sequence[Notification]:
    """Return a single resolution for the alerts that have shared a notification, and end together."""
    if len(resolutions) > _MAX_SEPARATE_NOTIFICATIONS:
        return _merge_notifications_if_many(resolutions)
    groups: dict[str, list[Notification]] = {}
    for resolution in resolutions:
        groups.setdefault(state.problems[resolution.about[0]].within or resolution.id, []).append(resolution)
    merged = []
    for group in groups.values():
        first, *others = group
        title = f"{first.title}, and {len(others)} more"
        merged.append(_build_merged_notification(group, title, *_format_title_list(group)) if others else first)
    return merged


def _merge_notifications_if_many(notifications: Sequence[Notification]) -> Sequence[Notification]:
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
    notification_id = _derive_notification_id("", " ".join(sorted(notification.id for notification in notifications)))
    return Notification(
        id=notification_id,
        title=title,
        text="\n".join((*lines, "", _format_notification_footer(notification_id))),
        severity=min((notification.severity for notification in notifications), key=lambda severity: severity.rank),
        about=[key for notification in notifications for key in notification.about],
        over=all(notification.over for notification in notifications),
    )


def _format_title_list(notifications: Sequence[Notification]) -> Sequence[str]:
    overflow = (
        [f"- and {len(notifications) - _MAX_LISTED_TITLES} more"] if len(notifications) > _MAX_LISTED_TITLES else []
    )
    return [*(f"- {notification.title}" for notification in notifications[:_MAX_LISTED_TITLES]), *overflow]


def mark_notifications_attempted(
    state: NotificationState, notifications: Iterable[Notification], unix_now: float
) -> NotificationState:
    """Return the state to store before these notifications are sent."""
    return _set_timestamp_if_unset(
        state,
        [key for notification in notifications if not notification.over for key in notification.about],
        "tried",
        unix_now,
    )


def mark_notification_delivered(
    state: NotificationState, notification: Notification, unix_now: float
) -> NotificationState:
    """Return the state after a notification has reached the receiver."""
    attempts = {key: failures for key, failures in state.attempts.items() if key not in notification.subject_keys}
    state = replace(state, attempts=attempts)
    if notification.digest:
        return replace(state, digest=notification.digest)
    updated = _set_timestamp_if_unset(
        mark_notifications_attempted(state, [notification], unix_now),
        notification.about,
        "over" if notification.over else "delivered",
        unix_now,
    )
    if notification.over or len(notification.about) == 1:
        return updated
    merged_alerts = {key: replace(updated.problems[key], within=notification.incident_id) for key in notification.about}
    return replace(updated, problems={**updated.problems, **merged_alerts})


def _set_timestamp_if_unset(
    state: NotificationState, alert_keys: Iterable[str], field: str, unix_now: float
) -> NotificationState:
    """Set a timestamp field of these alerts to `unix_now`, unless the field is already set."""
    changed = {}
    for key in alert_keys:
        tracked = state.problems[key]
        if not getattr(tracked, field):
            changed[key] = replace(tracked, **{field: unix_now})
    return replace(state, problems={**state.problems, **changed})


def find_due_digest_month(state: NotificationState, now: datetime, zone: tzinfo) -> str:
    """Return the month for which a digest is due, or an empty string.

    A digest is due at 8:00 on the first day of the next month, in the receiver's time zone. A new receiver gets its
    first digest after its first month.
    """
    local = now.astimezone(zone)
    is_too_early = local.day == 1 and local.hour < _DIGEST_HOUR
    return (
        _format_previous_month(local)
        if state.digest and state.digest < _format_previous_month(local) and not is_too_early
        else ""
    )


def initialize_digest_month(state: NotificationState, now: datetime, zone: tzinfo) -> NotificationState:
    """Return the state with the previous month as its last digest, if it has no valid digest month yet.

    A later month is invalid: that digest was sent while the clock was ahead.
    """
    previous_month = _format_previous_month(now.astimezone(zone))
    return state if "" < state.digest <= previous_month else replace(state, digest=previous_month)


def _format_previous_month(local_time: datetime) -> str:
    return f"{local_time.year - 1}-12" if local_time.month == 1 else f"{local_time.year}-{local_time.month - 1:02d}"


def build_digest_notification(month: str, lines: Iterable[str], receiver: str) -> Notification:
    """Return the digest for a month."""
    notification_id = _derive_notification_id(f"digest {receiver}", month)
    return Notification(
        id=notification_id,
        title=f"Certificate summary for {month}",
        text="\n".join((*lines, "", _format_notification_footer(notification_id))),
        digest=month,
    )


def build_test_notification(unix_now: float, sender: str) -> Notification:
    """Return a test notification."""
    notification_id = _derive_notification_id("test", unix_now)
    text = f"Notifications from {sender} work. You will be notified of each alert, and again when it is resolved."
    return Notification(
        id=notification_id, title="Test notification", text=f"{text}\n\n{_format_notification_footer(notification_id)}"
    )


def format_timestamp(unix_seconds: float) -> str:
    """Format a time for display, such as `24 Nov 2026 17:05 UTC`."""
    return format_utc_time_with_month_name(datetime.fromtimestamp(unix_seconds, UTC))


def _format_notification_footer(notification_id: str) -> str:
    return f"Notification ID: {notification_id}"


_FIRST_RETRY_DELAY_SECONDS = 30.0  # doubles per attempt; quadruples if delivery is uncertain
_MAX_UNCERTAIN_ATTEMPTS = 5  # then the notification counts as delivered; takes about 45 minutes


class NotificationSendResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one attempt to send a notification.

    `missed_targets` maps each target that still needs the notification to whether it may have been delivered there
    nevertheless. A target that rejects a notification permanently, while others accept it, is not retried. If no target
    accepted the notification, `refused` means that the service did respond, so another notification may succeed.
    """

    reached: bool
    refused: bool = False
    uncertain: bool = False
    missed_targets: Mapping[str, bool] = {}


def apply_send_result(
    state: NotificationState, target: str, notification: Notification, result: NotificationSendResult, unix_now: float
) -> NotificationState:
    """Return a receiver's state after an attempt to notify one lagging `target`, or all targets if that is empty."""
    if target:
        target_state = state.apart[target]
        done = result.reached or result.refused
        target_state = (
            mark_notification_delivered(target_state, notification, unix_now)
            if done
            else _record_failed_send(target_state, notification, unix_now, uncertain=result.uncertain)
        )
        return replace(state, apart={**state.apart, target: target_state})
    if not result.reached:
        return _record_failed_send(state, notification, unix_now, uncertain=result.uncertain)
    lagging = dict(state.apart)
    for missed_target, uncertain in result.missed_targets.items():
        lagging[missed_target] = _record_failed_send(
            _add_missed_notification(lagging.get(missed_target, NotificationState()), state, notification),
            notification,
            unix_now,
            uncertain=uncertain,
        )
    for delayed_target in iter_targets_in_backoff(state, unix_now):
        target_state = _add_missed_notification(lagging[delayed_target], state, notification)
        latest_retry = max(target_state.attempts.values(), key=lambda failures: failures.again)
        lagging[delayed_target] = replace(
            target_state, attempts={**target_state.attempts, **dict.fromkeys(notification.subject_keys, latest_retry)}
        )
    return replace(mark_notification_delivered(state, notification, unix_now), apart=lagging)


def _add_missed_notification(
    target_state: NotificationState, receiver_state: NotificationState, notification: Notification
) -> NotificationState:
    """Return the state of a lagging target after it has missed another notification."""
    if notification.digest:
        return replace(target_state, digest=receiver_state.digest)
    missed = {key: receiver_state.problems[key] for key in notification.about}
    if notification.over:  # a target that never got an alert does not need its resolution
        return replace(target_state, problems={**missed, **target_state.problems})
    return replace(target_state, problems={**target_state.problems, **missed})


def _record_failed_send(
    state: NotificationState, notification: Notification, unix_now: float, *, uncertain: bool
) -> NotificationState:
    """Return the state after a failed attempt.

    After several uncertain attempts, the notification counts as delivered.
    """
    previous = [state.attempts[key] for key in notification.subject_keys if key in state.attempts]
    attempt_count = max((failures.number for failures in previous), default=0) + 1
    uncertain_count = max((failures.unsure for failures in previous), default=0)
    if uncertain:
        uncertain_count += 1
    if uncertain_count >= _MAX_UNCERTAIN_ATTEMPTS:
        return mark_notification_delivered(state, notification, unix_now)
    delay = Backoff(
        _FIRST_RETRY_DELAY_SECONDS, MAX_RETRY_DELAY_SECONDS, growth_factor=4.0 if uncertain else 2.0
    ).get_delay(attempt_count - 1)
    attempts = FailedSendAttempts(number=attempt_count, unsure=uncertain_count, again=unix_now + delay)
    return replace(state, attempts={**state.attempts, **dict.fromkeys(notification.subject_keys, attempts)})


def iter_targets_in_backoff(state: NotificationState, unix_now: float) -> Iterator[str]:
    """Yield the lagging targets whose next retry is not due yet."""
    for target, target_state in state.apart.items():
        if any(is_retry_delayed(target_state, key, unix_now) for key in target_state.attempts):
            yield target


def prune_lagging_targets(state: NotificationState) -> NotificationState:
    """Return the state without the missed notifications that targets have since received or no longer need."""
    lagging = {}
    for target, target_state in state.apart.items():
        problems = {
            key: tracked
            for key, tracked in target_state.problems.items()
            if _is_target_missing_notification(tracked, state.problems.get(key))
        }
        digest = target_state.digest if target_state.digest < state.digest else ""
        if problems or digest:
            attempts = {key: failures for key, failures in target_state.attempts.items() if key in problems or digest}
            lagging[target] = replace(target_state, problems=problems, digest=digest, attempts=attempts)
    return replace(state, apart=lagging)


def _is_target_missing_notification(at_target: TrackedAlert, at_receiver: TrackedAlert | None) -> bool:
    """Return True if a target still needs the notification of an alert, or of its resolution."""
    return (
        at_receiver is not None
        and at_receiver.id == at_target.id
        and not at_target.over
        and bool(at_target.delivered) == bool(at_receiver.over)
    )


def filter_state_by_alert(state: NotificationState, alert_key: str) -> NotificationState:
    """Return the part of a state that concerns one alert."""
    return NotificationState(
        problems={tracked_key: tracked for tracked_key, tracked in state.problems.items() if tracked_key == alert_key},
        attempts={
            tracked_key: failures for tracked_key, failures in state.attempts.items() if tracked_key == alert_key
        },
        apart={target: filter_state_by_alert(target_state, alert_key) for target, target_state in state.apart.items()},
    )


def downgrade_state_to_format_31(state: NotificationState) -> NotificationState:
    """Return the state without the fields that storage format 31 lacks."""
    problems = {key: replace(tracked, reminder_for=0.0) for key, tracked in state.problems.items()}
    apart = {target: downgrade_state_to_format_31(target_state) for target, target_state in state.apart.items()}
    return replace(state, problems=problems, apart=apart, reminders_since=0.0)


def downgrade_state_to_format_28(state: NotificationState) -> NotificationState:
    """Return the state without the fields that storage format 28 lacks."""
    problems = {key: replace(tracked, rank=None, cause="", outages=()) for key, tracked in state.problems.items()}
    apart = {target: downgrade_state_to_format_28(target_state) for target, target_state in state.apart.items()}
    return downgrade_state_to_format_31(replace(state, problems=problems, apart=apart))


def downgrade_state_to_format_11(state: NotificationState) -> NotificationState:
    """Return the state without the fields that storage format 11 lacks (domain/cluster/formats.py)."""
    problems = {key: replace(tracked, within="", parts="", additions=0) for key, tracked in state.problems.items()}
    return downgrade_state_to_format_28(replace(state, problems=problems, attempts={}, apart={}, address=""))
