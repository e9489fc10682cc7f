"""The writing rules for problems, applied to every runbook entry and to the text of every condition."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.active_alert import ActiveAlert, summarize_problem
from acme_manager.domain.alerts.advice import AdviceStep, fill_arguments, format_advice
from acme_manager.domain.alerts.explanation import explain_alert
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.runbook import load_runbook_entries, select_steps
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.health.condition import (
    BlockingSetting,
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
    ConditionRemedy,
    IssuanceAttempt,
    SettingsBlocker,
)
from acme_manager.domain.health.condition_rules import evaluate_failed_request
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalPlan, RenewalState, ValidityPeriod
from acme_manager.domain.text.sentences import split_off_error
from acme_manager.server.http_server.responses.problem_kinds import ALL_PROBLEM_KINDS
from tests.support.advice import is_one_step
from tests.unit.domain.health.assessments import evaluate_condition, summarize

SETTING_NAME = re.compile(r"`|\w_\w|(?<!\S)--?[a-z]")
REFERRAL = re.compile(r"\b(an|your) administrator|for administrators", re.IGNORECASE)
SERVER_ACCESS = re.compile(r"config\.yml|journalctl|systemctl|acme-manager-server")
RAW_ERROR = "new order: POST: refused. Error: check ca_dir_url"
DAY = timedelta(days=1)
ISSUED = datetime(2026, 9, 1, tzinfo=UTC)
VALIDITY = ValidityPeriod(ISSUED, ISSUED + 90 * DAY)
PLAN = RenewalPlan(due=ISSUED + 65 * DAY, code="window", reason="", start=ISSUED + 60 * DAY, end=ISSUED + 70 * DAY)


def iter_inputs() -> Iterator[ConditionInputs]:
    base = ConditionInputs(validity=VALIDITY, plan=PLAN, issuer="le")
    yield base
    yield replace(base, validity=None, plan=None)
    yield replace(base, plan=None, is_paused=True)
    yield replace(base, hold_reason="operation 7 revokes it")
    yield replace(base, holder_missing_from=ISSUED)
    yield replace(base, renewal=RenewalState(waits_for="50 certificates per 7d"))
    yield replace(base, renewal=RenewalState(defect="its CA has expired"))
    yield replace(base, attempt=IssuanceAttempt(outcome="running", started_at=ISSUED))
    for flag in ("revoked", "disclosed", "has_revoked_serial", "is_renewed_manually", "has_acme_client"):
        yield replace(base, **{flag: True})
    for custody in ("is_renewed_manually", "has_acme_client", "host_key"):
        yield replace(base, hold_reason="operation 7 replaces it", **{custody: True})
        for flag in ("revoked", "disclosed", "has_revoked_serial", "awaits_revocation"):
            yield replace(base, **{custody: True, flag: True})
    for setting in BlockingSetting:
        yield replace(base, blocker=SettingsBlocker(setting, RAW_ERROR))
    for cause in (*load_runbook_entries(), "from a later release"):
        yield replace(base, renewal=RenewalState(failures=1, error=RAW_ERROR, cause=cause))
        yield replace(base, attempt=IssuanceAttempt(outcome="failed", started_at=ISSUED, error=RAW_ERROR, cause=cause))


@pytest.fixture(scope="module")
def conditions() -> list[CertificateCondition]:
    times = (ISSUED, ISSUED + DAY, PLAN.due, PLAN.end, VALIDITY.end)
    results = [evaluate_condition(inputs, now) for inputs in iter_inputs() for now in times]
    for hosts in ({}, *({status: ("web",)} for status in HostDeploymentStatus)):
        results += [summarize({"validity": VALIDITY, "plan": PLAN, "hosts": hosts}, now) for now in times]
    results.append(evaluate_failed_request(IssuanceAttempt(outcome="removed", started_at=ISSUED), ISSUED))
    assert {condition.code for condition in results} == set(ConditionCode)
    return results


@pytest.mark.exhaustive
def test_titles_and_summaries_have_no_setting_names_or_chains_of_colons(conditions):
    texts = {text for entry in load_runbook_entries().values() for text in (entry.title, entry.summary)}
    texts |= {split_off_error(condition.sentence)[0] for condition in conditions}
    assert [text for text in texts if SETTING_NAME.search(text) or text.count(": ") > 1] == []


def test_condition_has_the_steps_of_the_entry_that_it_links_to(conditions):
    for condition in conditions:
        assert condition.advice == format_advice(condition.steps)
        if condition.runbook_key:
            entry = load_runbook_entries()[condition.runbook_key]
            choices = [entry.steps, *(case.steps for case in entry.cases.values())]
            choices.append(fill_arguments(entry.steps, {"HOST": "web"}))
            assert any(set(steps) <= set(condition.steps) for steps in choices), condition


@pytest.mark.parametrize(
    "steps",
    [
        (AdviceStep("If the name has moved, remove the name. If the record is wrong, correct the record."),),
        (AdviceStep("Add the issuer."), AdviceStep("Alternatively, move the certificate.")),
        (AdviceStep("With an external Vault, unseal Vault."), AdviceStep("With embedded storage, read the log.")),
        tuple(AdviceStep("Run", command=command) for command in ("first", "second", "third")),
    ],
)
def test_list_of_possibilities_is_not_one_step(steps):
    assert not is_one_step(steps)


def test_every_entry_and_case_has_one_step():
    advice = []
    for key, entry in load_runbook_entries().items():
        advice += [(key, entry.user_steps), *((key, entry.with_case(case).alert_steps) for case in ("", *entry.cases))]
    assert [key for key, steps in advice if not is_one_step(steps)] == []


def test_every_condition_has_one_step(conditions):
    assert {condition.advice for condition in conditions if not is_one_step(condition.steps)} == set()


def test_alert_has_the_advice_of_its_case_and_no_other_possibility():
    for key, entry in load_runbook_entries().items():
        for case in ("", *entry.cases):
            alert = summarize_problem(Problem(key=key, code=key, case=case), Reader())
            assert alert.steps == entry.with_case(case).alert_steps
            assert not set(alert.steps) & set(entry.more_steps), key


def test_command_has_the_values_on_which_the_problems_of_an_alert_agree():
    def build_problem(fallback: str) -> Problem:
        subject = Subject(ref=Ref(kind=ObjectKind.ISSUER, name="my ca"))
        return Problem(key=fallback, code="rate_limit", subject=subject, arguments={"FALLBACK": fallback})

    alert = summarize_problem(build_problem("zerossl"), Reader())
    assert alert.steps[0].command == "acme-manager issuer update 'my ca' --fallback zerossl"
    group = ActiveAlert(roots=[build_problem("zerossl"), build_problem("google")], reader=Reader(), at=ISSUED)
    assert group.summary.steps[0].command == "acme-manager issuer update 'my ca' --fallback FALLBACK"


@pytest.mark.parametrize("custody", ["is_renewed_manually", "host_key"])
def test_leaked_key_that_a_renewal_cannot_replace_has_its_own_command(custody):
    condition = evaluate_condition(ConditionInputs(validity=VALIDITY, disclosed=True, **{custody: True}), ISSUED)
    assert condition.steps[0].command == "acme-manager certificate replace-key CERTIFICATE"


@pytest.mark.parametrize("renewer", ["is_renewed_manually", "has_acme_client"])
def test_certificate_that_the_server_cannot_renew_is_never_told_to_renew(renewer):
    base = ConditionInputs(validity=VALIDITY, plan=PLAN, **{renewer: True})
    for inputs in (
        base,
        replace(base, plan=None),
        replace(base, validity=None, plan=None),
        replace(base, renewal=RenewalState(defect="the certificate is revoked")),
        replace(base, renewal=RenewalState(ari=AriRenewalWindow(start=ISSUED, end=ISSUED + DAY, revoked=True))),
        *(replace(base, **{flag: True}) for flag in ("revoked", "disclosed", "has_revoked_serial")),
    ):
        for now in (ISSUED, PLAN.due, PLAN.end, VALIDITY.end):
            condition = evaluate_condition(inputs, now)
            assert condition.remedy is not ConditionRemedy.RENEW, condition
            assert "acme-manager certificate renew" not in condition.advice, condition


def test_raw_error_is_kept_whole_in_the_details(conditions):
    errors = {split_off_error(condition.sentence)[1] for condition in conditions if condition.error}
    assert errors == {RAW_ERROR}


def test_alert_starts_with_the_summary_and_folds_the_raw_error():
    explanation = explain_alert(
        summarize_problem(Problem(key="config.yml", code="config.yml", reason="common.ring_keys: too short"), Reader())
    )
    assert explanation.cause == "The previous configuration stays in use."
    assert explanation.error == "common.ring_keys: too short."


def test_administrator_is_never_referred_to_an_administrator(conditions):
    texts = {format_advice(select_steps(key, is_admin=True)) for key in load_runbook_entries()}
    texts |= {condition.render_advice(is_admin=True) for condition in conditions}
    texts |= {kind.render_remedy(is_admin=True) for kind in ALL_PROBLEM_KINDS if kind.status not in {401, 403}}
    assert list(filter(REFERRAL.search, texts)) == []


def test_advice_for_users_needs_no_access_to_the_server():
    assert [key for key, entry in load_runbook_entries().items() if SERVER_ACCESS.search(entry.user_advice)] == []
