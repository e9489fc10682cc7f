"""The agent dismisses its failed requests once they are no longer wanted. Each run here is a new agent process."""

from __future__ import annotations

import pytest

from acme_manager.agent.run.runner import INCOMPLETE, OK
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW = {"domain": "www.example.com", "issuer": "ca"}


@pytest.mark.parametrize("mistake", [[{**WWW, "san": ["typo.test"]}], [WWW, {**WWW, "domain": "typo.test"}]])
async def test_request_is_dismissed_once_after_the_mistake_is_undone(host: Host, mistake: list[dict]) -> None:
    host.configure(WWW)
    await host.run()
    host.server.failing = True
    host.configure(*mistake)
    assert [(await host.run()).exit_code for _ in range(2)] == [INCOMPLETE, INCOMPLETE]
    host.server.away = True
    await host.run()
    assert host.server.dismissed == []
    host.server.away = False
    host.configure(WWW)
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert host.server.dismissed == [mistake[-1]["domain"]]


async def test_request_that_succeeds_later_is_not_dismissed(host: Host) -> None:
    host.configure(WWW)
    host.server.failing = True
    await host.run()
    host.server.failing = False
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert host.server.dismissed == []
