"""Advice has the commands of whatever runs the server."""

from __future__ import annotations

import re

import pytest

from acme_manager.domain.alerts.runbook import load_runbook_sections


@pytest.mark.parametrize(
    ("variables", "log_command"),
    [
        (["ACME_MANAGER_CONTAINER"], "docker logs"),
        (["ACME_MANAGER_CONTAINER", "KUBERNETES_SERVICE_HOST"], "kubectl logs"),
    ],
)
def test_runbook_in_a_container_uses_systemd_only_for_agents(
    monkeypatch: pytest.MonkeyPatch, variables: list[str], log_command: str
) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    for variable in variables:
        monkeypatch.setenv(variable, "1")
    sections = load_runbook_sections.__wrapped__()
    advice = " ".join(entry.alert_advice for section in sections for entry in section.entries.values())
    assert re.findall(r"(?:systemctl|journalctl) [^`]*acme-manager(?!-client)[^`]*", advice) == []
    assert "`systemctl start acme-manager-client`" in advice
    assert f"`{log_command} " in advice
