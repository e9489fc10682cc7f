"""Records the attempts to send notifications, and decides when a failed attempt is retried.

A receiver's address may have several targets, and no target gets a delivered notification twice. A target that missed a
notification is tracked separately until it has caught up, with its own state and its own backoff.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.notifications.messages import (
    Notification,
)
from acme_manager.domain.notifications.state import (
    FailedSendAttempts,
    NotificationState,
    TrackedAlert,
)

MAX_RETRY_DELAY_SECONDS = 3600.0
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


def is_retry_delayed(state: NotificationState, subject_key: str, unix_now: float) -> bool:
    """Return True if it is too early to retry the notification about an alert or the digest."""
    failures = state.attempts.get(subject_key)
    return failures is not None and should_wait_until(failures.again, unix_now, MAX_RETRY_DELAY_SECONDS)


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
    merged_alerts = {
        key: replace(updated.problems[key], merged_into=notification.incident_id) for key in notification.about
    }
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


def apply_send_result(
    state: NotificationState, target: str, notification: Notification, result: NotificationSendResult, unix_now: float
) -> NotificationState:
    """Return a receiver's state after an attempt to notify one lagging `target`, or all targets if that is empty."""
    if target:
        target_state = state.lagging_targets[target]
        done = result.reached or result.refused
        target_state = (
            mark_notification_delivered(target_state, notification, unix_now)
            if done
            else _record_failed_send(target_state, notification, unix_now, uncertain=result.uncertain)
        )
        return replace(state, lagging_targets={**state.lagging_targets, target: target_state})
    if not result.reached:
        return _record_failed_send(state, notification, unix_now, uncertain=result.uncertain)
    lagging = dict(state.lagging_targets)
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
    return replace(mark_notification_delivered(state, notification, unix_now), lagging_targets=lagging)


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
    for target, target_state in state.lagging_targets.items():
        if any(is_retry_delayed(target_state, key, unix_now) for key in target_state.attempts):
            yield target


def prune_lagging_targets(state: NotificationState) -> NotificationState:
    """Return the state without the missed notifications that targets have since received or no longer need."""
    lagging = {}
    for target, target_state in state.lagging_targets.items():
        problems = {
            key: tracked
            for key, tracked in target_state.problems.items()
            if _is_target_missing_notification(tracked, state.problems.get(key))
        }
        digest = target_state.digest if target_state.digest < state.digest else ""
        if problems or digest:
            attempts = {key: failures for key, failures in target_state.attempts.items() if key in problems or digest}
            lagging[target] = replace(target_state, problems=problems, digest=digest, attempts=attempts)
    return replace(state, lagging_targets=lagging)


def _is_target_missing_notification(at_target: TrackedAlert, at_receiver: TrackedAlert | None) -> bool:
    """Return True if a target still needs the notification of an alert, or of its resolution."""
    return (
        at_receiver is not None
        and at_receiver.id == at_target.id
        and not at_target.over
        and bool(at_target.delivered) == bool(at_receiver.over)
    )
