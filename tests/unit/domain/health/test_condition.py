from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.runbook import load_runbook_entries
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.health.condition import (
    FAILED_REQUEST_RETENTION,
    BlockingSetting,
    ConditionCode,
    ConditionRemedy,
    IssuanceAttempt,
    SettingsBlocker,
    attempt_from_json,
    compute_grace_period,
)
from acme_manager.domain.health.condition_rules import evaluate_failed_request
from acme_manager.domain.health.places import FaultCode
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.renewal.plan import RenewalPlan, RenewalState, ValidityPeriod, compute_acme_client_overdue_time
from acme_manager.server.services.monitoring.catalogue.views import build_timeline
from tests.unit.domain.health.assessments import summarize

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
ISSUED = datetime(2026, 9, 1, tzinfo=UTC)
VALIDITY = ValidityPeriod(ISSUED, ISSUED + 90 * DAY)
PLAN = RenewalPlan(due=ISSUED + 65 * DAY, code="window", reason="", start=ISSUED + 60 * DAY, end=ISSUED + 70 * DAY)
MISSING_ISSUER = SettingsBlocker(BlockingSetting.MISSING_ISSUER, "")
EARLY = ISSUED + 30 * DAY
DUE = PLAN.due
WINDOW_END = PLAN.end
DNS = RenewalState(failures=2, error="no such name", cause="dns", cure="time", retry_at=WINDOW_END)
DNS_TEXT = "A DNS record could not be created, removed or looked up. Error: no such name"
WAITS = RenewalState(waits_for="50 certificates per 7d")
DEPLOYED_HOSTS = {HostDeploymentStatus.CURRENT: ("web-1",)}
HEALTHY = {"validity": VALIDITY, "plan": PLAN, "issuer": "le", "hosts": DEPLOYED_HOSTS}


