"""Updates a receiver's state with the alerts that have started, become worse or ended."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable, Mapping
from datetime import UTC, datetime

from msgspec.structs import replace

from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.level import compute_level
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.notifications.messages import (
    derive_notification_id,
)
from acme_manager.domain.notifications.state import (
    DIGEST_KEY,
    NotificationState,
    TrackedAlert,
)
from acme_manager.domain.times import SECONDS_PER_DAY

_ESCALATION_BACKOFF = Backoff(10.0, 3600.0)  # between notifications about an alert that has become worse
_MAX_TRACKED_ALERTS = 200  # per receiver, because the state is part of a storage record
_MAX_STORED_TITLE_CHARACTERS = 200
_MAX_TRACKED_PARTS = 20  # per alert; further parts cause no notification
_PART_DIGEST_CHARACTERS = 6
_TIMESTAMP_FIELDS = ("since", "inactive_since", "tried", "delivered", "over")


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
        inactive_since = tracked.inactive_since or (0.0 if key in hidden_keys or key in superseded_keys else unix_now)
        should_keep = tracked.tried or tracked.over or not inactive_since or unix_now - inactive_since < delay_seconds
        if not should_keep and tracked.returns:
            should_keep = True
            tracked = replace(tracked, over=unix_now)  # noqa: PLW2901
        inactive = replace(tracked, inactive_since=inactive_since)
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
    outages = list_outage_digests(alert.outages)
    if tracked is None or tracked.over:  # new, or recurred after its resolution was sent
        return TrackedAlert(
            id=derive_notification_id(alert.key, alert.episode or unix_now),
            title=title,
            since=since,
            ends_at=planned_end,
            worse=escalated_at,
            rank=level.rank,
            cause=cause,
            outages=outages,
            parts=_add_part_digests("", alert),
            returns=0 if tracked is None else tracked.returns + 1,
        )
    if tracked.ends_at:  # an alert that has started without a planned end always gets a resolution
        tracked = replace(tracked, ends_at=planned_end)
    if not (tracked.tried and tracked.parts):  # a reduced state has no parts
        tracked = replace(tracked, parts=_add_part_digests("", alert))
    if not tracked.tried or tracked.rank is None:  # an unknown level must not repeat a notification
        tracked = replace(tracked, rank=level.rank, cause=cause, outages=outages)
    if not tracked.tried:
        return replace(tracked, title=title, since=min(since, tracked.since), inactive_since=0.0, worse=escalated_at)
    parts = _add_part_digests(tracked.parts, alert)
    has_new_parts = parts != tracked.parts or not set(outages).issubset(tracked.outages)
    pause_seconds = _ESCALATION_BACKOFF.get_delay(max(tracked.returns, tracked.additions))
    may_notify_again = tracked.delivered <= unix_now - pause_seconds
    if may_notify_again and (has_new_parts or level.is_worse_than(tracked.level)):
        needs_new_id = has_new_parts or level.escalated_at <= tracked.worse  # a later escalation changes the ID itself
        is_addition = needs_new_id or bool(tracked.delivered)
        has_recurred = bool(tracked.inactive_since and tracked.delivered) and not has_new_parts
        return replace(
            tracked,
            title=title,
            inactive_since=0.0,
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
    return replace(tracked, inactive_since=0.0, returns=tracked.returns + bool(tracked.inactive_since))


def _add_part_digests(known_digests: str, alert: Alert) -> str:
    """Add the digests of an alert's parts. A resolved part stays known, so a part that flaps notifies only once."""
    digests = dict.fromkeys(known_digests.split())
    for part in alert.parts:
        if len(digests) >= _MAX_TRACKED_PARTS:
            break
        digests[_compute_part_digest(part)] = None
    return " ".join(digests)


def list_outage_digests(outages: tuple[str, ...]) -> tuple[str, ...]:
    """Return the digests of an alert's outages. More outages than the history can hold count as one large outage."""
    names = outages if len(outages) <= _MAX_TRACKED_PARTS else ("many",)
    return tuple(map(_compute_part_digest, names))


def _compute_part_digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:_PART_DIGEST_CHARACTERS]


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
            merged[key] = replace(remote, inactive_since=0.0, over=0.0)
    return replace(state, problems=merged)
