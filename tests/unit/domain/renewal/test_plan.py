from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.calendar import RenewalCalendar, parse_renewal_calendar
from acme_manager.domain.renewal.plan import (
    AriRenewalWindow,
    RenewalPlan,
    RenewalPolicy,
    RenewalState,
    ValidityPeriod,
    compute_acme_client_due_time,
    compute_acme_client_overdue_time,
    compute_renewal_date,
    get_validity_period,
    parse_renewal_window,
    pick_renewal_time,
    plan_renewal,
)
from acme_manager.domain.times import format_go_time, parse_go_time, to_unix_milliseconds

START = datetime(2026, 11, 2, 12, tzinfo=UTC)  # a Monday
EMPTY_STATE = RenewalState()
POLICY = RenewalPolicy(window="20-30")


def make_certificate(days: float, **changes: object) -> Certificate:
    """Build a certificate that was issued at START and is valid for `days`."""
    end = START + timedelta(days=days)
    certificate = Certificate(
        owner="o",
        issuer="ca",
        domain="a.example",
        fingerprint="f",
        issued_at=to_unix_milliseconds(START),
        expires=format_go_time(end),
    )
    certificate = replace(certificate, **changes)  # type: ignore[arg-type]
    if certificate.renewal_date:
        return certificate
    due = pick_renewal_time(
        START, end, parse_renewal_window(certificate.renewal_days or "20-30"), certificate.id.key
    ).at
    return replace(certificate, renewal_date=format_go_time(due))


def make_plan(
    certificate: Certificate, state: RenewalState = EMPTY_STATE, policy: RenewalPolicy = POLICY, now: datetime = START
) -> RenewalPlan:
    plan = plan_renewal(certificate, replace(state, leaf="f"), policy, now)
    assert plan is not None
    return plan


def policy_with_freezes(*freezes: str, windows: tuple[str, ...] = ()) -> RenewalPolicy:
    calendar: RenewalCalendar = parse_renewal_calendar(windows, freezes, "UTC")
    return RenewalPolicy(window="20-30", calendar=calendar)


def window_of(first: float, last: float, **more: str) -> RenewalState:
    """Build a state with an ARI window, given in days after START."""
    ari = AriRenewalWindow(start=START + timedelta(days=first), end=START + timedelta(days=last), **more)
    return RenewalState(ari=ari)


@pytest.mark.parametrize(
    ("certificate", "code", "reason"),
    [
        (make_certificate(90), "window", "20-30 days before expiry"),
        (
            make_certificate(6),
            "share",
            (
                "in the last half of its lifetime, because a lifetime of "
                "6 days is too short to renew 20-30 days before expiry"
            ),
        ),
        (
            make_certificate(160 / 24),
            "share",
            (
                "in the last half of its lifetime, because a lifetime of "
                "6.7 days is too short to renew 20-30 days before expiry"
            ),
        ),
        (
            make_certificate(2),
            "share",
            (
                "in the last half of its lifetime, because a lifetime of "
                "2 days is too short to renew 20-30 days before expiry"
            ),
        ),
        (
            make_certificate(0.5),
            "share",
            (
                "in the last half of its lifetime, because a lifetime of "
                "12 hours is too short to renew 20-30 days before expiry"
            ),
        ),
        (
            make_certificate(1 / 24),
            "share",
            (
                "in the last half of its lifetime, because a lifetime of 60 "
                "minutes is too short to renew 20-30 days before expiry"
            ),
        ),
        (
            make_certificate(10, renewal_days="30"),
            "share",
            (
                "in the last third of its lifetime, because a lifetime of "
                "10 days is too short to renew 30 days before expiry"
            ),
        ),
        (
            make_certificate(90, renewal_date="2026-11-09 12:00:00 +0000 UTC"),
            "stored",
            "the renewal_date stored with the certificate",
        ),
        (
            make_certificate(90, renewal_days="nonsense", renewal_date="x"),
            "window",
            "20-30 days before expiry; the stored renewal_date can't",
        ),
        (
            make_certificate(90, renewal_days="0-1"),
            "last_moment",
            "0-1 days before expiry; no later than 2027-01-30 12:00 UTC",
        ),
    ],
)
def test_plan_has_code_and_reason(certificate: Certificate, code: str, reason: str) -> None:
    plan = make_plan(certificate)
    assert plan.reason.startswith(reason)
    assert plan.code == code


def test_renewal_date_follows_certificate_setting_or_default() -> None:
    for days in ("", "10"):
        certificate = make_certificate(90, renewal_days=days)
        assert compute_renewal_date(replace(certificate, renewal_date=""), "20-30") == certificate.renewal_date
    assert compute_renewal_date(replace(make_certificate(90), expires=""), "20-30") == ""


