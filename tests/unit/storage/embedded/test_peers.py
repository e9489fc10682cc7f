"""What a node finds out about another member whose storage does not answer."""

from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
import trio

from acme_manager.storage.embedded import certificates
from acme_manager.storage.embedded.certificates import issue_node_certificate
from acme_manager.storage.embedded.decisions import PeerDataState
from acme_manager.storage.embedded.node import AppRole, StorageNodeAddress, StoragePeerClient
from tests.parts.program import free_ports

OWN, OTHER = "127.0.0.1", "127.0.0.2"
SECRET, STRANGE = bytes(range(32)), bytes(range(1, 33))


async def held(*listening: trio.abc.Listener, port: int, ring: int) -> PeerDataState:
    """What the other member holds, while these listeners accept its connections."""

    async def hang_up(stream: trio.abc.Stream) -> None:
        with trio.move_on_after(1), suppress(trio.BrokenResourceError):
            await stream.receive_some()
        await trio.aclose_forcefully(stream)

    place = StorageNodeAddress(host=OWN, port=port, ring_port=ring, members=(OWN, OTHER))
    async with trio.open_nursery() as nursery:
        for one in listening:
            nursery.start_soon(partial(trio.serve_listeners, hang_up, [one]))
        found = await StoragePeerClient(place, AppRole("keeper", "x"), issue_node_certificate(SECRET, OWN)).query_peers(
            timeout=1
        )
        nursery.cancel_scope.cancel()
    return found[OTHER].data_state


def tls(folder: Path, authority: bytes) -> ssl.SSLContext:
    (folder / "own").write_bytes(issue_node_certificate(authority, OTHER).certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "own")
    return context


async def secured(port: int, context: ssl.SSLContext) -> trio.abc.Listener:
    [listener] = await trio.open_tcp_listeners(port, host=OTHER)
    return trio.SSLListener(listener, context)


async def test_a_member_that_is_not_there_differs_from_one_whose_port_is_closed() -> None:
    port, ring = free_ports(2, OTHER)
    assert await held(port=port, ring=ring) is PeerDataState.UNKNOWN
    for open_one in (ring, port + 1, port):
        [listener] = await trio.open_tcp_listeners(open_one, host=OTHER)
        assert await held(listener, port=port, ring=ring) is PeerDataState.HIDDEN


async def test_another_secret_differs_from_a_wrong_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port, ring = free_ports(2, OTHER)
    assert await held(await secured(port, tls(tmp_path, STRANGE)), port=port, ring=ring) is PeerDataState.OTHER_SECRET
    monkeypatch.setattr(certificates, "NOT_AFTER", datetime(2001, 1, 1, tzinfo=UTC))
    expired = tls(tmp_path, SECRET)
    monkeypatch.undo()
    assert await held(await secured(port, expired), port=port, ring=ring) is PeerDataState.OTHER_TIME
