"""Nodes that take turns as the leader, with a shared map that can lag behind storage."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import Harness, open_harness
from tests.unit.server.services.renewal.harness import MovingClock

MapContent = Mapping[str, bytes]


@attrs.define
class Deployment:
    """What outlives a leader: storage, the CA and the time."""

    clock: MovingClock
    storage: MemoryStorage
    ca: MemoryCa

    @classmethod
    def create(cls, storage_type: type[MemoryStorage] = MemoryStorage, ca_type: type[MemoryCa] = MemoryCa) -> Any:
        clock = MovingClock()
        ca = ca_type()
        ca.now = clock.now
        return cls(clock, storage_type(clock), ca)

    @asynccontextmanager
    async def open_follower(self, content: MapContent) -> AsyncIterator[Harness]:
        """Run a node that has received `content` from an earlier leader, and is about to lead."""
        cluster = SingleNode()
        cluster.put_all(content)
        async with open_harness(
            self.storage, ca=self.ca, clock=self.clock, cluster=cluster, load=False, lead=False
        ) as harness:
            if content:
                harness.state.loaded.set()
            yield harness

    @asynccontextmanager
    async def open_leader(self, content: MapContent | None = None, *, workers: bool = True) -> AsyncIterator[Harness]:
        """Run a node that has taken over. With `workers`, it also runs the leader's background tasks."""
        async with self.open_follower(content or {}) as harness, lead(harness, workers=workers):
            yield harness


@asynccontextmanager
async def lead(harness: Harness, *, workers: bool = True) -> AsyncIterator[None]:
    """Run one term of a node."""
    loops = harness.base.tasks.on_leader.loops if workers else ()
    async with harness.jobs.open():
        await harness.reconciler.take_over_as_leader()
        harness.state.announce_load_complete(harness.cluster.get_latest_stamp())
        with harness.base.tasks.runs.record_run(HOSTS_WORKER, 60, leader_only=True):
            pass
        async with run_in_background(harness.services.activity.attempts.publish_slow_steps_forever, *loops):
            await trio.lowlevel.checkpoint()
            yield


def copy_map(harness: Harness) -> MapContent:
    """Return what a follower has that is up to date now."""
    return dict(harness.cluster.items(""))
