"""Properties of notifications when alerts flap, notifications get lost and leaders change."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.alerts import (
    Alert,
    Notification,
    NotificationState,
    list_due_notifications,
    mark_notification_delivered,
    mark_notifications_attempted,
    track_active_alerts,
)
from acme_manager.domain.severity import Severity

_PATIENCE = 900.0
_TROUBLES = {"x": Alert(key="x", tone=Severity.BAD, title="It is broken")}
_DAY = 86400.0

# Seconds until the next look, whether the problem is there, whether a message arrives, and whether we hear of that.
_looks = st.tuples(st.floats(1, _PATIENCE / 2), st.booleans(), st.booleans(), st.booleans())


def follow(looks: list[tuple[float, bool, bool, bool]]) -> list[tuple[float, Notification]]:
    """All messages that arrive, with the times. A leader that hears nothing of it has died: the next one has only the
    ledger from before."""
    ledger, now, sent = NotificationState(), 1e9, []
    for pause, there, arrives, heard in looks:
        now += pause
        troubles = _TROUBLES if there else {}
        ledger = track_active_alerts(ledger, troubles, now, _PATIENCE)
        messages = list_due_notifications(ledger, troubles, now, _PATIENCE)
        ledger = mark_notifications_attempted(ledger, messages, now)
        for message in messages:
            if arrives:
                sent.append((now, message))
            if arrives and heard:
                ledger = mark_notification_delivered(ledger, message, now)
    for _ in range(4):
        now += _DAY
        ledger = track_active_alerts(ledger, {}, now, _PATIENCE)
        for message in list_due_notifications(ledger, {}, now, _PATIENCE):
            ledger = mark_notification_delivered(ledger, message, now)
    assert ledger == NotificationState(), "once all is over, nothing is left"
    return sent


@given(st.lists(_looks, max_size=200))
def test_each_alert_notifies_once_when_raised_and_once_when_resolved(
    looks: list[tuple[float, bool, bool, bool]],
) -> None:
    notifications = list({message.id: message for _, message in follow(looks)}.values())
    for before, after in pairwise(notifications):
        assert after.kind == "problem" if before.kind == "solved" else after.id == f"{before.id}-over"


@given(st.lists(st.tuples(st.floats(1, _PATIENCE / 2), st.booleans()), min_size=5, max_size=300))
def test_briefly_resolved_alert_notifies_once(looks: list[tuple[float, bool]]) -> None:
    steady = [(pause, there or bool(number % 2), True, True) for number, (pause, there) in enumerate(looks)]
    assert len(follow(steady)) <= 1


@given(st.lists(st.tuples(st.floats(1, 7200), st.booleans()), max_size=300))
def test_flapping_alert_sends_few_notifications(looks: list[tuple[float, bool]]) -> None:
    sent = follow([(pause, there, True, True) for pause, there in looks])
    for at, _ in sent:
        assert len([notification for other, notification in sent if at <= other < at + _DAY]) <= 16
