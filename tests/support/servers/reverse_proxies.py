"""Apache, HAProxy and Caddy in front of a server. nginx is in tests/support/servers/nginx.py."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from tests.support.program import LOOPBACK, Program, new_folder

_DEFAULTS = """
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
"""
_APACHE = """
ServerRoot {folder}
ServerName localhost
PidFile pid
ErrorLog /dev/stderr
User nobody
Group nogroup
DocumentRoot {folder}
Listen {address}:{port}
{modules}
"""
_MODULES = (
    *("mpm_event", "authz_core", "alias", "headers", "rewrite", "socache_shmcb", "ssl", "proxy", "proxy_http"),
    *("slotmem_shm", "proxy_balancer", "lbmethod_byrequests", "env", "filter", "deflate"),
)
_QUIET = """
{
    admin off
    auto_https off
}
"""


@asynccontextmanager
async def apache(folder: Path, directives: str, port: int) -> AsyncIterator[None]:
    """Start Apache on the port, with these directives."""
    where = new_folder(folder, "apache")
    modules = "\n".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so" for name in _MODULES)
    text = _APACHE.format(folder=where, address=LOOPBACK, port=port, modules=modules)
    (where / "apache.conf").write_text(f"{text}\n{directives}\n")
    argv = ("apache2", "-d", str(where), "-f", "apache.conf", "-DFOREGROUND")
    async with _running(argv, where, port):
        yield


@asynccontextmanager
async def haproxy(folder: Path, rules: str, port: int) -> AsyncIterator[None]:
    """Start HAProxy with these `frontend` and `backend` sections, one of which listens on the port."""
    where = new_folder(folder, "haproxy")
    (where / "haproxy.cfg").write_text(f"{_DEFAULTS}\n{rules}\n")
    async with _running(("haproxy", "-db", "-f", "haproxy.cfg"), where, port):
        yield


@asynccontextmanager
async def caddy_proxy(folder: Path, sites: str, port: int) -> AsyncIterator[None]:
    """Start Caddy with these sites, one of which listens on the port."""
    where = new_folder(folder, "caddy")
    (where / "Caddyfile").write_text(f"{_QUIET}\n{sites}\n")
    async with _running(("caddy", "run", "--config", "Caddyfile"), where, port):
        yield


@asynccontextmanager
async def _running(argv: tuple[str, ...], folder: Path, port: int) -> AsyncIterator[None]:
    program = Program(argv=argv, folder=folder)

    async def listens() -> None:
        await (await trio.open_tcp_stream(program.place.address, port)).aclose()

    program.start()
    await program.ready(listens)
    try:
        yield
    finally:
        program.kill()
