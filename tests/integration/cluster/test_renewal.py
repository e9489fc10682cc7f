"""Certificates that live for seconds stay valid on every node while leaders die in the middle of renewing them.

A change of leaders takes seconds, too, which is a large part of such a life; so the names are chosen for renewals that
are drawn early. Everything else is as it would be with lives of days.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from itertools import count, islice
from pathlib import Path

import attrs
import httpx
import pytest
import trio

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.renewal.plan import compute_jitter_fraction
from tests.integration.cluster.api_requests import certificate_request, metadata, no_order_is_left, path_of
from tests.integration.cluster.clients import OWNER, Reader
from tests.integration.cluster.observers import OrderBook
from tests.integration.site import eventually, leaf
from tests.support.cluster import SHORT_LEASE, ZONE, Cluster, open_cluster
from tests.support.faults import FaultProxy, Forward, Hold, HungUp, Reply
from tests.support.node import Node

pytestmark = pytest.mark.starts_first

LIFE = 24  # seconds, on a machine that has nothing else to do
EARLY = 0.15  # of the window
METADATA = "/api/v1/certificate/metadata"
_SAMPLE = 1.0  # seconds of CPU time: a shorter sample may fall on a quiet moment
WRITES = "(PUT|POST) /v1/secret/data/certificates/"


@attrs.frozen(kw_only=True)
class Lost(Hold):
    """A request that gets no further than its sender, who dies waiting."""

    async def apply(self, forward: Forward) -> Reply:
        """Never returns."""
        self.reached.set()
        await self.release.wait()
        raise HungUp


@attrs.define
class Watcher(Reader):
    """Reads all certificates from one node, again and again; one that is not valid is as bad as no answer."""

    paths: list[str] = attrs.field(kw_only=True)

    async def _read_once(self) -> str | None:
        try:
            async with self.node.client() as client:
                for path in tuple(self.paths):
                    answer = await client.get(path, timeout=20)
                    if not answer.is_success:
                        return f"{path}: {answer.status_code} {answer.text}"
                    read, now = leaf(answer.json()), datetime.now(UTC)  # noqa: TID251 what a client sees
                    if not read.not_valid_before_utc <= now < read.not_valid_after_utc:
                        return f"{path}: expired at {read.not_valid_after_utc}, read at {now}"
        except httpx.TransportError as error:
            return repr(error)
        return None


@pytest.mark.parametrize("certificate_count", [3, pytest.param(5, marks=pytest.mark.long)])
async def test_certificates_stay_valid_while_leaders_die_in_the_middle_of_renewing_them(
    tmp_path: Path, certificate_count: int
) -> None:
    life = round(LIFE * slowness())
    async with open_cluster(tmp_path, validity=life, flags=(SHORT_LEASE,)) as cluster:
        book = OrderBook(cluster.to_ca, cluster.to_bao)
        watchers = [Watcher(node, paths=[], pause=life / 25) for node in cluster.nodes]
        domains = list(islice(early_names(), certificate_count))
        async with run_in_background(*(watcher.run for watcher in watchers)):
            for number, domain in enumerate(domains):
                await make(cluster, domain, by_caller=bool(number))
                for watcher in watchers:
                    watcher.paths.append(path_of(domain))
                await trio.sleep(life / 3 / certificate_count)  # so that at any time one of them is renewed soon
            await kill_the_leader(cluster, cluster.to_ca, "POST /finalize-order/", life)
            # The certificate is issued, but no node has it.
            await kill_the_leader(cluster, cluster.to_bao, f"{WRITES}{OWNER}/", life)
            await eventually(partial(all_renewed, cluster.nodes[0]), within=life)
        await eventually(partial(at_rest, cluster, book, domains))
        assert [refusal for watcher in watchers for refusal in watcher.refused] == []
        assert all(watcher.answered > LIFE / 2 for watcher in watchers)
        assert all(order.recorded for order in book.orders if order.request)


def slowness() -> float:
    """Return the factor by which the current load slows down a computation."""
    began, used = time.monotonic(), time.thread_time()
    while time.thread_time() < used + _SAMPLE:
        pass
    return max(1.0, (time.monotonic() - began) / _SAMPLE)


def early_names() -> Iterator[str]:
    """Names whose renewals are drawn soon after half of their life."""
    names = (f"w{number}.{ZONE}" for number in count())
    return (name for name in names if compute_jitter_fraction(f"{OWNER}/pebble/{name}") < EARLY)


async def make(cluster: Cluster, domain: str, *, by_caller: bool) -> None:
    """Ask for a certificate, with the caller's key or one that the server makes, and wait until all nodes have it."""
    body = certificate_request(domain) if by_caller else {"issuer": "pebble", "domain": domain}
    async with cluster.nodes[0].client() as client:
        answer = await client.post("/api/v1/certificate", json=body)
    assert answer.status_code == 201, answer.text
    for node in cluster.nodes:
        await eventually(partial(shows, node, domain))


async def shows(node: Node, domain: str) -> bool:
    return any(entry["domain"] == domain for entry in await metadata(node))


async def kill_the_leader(cluster: Cluster, proxy: FaultProxy, moment: str, life: float) -> None:
    """Kill the leader at the given step of its next renewal, restart it, and let its successor catch up."""
    leader, fault = await cluster.wait_until_formed(), Lost()
    proxy.plan(fault, on=moment)
    with trio.fail_after(life):
        await fault.reached.wait()
    leader.program.kill()
    fault.release.set()
    await cluster.start(leader)
    await eventually(partial(nothing_overdue, leader), within=life / 2)


async def nothing_overdue(node: Node) -> bool:
    now = datetime.now(UTC)  # noqa: TID251 the nodes' clock
    return not any(datetime.fromisoformat(entry["renewal"]["due"]) <= now for entry in await metadata(node))


async def all_renewed(node: Node) -> bool:
    """Each of them, and most of them again."""
    counts = [int(entry.get("renewal_count", 0)) for entry in await metadata(node)]
    return min(counts) >= 1 and sum(counts) > 1.5 * len(counts)


async def at_rest(cluster: Cluster, book: OrderBook, domains: list[str]) -> bool:
    """Check that the nodes are idle and agree: each recorded order has produced one stored version and no leftovers."""
    stored = {domain: await cluster.bao.read(f"certificates/{OWNER}/pebble/{domain}") or {} for domain in domains}
    versions = [
        (await cluster.bao.api("GET", f"secret/metadata/certificates/{OWNER}/pebble/{domain}"))["data"]
        for domain in domains
    ]
    serials_by_node = [{entry["domain"]: entry["serial"] for entry in await metadata(node)} for node in cluster.nodes]
    issued = sum(record["renewal_count"] + 1 for record in stored.values())
    return (
        all(
            node_serials == {domain: secret["serial"] for domain, secret in stored.items()}
            for node_serials in serials_by_node
        )
        and issued == sum(version_metadata["current_version"] for version_metadata in versions)
        and issued == sum(order.recorded for order in book.orders)
        and await no_order_is_left(cluster)
        and not any([await cluster.dns.txt(f"_acme-challenge.{domain}") for domain in domains])
    )