def attempt(outcome: str, began: datetime, **facts: Any) -> IssuanceAttempt:
    return IssuanceAttempt(outcome=outcome, started_at=began, **facts)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("changes", "now", "code", "severity", "remedy"),
    [
        ({}, EARLY, ConditionCode.FINE, Severity.GOOD, ConditionRemedy.NONE),
        ({}, DUE, ConditionCode.DUE, Severity.BUSY, ConditionRemedy.NONE),
        ({}, WINDOW_END, ConditionCode.LATE, Severity.BAD, ConditionRemedy.RENEW),
        ({}, VALIDITY.end, ConditionCode.EXPIRED, Severity.BAD, ConditionRemedy.RENEW),
        ({"plan": None}, VALIDITY.end, ConditionCode.EXPIRED, Severity.BAD, ConditionRemedy.RENEW),
        ({"renewal": DNS}, DUE, ConditionCode.FAILING, Severity.WARN, ConditionRemedy.DNS),
        ({"renewal": DNS}, WINDOW_END, ConditionCode.FAILING, Severity.BAD, ConditionRemedy.DNS),
        ({"renewal": DNS}, VALIDITY.end, ConditionCode.EXPIRED, Severity.BAD, ConditionRemedy.DNS),
        ({"renewal": replace(DNS, cause="account")}, DUE, ConditionCode.FAILING, Severity.WARN, ConditionRemedy.ISSUER),
        (
            {"renewal": replace(DNS, cause="of a later version")},
            DUE,
            ConditionCode.FAILING,
            Severity.WARN,
            ConditionRemedy.RENEW,
        ),
        ({"blocker": MISSING_ISSUER}, EARLY, ConditionCode.NO_ISSUER, Severity.WARN, ConditionRemedy.ISSUER),
        ({"blocker": MISSING_ISSUER}, DUE, ConditionCode.NO_ISSUER, Severity.BAD, ConditionRemedy.ISSUER),
        ({"renewal": WAITS}, DUE, ConditionCode.WAITING, Severity.BUSY, ConditionRemedy.NONE),
        ({"renewal": WAITS}, WINDOW_END, ConditionCode.WAITING, Severity.BAD, ConditionRemedy.NONE),
        (
            {"plan": replace(PLAN, code="calendar", due=WINDOW_END + DAY)},
            WINDOW_END,
            ConditionCode.WAITING,
            Severity.WARN,
            ConditionRemedy.RENEW,
        ),
        (
            {"plan": replace(PLAN, code="calendar", due=WINDOW_END + DAY)},
            DUE,
            ConditionCode.FINE,
            Severity.GOOD,
            ConditionRemedy.NONE,
        ),
        (
            {"plan": None, "hold_reason": "operation 7 revokes it"},
            EARLY,
            ConditionCode.HELD,
            Severity.WARN,
            ConditionRemedy.OPERATION,
        ),
        (
            {"plan": None, "hold_reason": "operation 7 revokes it"},
            VALIDITY.calendar_deadline,
            ConditionCode.HELD,
            Severity.BAD,
            ConditionRemedy.OPERATION,
        ),
        (
            {"disclosed": True, "host_key": True},
            EARLY,
            ConditionCode.KEY_DISCLOSED,
            Severity.BAD,
            ConditionRemedy.CHANGE,
        ),
        ({"awaits_key_replacement": True}, EARLY, ConditionCode.KEY_DISCLOSED, Severity.BAD, ConditionRemedy.RENEW),
        (
            {"awaits_key_replacement": True, "attempt": IssuanceAttempt(outcome="running", started_at=EARLY)},
            EARLY,
            ConditionCode.KEY_DISCLOSED,
            Severity.BAD,
            ConditionRemedy.RENEW,
        ),
        ({"disclosed": True}, EARLY, ConditionCode.KEY_DISCLOSED, Severity.BAD, ConditionRemedy.RENEW),
        ({"revoked": True, "disclosed": True}, EARLY, ConditionCode.REVOKED, Severity.BAD, ConditionRemedy.RENEW),
        ({"revoked": True, "host_key": True}, EARLY, ConditionCode.REVOKED, Severity.BAD, ConditionRemedy.CHANGE),
        (
            {"revoked": True, "host_key": True, "has_acme_client": True},
            EARLY,
            ConditionCode.REVOKED,
            Severity.BAD,
            ConditionRemedy.HOSTS,
        ),
        ({"revoked": True}, VALIDITY.end, ConditionCode.EXPIRED, Severity.BAD, ConditionRemedy.RENEW),
        (
            {"hosts": {HostDeploymentStatus.NOT_INSTALLED: ("a",)}},
            ISSUED + HOUR * 0.99,
            ConditionCode.ARRIVING,
            Severity.BUSY,
            ConditionRemedy.NONE,
        ),
        (
            {"hosts": {HostDeploymentStatus.NOT_INSTALLED: ("a",)}},
            ISSUED + HOUR,
            ConditionCode.NOT_INSTALLED,
            Severity.WARN,
            ConditionRemedy.HOSTS,
        ),
        (
            {"hosts": {HostDeploymentStatus.NOT_INSTALLED: ("a",)}},
            EARLY,
            ConditionCode.NOT_INSTALLED,
            Severity.BAD,
            ConditionRemedy.HOSTS,
        ),
        (
            {"hosts": {HostDeploymentStatus.NOT_INSTALLED: ("a",), HostDeploymentStatus.OLD_SERVED: ("b",)}},
            EARLY,
            ConditionCode.OLD_SERVED,
            Severity.BAD,
            ConditionRemedy.HOSTS,
        ),
        (
            {"hosts": DEPLOYED_HOSTS | {HostDeploymentStatus.NOT_SERVED: ("a",)}},
            EARLY,
            ConditionCode.NOT_SERVED,
            Severity.BAD,
            ConditionRemedy.HOSTS,
        ),
        (
            {"hosts": {HostDeploymentStatus.NOT_SERVED: ("a",)}},
            ISSUED,
            ConditionCode.NOT_SERVED,
            Severity.WARN,
            ConditionRemedy.HOSTS,
        ),
        (
            {"hosts": DEPLOYED_HOSTS | {HostDeploymentStatus.UNSEEN: ("a",)}},
            EARLY,
            ConditionCode.UNSEEN,
            Severity.QUIET,
            ConditionRemedy.NONE,
        ),
        (
            {"hosts": DEPLOYED_HOSTS | {HostDeploymentStatus.INSTALLED: ("a",)}},
            EARLY,
            ConditionCode.FINE,
            Severity.GOOD,
            ConditionRemedy.NONE,
        ),
        ({"hosts": {}}, ISSUED, ConditionCode.ISSUED, Severity.QUIET, ConditionRemedy.NONE),
        ({"hosts": {}}, EARLY, ConditionCode.UNSEEN, Severity.QUIET, ConditionRemedy.NONE),
        ({"attempt": attempt("running", EARLY)}, EARLY, ConditionCode.RENEWING, Severity.BUSY, ConditionRemedy.NONE),
        (
            {"attempt": attempt("running", EARLY)},
            EARLY + HOUR,
            ConditionCode.REQUEST_FAILED,
            Severity.WARN,
            ConditionRemedy.CHANGE,
        ),
        (
            {"attempt": attempt("running", WINDOW_END)},
            WINDOW_END,
            ConditionCode.RENEWING,
            Severity.BUSY,
            ConditionRemedy.NONE,
        ),
        (
            {"attempt": attempt("failed", EARLY)},
            EARLY,
            ConditionCode.REQUEST_FAILED,
            Severity.WARN,
            ConditionRemedy.CHANGE,
        ),
        (
            {"attempt": attempt("failed", EARLY, cause="dns")},
            EARLY,
            ConditionCode.REQUEST_FAILED,
            Severity.WARN,
            ConditionRemedy.DNS,
        ),
        (
            {"attempt": attempt("failed", EARLY)},
            EARLY + FAILED_REQUEST_RETENTION,
            ConditionCode.FINE,
            Severity.GOOD,
            ConditionRemedy.NONE,
        ),
        ({"attempt": attempt("failed", DUE)}, DUE, ConditionCode.DUE, Severity.BUSY, ConditionRemedy.NONE),
        ({"has_acme_client": True}, DUE, ConditionCode.DUE, Severity.BUSY, ConditionRemedy.NONE),
        (
            {"has_acme_client": True},
            compute_acme_client_overdue_time(VALIDITY, PLAN),
            ConditionCode.LATE,
            Severity.BAD,
            ConditionRemedy.HOSTS,
        ),
        ({"has_acme_client": True}, VALIDITY.end, ConditionCode.EXPIRED, Severity.BAD, ConditionRemedy.HOSTS),
        (
            {"has_acme_client": True, "attempt": attempt("failed", DUE)},
            DUE,
            ConditionCode.REQUEST_FAILED,
            Severity.WARN,
            ConditionRemedy.CHANGE,
        ),
        (
            {"has_acme_client": True, "plan": replace(PLAN, code="calendar", due=WINDOW_END + DAY)},
            DUE,
            ConditionCode.FINE,
            Severity.GOOD,
            ConditionRemedy.NONE,
        ),
        ({"validity": None, "plan": None}, EARLY, ConditionCode.UNKNOWN, Severity.WARN, ConditionRemedy.RENEW),
        (
            {"validity": None, "plan": None, "hosts": {HostDeploymentStatus.NOT_INSTALLED: ("a",)}},
            EARLY,
            ConditionCode.NOT_INSTALLED,
            Severity.WARN,
            ConditionRemedy.HOSTS,
        ),
    ],
)
def test_most_urgent_condition_wins(
    changes: dict[str, Any], now: datetime, code: ConditionCode, severity: Severity, remedy: ConditionRemedy
) -> None:
    condition = summarize(dict(HEALTHY, **changes), now)
    assert (condition.code, condition.severity, condition.remedy) == (code, severity, remedy)
    assert bool(condition.advice) == (remedy is not ConditionRemedy.NONE or code is ConditionCode.UNSEEN)


