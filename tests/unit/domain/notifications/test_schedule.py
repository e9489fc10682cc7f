from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.delivery import mark_notification_delivered, mark_notifications_attempted
from acme_manager.domain.notifications.digest import (
    build_digest_notification,
    find_due_digest_month,
    initialize_digest_month,
)
from acme_manager.domain.notifications.messages import Notification, build_test_notification
from acme_manager.domain.notifications.schedule import list_due_notifications
from acme_manager.domain.notifications.state import (
    FailedSendAttempts,
    NotificationState,
    TrackedAlert,
    reduce_state,
)
from acme_manager.domain.notifications.tracking import merge_states_from_other_nodes, track_active_alerts

START = datetime(2026, 11, 24, 12, tzinfo=UTC).timestamp()
MINUTE = 60.0
DELAY_SECONDS = 900.0


def make_alert(key: str = "issuer le", **facts: object) -> Alert:
    return Alert(**{"key": key, "severity": Severity.WARN, "title": "Issuer le is down", "detail": "Refused.", **facts})  # type: ignore[arg-type]


def simulate_notifications(
    steps: str, state: NotificationState | None = None, start: float = START, **facts: object
) -> Iterator[tuple[NotificationState, int, Notification]]:
    """Yield the notifications sent in five-minute steps, in each of which the alert is active (`x`) or not (`.`)."""
    state = state or NotificationState()
    for number, step in enumerate(steps):
        now = start + number * 5 * MINUTE
        alerts = {"issuer le": make_alert(**facts)} if step == "x" else {}
        state = track_active_alerts(state, alerts, now, DELAY_SECONDS)
        for notification in list_due_notifications(state, alerts, now, DELAY_SECONDS):
            state = mark_notification_delivered(state, notification, now)
            yield state, number, notification


@pytest.mark.parametrize(
    ("steps", "sent"),
    [
        ("xxx....", []),  # resolved before the delay
        ("xxxxxx", [(3, "problem")]),
        ("xxxxx......", [(3, "problem"), (8, "solved")]),
        ("x.x.xx.x.x.x", [(4, "problem")]),  # a flapping alert counts as one alert
        ("xxxx..x..x..x", [(3, "problem")]),
        ("xxxx...x...x", [(3, "problem")]),
        ("xxxx.x.......", [(3, "problem"), (12, "solved")]),  # an alert that has recurred must stay inactive for longer
        ("xx.....xxxx......", [(10, "problem"), (14, "solved")]),
        ("xxxx....xxxx.......", [(3, "problem"), (7, "solved"), (11, "problem"), (18, "solved")]),
        ("xxxx....x....xxxx.............", [(3, "problem"), (7, "solved"), (16, "problem"), (29, "solved")]),
    ],
)
def test_alert_is_notified_after_delay_and_again_when_resolved(steps: str, sent: list[tuple[int, str]]) -> None:
    assert [(number, notification.kind) for _, number, notification in simulate_notifications(steps)] == sent


def test_alert_active_since_before_the_delay_is_notified_immediately() -> None:
    since = datetime.fromtimestamp(START, UTC) - timedelta(hours=1)
    ((_, number, notification),) = simulate_notifications("x", since=since)
    assert number == 0
    assert len([*simulate_notifications("xxx", urgent=True, worse=since)]) == 1
    assert "Active since 24 Nov 2026 11:00 UTC." in notification.text


