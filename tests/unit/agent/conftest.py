from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from acme_manager.agent.cli import certificate_delete
from acme_manager.agent.operations import access_release
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.inventory import survey
from acme_manager.agent.verification import services
from acme_manager.domain.certificates import chain
from tests.support.fork_server import NO_SERVICE_CONFIGS


@pytest.fixture(autouse=True)
def no_services(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the test machine's services and containers from the agent."""
    monkeypatch.setattr("acme_manager.agent.config_file.warnings._find_mounted_versions", set)
    monkeypatch.setattr(services, "find_tcp_listeners", list)
    monkeypatch.setattr(survey, "detect_web_servers", dict)
    monkeypatch.setattr(certificate_delete, "_HOST_ROOT", NO_SERVICE_CONFIGS)


@pytest.fixture(autouse=True)
def no_server_for_removals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep an undo or a removal from connecting to the made-up server of a test. `host` has an in-memory server."""
    refusal = ServerRejectedRequest("other hosts may use the token", 409)
    monkeypatch.setattr(access_release, "open_server_client", Mock(side_effect=refusal))


@pytest.fixture(autouse=True)
def cheap_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Don't wait for the disk, or for the key derivation of PKCS#12, which is slow on purpose."""
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    monkeypatch.setattr(chain, "_PBKDF2_ROUNDS", 1000)
