from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate
from acme_manager.domain.condition import SHOWN_FOR, Attempt, Code, ConditionFacts, Remedy, Tone, attempt_from_json
from acme_manager.domain.condition_rules import condition, failed_request
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.renewal_plan import Life, RenewalPlan, RenewalState, client_late
from acme_manager.domain.runbook import runbook
from acme_manager.services.catalogue.views import timeline

DAY, HOUR = timedelta(days=1), timedelta(hours=1)
ISSUED = datetime(2026, 9, 1, tzinfo=UTC)
LIFE = Life(ISSUED, ISSUED + 90 * DAY)
PLAN = RenewalPlan(due=ISSUED + 65 * DAY, code="window", reason="", start=ISSUED + 60 * DAY, end=ISSUED + 70 * DAY)
EARLY, DUE, OVER = ISSUED + 30 * DAY, PLAN.due, PLAN.end
DNS = RenewalState(failures=2, error="no such name", cause="dns", cure="time", retry_at=OVER)
WAITS = RenewalState(waits_for="50 certificates per 7d")
SEEN = {HostUse.CURRENT: ("web-1",)}
HEALTHY = ConditionFacts(life=LIFE, plan=PLAN, issuer="le", hosts=SEEN)


def attempt(outcome: str, began: datetime, **facts: Any) -> Attempt:
    return Attempt(outcome=outcome, began=began, **facts)