def test_active_alert_is_notified_again_for_each_expired_certificate() -> None:
    def advance(
        state: NotificationState, minutes: float, *expired: float
    ) -> tuple[NotificationState, list[Notification]]:
        now = START + minutes * MINUTE
        worse = datetime.fromtimestamp(START + max(expired) * MINUTE, UTC) if expired else None
        by = datetime.fromtimestamp(START + 99 * MINUTE, UTC)
        alerts = {"issuer le": make_alert(worse=worse, by=by, title=f"{len(expired)} have expired")}
        state = track_active_alerts(state, alerts, now, DELAY_SECONDS)
        sent = []
        for notification in list_due_notifications(state, alerts, now, DELAY_SECONDS):
            state = mark_notification_delivered(state, notification, now)
            sent.append(notification)
        return state, sent

    state, _ = advance(NotificationState(), 0)
    state, (first,) = advance(state, 15)
    state, (second,) = advance(state, 20, 19)
    state, nothing = advance(state, 30, 19)
    state, (third,) = advance(state, 35, 19, 34)
    state, soon = advance(state, 35.5, 19, 34, 35.2)
    state, again = advance(state, 36, 19, 34, 35.2)
    assert (nothing, soon, len(again)) == ([], [], 1)
    assert len({first.id, second.id, third.id}) == 3
    assert len({sent_notification.id.partition("-")[0] for sent_notification in (first, second, third)}) == 1
    without_alerts = track_active_alerts(state, {}, START + 40 * MINUTE, DELAY_SECONDS)
    (resolved,) = list_due_notifications(without_alerts, {}, START + 40 * 60 * MINUTE, DELAY_SECONDS)
    assert (resolved.id, resolved.title) == (first.id + "-over", "Resolved: 3 have expired")
    for notification in (first, second):
        assert "clients will get TLS errors from" in notification.text
    state, _ = advance(NotificationState(), 0)
    state, _ = advance(state, 5, 4)
    state, notifications = advance(state, 15, 4)
    assert (len(notifications), advance(state, 60, 4)[1]) == (1, []), (
        "one that had expired by then is in the first message"
    )
    assert state.problems["issuer le"].title == "1 have expired"


def test_next_leader_resends_unconfirmed_notification_with_same_id() -> None:
    alerts = {"issuer le": make_alert()}
    state = track_active_alerts(NotificationState(), alerts, START, DELAY_SECONDS)
    (first,) = list_due_notifications(state, alerts, START + 1000, DELAY_SECONDS)
    state = track_active_alerts(
        mark_notifications_attempted(state, [first], START + 1000), alerts, START + 2000, DELAY_SECONDS
    )
    (second,) = list_due_notifications(state, alerts, START + 2000, DELAY_SECONDS)
    assert first == second
    assert mark_notifications_attempted(state, [second], START + 2000) == state, "nothing has to be stored again"
    assert (
        list_due_notifications(
            mark_notification_delivered(state, second, START + 2000), alerts, START + 3000, DELAY_SECONDS
        )
        == []
    )


def test_resolution_is_notified_after_unconfirmed_delivery() -> None:
    alerts = {"issuer le": make_alert()}
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    (notification,) = list_due_notifications(state, alerts, START, 0.0)
    state = track_active_alerts(mark_notifications_attempted(state, [notification], START), {}, START + 1, 0.0)
    assert [sent_notification.id for sent_notification in list_due_notifications(state, {}, START + 1, 0.0)] == [
        f"{notification.id}-over"
    ]


def test_notification_links_to_the_troubleshooting_entry():
    alerts = {"issuer le": make_alert(runbook_key="ca_unavailable")}
    (notification,) = list_due_notifications(
        track_active_alerts(NotificationState(), alerts, START, 0.0), alerts, START, 0.0, "https://acme.example.com"
    )
    link = "https://acme.example.com/ui/manual/operations/alert-runbooks.html#an-acme-ca-is-unavailable"
    assert f"\nTroubleshooting: {link}\n" in notification.text


@pytest.mark.parametrize("age_seconds", [0, 240])
@pytest.mark.parametrize("has_escalated", [False, True])
def test_outage_that_has_begun_is_not_predicted(age_seconds: int, has_escalated: bool) -> None:
    began = datetime.fromtimestamp(START - age_seconds, UTC)
    alerts = {"issuer le": make_alert(by=began, worse=began if has_escalated else None)}
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    (notification,) = list_due_notifications(state, alerts, START, 0.0)
    assert notification.text.startswith("An outage is in progress.")
    assert "will" not in notification.text


def test_notification_has_cause_start_time_deadline_and_link() -> None:
    alerts = {"issuer le": make_alert(page="issuers", by=datetime(2026, 11, 28, 14, tzinfo=UTC))}
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    (notification,) = list_due_notifications(state, alerts, START, 0.0, "https://acme.example.com")
    assert notification.title == "Issuer le is down"
    assert notification.text == (
        "Refused.\n\nActive since 24 Nov 2026 12:00 UTC. "
        "Unless this is fixed, clients will get TLS errors from 28 Nov 2026 14:00 UTC.\n\n"
        "Details: https://acme.example.com/ui/issuers\n\n"
        f"Notification ID: {notification.id}"
    )


