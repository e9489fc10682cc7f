from __future__ import annotations

import pytest

from acme_manager.agent.verification import services


@pytest.fixture(autouse=True)
def no_services(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the test machine's services from the agent."""
    monkeypatch.setattr(services, "find_tcp_listeners", list)
