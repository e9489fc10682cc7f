"""Properties of certificate conditions and timelines for any certificate state."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import pairwise, product

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.health.assessment import assess_certificate
from acme_manager.domain.health.condition import (
    CONDITION_CODES,
    SEVERITIES,
    BlockingSetting,
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
    ConditionRemedy,
    IssuanceAttempt,
    SettingsBlocker,
)
from acme_manager.domain.health.places import CertificatePlaces
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.renewal.plan import RenewalPlan, RenewalState, ValidityPeriod
from acme_manager.server.services.monitoring.catalogue.views import build_timeline
from tests.property.strategies import instants

_moments = st.floats(-0.2, 1.3)
_rarely = st.sampled_from((False, False, False, False, False, True))  # or the worst would hide all others
_hosts = st.dictionaries(st.sampled_from(HostDeploymentStatus), st.just(("web-1",)))
_places = st.builds(CertificatePlaces, hosts=_hosts)


@st.composite
def facts(draw: st.DrawFn) -> tuple[ConditionInputs, datetime]:
    """Facts, and an instant somewhere about the life that they are of."""
    start, length = draw(instants), draw(st.timedeltas(timedelta(minutes=1), timedelta(days=400)))

    def moment() -> datetime:
        return start + length * draw(_moments)

    first, last = sorted((moment(), moment()))
    plan = RenewalPlan(
        due=moment(),
        code=draw(st.sampled_from(("window", "calendar", "retry", "forced"))),
        reason="",
        start=first,
        end=last,
    )
    outcome = draw(st.sampled_from(("running", "failed", "interrupted")))
    inputs = ConditionInputs(
        validity=None if draw(_rarely) else ValidityPeriod(start, start + length),
        plan=None if draw(_rarely) else plan,
        renewal=RenewalState(
            error="why" if draw(_rarely) else "",
            failures=draw(st.integers(0, 2)),
            cause=draw(st.sampled_from(("", "dns", "account"))),
            waits_for=draw(st.sampled_from(("", "a limit"))),
        ),
        blocker=SettingsBlocker(draw(st.sampled_from(BlockingSetting)), "of a setting") if draw(_rarely) else None,
        hold_reason="operation 1" if draw(_rarely) else "",
        **{name: draw(_rarely) for name in ("has_acme_client", "revoked", "disclosed", "host_key")},
        attempt=IssuanceAttempt(outcome=outcome, started_at=moment()) if draw(_rarely) else None,
    )
    return inputs, moment()


@given(facts(), _places, st.floats(0, 1, exclude_max=True))
def test_a_condition_stays_the_same_until_the_instant_that_it_names(
    inputs_and_time: tuple[ConditionInputs, datetime], places: CertificatePlaces, share: float
) -> None:
    all_known, now = inputs_and_time[0], inputs_and_time[1] - timedelta(days=800)
    condition: CertificateCondition | None = assess_certificate(all_known, places, now).summarize()
    while condition is not None:  # from before it was issued until nothing changes any more
        end = condition.until or now + timedelta(days=4000)
        assert end > now
        last_instant = end - timedelta(microseconds=1)
        for at in (now + (last_instant - now) * share, last_instant):
            assert assess_certificate(all_known, places, at).summarize() == condition
        now, condition = end, assess_certificate(all_known, places, end).summarize() if condition.until else None


@given(facts(), _places)
def test_hosts_never_change_the_own_condition_of_a_certificate(
    inputs_and_time: tuple[ConditionInputs, datetime], places: CertificatePlaces
) -> None:
    inputs, now = inputs_and_time
    without_hosts = assess_certificate(inputs, CertificatePlaces(), now)
    assert assess_certificate(inputs, places, now).condition == without_hosts.condition


@given(facts(), _places)
def test_unhealthy_condition_has_explanation_and_advice(
    inputs_and_time: tuple[ConditionInputs, datetime], places: CertificatePlaces
) -> None:
    inputs, now = inputs_and_time
    condition = assess_certificate(inputs, places, now).summarize()
    assert condition.sentence
    assert condition.advice or condition.remedy is ConditionRemedy.NONE
    assert (condition.code is ConditionCode.EXPIRED) == (
        inputs_and_time[0].validity is not None and inputs_and_time[0].validity.end <= inputs_and_time[1]
    )
    assert condition.code is not ConditionCode.FINE or (places.is_verified and not condition.severity.needs_attention)


def test_urgency_is_a_total_order_with_severity_first() -> None:
    ranked = [
        CertificateCondition(code=code, severity=severity, sentence="")
        for severity, code in product(SEVERITIES, CONDITION_CODES)
    ]
    assert all(first.urgency < second.urgency for first, second in pairwise(ranked))
    assert all(first.rank < second.rank for first, second in pairwise(SEVERITIES))


@given(facts())
def test_places_on_a_timeline_lie_between_0_and_1_and_keep_the_order_of_their_instants(
    inputs_and_time: tuple[ConditionInputs, datetime],
) -> None:
    all_known, now = inputs_and_time
    if all_known.validity is None:
        return
    line = build_timeline(all_known.validity, all_known.plan, now)
    at = {"now": line.now}
    if line.window is not None and line.planned is not None:
        at |= {"window_start": line.window[0], "window_end": line.window[1], "planned": line.planned}
    positions = {name: line.get_relative_position(instant) for name, instant in at.items()}
    assert all(0 <= position <= 1 for position in positions.values())
    for first, second in product(at, at):
        assert at[first] > at[second] or positions[first] <= positions[second]