@pytest.mark.parametrize(
    ("dismissed", "title", "text"),
    [
        (False, "Resolved", "This alert is resolved"),
        (True, "Dismissed", "This alert was dismissed, and is no longer monitored"),
    ],
)
def test_resolved_or_dismissed_notification_states_active_period(dismissed: bool, title: str, text: str) -> None:
    *_, (state, _, _) = simulate_notifications("xxxx")
    state = track_active_alerts(state, {}, START + 30 * MINUTE, DELAY_SECONDS)
    (notification,) = list_due_notifications(
        state, {}, START + 90 * MINUTE, DELAY_SECONDS, is_dismissed=lambda _key: dismissed
    )
    assert notification.title == f"{title}: Issuer le is down"
    assert notification.text.startswith(f"{text}. It was active from 24 Nov 2026 12:00 UTC to 24 Nov 2026 12:30 UTC.")


def test_alerts_with_same_cause_share_a_notification() -> None:
    severities = {"a": Severity.GOOD, "b": Severity.WARN, "c": Severity.WARN}
    alerts = {
        key: make_alert(key, title=f"{key} fails", cause="a typo", severity=severity)
        for key, severity in severities.items()
    }
    alerts["d"] = make_alert("d")
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    notification, other = list_due_notifications(state, alerts, START, 0.0)
    assert (notification.title, notification.about) == ("a fails, and 2 more with the same cause", ["a", "b", "c"])
    assert notification.severity is Severity.WARN
    assert "\n\nAlerts with the same cause:\n- b fails\n- c fails\n\nNotification ID: " in notification.text
    assert other.about == ("d",)
    assert list_due_notifications(mark_notification_delivered(state, notification, START), alerts, START, 0.0) == [
        other
    ]


def test_alerts_that_shared_a_notification_and_end_together_share_a_resolution() -> None:
    alerts = {key: make_alert(key, title=f"{key} fails", cause="a typo") for key in "abc"} | {"d": make_alert("d")}
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    for notification in list_due_notifications(state, alerts, START, 0.0):
        state = mark_notification_delivered(state, notification, START)
    remaining = {"c": alerts["c"]}
    shared, other = list_due_notifications(track_active_alerts(state, remaining, START, 0.0), remaining, START, 0.0)
    assert (shared.title, shared.kind, shared.about) == ("Resolved: a fails, and 1 more", "solved", ["a", "b"])
    assert other.about == ["d"]


def test_due_alert_includes_younger_alerts_with_the_same_cause() -> None:
    alerts = {"a": make_alert("a", cause="a typo")}
    state = track_active_alerts(NotificationState(), alerts, START, DELAY_SECONDS)
    alerts |= {"b": make_alert("b", cause="a typo"), "c": make_alert("c")}
    state = track_active_alerts(state, alerts, START + MINUTE, DELAY_SECONDS)
    (notification,) = list_due_notifications(state, alerts, START + DELAY_SECONDS, DELAY_SECONDS)
    assert notification.about == ["a", "b"]


def test_many_simultaneous_alerts_share_a_notification() -> None:
    alerts = {str(number): make_alert(str(number), title=f"Problem {number}") for number in range(200)}
    alerts["7"] = replace(alerts["7"], severity=Severity.GOOD)
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    (notification,) = list_due_notifications(state, alerts, START, 0.0)
    assert (notification.title, notification.severity) == ("200 new alerts", Severity.WARN)
    assert "- Problem 49\n- and 150 more\n" in notification.text
    some = dict(list(alerts.items())[:50])
    assert (
        "more"
        not in list_due_notifications(track_active_alerts(NotificationState(), some, START, 0.0), some, START, 0.0)[
            0
        ].text
    )
    same = {key: replace(alert, cause="a typo") for key, alert in alerts.items()}
    assert "- Problem 50\n- and 149 more\n" in list_due_notifications(state, same, START, 0.0)[0].text
    state = track_active_alerts(mark_notification_delivered(state, notification, START), {}, START, 0.0)
    (notification,) = list_due_notifications(state, {}, START, 0.0)
    assert (notification.title, notification.kind) == ("200 alerts resolved", "solved")


