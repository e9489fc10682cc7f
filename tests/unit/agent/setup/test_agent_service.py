"""Starting the agent's service."""

from __future__ import annotations

import pytest

from acme_manager.agent.setup.installation import agent_service
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.common.installation.host_commands import HostCommandFailed


@pytest.mark.parametrize(
    ("state", "verbs"),
    [("enabled", ["start"]), ("enabled-runtime", ["enable", "start"]), ("disabled", ["enable", "start"])],
)
def test_service_is_enabled_only_if_it_would_not_start_after_a_reboot(tmp_path, monkeypatch, state, verbs):
    changes = []

    def run_systemctl(command):
        if command[1] != "is-enabled":
            changes.append(command[1])
        elif state == "disabled":
            raise HostCommandFailed(state)
        return f"{state}\n"

    monkeypatch.setattr(agent_service, "run_host_command", run_systemctl)
    monkeypatch.setattr(AgentInstallation, "has_systemd_service", True)
    agent_service.start_agent_service(AgentInstallation(tmp_path), restart=False)
    assert changes == verbs
