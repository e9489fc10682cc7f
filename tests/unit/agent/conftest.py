from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.verification import services


@pytest.fixture(autouse=True)
def no_services(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the test machine's services and their configuration files from the agent."""
    monkeypatch.setattr(services, "find_tcp_listeners", list)
    monkeypatch.setattr("acme_manager.agent.verification.service_config._CONFIG_ROOT", Path("/none"))
