"""`acme-manager-client report` as the hook of certspotter, which monitors Certificate Transparency logs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from acme_manager.agent.run.runner import OK
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from tests.unit.agent.discovery.harness import report, reported_certificates
from tests.unit.agent.harness import Host, host
from tests.unit.domain.discovery.samples import CHAIN

__all__ = ["host"]

EVENT = {"EVENT": "discovered_cert", "LOG_URI": "https://log.example/2026/", "ENTRY_INDEX": "7", "SUMMARY": "found"}


async def test_certspotter_hook_succeeds_and_queues_certificates_while_the_server_is_down(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    saved = host.folder / "saved.pem"
    saved.write_text(CHAIN)
    state = {"CERTSPOTTER_STATE_DIR": str(host.folder / "certspotter")}
    queue = host.folder / "certspotter/acme-manager-queue"
    assert await report(host, **state, **EVENT, CERT_FILENAME=str(saved)) == OK
    assert host.server.discovery_report["by"] == "certspotter"
    assert reported_certificates(host) == [("https://log.example/2026#7", str(saved))]
    assert await report(host, **state, EVENT="error", SUMMARY="a log is down") == OK
    assert "a log is down" in capsys.readouterr().err

    async def refuse(_: Any, __: Mapping[str, Any]) -> None:
        raise error

    with monkeypatch.context() as patched:
        patched.setattr(type(host.server), "report_discovered_certificates", refuse)
        error: Exception = ServerRejectedRequest("there is no room", 400)
        assert await report(host, **state, **EVENT, CERT_FILENAME=str(saved)) == OK
        assert not queue.exists()
        for error in (ServerRejectedRequest("token expired", 401), ServerUnavailable("no server answered")):
            assert await report(host, **state, **EVENT | {"ENTRY_INDEX": "8"}, CERT_FILENAME=str(saved)) == OK
            assert f"{error}. The report is queued in {queue}" in capsys.readouterr().err
        with pytest.raises(ServerUnavailable):
            await report(host, **state)
    assert await report(host, **state) == OK
    assert reported_certificates(host) == [("https://log.example/2026#8", str(saved))]
    assert [*queue.iterdir()] == []
