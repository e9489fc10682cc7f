"""Tests that each target of a receiver gets every notification once, regardless of failures at other targets."""

from __future__ import annotations

import attrs
from hypothesis import example, given
from hypothesis import strategies as st

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.delivery import (
    NotificationSendResult,
    apply_send_result,
    is_retry_delayed,
    iter_targets_in_backoff,
    mark_notifications_attempted,
    prune_lagging_targets,
)
from acme_manager.domain.notifications.digest import build_digest_notification
from acme_manager.domain.notifications.schedule import list_due_notifications
from acme_manager.domain.notifications.state import DIGEST_KEY, NotificationState, filter_state_by_alert
from acme_manager.domain.notifications.tracking import track_active_alerts

MINUTE = 60.0
DAY = 86400.0
SENT = NotificationSendResult(reached=True)
UNREACHABLE = NotificationSendResult(reached=False)


@attrs.define
class Receiver:
    """Simulates a receiver without notification delay, and records which target got which notification."""

    incidents: bool = False
    state: NotificationState = attrs.field(factory=NotificationState)
    now: float = 1e9
    received: list[tuple[str, str]] = attrs.field(factory=list)
    ids: list[tuple[str, str]] = attrs.field(factory=list)

    def check_alerts(
        self, *alert_keys: str, ann: bool = True, joe: NotificationSendResult = SENT, later: float = MINUTE
    ) -> list[tuple[str, str]]:
        """Advance the clock, and send due notifications to Ann (reachable if `ann`) and Joe (with result `joe`)."""
        self.now += later
        alerts = {key: Alert(key=key, severity=Severity.BAD, title=key) for key in alert_keys}
        self.state = prune_lagging_targets(track_active_alerts(self.state, alerts, self.now, 0.0))
        before = len(self.received)
        for target, state in {"": self.state, **self.state.lagging_targets}.items():
            for message in list_due_notifications(state, alerts, self.now, 0.0, incidents=self.incidents):
                outcome = joe
                to_joe = target or "joe" not in iter_targets_in_backoff(self.state, self.now)
                if not target:
                    self.state = mark_notifications_attempted(self.state, [message], self.now)
                    missed = {} if joe.reached or joe.refused or not to_joe else {"joe": joe.uncertain}
                    outcome = NotificationSendResult(reached=ann or joe.reached, missed_targets=missed)
                to = ["ann"] if ann and not target else []
                to += ["joe"] if to_joe and (joe.reached or joe.uncertain) else []
                self.received += [(recipient, message.title) for recipient in to]
                self.ids += [(recipient, message.id) for recipient in to]
                self.state = apply_send_result(self.state, target, message, outcome, self.now)
        return self.received[before:]


def test_permanent_refusal_by_one_target_does_not_block_others() -> None:
    refused = NotificationSendResult(reached=False, refused=True)
    receiver = Receiver()
    assert receiver.check_alerts("a", joe=refused) == [("ann", "a")]
    assert receiver.check_alerts("a", "b", joe=refused) == [("ann", "b")]
    assert receiver.check_alerts("a", "b", joe=refused, later=DAY) == []
    assert not receiver.state.lagging_targets
    assert receiver.check_alerts("a", "b", "c", joe=UNREACHABLE) == [("ann", "c")]
    assert receiver.check_alerts("a", "b", "c", joe=refused) == receiver.check_alerts("a", "b", "c", later=DAY) == []


def test_unreachable_target_catches_up_without_duplicates_for_others() -> None:
    receiver = Receiver()
    assert receiver.check_alerts("a", joe=UNREACHABLE) == [("ann", "a")]
    assert receiver.check_alerts("a", "b", joe=UNREACHABLE, later=1) == [("ann", "b")]
    assert receiver.check_alerts("a", "b", "c", later=1) == [("ann", "c")]  # Joe is in backoff
    assert receiver.check_alerts("a", "b", "c") == [("joe", "a"), ("joe", "b"), ("joe", "c")]
    assert receiver.check_alerts("b", "c", joe=UNREACHABLE) == [("ann", "Resolved: a")]
    assert receiver.check_alerts("b", "c") == [("joe", "Resolved: a")]
    assert receiver.check_alerts("b", "c", later=DAY / 2) == []
    assert not receiver.state.lagging_targets