def test_state_tracks_a_stable_set_of_the_200_most_severe_alerts() -> None:
    many = {
        str(number): make_alert(str(number), severity=Severity.BAD if number > 900 else Severity.WARN)
        for number in range(1000)
    }
    state = track_active_alerts(NotificationState(), many, START, 0.0)
    assert len(state.problems) == 200
    assert {str(number) for number in range(901, 1000)} <= state.problems.keys()
    assert track_active_alerts(state, dict(reversed(many.items())), START, 0.0).problems.keys() == state.problems.keys()


def test_resolution_recorded_with_future_timestamp_is_still_notified() -> None:
    *_, (state, _, _) = simulate_notifications("xxxx")
    state = track_active_alerts(state, {}, START + 9999 * MINUTE, DELAY_SECONDS)
    assert [number for _, number, _ in simulate_notifications("....", state, START + 20 * MINUTE)] == [3]


def test_alert_that_ends_as_scheduled_sends_no_resolution() -> None:
    alerts = {"token": make_alert("token", until=datetime.fromtimestamp(START + 100, UTC))}
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    state = mark_notification_delivered(state, list_due_notifications(state, alerts, START, 0.0)[0], START)
    assert (
        track_active_alerts(replace(state, attempts={"token": FailedSendAttempts()}), {}, START + 100, 0.0)
        == NotificationState()
    )
    for at, kinds in ((START + 50, ["solved"]), (START + 100, [])):
        assert [
            sent_notification.kind
            for sent_notification in list_due_notifications(track_active_alerts(state, {}, at, 0.0), {}, at, 0.0)
        ] == kinds


@pytest.mark.parametrize("seed", range(20))
def test_every_incident_is_closed_however_its_alerts_end(seed: int) -> None:
    rng = Random(seed)
    periods = {f"alert {number}": sorted(rng.sample(range(10), 2)) for number in range(4)}
    all_alerts = {}
    for key, (_, end_hour) in periods.items():
        planned_end = datetime.fromtimestamp(START + end_hour * 60 * MINUTE, UTC)
        all_alerts[key] = make_alert(key, cause=rng.choice(["", "shared"]), until=rng.choice([None, planned_end]))
    state = NotificationState()
    opened_ids = set()
    closed_ids = []
    for hour in range(11):
        now = START + hour * 60 * MINUTE
        alerts = {key: all_alerts[key] for key, period in periods.items() if hour in range(*period)}
        state = track_active_alerts(state, alerts, now, 0.0, incidents=True)
        for notification in list_due_notifications(state, alerts, now, 0.0, incidents=True):
            state = mark_notification_delivered(state, notification, now)
            if notification.over:
                closed_ids.append(notification.incident_id)
            else:
                opened_ids.add(notification.incident_id)
    assert opened_ids
    assert sorted(closed_ids) == sorted(opened_ids)


def test_alerts_that_cannot_be_evaluated_are_not_resolved() -> None:
    alerts = {"issuer le": make_alert()}
    state = track_active_alerts(NotificationState(), alerts, START, 0.0)
    state = mark_notification_delivered(state, list_due_notifications(state, alerts, START, 0.0)[0], START)
    assert (
        list_due_notifications(track_active_alerts(state, {}, START + 9999, 0.0, state.problems), {}, START + 9999, 0.0)
        == []
    )
    unnotified = track_active_alerts(NotificationState(), alerts, START, 0.0)
    assert track_active_alerts(unnotified, {}, START + 9999, 0.0, unnotified.problems) == unnotified


