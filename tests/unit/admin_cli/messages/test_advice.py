"""Advice in the terminal names commands instead of pages, and fits the cause of the error."""

from __future__ import annotations

import io

from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import ApiError
from acme_manager.common.errors import DnsFailed
from acme_manager.domain.alerts.runbook import get_runbook_entry
from tests.unit.server.api.harness import open_api


def test_steps_are_shown_with_their_commands() -> None:
    steps = [
        {"text": "Wait."},
        {"text": "Edit the issuer", "action": "in config.yml"},
        {"text": "See the result", "action": "on the Overview page", "command": "acme-manager status"},
    ]
    expected = "Wait. Edit the issuer in config.yml. See the result: `acme-manager status`."
    assert format_remedy({"remedy": "Unused.", "steps": steps}) == expected


def test_remedy_without_steps_is_shown_unchanged() -> None:
    assert format_remedy({"remedy": "Open the Hosts page."}) == "Open the Hosts page."


async def test_failed_order_is_shown_with_the_advice_for_its_cause() -> None:
    async def fail(_step: str) -> None:
        raise DnsFailed("no such zone", cause="zone")

    async with open_api(before=fail) as api:
        body = {"issuer": "test", "domain": "a.example"}
        response = await api.client.post("/api/v1/certificate", json=body, headers=api.token())
        output = io.StringIO()
        ApiError(response.status_code, await response.get_json(), server_url="").show(output)
    assert f"Fix: {get_runbook_entry('unknown_zone').advice}" in output.getvalue()
