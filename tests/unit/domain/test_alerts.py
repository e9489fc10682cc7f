from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts import (
    Alert,
    FailedSendAttempts,
    Notification,
    NotificationState,
    build_digest_notification,
    build_test_notification,
    downgrade_state_to_format_11,
    find_due_digest_month,
    initialize_digest_month,
    list_due_notifications,
    mark_notification_delivered,
    mark_notifications_attempted,
    merge_states_from_other_nodes,
    track_active_alerts,
)
from acme_manager.domain.condition import Severity

START, MINUTE, PATIENCE = datetime(2026, 11, 24, 12, tzinfo=UTC).timestamp(), 60.0, 900.0


def trouble(key: str = "issuer le", **facts: object) -> Alert:
    return Alert(**{"key": key, "tone": Severity.WARN, "title": "Issuer le is down", "detail": "Refused.", **facts})  # type: ignore[arg-type]


def told(
    steps: str, ledger: NotificationState | None = None, start: float = START, **facts: object
) -> Iterator[tuple[NotificationState, int, Notification]]:
    """What is sent in steps of five minutes, in each of which the problem is there (`x`), or not (`.`)."""
    ledger = ledger or NotificationState()
    for number, there in enumerate(steps):
        now = start + number * 5 * MINUTE
        troubles = {"issuer le": trouble(**facts)} if there == "x" else {}
        ledger = track_active_alerts(ledger, troubles, now, PATIENCE)
        for message in list_due_notifications(ledger, troubles, now, PATIENCE):
            ledger = mark_notification_delivered(ledger, message, now)
            yield ledger, number, message


@pytest.mark.parametrize(
    ("steps", "sent"),
    [
        ("xxx....", []),  # it has mended itself
        ("xxxxxx", [(3, "problem")]),
        ("xxxxx......", [(3, "problem"), (8, "solved")]),
        ("x.x.xx.x.x.x", [(4, "problem")]),  # it comes and goes, but is one problem
        ("xxxx..x..x..x", [(3, "problem")]),
        ("xxxx...x...x", [(3, "problem")]),
        ("xxxx.x.......", [(3, "problem"), (12, "solved")]),  # as it has come back, it has to be gone for longer
        ("xx.....xxxx......", [(10, "problem"), (14, "solved")]),
        ("xxxx....xxxx.......", [(3, "problem"), (7, "solved"), (11, "problem"), (18, "solved")]),
        ("xxxx....x....xxxx.............", [(3, "problem"), (7, "solved"), (16, "problem"), (29, "solved")]),
    ],
)
def test_a_problem_is_told_once_it_has_lasted_and_again_once_it_is_over(
    steps: str, sent: list[tuple[int, str]]
) -> None:
    assert [(number, message.kind) for _, number, message in told(steps)] == sent


def test_a_problem_that_is_known_to_have_lasted_is_told_at_once() -> None:
    since = datetime.fromtimestamp(START, UTC) - timedelta(hours=1)
    ((_, number, message),) = told("x", since=since)
    assert number == 0
    assert len([*told("xxx", urgent=True, worse=since)]) == 1
    assert "Active since 24 Nov 2026 11:00 UTC." in message.text


def test_whoever_knows_of_a_problem_hears_of_each_certificate_that_expires_because_of_it() -> None:
    def seen(
        ledger: NotificationState, minutes: float, *expired: float
    ) -> tuple[NotificationState, list[Notification]]:
        now = START + minutes * MINUTE
        worse = datetime.fromtimestamp(START + max(expired) * MINUTE, UTC) if expired else None
        by = datetime.fromtimestamp(START + 99 * MINUTE, UTC)
        troubles = {"issuer le": trouble(worse=worse, by=by, title=f"{len(expired)} have expired")}
        ledger, sent = track_active_alerts(ledger, troubles, now, PATIENCE), []
        for message in list_due_notifications(ledger, troubles, now, PATIENCE):
            ledger = mark_notification_delivered(ledger, message, now)
            sent.append(message)
        return ledger, sent

    ledger, _ = seen(NotificationState(), 0)
    ledger, (first,) = seen(ledger, 15)
    ledger, (second,) = seen(ledger, 20, 19)
    ledger, nothing = seen(ledger, 30, 19)
    ledger, (third,) = seen(ledger, 35, 19, 34)
    ledger, soon = seen(ledger, 35.5, 19, 34, 35.2)
    ledger, again = seen(ledger, 36, 19, 34, 35.2)
    assert (nothing, soon, len(again)) == ([], [], 1)
    assert len({first.id, second.id, third.id}) == 3
    assert len({one.id.partition("-")[0] for one in (first, second, third)}) == 1
    gone = track_active_alerts(ledger, {}, START + 40 * MINUTE, PATIENCE)
    (over,) = list_due_notifications(gone, {}, START + 40 * 60 * MINUTE, PATIENCE)
    assert (over.id, over.title) == (first.id + "-over", "Resolved: 3 have expired")
    assert ["clients will get TLS errors from" in one.text for one in (first, second)] == [True, False]
    ledger, _ = seen(NotificationState(), 0)
    ledger, _ = seen(ledger, 5, 4)
    ledger, told = seen(ledger, 15, 4)
    assert (len(told), seen(ledger, 60, 4)[1]) == (1, []), "one that had expired by then is in the first message"
    assert ledger.problems["issuer le"].title == "1 have expired"