def test_a_plan_says_that_a_weekend_was_avoided() -> None:
    reasons = {make_plan(make_certificate(90, domain=f"{number}.example")).reason for number in range(60)}
    assert "20-30 days before expiry" in reasons
    assert "20-30 days before expiry; moved to Friday to avoid the weekend" in reasons
    assert "20-30 days before expiry; moved to Monday to avoid the weekend" in reasons


def test_stored_renewal_date_is_the_due_time() -> None:
    certificate = make_certificate(90)
    assert make_plan(certificate).due == parse_go_time(certificate.renewal_date)
    for day in (60.1, 69.9):  # just inside the window's start and end
        renewal_date = format_go_time(START + timedelta(days=day))
        plan = make_plan(make_certificate(90, renewal_date=renewal_date))
        assert (plan.code, plan.due) == ("window", parse_go_time(renewal_date))


def test_ari_window_applies_unless_too_close_to_expiry() -> None:
    assert make_plan(make_certificate(90), window_of(10, 12)).code == "ari"
    assert make_plan(make_certificate(90), window_of(10, 12)).reason == (
        "the CA suggests renewal between 2026-11-12 12:00 UTC and 2026-11-14 12:00 UTC (ARI)"
    )
    assert (
        START + timedelta(days=10)
        <= make_plan(make_certificate(90), window_of(10, 12)).due
        <= START + timedelta(days=12)
    )
    assert make_plan(
        make_certificate(90), replace(window_of(0, 0), ari=AriRenewalWindow(start=START, end=START, revoked=True))
    ).reason == ("the CA revoked the certificate at 2026-11-02 12:00 UTC")
    # renewal_days would have it on day 15 to 25.
    assert make_plan(make_certificate(45), window_of(29, 31)).code == "ari"
    late = make_plan(make_certificate(90), window_of(85, 89))
    assert (late.code, late.due <= START + timedelta(days=70)) == ("ari_late", True)
    assert late.reason.endswith(
        "and 2027-01-30 12:00 UTC (ARI), but that is too close to expiry, so the renewal is earlier"
    )


def test_state_of_previous_certificate_is_ignored() -> None:
    state = replace(window_of(1, 2), failures=3, retry_at=START, leaf="another")
    assert plan_renewal(make_certificate(90), state, POLICY, START) == make_plan(make_certificate(90))
    assert state.for_fingerprint("f") == RenewalState(leaf="f")


def test_failed_attempt_is_due_at_retry_time() -> None:
    at = START + timedelta(days=75)
    plan = make_plan(make_certificate(90), RenewalState(failures=2, retry_at=at))
    assert (plan.due, plan.code) == (at, "retry")
    assert plan.reason == "failed 2 times, next attempt at 2027-01-16 12:00 UTC"
    assert make_plan(make_certificate(90), RenewalState(failures=1, retry_at=at)).reason.startswith(
        "failed once, next attempt"
    )
    storage = make_plan(make_certificate(90), RenewalState(error="Vault is sealed", retry_at=at))
    assert storage.reason == "could not be attempted: Vault is sealed, next attempt at 2027-01-16 12:00 UTC"


def test_forced_renewal_ignores_calendar_but_not_retry_time() -> None:
    now = START + timedelta(days=1)
    later = START + timedelta(days=2)
    plan = make_plan(make_certificate(90), RenewalState(forced="operation 7"), policy_with_freezes("nov"), now)
    assert (plan.due, plan.code, plan.reason) == (now, "forced", "operation 7")
    failed = RenewalState(forced="operation 7", failures=1, retry_at=later)
    again = make_plan(make_certificate(90), failed, policy_with_freezes("nov"), now)
    assert (again.due, again.reason) == (later, "operation 7; failed once, next attempt at 2026-11-04 12:00 UTC")


def test_renewal_forced_for_later_respects_calendar() -> None:
    state = RenewalState(forced="operation 7", forced_at=START + timedelta(days=10))
    plan = make_plan(make_certificate(90), state)
    assert (plan.due, plan.code, plan.reason) == (state.forced_at, "forced", "operation 7")
    assert make_plan(make_certificate(90), state, policy_with_freezes("2026-11-12")).due > START + timedelta(days=10)
    assert make_plan(make_certificate(90), replace(state, forced_at=START + timedelta(days=80))) == make_plan(
        make_certificate(90)
    )


