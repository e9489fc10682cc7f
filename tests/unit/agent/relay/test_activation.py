"""`sync` has systemd start the relay while the command still imports its code."""

from __future__ import annotations

import select
import socket

import pytest

from acme_manager.agent.relay import activation


@pytest.mark.parametrize("is_enabled", [True, False])
def test_only_an_enabled_relay_gets_a_connection(is_enabled, tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(activation, "RELAY_ADDRESS", listener.getsockname())
        monkeypatch.setattr(activation, "RELAY_FOLDER", tmp_path if is_enabled else tmp_path / "missing")
        activation.start_relay_early()
        readable, _, _ = select.select([listener], [], [], 10 if is_enabled else 0)
    assert bool(readable) == is_enabled