def test_notification_sent_without_leader_is_not_repeated_by_other_nodes() -> None:
    alerts: Mapping[str, Alert] = {"leader": make_alert("leader", episode="17")}
    ours, theirs = (track_active_alerts(NotificationState(), alerts, START + late, DELAY_SECONDS) for late in (0, 7))
    (notification,), (same,) = (
        list_due_notifications(node_state, alerts, START + 1000, DELAY_SECONDS) for node_state in (ours, theirs)
    )
    assert notification.id == same.id
    ours = mark_notification_delivered(ours, notification, START + 1000)
    assert (
        list_due_notifications(
            merge_states_from_other_nodes(theirs, [ours], START + 1001, is_leader=False),
            alerts,
            START + 1001,
            DELAY_SECONDS,
        )
        == []
    )
    ours = mark_notification_delivered(
        ours,
        list_due_notifications(track_active_alerts(ours, {}, START + 1050, 0.0), {}, START + 1050, 0.0)[0],
        START + 1050,
    )
    # The next occurrence is a new alert.
    assert (
        merge_states_from_other_nodes(NotificationState(), [ours], START + 1100, is_leader=False) == NotificationState()
    )
    # The next leader sends the resolution, once.
    leader = track_active_alerts(
        merge_states_from_other_nodes(NotificationState(), [ours], START + 1100, is_leader=True),
        {},
        START + 1100,
        DELAY_SECONDS,
    )
    (resolved,) = list_due_notifications(leader, {}, START + 2000, DELAY_SECONDS)
    assert resolved.id == f"{notification.id}-over"
    leader = merge_states_from_other_nodes(
        mark_notification_delivered(leader, resolved, START + 2000), [ours], START + 2001, is_leader=True
    )
    assert (
        list_due_notifications(
            track_active_alerts(leader, {}, START + 4000, DELAY_SECONDS), {}, START + 4000, DELAY_SECONDS
        )
        == []
    )
    week = START + 7 * 86400
    assert (
        merge_states_from_other_nodes(
            track_active_alerts(leader, {}, week, DELAY_SECONDS), [ours], week, is_leader=True
        )
        == NotificationState()
    )


@pytest.mark.parametrize(
    ("now", "month"),
    [
        ("2026-12-31 23:59", ""),
        ("2027-01-01 07:59", ""),
        ("2027-01-01 08:00", "2026-12"),
        ("2027-02-09 01:00", "2027-01"),
    ],
)
def test_a_digest_is_due_in_the_morning_of_the_first_day_of_a_month(now: str, month: str) -> None:
    zone = ZoneInfo("Europe/Berlin")
    state = initialize_digest_month(NotificationState(), datetime(2026, 12, 5, tzinfo=UTC), zone)
    at = datetime.fromisoformat(now).replace(tzinfo=zone)
    assert find_due_digest_month(state, at, zone) == month
    if month:
        digest = build_digest_notification(month, ["all is well"], "ops")
        assert (digest.kind, find_due_digest_month(mark_notification_delivered(state, digest, START), at, zone)) == (
            "digest",
            "",
        )


def test_link_text_is_action_or_page_title() -> None:
    assert [make_alert(page="hosts?q=web-1", action=action).link for action in ("", "Renew it")] == [
        "Hosts",
        "Renew it",
    ]


def test_test_notification_is_labelled_as_test() -> None:
    notification = build_test_notification(START, "acme.example.com")
    assert (notification.kind, notification.title) == ("test", "Test notification")
    assert notification.text.startswith("Notifications from acme.example.com work.")


def test_future_digest_month_does_not_suppress_later_digests() -> None:
    now = datetime(2026, 12, 1, 12, tzinfo=UTC)
    state = initialize_digest_month(NotificationState(digest="2027-11"), now, UTC)
    assert state.digest == "2026-11"
    assert find_due_digest_month(state, datetime(2027, 1, 1, 9, tzinfo=UTC), UTC) == "2026-12"


def test_changed_address_resets_alerts_but_keeps_digest_month() -> None:
    full_state = replace(next(state for state, _, _ in simulate_notifications("xxxxx")), digest="2026-11")
    here = full_state.for_address("here")  # the previous address was not recorded
    assert here.for_address("here") == here == replace(full_state, address="here")
    assert here.for_address("there") == NotificationState(digest="2026-11", address="there")


