"""What each target of an address gets: everything once, whatever others accept or refuse."""

from __future__ import annotations

import attrs
from hypothesis import example, given
from hypothesis import strategies as st

from acme_manager.domain.alerts import (
    DIGEST_KEY,
    Alert,
    NotificationSendResult,
    NotificationState,
    apply_send_result,
    build_digest_notification,
    filter_state_by_alert,
    is_retry_delayed,
    iter_targets_in_backoff,
    list_due_notifications,
    mark_notifications_attempted,
    prune_lagging_targets,
    track_active_alerts,
)
from acme_manager.domain.condition import Severity

MINUTE, DAY = 60.0, 86400.0
SENT, SILENT = NotificationSendResult(reached=True), NotificationSendResult(reached=False)


@attrs.define
class Receiver:
    """Follows one receiver for whom a problem counts at once, and notes who has got which message, and when."""

    incidents: bool = False
    ledger: NotificationState = attrs.field(factory=NotificationState)
    now: float = 1e9
    got: list[tuple[str, str]] = attrs.field(factory=list)
    ids: list[tuple[str, str]] = attrs.field(factory=list)

    def look(
        self, *troubles: str, ann: bool = True, joe: NotificationSendResult = SENT, later: float = MINUTE
    ) -> list[tuple[str, str]]:
        """Let time pass, and send what is due to Ann, who accepts it or is silent, and to Joe."""
        self.now += later
        there = {key: Alert(key=key, tone=Severity.BAD, title=key) for key in troubles}
        self.ledger = prune_lagging_targets(track_active_alerts(self.ledger, there, self.now, 0.0))
        before = len(self.got)
        for target, own in {"": self.ledger, **self.ledger.apart}.items():
            for message in list_due_notifications(own, there, self.now, 0.0, incidents=self.incidents):
                outcome, to_joe = joe, target or "joe" not in iter_targets_in_backoff(self.ledger, self.now)
                if not target:
                    self.ledger = mark_notifications_attempted(self.ledger, [message], self.now)
                    lacks = {} if joe.reached or joe.refused or not to_joe else {"joe": joe.uncertain}
                    outcome = NotificationSendResult(reached=ann or joe.reached, missed_targets=lacks)
                to = ["ann"] if ann and not target else []
                to += ["joe"] if to_joe and (joe.reached or joe.uncertain) else []
                self.got += [(who, message.title) for who in to]
                self.ids += [(who, message.id) for who in to]
                self.ledger = apply_send_result(self.ledger, target, message, outcome, self.now)
        return self.got[before:]


def test_who_refuses_a_message_for_good_keeps_none_from_others() -> None:
    gone, one = NotificationSendResult(reached=False, refused=True), Receiver()
    assert one.look("a", joe=gone) == [("ann", "a")]
    assert one.look("a", "b", joe=gone) == [("ann", "b")]
    assert one.look("a", "b", joe=gone, later=DAY) == []
    assert not one.ledger.apart
    assert one.look("a", "b", "c", joe=SILENT) == [("ann", "c")]
    assert one.look("a", "b", "c", joe=gone) == one.look("a", "b", "c", later=DAY) == []


def test_who_is_away_gets_what_is_missing_and_the_others_get_nothing_twice() -> None:
    one = Receiver()
    assert one.look("a", joe=SILENT) == [("ann", "a")]
    assert one.look("a", "b", joe=SILENT, later=1) == [("ann", "b")]
    assert one.look("a", "b", "c", later=1) == [("ann", "c")]  # he is left alone for a moment
    assert one.look("a", "b", "c") == [("joe", "a"), ("joe", "b"), ("joe", "c")]
    assert one.look("b", "c", joe=SILENT) == [("ann", "Resolved: a")]
    assert one.look("b", "c") == [("joe", "Resolved: a")]
    assert one.look("b", "c", later=DAY / 2) == []
    assert not one.ledger.apart


