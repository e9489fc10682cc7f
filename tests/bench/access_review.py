"""`scripts/bench access-review`: measures access reviews with an audit log of 400 days, written directly to storage.

Of ten entries, four are renewals, four are key downloads by tokens, one is a token's request, and one is a login.
The default size leaves 50 segments that are not indexed yet, which is the average.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import httpx
import trio

from acme_manager.common.storage import keys
from acme_manager.common.storage.vault import pack_record, should_pack_record
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.audit.chain import hash_audit_segment
from acme_manager.domain.times import to_unix_milliseconds
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.support.node import AS_ADMINISTRATOR, Node, node
from tests.support.servers.openbao import CERTIFICATES, ENGINE, OpenBao, openbao
from tests.support.source_tree import THIS_CHECKOUT, SourceTree

_PERIOD_MS = (400 * 24 - 2) * 3600 * 1000  # no entry expires during the run
_INDEX_INTERVAL_SEGMENTS = 100
_INDEX_TIMEOUT_SECONDS = 1800
_QUERIES = ("user=user9", "team=alice")


async def bench_access_review(entries: int, segment_entries: int, rounds: int, sources: Sequence[SourceTree]) -> None:
    """Print the time and the server's CPU time of reviews, and whether the reviews were complete."""
    say(f"access-review: {entries} audit entries of 400 days, {segment_entries} per segment")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    records = _build_records(entries, segment_entries)
    rows = [("server", "review", "s: median (min - max)", "CPU s", "complete")]
    for source in sources:
        with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
            async with openbao(Path(name)) as bao:
                await _store_records(bao, records)
                async with node(Path(name), bao=bao, issuers={}, command=source.server_command) as server:
                    if source is THIS_CHECKOUT:
                        await _wait_for_index(bao, server, len(records) - 1)
                    rows += [(source.name, query, *await _measure(server, query, rounds)) for query in _QUERIES]
    say(table(rows))


def _build_entry(number: int, at: int) -> dict[str, Any]:
    digest = hashlib.sha512(str(number).encode()).hexdigest()
    entry = {"number": number, "at": at, "id": digest[:24], "node": "node", "source": "192.0.2.1", "status": 200}
    kind = number % 10
    if kind == 9:
        return entry | {"actor": f"oidc user{number % 200}", "action": "login", "owner": "alice"}
    host = number // 10 % 5000
    owner = f"team{host % 20}"
    entry |= {
        "owner": owner,
        "object": f"{owner}/ca/host{host}.example.test",
        "object_kind": "certificate",
        "object_uid": hashlib.sha256(str(host).encode()).hexdigest()[:32],
        "names": f"host{host}.example.test",
        "serial": digest[:32],
        "sha256": digest[:64],
    }
    if kind < 4:
        return entry | {"actor": "system", "action": "certificate.issue"}
    entry |= {"actor": f"token {host:036d}", "key_sha256": digest[64:]}
    if kind < 8:
        return entry | {"action": "key.read"}
    return entry | {"action": "certificate.request", "returned_key_serial": digest[:32]}


def _build_records(entry_count: int, segment_entries: int) -> dict[str, dict[str, Any]]:
    """Return the segments and the head, by path."""
    start_ms = to_unix_milliseconds(SystemClock().now()) - _PERIOD_MS
    records = {}
    digest = ""
    for segment, first in enumerate(range(1, entry_count + 1, segment_entries), 1):
        numbers = range(first, min(first + segment_entries, entry_count + 1))
        entries = [_build_entry(number, start_ms + _PERIOD_MS * number // entry_count) for number in numbers]
        record = {"number": segment, "before": digest, "entries": entries}
        digest = hash_audit_segment(record)
        path = keys.AUDIT_SEGMENT.build_path(CERTIFICATES, f"{segment // 1000:06d}", f"{segment:09d}")
        records[path] = pack_record(record) if should_pack_record(record) else record
    head = {"first": 1, "before": "", "last": len(records), "digest": digest, "entry": entry_count}
    return records | {keys.AUDIT_HEAD.build_path(CERTIFICATES): head}


async def _store_records(bao: OpenBao, records: dict[str, dict[str, Any]]) -> None:
    async with httpx.AsyncClient(headers={"X-Vault-Token": bao.root_token}, trust_env=False, timeout=60) as client:

        async def store(path: str) -> None:
            response = await client.post(f"{bao.url}/v1/{ENGINE}/data/{path}", json={"data": records[path]})
            response.raise_for_status()

        await map_concurrently(store, records, max_concurrency=8)


async def _wait_for_index(bao: OpenBao, server: Node, segment_count: int) -> None:
    """Wait for the one-time work that follows an upgrade."""
    with machine.measured({"server": server.program.pid}) as cost, trio.fail_after(_INDEX_TIMEOUT_SECONDS):
        while True:
            pages = await bao.keys(keys.AUDIT_ACCESS_INDEX.build_path(CERTIFICATES))
            indexed = max((int(page.partition("-")[2]) for page in pages), default=0)
            if segment_count - indexed < _INDEX_INTERVAL_SEGMENTS:
                break
            await trio.sleep(1)
    say(f"  index built once: {len(pages)} pages, {cost.wall:.0f} s, {cost.parts['server']:.1f} s of CPU")


async def _measure(server: Node, query: str, rounds: int) -> tuple[str, str, str]:
    costs = []
    complete_count = 0
    async with server.anonymous(**AS_ADMINISTRATOR) as admin:
        for _ in range(rounds):
            with machine.measured({"server": server.program.pid}) as cost:
                response = await admin.get(f"/api/v1/access-review?{query}")
            costs.append(cost)
            complete_count += response.raise_for_status().json()["history_complete"]
    cpu_seconds = [cost.parts["server"] for cost in costs]
    return spread([cost.wall for cost in costs], 2), spread(cpu_seconds, 2), f"{complete_count} of {rounds}"
