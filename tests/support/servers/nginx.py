"""nginx with one `server` for each host name, and nothing else."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.program import LOOPBACK, Program, free_port, get, new_folder, on_free_ports

_CONFIG = """
daemon off;
worker_processes 1;
error_log stderr;
pid {folder}/pid;
user nobody nogroup;
events {{ worker_connections 64; }}
http {{
    access_log off;
    default_type text/plain;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    server {{ listen {address}:{port} default_server; return 404; }}
    {servers}
    {more}
}}
"""


@asynccontextmanager
async def nginx(folder: Path, servers: Mapping[str, str], more: str = "") -> AsyncIterator[int]:
    """Start nginx and yield its port.

    `servers` has the content of the `server` block for each host name, and `more` has other blocks. The worker is
    unprivileged, so it can read only world-readable files.
    """

    async def attempt() -> tuple[Program, int]:
        where, port = new_folder(folder, "nginx"), free_port()
        where.chmod(0o755)
        blocks = "\n".join(
            f"server {{ listen {LOOPBACK}:{port}; server_name {name}; {block} }}" for name, block in servers.items()
        )
        (where / "nginx.conf").write_text(
            _CONFIG.format(folder=where, address=LOOPBACK, port=port, servers=blocks, more=more)
        )
        argv = ("nginx", "-p", str(where), "-c", str(where / "nginx.conf"), "-e", "stderr")
        program = Program(argv=argv, folder=where)
        program.start()
        await program.ready(lambda: get(f"http://{LOOPBACK}:{port}/"))
        return program, port

    program, port = await on_free_ports(attempt)
    try:
        yield port
    finally:
        program.kill()