@example([({"a", "b"}, True, UNREACHABLE, 1.0), ({"b"}, True, UNREACHABLE, 1.0), ({"b"}, True, UNREACHABLE, 1.0)])
@given(
    st.lists(
        st.tuples(
            st.sets(st.sampled_from("ab")),
            st.booleans(),
            st.sampled_from((SENT, UNREACHABLE)),
            st.sampled_from((1.0, MINUTE, 60 * MINUTE, DAY)),
        ),
        max_size=20,
    )
)
def test_no_target_gets_duplicates_and_state_ends_empty(
    steps: list[tuple[set[str], bool, NotificationSendResult, float]],
) -> None:
    receiver = Receiver()
    for alert_keys, ann, joe, later in steps:
        receiver.check_alerts(*sorted(alert_keys), ann=ann, joe=joe, later=later)
        assert all(
            state.attempts.keys() <= state.problems.keys()
            for state in (receiver.state, *receiver.state.lagging_targets.values())
        )
    assert len(set(receiver.ids)) == len(receiver.ids)
    for _ in range(4):
        receiver.check_alerts(later=DAY)
    assert receiver.state == NotificationState()


def test_state_is_filtered_to_one_alert() -> None:
    receiver = Receiver()
    receiver.check_alerts("a", "b", joe=UNREACHABLE)
    filtered = filter_state_by_alert(receiver.state, "a")
    assert [list(ledger.problems) for ledger in (filtered, filtered.lagging_targets["joe"])] == [["a"], ["a"]]
    assert list(filtered.lagging_targets["joe"].attempts) == ["a"]


def test_alert_resolved_before_delivery_is_not_sent() -> None:
    receiver = Receiver()
    receiver.check_alerts("a", joe=UNREACHABLE)
    assert receiver.check_alerts(joe=UNREACHABLE) == [("ann", "Resolved: a")]
    assert receiver.check_alerts(later=DAY / 2) == []
    receiver.check_alerts("a", joe=UNREACHABLE)
    receiver.check_alerts(joe=UNREACHABLE)
    assert receiver.check_alerts("a", later=60 * MINUTE) == [("ann", "a"), ("joe", "a")]


def test_uncertain_delivery_is_retried_a_limited_number_of_times() -> None:
    uncertain = NotificationSendResult(reached=False, uncertain=True)
    receiver = Receiver()
    while len(receiver.received) < 6:
        receiver.check_alerts("a", joe=uncertain)
    assert 40 * MINUTE < receiver.now - 1e9 < 50 * MINUTE
    assert receiver.received == [("ann", "a"), *[("joe", "a")] * 5]
    assert receiver.check_alerts("a", joe=uncertain, later=DAY) == []
    alone = Receiver()
    for alert_keys, title in (["a"], "a"), ([], "Resolved: a"):
        for _ in range(1000):
            alone.check_alerts(*alert_keys, ann=False, joe=UNREACHABLE)
        assert 15 < alone.state.attempts["a"].number < 30  # retried hourly, indefinitely
        assert alone.check_alerts(*alert_keys, later=3600) == [("ann", title), ("joe", title)]
        assert not alone.state.attempts


def test_incident_is_resolved_when_all_its_alerts_are() -> None:
    many = [f"problem {number}" for number in range(12)]
    receiver = Receiver(incidents=True)
    assert receiver.check_alerts(*many) == [("ann", "12 new alerts"), ("joe", "12 new alerts")]
    assert receiver.check_alerts(*many[:1]) == []
    (incident_id,) = {tracked.merged_into for tracked in receiver.state.problems.values()}
    state = track_active_alerts(receiver.state, {}, receiver.now + 1, 0.0)
    (resolved,) = list_due_notifications(state, {}, receiver.now + 2, 0.0, incidents=True)
    assert resolved.id == f"{incident_id}-over"
    assert receiver.check_alerts() == [
        ("ann", "Resolved: problem 0, and 11 more"),
        ("joe", "Resolved: problem 0, and 11 more"),
    ]


def test_digest_is_resent_to_targets_that_missed_it() -> None:
    digest = build_digest_notification("2026-12", ["all is well"], "ops")
    before = NotificationState(digest="2026-11")
    after = apply_send_result(
        before, "", digest, NotificationSendResult(reached=True, missed_targets={"joe": False}), 1e9
    )
    assert (after.digest, prune_lagging_targets(after).lagging_targets["joe"].digest) == ("2026-12", "2026-11")
    assert not prune_lagging_targets(apply_send_result(after, "joe", digest, SENT, 1e9)).lagging_targets
    failed = track_active_alerts(apply_send_result(before, "", digest, UNREACHABLE, 1e9), {}, 1e9, 0.0)
    assert [is_retry_delayed(failed, DIGEST_KEY, 1e9 + later) for later in (1, MINUTE)] == [True, False]
