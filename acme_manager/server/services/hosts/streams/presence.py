"""Tracks which hosts have an event stream to any node.

Each node publishes short hashes of its connected hosts as a node attribute. The attribute changes only when a host
arrives or leaves, so idle agents cause no gossip.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice

import trio

from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.server.services.hosts.reports.machines import Agent
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.tables import NodeAttribute

_PUBLISH_INTERVAL_SECONDS = 30.0
_GRACE_SECONDS = 60.0  # an agent has no stream while it fetches a change, or moves to another node
_HASH_BYTES = 6
_MAX_PUBLISHED_HOSTS = 10_000  # nearly twice a node's streams; a node attribute takes at most 64 KiB


class HostPresence:
    """Knows the connected hosts of the whole cluster. Start `publish_forever` before use."""

    def __init__(self, ring: ClusterPort, reports: HostReportRegistry) -> None:
        self._reports = reports
        self._attribute = NodeAttribute(ring, "connected-hosts")
        self._stream_counts = Counter[Agent]()
        self._grace_deadlines: dict[str, float] = {}  # by host key
        self._stream_opened = WakeupEvent()

    @contextmanager
    def track_stream(self, agent: Agent) -> Iterator[None]:
        """Count a host as connected while the block runs, provided that the host has reported with this token."""
        self._stream_counts[agent] += 1
        self._stream_opened.notify()
        try:
            yield
        finally:
            self._stream_counts[agent] -= 1
            if not self._stream_counts[agent]:
                del self._stream_counts[agent]
            host_key = self._find_host_key(agent)
            if host_key:
                self._grace_deadlines[host_key] = trio.current_time() + _GRACE_SECONDS

    def build_connected_check(self) -> Callable[[str], bool]:
        """Return a function that says whether the host with a key is connected, as of this call."""
        hashes = {
            value[start : start + _HASH_BYTES]
            for value in self._attribute.values_by_node().values()
            for start in range(0, len(value), _HASH_BYTES)
        }
        return lambda host_key: _hash_host_key(host_key) in hashes

    async def publish_forever(self) -> None:
        """Publish this node's connected hosts periodically, and sleep while there are none. Never returns."""
        while True:
            now = trio.current_time()
            self._grace_deadlines = {key: deadline for key, deadline in self._grace_deadlines.items() if deadline > now}
            agents = CooperativeIterator(tuple(self._stream_counts))
            streaming = filter(None, [self._find_host_key(agent) async for agent in agents])
            host_keys = islice(dict.fromkeys((*streaming, *self._grace_deadlines)), _MAX_PUBLISHED_HOSTS)
            hashes = [_hash_host_key(host_key) async for host_key in CooperativeIterator(host_keys)]
            self._attribute.publish(b"".join(sorted(hashes)))
            if not hashes and not self._stream_counts:
                await self._stream_opened.wait()
            await trio.sleep(_PUBLISH_INTERVAL_SECONDS)

    def _find_host_key(self, agent: Agent) -> str:
        """Return the key of an agent's host; empty if that host has not reported with the agent's token."""
        report = self._reports.all_reports().get(f"{agent.owner}/{self._reports.machines.find_row_name(agent)}")
        return report.key if report is not None and agent.token_id in report.senders else ""


def _hash_host_key(host_key: str) -> bytes:
    return hashlib.blake2s(host_key.encode(), digest_size=_HASH_BYTES).digest()
