"""A host managed by an agent, with a TLS server that reloads the agent's files when the post command runs."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import attrs
import trio
from cryptography import x509

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.layout import CertificatePaths, get_certificate_paths
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import run_in_background
from tests.support.agent import Agent
from tests.support.program import LOOPBACK

ISSUER = "pebble"
_HANDSHAKE = 10.0  # seconds


@attrs.frozen(kw_only=True)
class Shown:
    """The certificate that the server presented right after a reload."""

    serial: str  # plain lower-case hex
    at: float  # when, in Unix seconds


@attrs.define(kw_only=True, eq=False)
class ManagedHost:
    """A host's agent, and the result of each reload of its TLS server."""

    agent: Agent
    domain: str
    port: int
    shown: list[Shown] = attrs.field(factory=list)
    failures: list[str] = attrs.field(factory=list)
    _context: ssl.SSLContext | None = None  # none before the first installation

    @property
    def paths(self) -> CertificatePaths:
        """Return the paths of the certificate's files."""
        return get_certificate_paths(CommonSection(certificate_dir=self.agent.certificates), f"{ISSUER}/{self.domain}")

    @property
    def switched_at(self) -> float:
        """Return the Unix time at which the current certificate was activated: the last rename of the link."""
        return self.paths.current.lstat().st_ctime

    async def serial(self) -> str:
        """Return the serial of the presented certificate.

        Raises OSError, trio.BrokenResourceError or trio.TooSlowError.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with trio.fail_after(_HANDSHAKE):
            stream = await trio.open_ssl_over_tcp_stream(
                LOOPBACK, self.port, ssl_context=context, https_compatible=True
            )
            async with stream:
                await stream.do_handshake()
                der = stream.getpeercert(binary_form=True)
        return f"{x509.load_der_x509_certificate(der).serial_number:x}"

    async def obey(self, pipe: trio.lowlevel.FdStream) -> None:
        """Reload whenever the pipe has data, and record the certificate that is then served."""
        async for _ in pipe:
            try:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(self.paths.certificate, self.paths.key)
                self._context = context
                serial = await self.serial()
            except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
                self.failures.append(f"{type(error).__name__}: {error}")
            else:
                self.shown.append(Shown(serial=serial, at=SystemClock().now().timestamp()))

    async def greet(self, stream: trio.SocketStream) -> None:
        """Perform the TLS handshake with a client."""
        with trio.move_on_after(_HANDSHAKE), suppress(trio.BrokenResourceError):
            if self._context is not None:
                tls = trio.SSLStream(stream, self._context, server_side=True, https_compatible=True)
                await tls.do_handshake()
                await tls.receive_some(1)  # until the client disconnects
        await trio.aclose_forcefully(stream)


@asynccontextmanager
async def tended_host(agent: Agent, domain: str) -> AsyncIterator[ManagedHost]:
    """Configure an agent for one certificate, and serve that certificate during a block. The agent is not started."""
    listeners = await trio.open_tcp_listeners(0, host=LOOPBACK)
    host = ManagedHost(agent=agent, domain=domain, port=listeners[0].socket.getsockname()[1])
    reload_fifo = agent.folder / "load"
    os.mkfifo(reload_fifo)
    agent.configure(
        {"domain": domain, "issuer": ISSUER, "check": f"{LOOPBACK}:{host.port}"},
        cmd_enabled=True,
        cmd_shell=True,
        post_cmd_run=f"echo >{reload_fifo}",
    )
    # Open for writing too: otherwise the pipe would reach EOF after the first command.
    async with (
        trio.lowlevel.FdStream(os.open(reload_fifo, os.O_RDWR | os.O_NONBLOCK)) as pipe,
        run_in_background(partial(trio.serve_listeners, host.greet, listeners), partial(host.obey, pipe)),
    ):
        yield host
