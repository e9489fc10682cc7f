from __future__ import annotations

import socket

import pytest

from acme_manager.server.dev.folder import reserve_tcp_port


def test_no_program_gets_a_port_between_its_choice_and_its_use() -> None:
    with reserve_tcp_port() as port:
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        with socket.create_server(("127.0.0.1", port)) as ours:
            assert ours.getsockname()[1] == port