def test_the_next_leader_repeats_what_may_be_lost_with_the_same_id() -> None:
    troubles = {"issuer le": trouble()}
    ledger = track_active_alerts(NotificationState(), troubles, START, PATIENCE)
    (first,) = list_due_notifications(ledger, troubles, START + 1000, PATIENCE)
    ledger = track_active_alerts(
        mark_notifications_attempted(ledger, [first], START + 1000), troubles, START + 2000, PATIENCE
    )
    (second,) = list_due_notifications(ledger, troubles, START + 2000, PATIENCE)
    assert first == second
    assert mark_notifications_attempted(ledger, [second], START + 2000) == ledger, "nothing has to be stored again"
    assert (
        list_due_notifications(
            mark_notification_delivered(ledger, second, START + 2000), troubles, START + 3000, PATIENCE
        )
        == []
    )


def test_what_may_have_arrived_is_said_to_be_over() -> None:
    troubles = {"issuer le": trouble()}
    ledger = track_active_alerts(NotificationState(), troubles, START, 0.0)
    (message,) = list_due_notifications(ledger, troubles, START, 0.0)
    ledger = track_active_alerts(mark_notifications_attempted(ledger, [message], START), {}, START + 1, 0.0)
    assert [one.id for one in list_due_notifications(ledger, {}, START + 1, 0.0)] == [f"{message.id}-over"]


def test_notification_links_to_the_troubleshooting_entry():
    troubles = {"issuer le": trouble(runbook_key="ca_unavailable")}
    (message,) = list_due_notifications(
        track_active_alerts(NotificationState(), troubles, START, 0.0), troubles, START, 0.0, "https://acme.example.com"
    )
    link = "https://acme.example.com/ui/manual/operations/alert-runbooks.html#an-acme-ca-is-unavailable"
    assert f"\nTroubleshooting: {link}\n" in message.text


def test_a_message_says_what_why_since_when_and_where() -> None:
    troubles = {"issuer le": trouble(page="issuers", by=datetime(2026, 11, 28, 14, tzinfo=UTC))}
    ledger = track_active_alerts(NotificationState(), troubles, START, 0.0)
    (message,) = list_due_notifications(ledger, troubles, START, 0.0, "https://acme.example.com")
    assert message.title == "Issuer le is down"
    assert message.text == (
        "Refused.\n\nActive since 24 Nov 2026 12:00 UTC. "
        "Unless this is fixed, clients will get TLS errors from 28 Nov 2026 14:00 UTC.\n\n"
        "Details: https://acme.example.com/ui/issuers\n\n"
        f"Notification ID: {message.id}"
    )


@pytest.mark.parametrize(
    ("dismissed", "title", "text"),
    [
        (False, "Resolved", "This alert is resolved"),
        (True, "Dismissed", "This alert was dismissed, and is no longer monitored"),
    ],
)
def test_an_end_is_told_as_what_it_is_with_its_times(dismissed: bool, title: str, text: str) -> None:
    *_, (ledger, _, _) = told("xxxx")
    ledger = track_active_alerts(ledger, {}, START + 30 * MINUTE, PATIENCE)
    (message,) = list_due_notifications(ledger, {}, START + 90 * MINUTE, PATIENCE, is_dismissed=lambda _key: dismissed)
    assert message.title == f"{title}: Issuer le is down"
    assert message.text.startswith(f"{text}. It was active from 24 Nov 2026 12:00 UTC to 24 Nov 2026 12:30 UTC.")


