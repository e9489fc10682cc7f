"""Properties of renewal plans for any CA response, failure history and calendar."""

from __future__ import annotations

from datetime import datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.orders.causes import compute_renewal_retry_delay
from acme_manager.domain.renewal.calendar import RenewalCalendar
from acme_manager.domain.renewal.plan import (
    AriRenewalWindow,
    RenewalPolicy,
    RenewalState,
    get_validity_period,
    plan_renewal,
    renewal_state_from_json,
    renewal_state_to_json,
)
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from tests.property.strategies import calendars, instants

_SECOND = timedelta(seconds=1)


@st.composite
def certificates(draw: st.DrawFn) -> Certificate:
    start, life = draw(instants), draw(st.timedeltas(timedelta(hours=1), timedelta(days=400)))
    dates = [
        "",
        "2026-11-24 12:00:00.0 +0000 UTC m=+0.001 garbage",
        format_go_time(start + life * draw(st.floats(0, 1))),
    ]
    return Certificate(
        owner="o",
        issuer="i",
        domain=draw(st.sampled_from(("a.example", "b.example", "c.example"))),
        fingerprint="f",
        issued_at=to_unix_milliseconds(start),
        expires=format_go_time(start + life),
        renewal_days=draw(st.sampled_from(("", "20-30", "7", "0-1", "nonsense"))),
        renewal_date=draw(st.sampled_from(dates)),
    )


@st.composite
def states(draw: st.DrawFn, certificate: Certificate) -> RenewalState:
    life = get_validity_period(certificate)
    assert life is not None
    at = life.start + life.length * draw(st.floats(-0.1, 1.2))
    ari = AriRenewalWindow(
        start=at, end=at + draw(st.timedeltas(_SECOND, timedelta(days=9))), explanation="https://ca.test/why"
    )
    return RenewalState(leaf=draw(st.sampled_from(("f", "f", "another"))), ari=draw(st.sampled_from((None, ari))))


@given(st.data(), certificates(), calendars, st.floats(-0.1, 1.2))
def test_plan_is_never_late_and_within_calendar_unless_flagged(
    data: st.DataObject, certificate: Certificate, calendar: RenewalCalendar, share: float
) -> None:
    state, life = data.draw(states(certificate)), get_validity_period(certificate)
    assert life is not None
    now = life.start + life.length * share
    policy = RenewalPolicy(window="20-30", calendar=calendar)
    planned = plan_renewal(certificate, state, policy, now)
    assert planned is not None
    assert planned == plan_renewal(certificate, state, policy, now)
    assert planned.due <= life.latest_first_attempt
    at = max(planned.due, now)
    assert calendar.describe_restriction_at(at) is None or planned.code == "overridden"
    if planned.code == "calendar":  # put off no further than is safe, and not behind what the CA asks for
        unmoved = plan_renewal(certificate, state, RenewalPolicy(window="20-30"), now)
        ari = state.for_fingerprint("f").ari
        assert unmoved is not None
        assert planned.due <= max(
            unmoved.due, life.calendar_deadline if ari is None else min(life.calendar_deadline, ari.end)
        )
    if planned.due > now:  # it does not wander off as one waits for it; what is late may come as soon as it is welcome
        later = now + (planned.due - now) / 2
        again = plan_renewal(certificate, state, policy, later)
        assert again is not None
        same = (again.due, again.code) == (planned.due, planned.code)  # another obstacle may apply by then
        assert same or (again.due <= now and calendar.describe_restriction_at(later) is None)


@given(st.data(), certificates())
def test_earlier_ari_window_moves_renewal_earlier(data: st.DataObject, certificate: Certificate) -> None:
    state, life = data.draw(states(certificate)), get_validity_period(certificate)
    assert life is not None
    without = plan_renewal(certificate, RenewalState(), RenewalPolicy(window="20-30"), life.start)
    planned = plan_renewal(certificate, state, RenewalPolicy(window="20-30"), life.start)
    assert planned is not None
    assert without is not None
    ari = state.for_fingerprint("f").ari
    if ari is None:
        assert planned == without
    else:
        assert planned.due <= max(without.due, life.ari_deadline)
        assert planned.code in {"ari", "ari_late", "last_moment"}
        assert planned.code != "ari" or ari.start <= planned.due <= ari.end


@given(certificates(), st.text(max_size=40), instants, st.integers(0, 9), st.booleans())
def test_renewal_state_round_trips(certificate: Certificate, text: str, at: datetime, number: int, some: bool) -> None:
    state = RenewalState(leaf=text, error=text, cause="caa", failures=number, retry_at=at if some else None, ask_at=at)
    state = replace(
        state, ari=AriRenewalWindow(start=at, end=at + _SECOND, explanation=text, revoked=number > 4) if some else None
    )
    assert renewal_state_from_json(renewal_state_to_json(state)) == state


@given(st.integers(1, 50), st.floats(-1e7, 4e7), st.one_of(st.none(), st.floats(0, 1e6)), st.text(max_size=9))
def test_retry_delay_follows_ca_up_to_half_of_remaining_time_or_else_a_tenth(
    failures: int, left: float, retry_after: float | None, key: str
) -> None:
    wait, requested_delay = (
        compute_renewal_retry_delay(failures, left, retry_after, key),
        min(retry_after or 0, abs(left) / 2),
    )
    assert wait >= max(requested_delay, 60)
    assert wait <= max(abs(left) / 10, 3600, requested_delay)
    assert wait <= max(86400 * 1.2, requested_delay)
    assert wait < left or left <= 900  # not after the expiry, unless that is minutes away
    assert compute_renewal_retry_delay(failures + 1, left, retry_after, key) >= wait * 0.8
