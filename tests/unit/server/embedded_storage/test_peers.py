"""Tests how a node diagnoses another member whose storage does not respond."""

from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
import trio

from acme_manager.server.embedded_storage import certificates
from acme_manager.server.embedded_storage.certificates import issue_node_certificate
from acme_manager.server.embedded_storage.decisions import PeerDataState
from acme_manager.server.embedded_storage.node import AppRole, StorageNodeAddress, StoragePeerClient
from tests.support.program import free_ports

OWN = "127.0.0.1"
OTHER = "127.0.0.2"
SECRET = bytes(range(32))
STRANGE = bytes(range(1, 33))


async def peer_data_state(*listening: trio.abc.Listener, port: int, ring: int) -> PeerDataState:
    """Return the other member's data state while these listeners accept its connections."""

    async def hang_up(stream: trio.abc.Stream) -> None:
        with trio.move_on_after(1), suppress(trio.BrokenResourceError):
            await stream.receive_some()
        await trio.aclose_forcefully(stream)

    address = StorageNodeAddress(host=OWN, port=port, ring_port=ring, members=(OWN, OTHER))
    async with trio.open_nursery() as nursery:
        for listener in listening:
            nursery.start_soon(partial(trio.serve_listeners, hang_up, [listener]))
        peers = await StoragePeerClient(
            address, AppRole("keeper", "x"), issue_node_certificate(SECRET, OWN)
        ).query_peers(timeout=1)
        nursery.cancel_scope.cancel()
    return peers[OTHER].data_state


def tls(folder: Path, authority: bytes) -> ssl.SSLContext:
    (folder / "own").write_bytes(issue_node_certificate(authority, OTHER).certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "own")
    return context


async def secured(port: int, context: ssl.SSLContext) -> trio.abc.Listener:
    [listener] = await trio.open_tcp_listeners(port, host=OTHER)
    return trio.SSLListener(listener, context)


async def test_unreachable_member_is_distinguished_from_blocked_storage_port() -> None:
    port, ring = free_ports(2, OTHER)
    assert await peer_data_state(port=port, ring=ring) is PeerDataState.UNKNOWN
    for open_port in (ring, port + 1, port):
        [listener] = await trio.open_tcp_listeners(open_port, host=OTHER)
        assert await peer_data_state(listener, port=port, ring=ring) is PeerDataState.HIDDEN


async def test_another_secret_differs_from_a_wrong_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port, ring = free_ports(2, OTHER)
    assert (
        await peer_data_state(await secured(port, tls(tmp_path, STRANGE)), port=port, ring=ring)
        is PeerDataState.OTHER_SECRET
    )
    monkeypatch.setattr(certificates, "NOT_AFTER", datetime(2001, 1, 1, tzinfo=UTC))
    expired = tls(tmp_path, SECRET)
    monkeypatch.undo()
    assert await peer_data_state(await secured(port, expired), port=port, ring=ring) is PeerDataState.OTHER_TIME
