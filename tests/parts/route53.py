"""moto as Route 53, with hosted zones that are empty."""

from __future__ import annotations

import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import httpx

from tests.parts.program import LOOPBACK, PATIENCE, Program, free_port, get, new_folder, on_free_ports

_API = "/2013-04-01/hostedzone"
_FOR = {"Authorization": "AWS4-HMAC-SHA256 Credential=x/20260101/us-east-1/route53/aws4_request"}  # the right service
_REQUEST = '<CreateHostedZoneRequest xmlns="https://route53.amazonaws.com/doc/2013-04-01/"><Name>{0}</Name>'
_REQUEST += "<CallerReference>{0}</CallerReference></CreateHostedZoneRequest>"


@attrs.frozen(kw_only=True)
class Route53:
    """A running mock of Route 53."""

    url: str
    program: Program

    async def create(self, zone: str) -> None:
        """Add a hosted zone."""
        await self._call("POST", _API, _REQUEST.format(zone))

    async def txt(self, name: str) -> set[str]:
        """Return the values of a name's TXT records, from any zone."""
        values: set[str] = set()
        for zone in re.findall(r"<Id>/hostedzone/(\w+)</Id>", await self._call("GET", _API)):
            for record_set in re.findall(
                r"(?s)<ResourceRecordSet>.*?</ResourceRecordSet>", await self._call("GET", f"{_API}/{zone}/rrset")
            ):
                if f"<Name>{name}.</Name>" in record_set and "<Type>TXT</Type>" in record_set:
                    values.update(re.findall(r'<Value>(?:"|&quot;)(.*?)(?:"|&quot;)</Value>', record_set))
        return values

    async def _call(self, method: str, path: str, body: str = "") -> str:
        async with httpx.AsyncClient(verify=False, trust_env=False, timeout=PATIENCE) as client:
            answer = await client.request(method, self.url + path, content=body, headers=_FOR)
        return answer.raise_for_status().text


@asynccontextmanager
async def route53(folder: Path) -> AsyncIterator[Route53]:
    """Start the Route 53 mock on a loopback address."""

    async def attempt() -> Route53:
        port = free_port()
        argv = (sys.executable, "-I", "-m", "moto.server", "-H", LOOPBACK, "-p", str(port))
        program = Program(argv=argv, folder=new_folder(folder, "route53"))
        program.start()
        url = f"http://{LOOPBACK}:{port}"
        await program.ready(lambda: get(f"{url}/moto-api/data.json"))
        return Route53(url=url, program=program)

    server = await on_free_ports(attempt)
    try:
        yield server
    finally:
        server.program.kill()
