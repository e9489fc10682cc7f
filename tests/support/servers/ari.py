"""Adds renewal information (RFC 9773) to a CA that lacks it, with windows that tests can move.

Only requests for the directory and for windows come here; all other URLs in the directory are the CA's own. Pebble 2.4
ignores the unknown `replaces` member of orders.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import attrs
import httpx

from tests.support import tls
from tests.support.faults import Reply, Request, faulty_server
from tests.support.program import WAIT_TIMEOUT_SECONDS

_PATH = "/renewal-info/"
_DAY = timedelta(days=1)


@attrs.define(kw_only=True)
class Windows:
    """Suggests a window in two months, or in the past for certificates that the CA is about to revoke."""

    directory: str = ""
    doomed: set[str] = attrs.field(factory=set)  # ARI certificate IDs

    def window(self, name: str, now: datetime) -> dict[str, str]:
        """Return the renewal window of a certificate."""
        start = now - 2 * _DAY if name in self.doomed else now + 60 * _DAY
        return {"start": start.isoformat(), "end": (start + _DAY).isoformat()}


@asynccontextmanager
async def ari_front(directory: str) -> AsyncIterator[Windows]:
    """Start a front end for a CA whose TLS certificate comes from the test CA."""
    windows = Windows()
    async with httpx.AsyncClient(verify=tls.client_context(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:

        async def answer(request: Request) -> Reply:
            headers = ((b"Content-Type", b"application/json"),)
            if request.target.startswith(_PATH):
                now = datetime.now(UTC)  # noqa: TID251 what a CA sees
                document = {"suggestedWindow": windows.window(request.target.removeprefix(_PATH), now)}
                return Reply(
                    status=200, headers=(*headers, (b"Retry-After", b"21600")), body=json.dumps(document).encode()
                )
            if request.target != "/dir":
                return Reply(status=404)
            upstream_directory = (await client.get(directory)).raise_for_status().json()
            document = upstream_directory | {"renewalInfo": windows.directory.removesuffix("/dir") + _PATH.rstrip("/")}
            return Reply(status=200, headers=headers, body=json.dumps(document).encode())

        async with faulty_server(answer, secure=True) as server:
            windows.directory = f"{server.url}/dir"
            yield windows
