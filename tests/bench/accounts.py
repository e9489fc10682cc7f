"""Measures the cost of 100, 1,000 and 10,000 ACME accounts on a node.

The accounts, which all belong to one token, are written directly to storage before the node starts. Clients then
register, send a signed request, and look up their account by key.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial

import msgspec
import trio

from acme_manager.common.storage.keys import ACME_ACCOUNT
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.jws import compute_jwk_thumbprint
from acme_manager.server.acme_server.records import AcmeAccount
from tests.bench.acme_client import AcmeClient
from tests.bench.figures import table
from tests.bench.machine import cpu_of
from tests.bench.ring_start import memory_of, ready
from tests.support.node import Node
from tests.support.servers.openbao import CERTIFICATES, OpenBao
from tests.support.stored_certificates import Record, store

_SIZES = (100, 1000, 10_000)
_CLIENTS = 100  # clients measured at each size
_MAX_CONCURRENCY = 8
_TIMEOUT_SECONDS = 600.0
_POLL_INTERVAL_SECONDS = 0.25
_TIDIED = re.compile(
    r'^acme_manager_worker_last_success_timestamp_seconds\{worker="ACME clients"\} [1-9]', re.MULTILINE
)


async def cost_of_accounts(
    server: Node,
    bao: OpenBao,
    token: str,
    new: Callable[[], AcmeClient],
    register: Callable[[AcmeClient], Awaitable[None]],
) -> str:
    """Return a table; `new` makes a client, `register` has it register."""
    rows = [("accounts", "start, CPU s", "all shared, CPU s", "MB", "registration, CPU ms", "signed request", "by key")]
    there = 0
    for size in _SIZES:
        await store(bao, range(size - there), partial(_record, token))
        there = size + _CLIENTS
        server.program.kill()
        server.program.start()
        await ready(server)
        started = cpu_of(server.program.pid)
        await _tidied(server)
        shared = cpu_of(server.program.pid)
        memory = memory_of(server.program.pid)[0]
        clients = [new() for _ in range(_CLIENTS)]
        costs = []
        for step in (register, _sign, AcmeClient.find_account):
            before = cpu_of(server.program.pid)
            await map_concurrently(step, clients, max_concurrency=_MAX_CONCURRENCY)
            costs.append(f"{1000 * (cpu_of(server.program.pid) - before) / _CLIENTS:.1f}")
        for client in clients:
            await client.http.aclose()
        rows.append((str(size), f"{started:.1f}", f"{shared:.1f}", f"{memory:.0f}", *costs))
    return table(rows)


def _record(token: str, number: int) -> Record:
    """Build an old account without certificates. The second half of the accounts belongs to a deleted token."""
    key = json.dumps({"crv": "P-256", "kty": "EC", "x": secrets.token_urlsafe(32), "y": secrets.token_urlsafe(32)})
    at = to_unix_milliseconds(SystemClock().now() - timedelta(days=2))
    account = AcmeAccount(
        id=compute_jwk_thumbprint(key),
        key=key,
        token=token if number % 2 else "gone",
        owner="web",
        client="bench/1",
        created_at=at,
        ended_at=at,
    )
    return ACME_ACCOUNT.build_path(CERTIFICATES, account.id), msgspec.to_builtins(account)


async def _tidied(server: Node) -> None:
    """Wait until the leader has read all accounts."""
    async with server.anonymous() as client:
        with trio.fail_after(_TIMEOUT_SECONDS):
            while not _TIDIED.search((await client.get("/metrics")).text):  # noqa: ASYNC110 nobody tells us
                await trio.sleep(_POLL_INTERVAL_SECONDS)


async def _sign(client: AcmeClient) -> None:
    assert client.account is not None
    await client.post(client.account)
