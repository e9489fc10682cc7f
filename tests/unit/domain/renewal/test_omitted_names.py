"""Which names an order leaves out, given the evidence about each name."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.common.errors import (
    AcmeProblemDocument,
    DnsFailed,
    DomainValidationFailed,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    OrderLost,
    OrderStalled,
    ValidationStalled,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.renewal.name_history import (
    NameHistory,
    NameReadiness,
    NameRecord,
    OrderFailure,
    record_readiness,
    record_rejections,
    summarize_failure,
)
from acme_manager.domain.renewal.omitted_names import NameSituation, OrderPurpose
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.domain.versions.check import check_version
from acme_manager.domain.versions.model import Candidate, CurrentVersion

NOW = datetime(2027, 3, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
A, B, C, ADDED = (f"{label}.example.com" for label in "abcd")
REPEATED = NameRecord(rejections=3, rejected_at=NOW)
TWICE = NameRecord(rejections=2, rejected_at=NOW)
READY = NameRecord(readiness=NameReadiness.READY, readiness_since=NOW)
TEMPORARY = OrderFailure(is_temporary=True)
RATE_LIMIT = OrderFailure(is_temporary=True, is_rate_limited=True)
OTHER_FAILURE = OrderFailure()
REFUSAL = summarize_failure([IssuanceFailed("", AcmeProblemDocument("about:blank", "refused"))], ())
STALL = summarize_failure([OrderStalled("")], ())


def build_gone(duration, rejections=1):
    rejected_at = NOW if rejections else None
    since = NOW - duration
    return NameRecord(
        rejections=rejections, rejected_at=rejected_at, readiness=NameReadiness.ELSEWHERE, readiness_since=since
    )


def build_situation(records, *, left=30 * DAY, lifetime=90 * DAY, is_withdrawn=False, **fields):
    current = Certificate(
        domain=A,
        san=f"{B},{C}",
        expires=format_go_time(NOW + left),
        issued_at=to_unix_milliseconds(NOW + left - lifetime),
        **fields,
    )
    return NameSituation(current=current, history=NameHistory(names=records), now=NOW, is_withdrawn=is_withdrawn)


def build_order(*added_names):
    return Certificate(domain=A, san=",".join((B, C, *added_names)))


def reject(*names):
    return OrderFailure(rejected=dict.fromkeys(names, "unauthorized"))


def build_problem(code, name="", detail=""):
    return AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}", detail, identifier=name)


def build_refusal(code, detail):
    return IssuanceFailed("", build_problem(code, detail=detail))


@pytest.mark.parametrize(("lifetime", "lead_time"), [(90 * DAY, 3 * DAY), (20 * DAY, 2 * DAY), (10 * HOUR, HOUR)])
def test_deadline_is_three_days_or_a_tenth_of_the_lifetime_before_the_expiry(lifetime, lead_time):
    situation = build_situation({B: REPEATED}, left=lifetime / 2, lifetime=lifetime)
    assert situation.deadline == situation.find_latest_retry_time() == NOW + lifetime / 2 - lead_time


@pytest.mark.parametrize(
    ("records", "options", "failure", "expected"),
    [
        ({B: REPEATED}, {"left": 3 * DAY}, reject(B), {B}),
        ({A: REPEATED}, {"left": -DAY}, reject(A), {A}),
        ({B: REPEATED}, {"is_withdrawn": True}, reject(B), {B}),
        ({B: REPEATED}, {"left": 3 * DAY + HOUR}, reject(B), None),
        ({B: build_gone(20 * DAY, 9)}, {}, reject(B), None),
        ({B: TWICE}, {"left": DAY}, reject(B), None),
        ({B: REPEATED, C: TWICE}, {"left": DAY}, reject(B, C), None),
        ({B: REPEATED, C: REPEATED}, {"left": DAY}, reject(B), {B}),
        ({B: REPEATED, C: build_gone(DAY, 3)}, {"left": DAY}, reject(B), {B, C}),
        (dict.fromkeys((A, B, C), REPEATED), {"left": DAY}, reject(A, B, C), None),
        ({B: REPEATED}, {"left": DAY}, TEMPORARY, None),
        ({B: REPEATED}, {"left": DAY}, OTHER_FAILURE, None),
        ({B: REPEATED}, {"left": DAY}, RATE_LIMIT, {B}),
        ({B: REPEATED}, {}, RATE_LIMIT, None),
        ({B: build_gone(2 * DAY, 0)}, {"left": DAY}, REFUSAL, {B}),
        ({B: build_gone(2 * DAY, 0)}, {"left": DAY}, STALL, {B}),
        ({B: build_gone(2 * DAY, 0)}, {"left": DAY}, TEMPORARY, None),
        ({B: build_gone(2 * DAY, 0)}, {"left": DAY}, OTHER_FAILURE, None),
        ({B: build_gone(2 * DAY, 0)}, {}, REFUSAL, None),
        ({B: build_gone(DAY, 0)}, {"left": DAY}, REFUSAL, None),
        ({}, {"missing_names": B}, reject(B), {B}),
        ({}, {"missing_names": B}, OTHER_FAILURE, {B}),
        ({}, {"missing_names": B}, TEMPORARY, None),
        ({}, {"missing_names": B}, reject(B, C), None),
        ({C: build_gone(2 * DAY)}, {"missing_names": B}, reject(C), None),
        ({B: READY, C: build_gone(2 * DAY)}, {"missing_names": B}, reject(C), {C}),
    ],
)
def test_failed_renewal_is_repeated_without(records, options, failure, expected):
    situation = build_situation(records, **options)
    assert situation.choose_next_omissions(build_order(), failure, OrderPurpose.ROUTINE) == expected


@pytest.mark.parametrize(
    ("record", "failure", "expected"),
    [
        (build_gone(2 * DAY), reject(B), {B}),
        (build_gone(2 * DAY - HOUR), reject(B), None),
        (REPEATED, reject(B), None),
        (build_gone(2 * DAY, rejections=0), OTHER_FAILURE, None),
        (build_gone(2 * DAY), RATE_LIMIT, None),
        (build_gone(2 * DAY), reject(B, ADDED), None),
    ],
)
def test_failed_addition_is_repeated_without(record, failure, expected):
    situation = build_situation({B: record})
    assert situation.choose_next_omissions(build_order(ADDED), failure, OrderPurpose.ROUTINE) == expected


@pytest.mark.parametrize(
    ("missing_names", "failure", "expected"),
    [(B, reject(B), None), (B, reject(C), {C}), (f"{B},{C}", reject(C), {C})],
)
def test_failed_return_is_repeated_only_if_a_name_still_returns(missing_names, failure, expected):
    situation = build_situation({B: READY, C: build_gone(2 * DAY)}, missing_names=missing_names)
    assert situation.choose_next_omissions(build_order(), failure, OrderPurpose.RETURN) == expected


def test_departed_name_is_not_given_up_for_a_name_that_fails_too():
    situation = build_situation({B: READY, C: build_gone(2 * DAY)}, missing_names=B)
    second_order = build_order().with_missing_names([C])
    assert situation.choose_next_omissions(second_order, reject(B), OrderPurpose.ROUTINE) is None


@pytest.mark.parametrize(
    ("record", "key_token", "purpose", "is_tried"),
    [
        (NameRecord(), "", OrderPurpose.ROUTINE, True),
        (NameRecord(attempted_at=NOW), "", OrderPurpose.ROUTINE, False),
        (NameRecord(attempted_at=NOW + DAY), "", OrderPurpose.ROUTINE, True),
        (NameRecord(attempted_at=NOW), "", OrderPurpose.ALL_NAMES, True),
        (build_gone(DAY), "", OrderPurpose.ROUTINE, True),
        (build_gone(DAY), "host", OrderPurpose.ROUTINE, False),
        (NameRecord(), "", OrderPurpose.RETURN, False),
        (READY, "host", OrderPurpose.RETURN, True),
    ],
)
def test_first_order_leaves_out_only_a_missing_name(record, key_token, purpose, is_tried):
    situation = build_situation({B: record, C: REPEATED}, left=DAY, missing_names=B, key_token=key_token)
    assert situation.choose_first_omissions(build_order(), purpose) == (set() if is_tried else {B})


@pytest.mark.parametrize(
    ("other", "expected"), [(NameRecord(), {B}), (build_gone(DAY), set()), (build_gone(2 * DAY), {B})]
)
def test_no_return_is_ordered_while_another_name_is_known_to_fail_it(other, expected):
    assert build_situation({B: READY, C: other}, missing_names=B).returning_names == expected


def test_nothing_is_announced_if_no_other_name_works():
    gone = build_gone(DAY, rejections=0)
    assert build_situation({A: gone, B: TWICE}).announced_names == {B}
    assert build_situation({A: gone, B: TWICE, C: gone}).announced_names == set()


def test_failure_of_all_names_counts_only_for_names_that_point_elsewhere():
    history = NameHistory(names={A: TWICE, B: build_gone(DAY)})
    history = record_rejections(history, build_order(), reject(A, B, C), NOW)
    assert [history.get(name).rejections for name in (A, B, C)] == [0, 2, 0]


@pytest.mark.parametrize(("absence", "failed_returns"), [(HOUR, 5), (6 * HOUR, 0)])
def test_only_a_long_absence_ends_the_backoff(absence, failed_returns):
    record = NameRecord(readiness=NameReadiness.ELSEWHERE, readiness_since=NOW - absence, failed_returns=5)
    history = record_readiness(NameHistory(names={B: record}), {B: NameReadiness.READY}, NOW)
    assert history.get(B).failed_returns == failed_returns


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (DomainValidationFailed("", build_problem("unauthorized", A)), {A}),
        (DomainValidationFailed("", build_problem("dns", B)), {B, f"*.{B}"}),
        (IssuanceFailed("", build_problem("rejectedIdentifier", f"*.{B}")), {f"*.{B}"}),
        (IssuanceFailed("", build_problem("caa", A.upper())), {A}),
        (IssuanceFailed("", build_problem("malformed", A)), {A}),
        (build_refusal("rejectedIdentifier", f'Error creating new order :: Cannot issue for "{B}": forbidden'), {B}),
        (build_refusal("rejectedIdentifier", f'Cannot issue for "*.{B}": forbidden'), {f"*.{B}"}),
        (build_refusal("rejectedIdentifier", f"www.{A} is refused, see https://{B}/help or ask ca@{B}"), set()),
        (build_refusal("caa", f"rechecking caa: While processing CAA for *.{B}: CAA record for {B} ..."), {f"*.{B}"}),
        (build_refusal("rateLimited", f"... certificates for {A}, {B} and ... https://ca.test/unpause?jwt"), {A, B}),
        (build_refusal("rateLimited", f'too many failed authorizations (5) for "{A}" in the last 1h0m0s'), {A}),
        (build_refusal("rateLimited", f'too many certificates (50) already issued for "{A}"'), set()),
        (build_refusal("badCSR", f"The policy forbids {A.upper()}."), {A}),
        (build_refusal("badCSR", f"The key for {A} is too small"), set()),
        (ValidationStalled("", unvalidated_names=[B]), {B, f"*.{B}"}),
        (OrderLost("", unvalidated_names=[A]), {A}),
        (OrderLost(A), set()),
        (DomainValidationFailed("", build_problem("serverInternal", A)), set()),
        (DomainValidationFailed(A, build_problem("unauthorized")), set()),
        (IssuerRateLimited("", build_problem("rateLimited", A), None), set()),
        (IssuerUnavailable(A), set()),
        (DnsFailed(A, cause="credentials"), set()),
    ],
)
def test_only_the_ca_itself_rejects_a_name(error, expected):
    assert summarize_failure([error], parse_san(f"{A},{B},*.{B}")).rejected.keys() == expected


@pytest.mark.parametrize(("omitted_names", "lost_names"), [(f"{B},{C}", []), (B, [C])])
def test_version_check_ignores_only_the_names_that_the_order_has_left_out(omitted_names, lost_names):
    current = CurrentVersion(certificate=build_situation({}).current)
    candidate = Candidate(names=parse_san(A), omitted_names=parse_san(omitted_names))
    verdict = check_version(current, candidate, {A, B, C}, NOW)
    assert (verdict.lost_names, bool(verdict.blocking)) == (lost_names, bool(lost_names))
