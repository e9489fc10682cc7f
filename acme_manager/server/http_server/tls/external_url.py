"""Finds out which key clients get at `ui.external_url`: the server's own key, or that of a proxy."""

from __future__ import annotations

from urllib.parse import urlsplit

import attrs
import trio

from acme_manager.common.tls_probe.handshake import fetch_served_certificate
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.certificates.keys import compute_public_key_pin, extract_leaf_public_key
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.services.settings import Settings

_PROBE_INTERVAL_SECONDS = 300.0
_HTTPS_PORT = 443


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ExternalUrlProbe:
    """Keeps `tls.observed_pins` current, so that install commands pin the server's key if hosts get that key."""

    tls: ServerTlsManager
    settings: Settings
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)

    async def run(self) -> None:
        """Probe periodically, and at each `wakeup`. Never returns."""
        while True:
            await self.probe()
            with trio.move_on_after(_PROBE_INTERVAL_SECONDS):
                await self.wakeup.wait()

    async def probe(self) -> None:
        """Record the pin of the key at the URL. After a failed handshake, the last result stays."""
        url = self.settings.config.ui.external_url
        parts = urlsplit(url)
        if self.tls.identity is None or parts.scheme != "https" or not parts.hostname:
            return
        target = ProbeTarget(host=parts.hostname, port=parts.port or _HTTPS_PORT)
        try:
            leaf = await fetch_served_certificate(target, parts.hostname)
        except (ProbeInconclusive, TlsUnavailable):
            return
        self.tls.observed_pins = {url: compute_public_key_pin(extract_leaf_public_key(leaf.pem))}
