"""Properties of notifications when alerts flap, notifications get lost and leaders change."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.delivery import mark_notification_delivered, mark_notifications_attempted
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.notifications.schedule import list_due_notifications
from acme_manager.domain.notifications.state import NotificationState
from acme_manager.domain.notifications.tracking import track_active_alerts

_DELAY_SECONDS = 900.0
_ALERTS = {"x": Alert(key="x", severity=Severity.BAD, title="It is broken")}
_DAY = 86400.0

# Seconds until the next check, whether the alert is active, whether a notification arrives, and whether it is
# confirmed.
_checks = st.tuples(st.floats(1, _DELAY_SECONDS / 2), st.booleans(), st.booleans(), st.booleans())


def follow(checks: list[tuple[float, bool, bool, bool]]) -> list[tuple[float, Notification]]:
    """Return all notifications that arrive, with their times.

    A missing confirmation means that the leader has died: its successor has only the previous ledger.
    """
    ledger, now, sent = NotificationState(), 1e9, []
    for pause, there, arrives, acknowledged in checks:
        now += pause
        alerts = _ALERTS if there else {}
        ledger = track_active_alerts(ledger, alerts, now, _DELAY_SECONDS)
        messages = list_due_notifications(ledger, alerts, now, _DELAY_SECONDS)
        ledger = mark_notifications_attempted(ledger, messages, now)
        for message in messages:
            if arrives:
                sent.append((now, message))
            if arrives and acknowledged:
                ledger = mark_notification_delivered(ledger, message, now)
    for _ in range(4):
        now += _DAY
        ledger = track_active_alerts(ledger, {}, now, _DELAY_SECONDS)
        for message in list_due_notifications(ledger, {}, now, _DELAY_SECONDS):
            ledger = mark_notification_delivered(ledger, message, now)
    assert ledger == NotificationState(), "once all is over, nothing is left"
    return sent


@given(st.lists(_checks, max_size=200))
def test_each_alert_notifies_once_when_raised_and_once_when_resolved(
    checks: list[tuple[float, bool, bool, bool]],
) -> None:
    notifications = list({message.id: message for _, message in follow(checks)}.values())
    for before, after in pairwise(notifications):
        assert after.kind == "problem" if before.kind == "solved" else after.id == f"{before.id}-over"


@given(st.lists(st.tuples(st.floats(1, _DELAY_SECONDS / 2), st.booleans()), min_size=5, max_size=300))
def test_briefly_resolved_alert_notifies_once(checks: list[tuple[float, bool]]) -> None:
    steady = [(pause, there or bool(number % 2), True, True) for number, (pause, there) in enumerate(checks)]
    assert len(follow(steady)) <= 1


@given(st.lists(st.tuples(st.floats(1, 7200), st.booleans()), max_size=300))
def test_flapping_alert_sends_few_notifications(checks: list[tuple[float, bool]]) -> None:
    sent = follow([(pause, there, True, True) for pause, there in checks])
    for at, _ in sent:
        assert len([notification for other, notification in sent if at <= other < at + _DAY]) <= 16
