"""memcached, as a store for http-01 responses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import trio

from tests.support.program import LOOPBACK, Program, free_port, new_folder, on_free_ports


@attrs.frozen(kw_only=True)
class Memcached:
    """A running memcached."""

    port: int
    program: Program

    @property
    def server(self) -> tuple[str, int]:
        """Return the listen address."""
        return LOOPBACK, self.port

    async def get(self, key: str) -> str | None:
        """Return the value of a key."""
        async with await trio.open_tcp_stream(*self.server) as stream:
            await stream.send_all(f"get {key}\r\n".encode())
            answer = b""
            while not answer.endswith(b"END\r\n"):
                answer += await stream.receive_some()
        return answer.split(b"\r\n")[1].decode() if answer.startswith(b"VALUE ") else None


@asynccontextmanager
async def memcached(folder: Path) -> AsyncIterator[Memcached]:
    """Start memcached on a loopback address, as an unprivileged user."""

    async def attempt() -> Memcached:
        port = free_port()
        argv = ("memcached", "-u", "nobody", "-l", LOOPBACK, "-p", str(port), "-U", "0", "-m", "8", "-t", "1")
        server = Memcached(port=port, program=Program(argv=argv, folder=new_folder(folder, "memcached")))
        server.program.start()
        await server.program.ready(lambda: server.get("x"))
        return server

    server = await on_free_ports(attempt)
    try:
        yield server
    finally:
        server.program.kill()