@pytest.mark.parametrize(
    ("changes", "now", "code", "tone", "remedy"),
    [
        ({}, EARLY, Code.FINE, Tone.GOOD, Remedy.NONE),
        ({}, DUE, Code.DUE, Tone.BUSY, Remedy.NONE),
        ({}, OVER, Code.LATE, Tone.BAD, Remedy.RENEW),
        ({}, LIFE.end, Code.EXPIRED, Tone.BAD, Remedy.RENEW),
        ({"plan": None}, LIFE.end, Code.EXPIRED, Tone.BAD, Remedy.RENEW),
        ({"renewal": DNS}, DUE, Code.FAILING, Tone.WARN, Remedy.DNS),
        ({"renewal": DNS}, OVER, Code.FAILING, Tone.BAD, Remedy.DNS),
        ({"renewal": DNS}, LIFE.end, Code.EXPIRED, Tone.BAD, Remedy.DNS),
        ({"renewal": replace(DNS, cause="account")}, DUE, Code.FAILING, Tone.WARN, Remedy.ISSUER),
        (
            {"renewal": replace(DNS, cause="of a later version")},
            DUE,
            Code.FAILING,
            Tone.WARN,
            Remedy.RENEW,
        ),
        ({"configured": False}, EARLY, Code.NO_ISSUER, Tone.WARN, Remedy.ISSUER),
        ({"configured": False}, DUE, Code.NO_ISSUER, Tone.BAD, Remedy.ISSUER),
        ({"renewal": WAITS}, DUE, Code.WAITING, Tone.BUSY, Remedy.NONE),
        ({"renewal": WAITS}, OVER, Code.WAITING, Tone.BAD, Remedy.NONE),
        (
            {"plan": replace(PLAN, code="calendar", due=OVER + DAY)},
            OVER,
            Code.WAITING,
            Tone.WARN,
            Remedy.RENEW,
        ),
        (
            {"plan": replace(PLAN, code="calendar", due=OVER + DAY)},
            DUE,
            Code.FINE,
            Tone.GOOD,
            Remedy.NONE,
        ),
        ({"plan": None, "held": "operation 7 revokes it"}, EARLY, Code.HELD, Tone.WARN, Remedy.OPERATION),
        ({"plan": None, "held": "operation 7 revokes it"}, LIFE.safe, Code.HELD, Tone.BAD, Remedy.OPERATION),
        ({"disclosed": True, "host_key": True}, EARLY, Code.KEY_DISCLOSED, Tone.BAD, Remedy.CHANGE),
        ({"disclosed": True}, EARLY, Code.KEY_DISCLOSED, Tone.BAD, Remedy.RENEW),
        ({"revoked": True, "disclosed": True}, EARLY, Code.REVOKED, Tone.BAD, Remedy.RENEW),
        ({"revoked": True, "host_key": True}, EARLY, Code.REVOKED, Tone.BAD, Remedy.CHANGE),
        ({"revoked": True, "host_key": True, "client": True}, EARLY, Code.REVOKED, Tone.BAD, Remedy.HOSTS),
        ({"revoked": True}, LIFE.end, Code.EXPIRED, Tone.BAD, Remedy.RENEW),
        ({"hosts": {HostUse.NOT_INSTALLED: ("a",)}}, ISSUED + HOUR * 0.99, Code.ARRIVING, Tone.BUSY, Remedy.NONE),
        ({"hosts": {HostUse.NOT_INSTALLED: ("a",)}}, ISSUED + HOUR, Code.NOT_INSTALLED, Tone.WARN, Remedy.HOSTS),
        ({"hosts": {HostUse.NOT_INSTALLED: ("a",)}}, EARLY, Code.NOT_INSTALLED, Tone.BAD, Remedy.HOSTS),
        (
            {"hosts": {HostUse.NOT_INSTALLED: ("a",), HostUse.OLD_SERVED: ("b",)}},
            EARLY,
            Code.OLD_SERVED,
            Tone.BAD,
            Remedy.HOSTS,
        ),
        ({"hosts": SEEN | {HostUse.NOT_SERVED: ("a",)}}, EARLY, Code.NOT_SERVED, Tone.BAD, Remedy.HOSTS),
        ({"hosts": {HostUse.NOT_SERVED: ("a",)}}, ISSUED, Code.NOT_SERVED, Tone.WARN, Remedy.HOSTS),
        ({"hosts": SEEN | {HostUse.UNSEEN: ("a",)}}, EARLY, Code.UNSEEN, Tone.QUIET, Remedy.NONE),
        ({"hosts": SEEN | {HostUse.INSTALLED: ("a",)}}, EARLY, Code.FINE, Tone.GOOD, Remedy.NONE),
        ({"hosts": {}}, ISSUED, Code.ISSUED, Tone.QUIET, Remedy.NONE),
        ({"hosts": {}}, EARLY, Code.UNSEEN, Tone.QUIET, Remedy.NONE),
        ({"attempt": attempt("running", EARLY)}, EARLY, Code.RENEWING, Tone.BUSY, Remedy.NONE),
        ({"attempt": attempt("running", EARLY)}, EARLY + HOUR, Code.REQUEST_FAILED, Tone.WARN, Remedy.CHANGE),
        ({"attempt": attempt("running", OVER)}, OVER, Code.RENEWING, Tone.BUSY, Remedy.NONE),
        ({"attempt": attempt("failed", EARLY)}, EARLY, Code.REQUEST_FAILED, Tone.WARN, Remedy.CHANGE),
        ({"attempt": attempt("failed", EARLY, cause="dns")}, EARLY, Code.REQUEST_FAILED, Tone.WARN, Remedy.DNS),
        ({"attempt": attempt("failed", EARLY)}, EARLY + SHOWN_FOR, Code.FINE, Tone.GOOD, Remedy.NONE),
        ({"attempt": attempt("failed", DUE)}, DUE, Code.DUE, Tone.BUSY, Remedy.NONE),
        ({"client": True}, DUE, Code.DUE, Tone.BUSY, Remedy.NONE),
        ({"client": True}, client_late(LIFE, PLAN), Code.LATE, Tone.BAD, Remedy.HOSTS),
        ({"client": True}, LIFE.end, Code.EXPIRED, Tone.BAD, Remedy.HOSTS),
        ({"client": True, "attempt": attempt("failed", DUE)}, DUE, Code.REQUEST_FAILED, Tone.WARN, Remedy.CHANGE),
        (
            {"client": True, "plan": replace(PLAN, code="calendar", due=OVER + DAY)},
            DUE,
            Code.FINE,
            Tone.GOOD,
            Remedy.NONE,
        ),
        ({"life": None, "plan": None}, EARLY, Code.UNKNOWN, Tone.WARN, Remedy.RENEW),
        (
            {"life": None, "plan": None, "hosts": {HostUse.NOT_INSTALLED: ("a",)}},
            EARLY,
            Code.NOT_INSTALLED,
            Tone.WARN,
            Remedy.HOSTS,
        ),
    ],
)
def test_the_most_urgent_is_said(
    changes: dict[str, Any], now: datetime, code: Code, tone: Tone, remedy: Remedy
) -> None:
    said = condition(replace(HEALTHY, **changes), now)
    assert (said.code, said.tone, said.remedy) == (code, tone, remedy)
    assert bool(said.advice) == (remedy is not Remedy.NONE or code is Code.UNSEEN)


