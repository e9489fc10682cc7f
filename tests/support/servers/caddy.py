"""Caddy with its internal CA, which speaks ACME."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import attrs

from tests.support.program import LOOPBACK, Program, free_port, get, new_folder, on_free_ports

# Caddy never contacts a public CA: its own certificate comes from its internal CA.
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
    """A running Caddy. Its CA validates http-01 on port 80, and uses this machine's resolvers."""

    directory: str
    ca_pem: Path
    program: Program

    async def forget_accounts(self) -> None:
        """Restart Caddy without the data of its ACME server."""
        await self.program.stop()
        shutil.rmtree(self.program.folder / ".local/share/caddy/acme_server")
        self.program.start()
        await self.program.ready(lambda: get(self.directory))


@asynccontextmanager
async def caddy(folder: Path) -> AsyncIterator[Caddy]:
    """Start Caddy on loopback."""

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
