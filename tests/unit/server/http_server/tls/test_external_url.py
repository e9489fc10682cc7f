"""Tests how the server finds out which key clients get at its external URL."""

from __future__ import annotations

from contextlib import suppress

import attrs
import trio

from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.http_server.tls.external_url import ExternalUrlProbe
from tests.unit.server.services.harness import open_harness


async def test_probe_records_the_key_at_the_url_and_keeps_it_while_the_url_is_down():
    tls = ServerTlsManager(Flags(), TlsConfig(secret=bytes(32)))
    proxy = ServerTlsManager(Flags(), TlsConfig(secret=b"p" * 32))
    served = [tls, proxy]

    async def shake_hands(stream):
        with suppress(trio.BrokenResourceError):
            await trio.SSLStream(stream, served.pop(0).server_context, server_side=True).do_handshake()

    async with open_harness() as harness:
        settings = harness.services.settings
        probe = ExternalUrlProbe(tls=tls, settings=settings)
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        url = f"https://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        settings.apply_config(attrs.evolve(settings.config, ui=attrs.evolve(settings.config.ui, external_url=url)))
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, shake_hands, listeners)
            for expected in (tls, proxy):
                await probe.probe()
                assert tls.observed_pins == {url: expected.identity.pin}
            nursery.cancel_scope.cancel()
        await probe.probe()
        assert tls.observed_pins == {url: proxy.identity.pin}
