"""A TLS service on the loopback interface that loads its certificate only when its hook runs."""

from __future__ import annotations

import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import attrs
import trio
from cryptography import x509

from acme_manager.common.net.tls import create_unverified_tls_context
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS

_HOOK_BEHAVIORS = {
    "works": "{load}",
    "has no effect": "true",
    "fails": "false",
    "starts slowly": "{stop}",
}


@attrs.define(kw_only=True)
class ReloadableService:
    """While the service is stopped, its port closes each connection, as a container's published port does."""

    hook: Path
    chain: Path
    key: Path
    port: int
    ciphers: str = "DEFAULT"  # for TLS 1.2

    @property
    def settings(self) -> dict[str, str]:
        """The keys for the service's entry or export."""
        return {"service": self.hook.name, "post_cmd_run": str(self.hook), "check": f"{LOOPBACK}:{self.port}"}

    def set_hook_behavior(self, behavior: str) -> None:
        """Write the hook with one of `_HOOK_BEHAVIORS`."""
        load = f"cat {self.chain} {self.key} >{self._loaded}"
        commands = _HOOK_BEHAVIORS[behavior].format(load=load, stop=f"rm -f {self._loaded}")
        self.hook.write_text(f"#!/bin/sh\necho >>{self.hook}.runs\n{commands}\n")
        self.hook.chmod(0o755)

    def take_hook_runs(self) -> int:
        """Return how often the hook has run since the last call."""
        log = self.hook.with_suffix(".runs")
        runs = len(log.read_text()) if log.exists() else 0
        log.write_text("")
        return runs

    def start(self) -> None:
        """Serve the current files."""
        self._loaded.write_text(self.chain.read_text() + self.key.read_text())

    def stop(self) -> None:
        """Answer no handshake."""
        self._loaded.unlink()

    async def fetch_serial(self) -> int | None:
        """Return the serial number that a client gets; None if the handshake fails."""
        with trio.fail_after(WAIT_TIMEOUT_SECONDS), suppress(trio.BrokenResourceError):
            async with await trio.open_tcp_stream(LOOPBACK, self.port) as connection:
                tls = trio.SSLStream(connection, create_unverified_tls_context())
                await tls.do_handshake()
                return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)).serial_number
        return None

    async def answer(self, connection: trio.SocketStream) -> None:
        """Perform one handshake. Unlike Trio's streams, a blocking socket sends the alert of a refused handshake."""
        if self._loaded.exists():
            await trio.to_thread.run_sync(self._perform_handshake, connection.socket.fileno())

    def _perform_handshake(self, descriptor: int) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_ciphers(self.ciphers)
        context.load_cert_chain(self._loaded)
        with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.settimeout(WAIT_TIMEOUT_SECONDS)
            context.wrap_socket(connection, server_side=True).close()

    @property
    def _loaded(self) -> Path:
        return self.hook.with_suffix(".loaded")


@asynccontextmanager
async def open_two_services(folder: Path, stem: Path) -> AsyncIterator[dict[str, ReloadableService]]:
    """Run `web`, which reads the entry's files at `stem`, and `mail`, which reads an export in `folder`."""
    files = {
        "web": (stem.with_suffix(".fullchain.pem"), stem.with_suffix(".key")),
        "mail": (folder / "export/fullchain.pem", folder / "export/privkey.pem"),
    }
    services = {}
    async with trio.open_nursery() as nursery:
        for name, (chain, key) in files.items():
            [listener] = await trio.open_tcp_listeners(0, host=LOOPBACK)
            service = ReloadableService(hook=folder / name, chain=chain, key=key, port=listener.socket.getsockname()[1])
            service.set_hook_behavior("works")
            await nursery.start(trio.serve_listeners, service.answer, [listener])
            services[name] = service
        yield services
        nursery.cancel_scope.cancel()


def build_entry_settings(services: dict[str, ReloadableService]) -> dict[str, object]:
    """Return the keys that deploy an entry named `www` to the two services."""
    export = {"folder": str(services["mail"].key.parent), **services["mail"].settings}
    return {"name": "www", "formats": ["fullchain"], **services["web"].settings, "exports": [export]}
