"""Advice in the terminal names commands instead of pages, and fits the cause of the error."""

from __future__ import annotations

import io
import re
from pathlib import Path

import pytest

from acme_manager.admin_cli.advice import COMMANDS_BY_PAGE, adapt_advice_to_terminal
from acme_manager.admin_cli.errors import ApiError
from acme_manager.common.errors import DnsFailed
from acme_manager.domain.alerts.runbook import get_runbook_entry, load_runbook_entries
from tests.unit.server.api.harness import open_api


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("revoke that token on the Tokens page.", "revoke that token with 'acme-manager token revoke'."),
        (
            "can't remove: check the name on the Hosts page",
            "can't remove: check the name in the output of 'acme-manager host list'",
        ),
        ('Or choose "Remove from list" on the Hosts page.', "Or run 'acme-manager host remove'."),
        ("Open the certificate's page in the web UI to see", "Run 'acme-manager certificate show' to see"),
        ("The Overview page shows the fix.", "The output of 'acme-manager status' shows the fix."),
        (
            "revoke the earlier versions on the certificate's page",
            "revoke the earlier versions with 'acme-manager certificate revoke --earlier-versions'",
        ),
        ("Check the CA's status page.", "Check the CA's status page."),
    ],
)
def test_page_is_replaced_with_the_command_for_the_action(text: str, expected: str) -> None:
    assert adapt_advice_to_terminal(text) == expected


def test_every_suggested_command_exists() -> None:
    reference = (Path(__file__).parents[3] / "docs/reference/cli.md").read_text()
    for commands in COMMANDS_BY_PAGE.values():
        for command in (commands.show, *commands.actions.values()):
            name, _, _options = command.partition(" --")
            assert f"# acme-manager {name}\n" in reference


def test_advice_for_an_unchecked_endpoint_does_not_remove_a_node() -> None:
    advice = adapt_advice_to_terminal(get_runbook_entry("endpoint_not_checked").advice)
    assert re.findall("'acme-manager ([^']+)'", advice) == ["cluster show"]


def test_no_runbook_entry_sends_a_terminal_user_to_a_page() -> None:
    assert "certificate csr" in adapt_advice_to_terminal(get_runbook_entry("manual renewal").advice)
    for key, entry in load_runbook_entries().items():
        advice = adapt_advice_to_terminal(entry.combined_advice)
        assert not re.search(r"[Tt]he [A-Z]\w+( \w+)? page", advice), f"add the page in '{key}' to COMMANDS_BY_PAGE"


async def test_failed_order_is_shown_with_the_advice_for_its_cause() -> None:
    async def fail(_step: str) -> None:
        raise DnsFailed("no such zone", cause="zone")

    async with open_api(before=fail) as api:
        body = {"issuer": "test", "domain": "a.example"}
        response = await api.client.post("/api/v1/certificate", json=body, headers=api.token())
        output = io.StringIO()
        ApiError(response.status_code, await response.get_json(), server_url="").show(output)
    assert f"Fix: {get_runbook_entry('unknown_zone').advice}" in output.getvalue()
