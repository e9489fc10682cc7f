"""A failure of optional work asks for manual action only if its cause is on the host."""

from unittest.mock import Mock

import pytest

from acme_manager.agent.monitoring import optional_work
from acme_manager.agent.server.errors import ServerUnavailable


@pytest.mark.parametrize(("error", "alert"), [(ServerUnavailable("no answer"), "silent"), (OSError("no route"), "")])
async def test_server_outage_is_left_to_the_alert_about_offline_hosts(monkeypatch, error, alert):
    log = Mock()
    monkeypatch.setattr(optional_work, "_log", log)
    with optional_work.isolate_optional_task(optional_work.OptionalTask.MONITORING, Mock(), 60):
        raise error
    assert log.warning.call_args.kwargs.get("alerted_as", "") == alert