def test_a_freeze_moves_a_renewal_behind_it_or_before_it_or_is_overridden() -> None:
    inside = make_certificate(90, renewal_days="30")  # on January 1st, until January 31st
    behind = make_plan(inside, policy=policy_with_freezes("01-01..01-10"))
    assert (behind.code, behind.due.date().isoformat()) == ("calendar", "2027-01-11")
    moved = "moved from 2027-01-01 12:00 UTC because of the renewal freeze '01-01..01-10' (UTC)"
    assert behind.reason == f"30 days before expiry; {moved}"
    before = make_plan(inside, policy=policy_with_freezes("jan"))
    assert (before.code, before.due.date().isoformat()) == ("calendar", "2026-12-31")
    missed = datetime(2026, 12, 31, 23, 59, 59, tzinfo=UTC)  # the freeze has not started yet
    assert make_plan(inside, policy=policy_with_freezes("jan"), now=missed) == before
    failed = RenewalState(failures=1, retry_at=datetime(2027, 1, 3, tzinfo=UTC))
    assert make_plan(inside, failed, policy_with_freezes("jan")).code == "overridden"
    # Before the freeze is the first third of the lifetime.
    overridden = make_plan(inside, policy=policy_with_freezes("2026-11-20..2027-01-31"))
    assert (overridden.code, overridden.due) == ("overridden", parse_go_time(inside.renewal_date))
    suffix = "; overrides the renewal freeze '2026-11-20..2027-01-31' (UTC), because waiting would risk expiry"
    assert overridden.reason.endswith(suffix)


def test_renewal_keeps_due_time_if_freeze_has_already_started() -> None:
    inside = make_certificate(90, renewal_days="10")  # on January 21st
    now = datetime(2027, 1, 5, tzinfo=UTC)
    assert make_plan(inside, policy=policy_with_freezes("jan"), now=now).due == parse_go_time(inside.renewal_date)


def test_overdue_renewal_waits_for_next_allowed_time() -> None:
    # a Wednesday
    overdue = make_certificate(90)
    now = START + timedelta(days=72)
    plan = make_plan(overdue, policy=policy_with_freezes(windows=("tue 06:00-10:00",)), now=now)
    assert (plan.code, plan.due.strftime("%a"), 6 <= plan.due.hour < 10) == ("calendar", "Tue", True)
    assert plan.due - now < timedelta(days=7)


def test_freeze_does_not_delay_renewal_past_ari_window() -> None:
    state = window_of(10, 12)
    behind = make_plan(make_certificate(90), state, policy_with_freezes("2026-11-12..2026-11-13"))
    assert START + timedelta(days=10) < behind.due < START + timedelta(days=12)
    past = make_plan(make_certificate(90), window_of(-3, -2), policy_with_freezes("nov"))
    assert past.code == "overridden"
    assert past.due < START


@pytest.mark.parametrize(
    "fields",
    [
        {"expires": ""},
        {"expires": "soon"},
        {"expires": "0001-01-01 00:00:00 +0000 UTC"},
        {"expires": "9999-12-31 23:59:59 +0000 UTC"},
        {"expires": "1969-12-31 00:00:00 +0000 UTC"},
        {"issued_at": 10**18},
        {"issued_at": 0, "updated_at": -(10**17)},
        {"issued_at": 0, "days": 2**31},
    ],
)
def test_record_without_valid_lifetime_has_no_plan(fields: dict[str, object]) -> None:
    certificate = replace(make_certificate(90), **fields)  # type: ignore[arg-type]
    assert plan_renewal(certificate, EMPTY_STATE, POLICY, START) is None
    for forced_at in (None, START):
        assert make_plan(certificate, RenewalState(forced="key leaked", forced_at=forced_at)).due == START


def test_fresh_renewal_is_not_repeated_immediately_for_ari() -> None:
    assert make_plan(make_certificate(90, renewal_count=1)) == make_plan(make_certificate(90))
    plan = make_plan(make_certificate(90, renewal_count=1), window_of(-3, -2))
    assert plan.due == START + timedelta(hours=6)
    assert plan.reason.endswith("; not before 2026-11-02 18:00 UTC, because the certificate has just been renewed")


def test_fresh_renewal_is_not_repeated_immediately_unless_forced() -> None:
    yesterday = format_go_time(START - timedelta(days=1))
    plan = make_plan(make_certificate(90, renewal_count=1, renewal_date=yesterday))
    assert plan.due == START + timedelta(hours=6)
    assert "just been renewed" in plan.reason
    assert (
        make_plan(make_certificate(90, renewal_count=1, renewal_date=yesterday), RenewalState(forced="key leaked")).due
        == START
    )
    assert make_plan(make_certificate(2, renewal_count=1, renewal_date=yesterday)).due == START + timedelta(days=0.1)
    seconds = make_plan(make_certificate(2 / 86400, renewal_count=1))  # issued by a CA that is itself expiring
    assert seconds.due == START + timedelta(seconds=5)