@pytest.mark.parametrize(
    ("changes", "now", "sentence"),
    [
        ({}, EARLY, "The certificate is deployed. It will be renewed automatically."),
        (
            {"hosts": {}},
            EARLY,
            "No agent currently confirms that the certificate is being served. It will be renewed automatically.",
        ),
        (
            {"hosts_by_fault": {FaultCode.MISSING_CHAIN: ["web1"]}},
            EARLY,
            "The certificate is deployed, but is served without a valid intermediate CA certificate. "
            "It will be renewed automatically.",
        ),
        ({"has_acme_client": True}, EARLY, "The certificate is deployed. An ACME client renews this certificate."),
        ({"has_acme_client": True, "hosts": {}}, EARLY, "An ACME client renews this certificate."),
        ({}, DUE, "The renewal is due and about to start."),
        (
            {"has_acme_client": True},
            DUE,
            "The renewal is due. The ACME client should renew the certificate at one of its next runs.",
        ),
        (
            {"hosts": {HostDeploymentStatus.NOT_INSTALLED: "a"}},
            ISSUED,
            "The certificate is being deployed to a. This should finish by 2026-09-01 01:00 UTC.",
        ),
        (
            {"hosts": {HostDeploymentStatus.INSTALLED: "a"}},
            ISSUED,
            "The certificate is installed on its hosts, but no agent has seen a service use it yet.",
        ),
        ({"hosts": {HostDeploymentStatus.OLD_SERVED: "a"}}, EARLY, "An older or different certificate is served by a."),
        ({"hosts": {HostDeploymentStatus.NOT_SERVED: "b"}}, EARLY, "The certificate is not served by b."),
        (
            {"hosts": {HostDeploymentStatus.OLD_SERVED: "a", HostDeploymentStatus.NOT_SERVED: "b"}},
            EARLY,
            "An older or different certificate is served by a. The certificate is not served by b.",
        ),
        ({"attempt": attempt("running", EARLY)}, EARLY, "An order is in progress (requested)."),
        ({"attempt": attempt("running", EARLY, reason="renewal")}, EARLY, "An order is in progress (renewal)."),
        ({"renewal": DNS}, DUE, f"The renewal is failing. {DNS_TEXT}"),
        (
            {"renewal": replace(DNS, failures=0, waits_for="1 per 7d")},
            DUE,
            f"The renewal is waiting for a CA rate limit: 1 per 7d. The renewal could not be attempted. {DNS_TEXT}",
        ),
    ],
)
def test_condition_sentence_describes_state(changes: dict[str, Any], now: datetime, sentence: str) -> None:
    assert summarize(dict(HEALTHY, **changes), now).sentence == sentence