@pytest.mark.parametrize(
    ("changes", "now", "sentence"),
    [
        ({}, EARLY, "The certificate is deployed. It will be renewed automatically."),
        (
            {"hosts": {}},
            EARLY,
            "No agent has verified in the last 24 hours that the certificate is being served. "
            "It will be renewed automatically.",
        ),
        ({"client": True}, EARLY, "The certificate is deployed. An ACME client renews this certificate."),
        ({"client": True, "hosts": {}}, EARLY, "An ACME client renews this certificate."),
        ({}, DUE, "The renewal is due and about to start."),
        (
            {"client": True},
            DUE,
            "The renewal is due. The ACME client should renew the certificate at one of its next runs.",
        ),
        (
            {"hosts": {HostUse.NOT_INSTALLED: "a"}},
            ISSUED,
            "The certificate is being deployed to a. This should finish by 2026-09-01 01:00 UTC.",
        ),
        (
            {"hosts": {HostUse.INSTALLED: "a"}},
            ISSUED,
            "The certificate is being deployed to its hosts. This should finish by 2026-09-01 01:00 UTC.",
        ),
        ({"hosts": {HostUse.OLD_SERVED: "a"}}, EARLY, "The previous certificate is still served by a."),
        ({"hosts": {HostUse.NOT_SERVED: "b"}}, EARLY, "The certificate is not served by b."),
        (
            {"hosts": {HostUse.OLD_SERVED: "a", HostUse.NOT_SERVED: "b"}},
            EARLY,
            "The previous certificate is still served by a. The certificate is not served by b.",
        ),
        ({"attempt": attempt("running", EARLY)}, EARLY, "An order is in progress (requested)."),
        ({"attempt": attempt("running", EARLY, reason="renewal")}, EARLY, "An order is in progress (renewal)."),
        ({"renewal": DNS}, DUE, "The renewal is failing: no such name"),
        (
            {"renewal": replace(DNS, failures=0, waits_for="1 per 7d")},
            DUE,
            "The renewal is waiting for a CA rate limit: 1 per 7d. The renewal could not be attempted: no such name",
        ),
    ],
)
def test_people_read_what_is_going_on(changes: dict[str, Any], now: datetime, sentence: str) -> None:
    assert condition(replace(HEALTHY, **changes), now).sentence == sentence


def test_a_host_that_made_a_disclosed_key_makes_another_and_the_old_certificate_is_revoked_once() -> None:
    for revoked, words in ((False, "and choose to revoke the previous"), (True, "paste the new CSR.")):
        assert words in condition(replace(HEALTHY, disclosed=True, host_key=True, revoked=revoked), EARLY).advice


def test_hosts_have_an_hour_or_a_twentieth_of_a_short_life() -> None:
    for hours, minutes in ((24, 60), (10, 30)):
        assert ConditionFacts(life=Life(ISSUED, ISSUED + hours * HOUR)).grace == timedelta(minutes=minutes)


def test_a_failing_renewal_says_what_helps_and_when_it_is_tried_again() -> None:
    said, book = condition(replace(HEALTHY, renewal=DNS), DUE), runbook()
    assert said.advice == book["dns"].advice
    account = condition(replace(HEALTHY, renewal=replace(DNS, cause="account")), DUE)
    assert account.advice == f"The renewal is retried automatically. {book['account'].for_operators}"
    assert (said.cause, said.cure, said.failures, said.next_try) == ("dns", "time", 2, OVER)


def test_what_has_expired_says_so_first_and_then_why() -> None:
    for changes, remedy, sentence in (
        ({"renewal": DNS}, Remedy.DNS, "The certificate has expired. The renewal is failing: no such name"),
        (
            {"configured": False},
            Remedy.ISSUER,
            "The certificate has expired. The issuer 'le' is not configured, so the certificate will not be renewed.",
        ),
        ({}, Remedy.RENEW, "The certificate has expired."),
        (
            {"renewal": WAITS},
            Remedy.NONE,
            f"The certificate has expired. {condition(replace(HEALTHY, renewal=WAITS), OVER).sentence}",
        ),
    ):
        said = condition(replace(HEALTHY, **changes), LIFE.end)
        assert (said.sentence, said.remedy) == (sentence, remedy)