@example([({"a", "b"}, True, SILENT, 1.0), ({"b"}, True, SILENT, 1.0), ({"b"}, True, SILENT, 1.0)])
@given(
    st.lists(
        st.tuples(
            st.sets(st.sampled_from("ab")),
            st.booleans(),
            st.sampled_from((SENT, SILENT)),
            st.sampled_from((1.0, MINUTE, 60 * MINUTE, DAY)),
        ),
        max_size=20,
    )
)
def test_nobody_gets_a_message_twice_and_in_the_end_nothing_is_left_of_any(
    looks: list[tuple[set[str], bool, NotificationSendResult, float]],
) -> None:
    one = Receiver()
    for there, ann, joe, later in looks:
        one.look(*sorted(there), ann=ann, joe=joe, later=later)
        assert all(own.attempts.keys() <= own.problems.keys() for own in (one.ledger, *one.ledger.apart.values()))
    assert len(set(one.ids)) == len(one.ids)
    for _ in range(4):
        one.look(later=DAY)
    assert one.ledger == NotificationState()


def test_what_a_ledger_has_about_one_problem_is_without_the_others() -> None:
    one = Receiver()
    one.look("a", "b", joe=SILENT)
    found = filter_state_by_alert(one.ledger, "a")
    assert [list(ledger.problems) for ledger in (found, found.apart["joe"])] == [["a"], ["a"]]
    assert list(found.apart["joe"].attempts) == ["a"]


def test_what_is_over_before_somebody_could_be_told_is_not_told() -> None:
    one = Receiver()
    one.look("a", joe=SILENT)
    assert one.look(joe=SILENT) == [("ann", "Resolved: a")]
    assert one.look(later=DAY / 2) == []
    one.look("a", joe=SILENT)
    one.look(joe=SILENT)
    assert one.look("a", later=60 * MINUTE) == [("ann", "a"), ("joe", "a")]


def test_a_message_that_may_have_arrived_is_repeated_a_few_times() -> None:
    late, one = NotificationSendResult(reached=False, uncertain=True), Receiver()
    while len(one.got) < 6:
        one.look("a", joe=late)
    assert 40 * MINUTE < one.now - 1e9 < 50 * MINUTE
    assert one.got == [("ann", "a"), *[("joe", "a")] * 5]
    assert one.look("a", joe=late, later=DAY) == []
    alone = Receiver()
    for there, title in (["a"], "a"), ([], "Resolved: a"):
        for _ in range(1000):
            alone.look(*there, ann=False, joe=SILENT)
        assert 15 < alone.ledger.attempts["a"].number < 30  # every hour, without end
        assert alone.look(*there, later=3600) == [("ann", title), ("joe", title)]
        assert not alone.ledger.attempts


def test_an_incident_ends_when_all_that_its_message_told_of_is_over() -> None:
    many = [f"problem {number}" for number in range(12)]
    one = Receiver(incidents=True)
    assert one.look(*many) == [("ann", "12 new alerts"), ("joe", "12 new alerts")]
    assert one.look(*many[:1]) == []
    (begun,) = {told.within for told in one.ledger.problems.values()}
    there = track_active_alerts(one.ledger, {}, one.now + 1, 0.0)
    (over,) = list_due_notifications(there, {}, one.now + 2, 0.0, incidents=True)
    assert over.id == f"{begun}-over"
    assert one.look() == [("ann", "Resolved: problem 0, and 11 more"), ("joe", "Resolved: problem 0, and 11 more")]


def test_a_digest_reaches_those_who_were_away() -> None:
    letter, before = build_digest_notification("2026-12", ["all is well"], "ops"), NotificationState(digest="2026-11")
    after = apply_send_result(
        before, "", letter, NotificationSendResult(reached=True, missed_targets={"joe": False}), 1e9
    )
    assert (after.digest, prune_lagging_targets(after).apart["joe"].digest) == ("2026-12", "2026-11")
    assert not prune_lagging_targets(apply_send_result(after, "joe", letter, SENT, 1e9)).apart
    failed = track_active_alerts(apply_send_result(before, "", letter, SILENT, 1e9), {}, 1e9, 0.0)
    assert [is_retry_delayed(failed, DIGEST_KEY, 1e9 + later) for later in (1, MINUTE)] == [True, False]