def test_disclosed_host_key_advice_suggests_revocation_only_if_not_revoked() -> None:
    for revoked, advice in ((False, "Replace the key"), (True, "submit the new CSR with")):
        assert advice in summarize(dict(HEALTHY, disclosed=True, host_key=True, revoked=revoked), EARLY).advice


def test_deployment_grace_is_an_hour_or_a_twentieth_of_lifetime() -> None:
    for hours, minutes in ((24, 60), (10, 30)):
        assert compute_grace_period(ValidityPeriod(ISSUED, ISSUED + hours * HOUR)) == timedelta(minutes=minutes)


def test_failing_renewal_has_advice_and_retry_time() -> None:
    condition = summarize(dict(HEALTHY, renewal=DNS), DUE)
    runbook = load_runbook_entries()
    assert condition.advice == runbook["dns"].advice
    account = summarize(dict(HEALTHY, renewal=replace(DNS, cause="account")), DUE)
    assert account.advice == runbook["account"].advice
    assert (condition.cause, condition.cure, condition.failures, condition.next_try) == ("dns", "time", 2, WINDOW_END)


def test_expired_condition_states_expiry_then_cause() -> None:
    for changes, remedy, sentence in (
        ({"renewal": DNS}, ConditionRemedy.DNS, f"The certificate has expired. The renewal is failing. {DNS_TEXT}"),
        (
            {"blocker": MISSING_ISSUER},
            ConditionRemedy.ISSUER,
            "The certificate has expired. The issuer 'le' is not configured, so the certificate will not be renewed.",
        ),
        ({}, ConditionRemedy.RENEW, "The certificate has expired."),
        (
            {"renewal": WAITS},
            ConditionRemedy.NONE,
            f"The certificate has expired. {summarize(dict(HEALTHY, renewal=WAITS), WINDOW_END).sentence}",
        ),
    ):
        condition = summarize(dict(HEALTHY, **changes), VALIDITY.end)
        assert (condition.sentence, condition.remedy) == (sentence, remedy)


def test_condition_stays_failing_during_retry() -> None:
    condition = summarize(dict(HEALTHY, renewal=DNS, attempt=attempt("running", DUE)), DUE)
    assert condition.code is ConditionCode.FAILING
    assert condition.under_way