def test_what_fails_and_is_being_tried_again_stays_wrong() -> None:
    said = condition(replace(HEALTHY, renewal=DNS, attempt=attempt("running", DUE)), DUE)
    assert said.code is Code.FAILING
    assert said.under_way


def test_six_days_of_life_have_the_tones_of_their_own_window() -> None:
    """A certificate with two days left is fine while its window is yet to come, and one with fifty days may be late."""
    short = Life(ISSUED, ISSUED + 6 * DAY)
    plan = replace(PLAN, start=ISSUED + 4 * DAY, due=ISSUED + 4.5 * DAY, end=ISSUED + 5 * DAY)
    assert condition(ConditionFacts(life=short, plan=plan, hosts=SEEN), ISSUED + 3.9 * DAY).tone is Tone.GOOD
    long = Life(ISSUED, ISSUED + 398 * DAY)
    plan = replace(PLAN, start=ISSUED + 300 * DAY, due=ISSUED + 310 * DAY, end=ISSUED + 340 * DAY)
    assert condition(ConditionFacts(life=long, plan=plan), ISSUED + 348 * DAY).tone is Tone.BAD


def test_a_request_that_failed_is_news_for_a_while_and_one_that_was_cut_off_says_so() -> None:
    failed = attempt("failed", EARLY, error="the CA refuses it")
    said = failed_request(failed, EARLY + DAY)
    assert said is not None
    assert (said.sentence, said.error) == ("The last request failed: the CA refuses it", "the CA refuses it")
    assert failed_request(failed, EARLY + SHOWN_FOR) is None
    assert condition(replace(HEALTHY, attempt=failed), EARLY).until == EARLY + SHOWN_FOR
    cut_off = failed_request(attempt("running", EARLY), EARLY + DAY)
    assert cut_off is not None
    assert "interrupted" in cut_off.sentence
    removed = failed_request(attempt("removed", EARLY), EARLY)
    assert removed is not None
    assert (removed.code, removed.remedy, bool(removed.advice)) == (Code.REMOVED, Remedy.CHANGE, True)


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        ("ca_unavailable", runbook()["ca_unavailable"].for_everybody),
        ("caa", f"{runbook()['caa'].advice} Then try again."),
        ("internal", runbook()["internal"].for_everybody),
        ("from a later release", "Try again."),
    ],
)
def test_nobody_is_told_that_a_request_is_tried_again_by_itself(cause: str, advice: str) -> None:
    said = failed_request(attempt("failed", EARLY, cause=cause), EARLY)
    assert said is not None
    assert said.advice == advice


def test_an_attempt_is_read_with_its_steps_and_nonsense_is_refused() -> None:
    record = {"outcome": "running", "began": "2026-11-24T12:00:00Z", "issuer": "le", "reason": "requested"}
    later = "2026-11-24T12:00:01Z"
    record |= {"steps": [{"step": "ordered", "at": later}], "ended": later, "request": {"domain": "a.example"}}
    read = attempt_from_json(record | {"records": []})
    assert (read.request, read.ended) == (Certificate(domain="a.example"), read.steps[0][1])
    assert read.steps == (("ordered", datetime(2026, 11, 24, 12, 0, 1, tzinfo=UTC)),)
    assert read.goes_on(read.began)
    assert read.failed_at == read.began + HOUR, "its node must have died"
    for broken in ({}, {"outcome": "failed", "began": "soon"}, record | {"steps": [7]}, record | {"ended": 7}):
        with pytest.raises(ValueError, match="invalid attempt"):
            attempt_from_json(broken)


def test_a_timeline_places_everything_between_issuance_and_expiry() -> None:
    line = timeline(LIFE, PLAN, ISSUED + 45 * DAY)
    places = {name: round(place, 3) for name, place in line.places.items()}
    assert places == {"now": 0.5, "window_start": 0.667, "planned": 0.722, "window_end": 0.778}
    assert timeline(LIFE, None, LIFE.end + DAY).places == {"now": 1.0}
