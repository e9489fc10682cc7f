"""Handshakes that share a TLS context keep their own results."""

from __future__ import annotations

import gc
import ssl
import weakref
from contextlib import suppress
from functools import partial

import pytest
import trio
import trustme

from acme_manager.common.tls_probe.handshake import TLS_VERSIONS, inspect_handshake
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.util.concurrency import map_concurrently

NAME = "www.example.com"


async def wait_for_client(stream):
    with suppress(trio.BrokenResourceError):
        await stream.receive_some()


async def start_server(nursery, verify_mode):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert(NAME).configure_cert(context)
    context.verify_mode = verify_mode
    (listener,) = await nursery.start(partial(trio.serve_ssl_over_tcp, wait_for_client, 0, context, host="127.0.0.1"))
    return ProbeTarget(host="127.0.0.1", port=listener.transport_listener.socket.getsockname()[1])


@pytest.mark.exhaustive
@pytest.mark.parametrize("version", TLS_VERSIONS.values(), ids=TLS_VERSIONS)
async def test_request_for_a_client_certificate_counts_only_for_its_own_connection(nursery, version):
    asking = await start_server(nursery, ssl.CERT_OPTIONAL)
    other = await start_server(nursery, ssl.CERT_NONE)

    async def do_nothing(_connection):
        await trio.lowlevel.checkpoint()

    async def is_requested(target):
        _, has_request = await inspect_handshake(target, NAME, version, do_nothing)
        return has_request

    assert await map_concurrently(is_requested, [other, asking, other, asking]) == [False, True, False, True]
    assert not await is_requested(other)


async def test_connection_is_freed_without_a_garbage_collection(nursery):
    target = await start_server(nursery, ssl.CERT_NONE)
    connections = weakref.WeakSet()

    async def remember(connection):
        connections.add(connection)
        await trio.lowlevel.checkpoint()

    was_enabled = gc.isenabled()
    gc.disable()
    try:
        await inspect_handshake(target, NAME, ssl.TLSVersion.TLSv1_3, remember)
        assert not connections
    finally:
        if was_enabled:
            gc.enable()
