"""Measures the idle load of many agents on one node, and how soon each agent gets a changed certificate.

All agents share an owner. Each has five certificates and a token limited to its host's names. Of three nodes, the
agents use a follower, which isolates their CPU cost, and the leader makes the changes. A label change stands in for a
renewal, which differs only in the CA's work.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from base64 import b64encode
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from socket import inet_aton

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.storage.keys import build_token_path
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import (
    COMBINABLE_SCOPES,
    Token,
    encode_bearer_token,
    hash_secret,
    token_to_storage_record,
)
from acme_manager.domain.certificates.certificate import encode_quoted_text
from acme_manager.domain.times import format_go_time
from tests.bench.figures import say, table
from tests.bench.machine import cpu_of
from tests.bench.ring_start import memory_of, ready
from tests.bench.servers import CHECKOUT, BenchFailed, kill
from tests.support.cluster import ZONE, Cluster, open_cluster
from tests.support.managed_host import ISSUER
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.servers.openbao import TOKENS
from tests.support.stored_certificates import Record, StoredCertificates, record_of, store
from tests.support.tls import self_signed

_CERTIFICATES_PER_HOST = 5  # certificates of a host
_OWNER = "fleet"
_SECRET = "of each host"
_PROCESSES = 4
_IDLE = 60.0
_SINGLES = 10
_MAX_CONCURRENCY = 8
_LIMIT = 600.0  # timeout in seconds, generous for a busy machine
_POLL_INTERVAL_SECONDS = 0.05
_ESTABLISHED = "01"


@attrs.define(kw_only=True, eq=False)
class Followers:
    """The agents. `seen` is when a host last received its certificates, and when each was changed."""

    seen: dict[int, tuple[float, Mapping[str, int]]] = attrs.field(factory=dict)

    async def read(self, stream: trio.abc.ReceiveStream) -> None:
        """Record the updates that a follower process reports."""
        rest = b""
        async for chunk in stream:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                number, at, updates = json.loads(line)
                self.seen[number] = at, updates

    async def until(self, changes: Mapping[str, int]) -> float:
        """Return the time at which the last host received each change, by domain. Raises BenchFailed."""
        with trio.move_on_after(_LIMIT):
            while late := [domain for domain, at in changes.items() if self._last_seen_update(domain) < at]:  # noqa: ASYNC110 no event
                await trio.sleep(_POLL_INTERVAL_SECONDS)
            return max(self.seen[_host_of(domain)][0] for domain in changes)
        raise BenchFailed(f"{len(late)} of {len(changes)} changes did not reach their hosts, such as that of {late[0]}")

    def _last_seen_update(self, domain: str) -> int:
        return self.seen.get(_host_of(domain), (0.0, {}))[1].get(domain, 0)


@asynccontextmanager
async def _followers(tokens: Mapping[int, str], nodes: Collection[Node]) -> AsyncIterator[Followers]:
    followers = Followers()
    urls = [f"{node.url}/api/v1" for node in nodes]
    command = [sys.executable, "-m", "tests.bench.followers"]
    async with trio.open_nursery() as nursery:
        for part in range(_PROCESSES):
            some = {number: token for number, token in tokens.items() if number % _PROCESSES == part}
            order = json.dumps({"tokens": some, "urls": urls}).encode()
            run = partial(trio.run_process, command, cwd=CHECKOUT, stdin=order, stdout=subprocess.PIPE, check=False)
            process = await nursery.start(partial(run, deliver_cancel=kill))
            nursery.start_soon(followers.read, process.stdout)
        yield followers
        nursery.cancel_scope.cancel()


async def bench_followers(agents: int) -> None:
    """Print the figures of a tenth of the agents, and of all. Raises BenchFailed."""
    columns = [await _measure(count) for count in (agents // 10, agents)]
    rows = [(label, *(column[label] for column in columns)) for label in columns[0]]
    say(table([("agents that follow one node", str(agents // 10), str(agents)), *rows]))


async def _measure(agents: int) -> dict[str, str]:
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        folder = Path(name)
        certificate, key = self_signed(folder)
        flags = f"--server.tls-cert-file={certificate}", f"--server.tls-key-file={key}"
        common = {"ring_keys": [b64encode(bytes(32)).decode()]}
        async with open_cluster(folder, start=False, flags=flags, common=common) as cluster:
            stock = StoredCertificates()
            await store(cluster.bao, range(agents * _CERTIFICATES_PER_HOST), partial(_record, stock))
            await store(cluster.bao, range(agents), _token)
            await _start(cluster.nodes)
            return await _follow(cluster, await cluster.wait_until_formed(within=_LIMIT), agents)


async def _start(nodes: Sequence[Node]) -> None:
    """Start nodes concurrently, and wait until they have loaded their state."""
    for node in nodes:
        node.program.start()
    for node in nodes:
        await ready(node, within=_LIMIT)


def _record(stock: StoredCertificates, number: int) -> Record:
    secret = stock.secret(number)
    now = SystemClock().now()
    certificate = replace(
        secret.certificate,
        owner=_OWNER,
        issuer=ISSUER,
        quoted_csr=encode_quoted_text(""),
        domain=f"c{number % _CERTIFICATES_PER_HOST}.h{number // _CERTIFICATES_PER_HOST}.{ZONE}",
        expires=format_go_time(now + timedelta(days=80)),
        renewal_date=format_go_time(now + timedelta(days=50)),
    )
    return record_of(attrs.evolve(secret, certificate=certificate))


def _host_of(domain: str) -> int:
    match = re.search(r"\.h(\d+)\.", domain)
    assert match is not None
    return int(match[1])


async def _follow(cluster: Cluster, leader: Node, agents: int) -> dict[str, str]:
    entry_node, other = cluster.others(leader)
    host_numbers = range(agents)
    tokens = {number: encode_bearer_token(f"h{number}", _SECRET) for number in host_numbers}
    everything = {f"c{index}.h{number}.{ZONE}": 1 for number in host_numbers for index in range(_CERTIFICATES_PER_HOST)}
    mine = [f"c1.h{number}.{ZONE}" for number in host_numbers]
    figures: dict[str, str] = {}
    quiet = await _idle(entry_node)
    before = memory_of(entry_node.program.pid)[0]
    began = _now()
    cpu = cpu_of(entry_node.program.pid)
    async with _followers(tokens, [entry_node]) as followers:
        took = await followers.until(everything) - began
        figures["all have connected after, s; CPU s"] = f"{took:.1f}; {cpu_of(entry_node.program.pid) - cpu:.1f}"
        idle = await _idle(entry_node) - quiet
        figures["CPU of an agent in a minute, ms"] = f"{1000 * idle / agents * 60 / _IDLE:.2f}"
        figures["memory of an agent, kB"] = f"{1024 * (memory_of(entry_node.program.pid)[0] - before) / agents:.0f}"
        cpu = cpu_of(entry_node.program.pid)
        singles = []
        for number in host_numbers[:_SINGLES]:
            changed, at = await _change(leader, tokens, [f"c0.h{number}.{ZONE}"], "one")
            singles.append(await followers.until(changed) - at)
        spent = (cpu_of(entry_node.program.pid) - cpu) / len(singles)
        figures["one changes: its agent has it after, s; CPU ms"] = f"{max(singles):.2f}; {1000 * spent:.0f}"
        cpu = cpu_of(entry_node.program.pid)
        changed, at = await _change(leader, tokens, mine, "all")
        late = await followers.until(changed) - at
        spent = cpu_of(entry_node.program.pid) - cpu
        figures["one of each changes: s after the last; CPU ms each"] = f"{late:.2f}; {1000 * spent / agents:.1f}"
        entry_node.program.kill()
        changed, _ = await _change(leader, tokens, mine, "killed")
        await _start([entry_node])
        at = _now()
        cpu = cpu_of(entry_node.program.pid)
        late = await followers.until(changed) - at
        spent = cpu_of(entry_node.program.pid) - cpu
        figures["killed, and ready again: all have what changed after, s; CPU s"] = f"{late:.1f}; {spent:.1f}"
    async with _followers(tokens, [entry_node, other]) as followers:
        await followers.until(everything)
        at = _now()
        cpu = cpu_of(other.program.pid)
        entry_node.program.kill()
        with trio.fail_after(_LIMIT):
            while _connections(other) < agents:  # noqa: ASYNC110 nobody tells us
                await trio.sleep(_POLL_INTERVAL_SECONDS)
        took = _now() - at
        changed, at = await _change(leader, tokens, mine[:_SINGLES], "moved")
        late = await followers.until(changed) - at
        spent = cpu_of(other.program.pid) - cpu
        figures["killed: all are at another node after, s; a change takes, s; CPU s"] = (
            f"{took:.1f}; {late:.1f}; {spent:.1f}"
        )
    figures["hosts whose last report is there"] = str(await _reported(leader))
    return figures


async def _reported(leader: Node) -> int:
    async with leader.anonymous(**AS_ADMINISTRATOR) as client:
        metrics = (await client.get("/metrics")).text
    return sum(
        int(float(sample)) for sample in re.findall(r"^acme_manager_hosts_reporting\{.*\} (.*)$", metrics, re.MULTILINE)
    )


def _connections(node: Node) -> int:
    """Count the open connections to a node (proc(5), `net/tcp`)."""
    address, port = node.url.removeprefix("https://").split(":")
    here = f"{int.from_bytes(inet_aton(address), sys.byteorder):08X}:{int(port):04X}"
    lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    return sum(line.split()[1] == here and line.split()[3] == _ESTABLISHED for line in lines)


def _now() -> float:
    return SystemClock().now().timestamp()


def _token(number: int) -> Record:
    """The token of a host, which is limited to its names."""
    token = Token(
        id=f"h{number}",
        token_hash=hash_secret(_SECRET),
        username=_OWNER,
        scope=COMBINABLE_SCOPES,
        domains=(f"*.h{number}.{ZONE}",),
        limits_reading=True,
    )
    return build_token_path(TOKENS, _OWNER, token.id), token_to_storage_record(token)


async def _idle(node: Node) -> float:
    before = cpu_of(node.program.pid)
    await trio.sleep(_IDLE)
    return cpu_of(node.program.pid) - before


async def _change(
    leader: Node, tokens: Mapping[int, str], domains: Sequence[str], label: str
) -> tuple[dict[str, int], float]:
    """Change a label of certificates. Return the server's time of each change, and the time of the last change."""
    async with leader.anonymous() as client:

        async def change(domain: str) -> int:
            headers = {"Authorization": f"Bearer {tokens[_host_of(domain)]}"}
            where = f"/api/v1/certificate/{ISSUER}/{domain}"
            certificate = (await client.get(where, headers=headers)).raise_for_status().json()
            facts = ("issuer", "domain", "bundle", "days", "renewal_days", "key_type")
            body = {field: certificate[field] for field in facts if field in certificate}
            response = await client.put(
                "/api/v1/certificate", json={**body, "labels": f"bench={label}"}, headers=headers
            )
            if not response.is_success:
                raise BenchFailed(f"{domain} was not changed: {response.text}")
            return int(response.json()["updated_at"])

        changed = await map_concurrently(change, domains, max_concurrency=_MAX_CONCURRENCY)
    return dict(zip(domains, changed, strict=True)), _now()