def test_reduced_state_keeps_only_what_prevents_repetitions() -> None:
    state = next(state for state, _, _ in simulate_notifications("xxxxx"))
    problems = {key: replace(alert, merged_into="another") for key, alert in state.problems.items()}
    full_state = replace(
        state,
        problems=problems,
        attempts={"digest": FailedSendAttempts()},
        lagging_targets={"joe": NotificationState()},
        address="x",
    )
    unranked = {key: replace(alert, rank=None) for key, alert in state.problems.items()}
    assert reduce_state(full_state) == replace(state, problems=unranked)


@pytest.mark.parametrize("delays", [(0, 60), (60, 0)])
def test_leader_adopts_the_latest_notification_of_other_nodes(delays: tuple[int, int]) -> None:
    sent = [TrackedAlert(id=str(delay), title="No leader", since=START, delivered=START + delay) for delay in delays]
    published = [NotificationState(problems={"leader": tracked}) for tracked in sent]
    merged = merge_states_from_other_nodes(NotificationState(), published, START + 100, is_leader=True)
    assert merged.problems["leader"].id == "60"


def send_each_hour(*steps: list[Alert], state: NotificationState | None = None) -> list[list[Notification]]:
    state = state or NotificationState()
    sent = []
    for hour, active in enumerate(steps, 1):
        now = START + hour * 60 * MINUTE
        alerts = {alert.key: alert for alert in active}
        state = track_active_alerts(state, alerts, now, 0.0)
        sent.append(list(list_due_notifications(state, alerts, now, 0.0)))
        for notification in sent[-1]:
            state = mark_notification_delivered(state, notification, now)
    return sent


def test_each_higher_rank_notifies_once() -> None:
    warning = [make_alert()]
    critical = [make_alert(severity=Severity.BAD)]
    outage = [make_alert(by=datetime.fromtimestamp(START, UTC))]
    sent = send_each_hour(warning, critical, warning, critical, outage, outage)
    assert list(map(len, sent)) == [1, 1, 0, 0, 1, 0]
    assert len({notification.id for step in sent for notification in step}) == 3
    ((state, _, _),) = simulate_notifications("xxxx")
    upgraded = send_each_hour(critical, critical, outage, state=reduce_state(state))
    assert list(map(len, upgraded)) == [0, 0, 1]


@pytest.mark.parametrize(
    ("change", "was_inactive", "is_recurrence"),
    [
        ({"severity": Severity.BAD}, False, False),
        ({"worse": datetime.fromtimestamp(START, UTC)}, False, False),
        ({"worse": datetime.fromtimestamp(START, UTC)}, True, True),
        ({"parts": ("chain",)}, False, False),
        ({"parts": ("chain",)}, True, False),
    ],
)
def test_only_a_recurrence_delays_the_resolution(change: dict, was_inactive: bool, is_recurrence: bool) -> None:
    ((state, _, _),) = simulate_notifications("xxxx", parts=("reload",))
    steps = ".x......." if was_inactive else "xx......."
    sent = simulate_notifications(steps, state, START + 20 * MINUTE, **change)
    _escalation, (_, step, resolution) = sent
    assert (resolution.kind, step) == ("solved", 8 if is_recurrence else 5)


def test_later_alert_with_a_known_cause_is_sent_only_if_worse_or_left_over() -> None:
    first, later = (make_alert(key, cause="a typo") for key in "ab")
    worse = replace(later, severity=Severity.BAD)
    unrelated = replace(later, cause="a full disk")
    for last_step, kinds in (
        ([first, worse], ["problem"]),
        ([first, unrelated], ["problem"]),
        ([later], ["problem", "solved"]),
        ([], ["solved"]),
    ):
        _, joined, last = send_each_hour([first], [first, later], last_step)
        assert (joined, [notification.kind for notification in last]) == ([], kinds)


def test_outage_that_has_ended_on_one_host_does_not_hide_an_outage_on_another_host() -> None:
    def host_alert(host, *sites):
        return make_alert(host, severity=Severity.BAD, cause="wrong certificate", outages=sites)

    sent = send_each_hour(
        [host_alert("web2", "shop", "www")],
        [host_alert("web2", "www"), host_alert("web1", "www")],
        [host_alert("web2", "www"), host_alert("web1", "shop")],
    )
    assert [[key for notification in step for key in notification.about] for step in sent] == [["web2"], [], ["web1"]]