def test_problems_with_one_cause_are_one_message() -> None:
    tones = {"a": Severity.GOOD, "b": Severity.WARN, "c": Severity.WARN}
    troubles = {key: trouble(key, title=f"{key} fails", cause="a typo", tone=tone) for key, tone in tones.items()}
    troubles["d"] = trouble("d")
    ledger = track_active_alerts(NotificationState(), troubles, START, 0.0)
    message, other = list_due_notifications(ledger, troubles, START, 0.0)
    assert (message.title, message.about) == ("a fails, and 2 more with the same cause", ["a", "b", "c"])
    assert message.tone is Severity.WARN
    assert "\n\nAlerts with the same cause:\n- b fails\n- c fails\n\nNotification ID: " in message.text
    assert other.about == ("d",)
    assert list_due_notifications(mark_notification_delivered(ledger, message, START), troubles, START, 0.0) == [other]


def test_many_problems_at_once_are_one_message() -> None:
    troubles = {str(number): trouble(str(number), title=f"Problem {number}") for number in range(200)}
    troubles["7"] = replace(troubles["7"], tone=Severity.GOOD)
    ledger = track_active_alerts(NotificationState(), troubles, START, 0.0)
    (message,) = list_due_notifications(ledger, troubles, START, 0.0)
    assert (message.title, message.tone) == ("200 new alerts", Severity.WARN)
    assert "- Problem 49\n- and 150 more\n" in message.text
    some = dict(list(troubles.items())[:50])
    assert (
        "more"
        not in list_due_notifications(track_active_alerts(NotificationState(), some, START, 0.0), some, START, 0.0)[
            0
        ].text
    )
    same = {key: replace(one, cause="a typo") for key, one in troubles.items()}
    assert "- Problem 50\n- and 149 more\n" in list_due_notifications(ledger, same, START, 0.0)[0].text
    ledger = track_active_alerts(mark_notification_delivered(ledger, message, START), {}, START, 0.0)
    (message,) = list_due_notifications(ledger, {}, START, 0.0)
    assert (message.title, message.kind) == ("200 alerts resolved", "solved")


def test_a_ledger_has_the_worst_of_very_many_problems_and_keeps_them() -> None:
    many = {
        str(number): trouble(str(number), tone=Severity.BAD if number > 900 else Severity.WARN)
        for number in range(1000)
    }
    ledger = track_active_alerts(NotificationState(), many, START, 0.0)
    assert len(ledger.problems) == 200
    assert {str(number) for number in range(901, 1000)} <= ledger.problems.keys()
    assert (
        track_active_alerts(ledger, dict(reversed(many.items())), START, 0.0).problems.keys() == ledger.problems.keys()
    )


def test_an_end_is_told_also_if_a_clock_that_was_ahead_has_seen_it() -> None:
    *_, (ledger, _, _) = told("xxxx")
    ledger = track_active_alerts(ledger, {}, START + 9999 * MINUTE, PATIENCE)
    assert [number for _, number, _ in told("....", ledger, START + 20 * MINUTE)] == [3]


def test_nobody_is_told_that_a_problem_has_ended_as_announced() -> None:
    troubles = {"token": trouble("token", until=datetime.fromtimestamp(START + 100, UTC))}
    ledger = track_active_alerts(NotificationState(), troubles, START, 0.0)
    ledger = mark_notification_delivered(ledger, list_due_notifications(ledger, troubles, START, 0.0)[0], START)
    assert (
        track_active_alerts(replace(ledger, attempts={"token": FailedSendAttempts()}), {}, START + 100, 0.0)
        == NotificationState()
    )
    for at, kinds in ((START + 50, ["solved"]), (START + 100, [])):
        assert [
            one.kind for one in list_due_notifications(track_active_alerts(ledger, {}, at, 0.0), {}, at, 0.0)
        ] == kinds


def test_while_not_everything_can_be_seen_nothing_is_over() -> None:
    troubles = {"issuer le": trouble()}
    ledger = track_active_alerts(NotificationState(), troubles, START, 0.0)
    ledger = mark_notification_delivered(ledger, list_due_notifications(ledger, troubles, START, 0.0)[0], START)
    assert (
        list_due_notifications(
            track_active_alerts(ledger, {}, START + 9999, 0.0, ledger.problems), {}, START + 9999, 0.0
        )
        == []
    )
    untold = track_active_alerts(NotificationState(), troubles, START, 0.0)
    assert track_active_alerts(untold, {}, START + 9999, 0.0, untold.problems) == untold