def test_severity_follows_renewal_window_rather_than_days_left() -> None:
    """A certificate with two days left is fine while its window is yet to come, and one with fifty days may be late."""
    short = ValidityPeriod(ISSUED, ISSUED + 6 * DAY)
    plan = replace(PLAN, start=ISSUED + 4 * DAY, due=ISSUED + 4.5 * DAY, end=ISSUED + 5 * DAY)
    assert summarize(dict(HEALTHY, validity=short, plan=plan), ISSUED + 3.9 * DAY).severity is Severity.GOOD
    long = ValidityPeriod(ISSUED, ISSUED + 398 * DAY)
    plan = replace(PLAN, start=ISSUED + 300 * DAY, due=ISSUED + 310 * DAY, end=ISSUED + 340 * DAY)
    assert summarize({"validity": long, "plan": plan}, ISSUED + 348 * DAY).severity is Severity.BAD


def test_failed_request_is_reported_temporarily_and_interruption_is_named() -> None:
    failed = attempt("failed", EARLY, error="the CA refuses it")
    condition = evaluate_failed_request(failed, EARLY + DAY)
    assert condition is not None
    assert (condition.sentence, condition.error) == (
        "The last request failed. Error: the CA refuses it",
        "the CA refuses it",
    )
    assert evaluate_failed_request(failed, EARLY + FAILED_REQUEST_RETENTION) is None
    assert summarize(dict(HEALTHY, attempt=failed), EARLY).until == EARLY + FAILED_REQUEST_RETENTION
    cut_off = evaluate_failed_request(attempt("running", EARLY), EARLY + DAY)
    assert cut_off is not None
    assert "interrupted" in cut_off.sentence
    removed = evaluate_failed_request(attempt("removed", EARLY), EARLY)
    assert removed is not None
    assert (removed.code, removed.remedy, bool(removed.advice)) == (ConditionCode.REMOVED, ConditionRemedy.CHANGE, True)


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        ("ca_unavailable", f"{load_runbook_entries()['ca_unavailable'].advice} Then try again."),
        ("caa", f"{load_runbook_entries()['caa'].advice} Then try again."),
        ("wrong_certificate", load_runbook_entries()["wrong_certificate"].advice),
        ("from a later release", "Try again."),
    ],
)
def test_failed_request_advice_promises_no_automatic_retry(cause: str, advice: str) -> None:
    condition = evaluate_failed_request(attempt("failed", EARLY, cause=cause), EARLY)
    assert condition is not None
    assert condition.advice == advice


def test_attempt_is_parsed_with_steps_and_invalid_records_are_rejected() -> None:
    record = {"outcome": "running", "began": "2026-11-24T12:00:00Z", "issuer": "le", "reason": "requested"}
    later = "2026-11-24T12:00:01Z"
    record |= {"steps": [{"step": "ordered", "at": later}], "ended": later, "request": {"domain": "a.example"}}
    read = attempt_from_json(record | {"records": []})
    assert (read.request, read.ended) == (Certificate(domain="a.example"), read.steps[0][1])
    assert read.steps == (("ordered", datetime(2026, 11, 24, 12, 0, 1, tzinfo=UTC)),)
    assert read.is_in_progress(read.started_at)
    assert read.failed_at == read.started_at + HOUR, "its node must have died"
    for broken in ({}, {"outcome": "failed", "began": "soon"}, record | {"steps": [7]}, record | {"ended": 7}):
        with pytest.raises(ValueError, match="invalid attempt"):
            attempt_from_json(broken)


def test_a_timeline_places_everything_between_issuance_and_expiry() -> None:
    timeline = build_timeline(VALIDITY, PLAN, ISSUED + 45 * DAY)
    assert timeline.window is not None
    assert timeline.planned is not None
    instants = (timeline.now, timeline.window[0], timeline.planned, timeline.window[1], VALIDITY.end + DAY)
    assert [round(timeline.get_relative_position(instant), 3) for instant in instants] == [0.5, 0.667, 0.722, 0.778, 1]


def test_expired_import_has_no_renewal_deadline_in_the_past():
    imported = dict(HEALTHY, is_renewed_manually=True)
    assert "renewed manually by" in summarize(imported, DUE).sentence
    assert summarize(imported, VALIDITY.end).sentence.endswith("must be renewed manually now.")


def test_advice_for_a_certificate_that_is_served_elsewhere_removes_no_single_name() -> None:
    renewal = replace(DNS, cause="challenge", runbook_key="name moved")
    condition = summarize(dict(HEALTHY, renewal=renewal, endpoint_evidence=EndpointEvidence.SERVED_ELSEWHERE), DUE)
    assert [step.command for step in condition.steps] == ["sudo acme-manager-client sync"]
