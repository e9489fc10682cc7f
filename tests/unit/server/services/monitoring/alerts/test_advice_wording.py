"""The wording of advice decides nothing: random sentences give the same commands, actions and groups."""

from __future__ import annotations

import random
import re

import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.explanation import explain_alert
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles, load_runbook_entries
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.health.condition import IssuanceAttempt
from acme_manager.domain.health.condition_rules import evaluate_failed_request
from tests.support.admin_cli import run_cli
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.incident import start_incident_with_unrenewable_certificates
from tests.unit.server.services.monitoring.notifications.site import open_site
from tests.unit.server.web.browser import administrator

PHRASES = ("try again", "remove", "on the Hosts page", "It failed. Error: none", "TOKEN", "CERTIFICATE", "lorem")


def randomize_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    generator = random.Random(1)

    def make_text() -> str:
        return " ".join(generator.choices(PHRASES, k=4))

    def randomize(steps: Steps) -> Steps:
        return tuple(replace(step, text=make_text()) for step in steps)

    entries = load_runbook_entries()
    for key, entry in entries.items():
        clears = make_text() if entry.clears else ""
        changed = replace(
            entry, _advice=randomize(entry.steps), _user_advice=randomize(entry.user_steps), clears=clears
        )
        monkeypatch.setitem(entries, key, changed)


def observe_entries() -> list[object]:
    observations = []
    for key in load_runbook_entries():
        for files in (NO_FILES, DefiningFiles(issuer="config.yml", dns_credentials=".env")):
            alert = explain_alert(
                summarize_problem(
                    Problem(key="key", code=key, names=("name",), reason="It failed", defining_files=files), Reader()
                )
            )
            attempt = IssuanceAttempt(outcome="failed", started_at=NOW, error="refused", cause=key)
            condition = evaluate_failed_request(attempt, NOW, files)
            steps = [(step.action, step.command) for step in alert.steps + condition.steps]
            observations.append((key, alert.cause, alert.error, condition.remedy, steps))
    return observations


async def observe_incident(monkeypatch: pytest.MonkeyPatch) -> tuple[dict[str, object], str]:
    """Return what each interface offers during an incident, and the complete output of the CLI."""
    async with open_site(monkeypatch) as site, serving(site.api.app) as server:
        start_incident_with_unrenewable_certificates(site)
        await site.dispatch()
        observations = {"notifications": sorted((name, *message.about) for name, message in site.sent)}
        for reader in site.headers:
            observations[reader] = [
                alert | {"remedy": "", "who_can_fix": "", "steps": [step | {"text": ""} for step in alert["steps"]]}
                for alert in await site.call("GET", "alerts", reader)
            ]
        page = await (await administrator(site.api)).get("")
        observations["buttons"] = [
            [element.text for element in (*row.all("a"), *row.all("button"))]
            for row in page.root.all("li", class_="alert")
        ]
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        output = (await run_cli("status", environ=environ)).stdout
        observations["commands"] = re.findall(r"acme-manager [^`\n]+", output)
        return observations, output


def test_random_wording_changes_no_step_of_any_entry(monkeypatch):
    expected = observe_entries()
    randomize_advice(monkeypatch)
    assert observe_entries() == expected


@pytest.mark.exhaustive
async def test_random_wording_changes_no_command_action_or_group(monkeypatch):
    expected, _ = await observe_incident(monkeypatch)
    assert all(expected.values())
    randomize_advice(monkeypatch)
    observations, output = await observe_incident(monkeypatch)
    assert "lorem" in output
    assert observations == expected