def test_what_one_node_has_told_without_a_leader_no_other_tells() -> None:
    troubles: Mapping[str, Alert] = {"leader": trouble("leader", episode="17")}
    ours, theirs = (track_active_alerts(NotificationState(), troubles, START + late, PATIENCE) for late in (0, 7))
    (message,), (same,) = (list_due_notifications(one, troubles, START + 1000, PATIENCE) for one in (ours, theirs))
    assert message.id == same.id
    ours = mark_notification_delivered(ours, message, START + 1000)
    assert (
        list_due_notifications(
            merge_states_from_other_nodes(theirs, [ours], START + 1001, is_leader=False),
            troubles,
            START + 1001,
            PATIENCE,
        )
        == []
    )
    ours = mark_notification_delivered(
        ours,
        list_due_notifications(track_active_alerts(ours, {}, START + 1050, 0.0), {}, START + 1050, 0.0)[0],
        START + 1050,
    )
    assert (
        merge_states_from_other_nodes(NotificationState(), [ours], START + 1100, is_leader=False) == NotificationState()
    )  # the next time is another problem
    # The next leader says that it is over, once.
    leader = track_active_alerts(
        merge_states_from_other_nodes(NotificationState(), [ours], START + 1100, is_leader=True),
        {},
        START + 1100,
        PATIENCE,
    )
    (over,) = list_due_notifications(leader, {}, START + 2000, PATIENCE)
    assert over.id == f"{message.id}-over"
    leader = merge_states_from_other_nodes(
        mark_notification_delivered(leader, over, START + 2000), [ours], START + 2001, is_leader=True
    )
    assert (
        list_due_notifications(track_active_alerts(leader, {}, START + 4000, PATIENCE), {}, START + 4000, PATIENCE)
        == []
    )
    week = START + 7 * 86400
    assert (
        merge_states_from_other_nodes(track_active_alerts(leader, {}, week, PATIENCE), [ours], week, is_leader=True)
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
    ledger = initialize_digest_month(NotificationState(), datetime(2026, 12, 5, tzinfo=UTC), zone)
    at = datetime.fromisoformat(now).replace(tzinfo=zone)
    assert find_due_digest_month(ledger, at, zone) == month
    if month:
        letter = build_digest_notification(month, ["all is well"], "ops")
        assert (letter.kind, find_due_digest_month(mark_notification_delivered(ledger, letter, START), at, zone)) == (
            "digest",
            "",
        )


def test_a_link_says_what_to_do_or_where_it_leads() -> None:
    assert [trouble(page="hosts?q=web-1", action=action).link for action in ("", "Renew it")] == ["Hosts", "Renew it"]


def test_a_test_message_says_that_it_is_one() -> None:
    message = build_test_notification(START, "acme.example.com")
    assert (message.kind, message.title) == ("test", "Test notification")
    assert message.text.startswith("Notifications from acme.example.com work.")


def test_a_digest_that_was_sent_by_a_clock_that_was_ahead_replaces_no_other() -> None:
    now = datetime(2026, 12, 1, 12, tzinfo=UTC)
    ledger = initialize_digest_month(NotificationState(digest="2027-11"), now, UTC)
    assert ledger.digest == "2026-11"
    assert find_due_digest_month(ledger, datetime(2027, 1, 1, 9, tzinfo=UTC), UTC) == "2026-12"


def test_at_another_address_nobody_has_heard_of_a_problem_but_of_the_same_digest() -> None:
    known = replace(next(ledger for ledger, _, _ in told("xxxxx")), digest="2026-11")
    here = known.for_address("here")  # where that was, nobody knew
    assert here.for_address("here") == here == replace(known, address="here")
    assert here.for_address("there") == NotificationState(digest="2026-11", address="there")


def test_older_nodes_get_a_ledger_without_what_they_do_not_know() -> None:
    ledger = next(ledger for ledger, _, _ in told("xxxxx"))
    problems = {key: replace(one, within="another") for key, one in ledger.problems.items()}
    known = replace(
        ledger,
        problems=problems,
        attempts={"digest": FailedSendAttempts()},
        apart={"joe": NotificationState()},
        address="x",
    )
    assert downgrade_state_to_format_11(known) == ledger