@pytest.mark.parametrize(
    ("days", "window", "fits"),
    [
        (30.0005, "30", False),  # a CA whose clock is ahead
        (32, "20-30", False),  # OpenBao and Vault as they are installed
        (47, "45", False),
        (100, "90", False),
        (47, "20-30", True),
        (89.99999, "60", True),  # monthly renewal is intended
    ],
)
def test_a_window_that_begins_soon_after_the_issuance_does_not_fit(days: float, window: str, fits: bool) -> None:
    plan = make_plan(make_certificate(days, renewal_days=window))
    assert plan.code == ("window" if fits else "share")
    assert fits or plan.due >= START + timedelta(days=days) * 2 / 3


@pytest.mark.parametrize(("end", "due"), [(50, 60), (70, 70)])  # days
def test_acme_client_is_due_at_last_third_of_lifetime_or_window_end(end: int, due: int) -> None:
    day = timedelta(days=1)
    validity = ValidityPeriod(START, START + 90 * day)
    window = RenewalPlan(due=START, code="", reason="", start=START, end=START + end * day)
    assert compute_acme_client_due_time(validity, window) == START + due * day
    assert compute_acme_client_overdue_time(validity, window) == START + (due + 1) * day


def test_attempts_recorded_in_future_are_dropped() -> None:
    ari = AriRenewalWindow(start=START, end=START)
    persistent = RenewalState(leaf="f", ari_id="a", ari=ari, forced="key leaked", forced_at=START)
    soon = START + timedelta(minutes=1)
    later = START + timedelta(days=3)
    for noted_at, is_kept in ((soon, True), (later, False)):
        failed = replace(persistent, failures=2, error="e", retry_at=later, noted_at=noted_at)
        assert failed.without_future_attempts(START) == (failed if is_kept else persistent)
    assert persistent.without_future_attempts(START) is persistent


def test_validity_without_issue_time_is_derived_from_record_or_90_days() -> None:
    end = START + timedelta(days=90)
    record = make_certificate(90, issued_at=0)
    assert get_validity_period(record) == ValidityPeriod(START, end)
    assert get_validity_period(replace(record, days=30)) == ValidityPeriod(START + timedelta(days=60), end)
    for day, start in ((-5, START - timedelta(days=5)), (5, START)):
        changed = to_unix_milliseconds(START + timedelta(days=day))
        assert get_validity_period(replace(record, updated_at=changed)) == ValidityPeriod(start, end)
    assert get_validity_period(make_certificate(90, issued_at=to_unix_milliseconds(end))) == ValidityPeriod(
        START, end
    ), "its clock was ahead"


@pytest.mark.parametrize(
    ("days", "last_moment", "safe", "backstop"), [(90, 1, 7, 22.5), (40, 1, 4, 10), (10, 0.5, 1, 2.5)]
)
def test_renewal_deadlines_scale_with_lifetime(days: int, last_moment: float, safe: float, backstop: float) -> None:
    validity = ValidityPeriod(START, START + timedelta(days=days))
    left = (
        validity.end - at for at in (validity.latest_first_attempt, validity.calendar_deadline, validity.ari_deadline)
    )
    assert [remaining / timedelta(days=1) for remaining in left] == [last_moment, safe, backstop]


def test_order_timeout_is_half_of_remaining_time_with_a_minimum() -> None:
    days = [
        ValidityPeriod(START, START + timedelta(days=90)).compute_order_timeout(START + timedelta(days=day))
        for day in (70, 89.5, 100)
    ]
    assert days == [timedelta(days=10), timedelta(days=1), timedelta(days=1)]
    assert ValidityPeriod(START, START + timedelta(days=5)).compute_order_timeout(
        START + timedelta(days=5)
    ) == timedelta(days=0.5)


def test_ari_window_includes_start_and_excludes_end() -> None:
    window = AriRenewalWindow(start=START, end=START + timedelta(days=2))
    assert [window.contains(START + timedelta(days=days)) for days in (-1, 0, 1, 2)] == [False, True, True, False]


def test_ari_window_that_lasts_until_expiry_leaves_time_for_an_overdue_alert() -> None:
    plans = [make_plan(make_certificate(90), window_of(first_day, 90)) for first_day in range(0, 90, 5)]
    assert {plan.code for plan in plans} == {"ari", "ari_late"}
    assert max(plan.end for plan in plans) == START + timedelta(days=83)
