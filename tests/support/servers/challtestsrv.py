"""pebble-challtestsrv: a mock DNS server and an http-01 responder, both configured over HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import dns.asyncquery
import dns.message
import httpx

from tests.support.program import (
    LOOPBACK,
    WAIT_TIMEOUT_SECONDS,
    Address,
    Program,
    new_folder,
    on_free_ports,
    steady_port,
)
from tests.support.servers.dns_server import txt_values


@attrs.frozen(kw_only=True)
class Challtestsrv:
    """A running pebble-challtestsrv. Every name resolves to 127.0.0.1 by default. There are no SOA records."""

    dns: Address
    http_port: int
    management: str
    program: Program

    async def add_http01(self, token: str, content: str) -> None:
        """Answer `content` at `/.well-known/acme-challenge/{token}` on `http_port`."""
        await self._post("add-http01", token=token, content=content)

    async def set_txt(self, host: str, value: str) -> None:
        """Add a TXT value to a name."""
        await self._post("set-txt", host=_dotted(host), value=value)

    async def clear_txt(self, host: str) -> None:
        """Remove all TXT values of a name."""
        await self._post("clear-txt", host=_dotted(host))

    async def txt(self, host: str) -> set[str]:
        """Return the current TXT values of a name."""
        return await txt_values(host, self.dns)

    async def set_cname(self, host: str, target: str) -> None:
        """Make a name an alias. Responses follow the CNAME."""
        await self._post("set-cname", host=_dotted(host), target=_dotted(target))

    async def _post(self, path: str, **body: str) -> None:
        async with httpx.AsyncClient(verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
            (await client.post(f"{self.management}/{path}", json=body)).raise_for_status()


@asynccontextmanager
async def challtestsrv(folder: Path, http01: Address | None = None) -> AsyncIterator[Challtestsrv]:
    """Start the server on loopback. Point Pebble at its `dns` and `http_port`. The responder listens on `http01`."""

    async def attempt() -> Challtestsrv:
        dns_port, http_port, management_port = map(steady_port, ("chall dns", "chall http", "chall"))
        address, http_port = http01 or (LOOPBACK, http_port)
        listen = {
            "-defaultIPv4": LOOPBACK,
            "-defaultIPv6": "",
            "-dns01": f"{LOOPBACK}:{dns_port}",
            "-http01": f"{address}:{http_port}",
            "-https01": "",
            "-tlsalpn01": "",
            "-management": f"{LOOPBACK}:{management_port}",
        }
        argv = ["pebble-challtestsrv", *(f"{flag}={value}" for flag, value in listen.items())]
        server = Challtestsrv(
            dns=(LOOPBACK, dns_port),
            http_port=http_port,
            management=f"http://{LOOPBACK}:{management_port}",
            program=Program(argv=tuple(argv), folder=new_folder(folder, "challtestsrv")),
        )
        server.program.start()
        question = dns.message.make_query("ready.test", "A")
        await server.program.ready(lambda: dns.asyncquery.tcp(question, LOOPBACK, port=dns_port, timeout=0.5))
        await server.program.ready(lambda: dns.asyncquery.udp(question, LOOPBACK, port=dns_port, timeout=0.5))
        await server.program.ready(lambda: server.set_txt("ready.test", "x"))
        return server

    server = await on_free_ports(attempt)
    try:
        yield server
    finally:
        server.program.kill()


def _dotted(name: str) -> str:
    return name if name.endswith(".") else f"{name}."
