"""Caddy with its internal CA, which speaks ACME."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import attrs

from tests.parts.program import LOOPBACK, Program, free_port, get, new_folder, on_free_ports

# Nothing here makes it talk to a public CA: its own certificate comes from the internal one.
_CONFIG = """
{{
    admin off
    auto_https disable_redirects
    skip_install_trust
    storage file_system {folder}/data
}}
https://localhost:{port} {{
    bind {address}
    tls internal
    acme_server
}}
"""


@attrs.frozen(kw_only=True)
class Caddy:
    """A running server. Its CA validates http-01 on port 80, and looks names up as this machine does."""

    directory: str
    ca_pem: Path
    program: Program

    async def forget_accounts(self) -> None:
        """Restart it without what its ACME server remembers."""
        await self.program.stop()
        shutil.rmtree(self.program.folder / ".local/share/caddy/acme_server")
        self.program.start()
        await self.program.ready(lambda: get(self.directory))


@asynccontextmanager
async def caddy(folder: Path) -> AsyncIterator[Caddy]:
    """Start it on loopback."""

    async def attempt() -> Caddy:
        where, port = new_folder(folder, "caddy"), free_port()
        (where / "Caddyfile").write_text(_CONFIG.format(folder=where, address=LOOPBACK, port=port))
        program = Program(argv=("caddy", "run", "--config", "Caddyfile"), folder=where)
        program.start()
        server = Caddy(
            directory=f"https://localhost:{port}/acme/local/directory",
            ca_pem=where / "data/pki/authorities/local/root.crt",
            program=program,
        )
        await program.ready(lambda: get(server.directory))
        return server

    server = await on_free_ports(attempt)
    try:
        yield server
    finally:
        server.program.kill()
