"""Breaks down the time between a leader's death and the next write."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from datetime import datetime

import attrs
import trio

from acme_manager.common.storage.keys import FENCE
from acme_manager.common.util.clock import SystemClock
from tests.bench.figures import spread, table
from tests.bench.servers import BenchFailed
from tests.support.cluster import Cluster
from tests.support.faults import Forward, Reply
from tests.support.node import Node
from tests.support.servers.openbao import CERTIFICATES

_NO_LEADER = re.compile(r'^ts=(\S+) .*msg="leader changed" leader= ', re.MULTILINE)
_LEADS = re.compile(r'^ts=(\S+) .*msg="leadership gained"', re.MULTILINE)


@attrs.frozen(kw_only=True)
class Steps:
    """Seconds from the kill until each step; `attempts` and `candidacies` are counts."""

    run_out: float  # both other nodes consider the old lease expired
    fence_read_started: float  # the winner has begun to read the fence record: it is its turn
    voted: float  # it has begun to write the record: it has a majority
    fenced: float  # the record is written: it leads
    answered: float  # the client has its answer
    passed_on: bool  # the node that was asked is not the one that leads now
    attempts: int  # of the client
    candidacies: int


@attrs.define
class _Stopwatch:
    """Records the start, end and success of requests at the proxy in front of OpenBao."""

    noted: list[tuple[float, float, bool]] = attrs.field(factory=list)

    async def apply(self, forward: Forward) -> Reply:
        """The server's reply."""
        began = trio.current_time()
        reply = await forward()
        self.noted.append((began, trio.current_time(), reply.status < 300))
        return reply


class Recorder:
    """Observes a cluster from outside, through its logs and its accesses to the fence record."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reads = _Stopwatch()
        self._writes = _Stopwatch()
        key = re.escape(FENCE.build_path(CERTIFICATES))
        cluster.to_bao.plan(self._reads, on=f"^GET .*{key}", times=math.inf)
        cluster.to_bao.plan(self._writes, on=f"^(POST|PUT) .*/data/{key}", times=math.inf)
        self._others: list[Node] = []
        self._began = 0.0
        self._date = SystemClock().now()

    def begin(self, leader: Node) -> None:
        """Mark the moment at which the leader is killed."""
        self._others = self._cluster.others(leader)
        self._reads.noted.clear()
        self._writes.noted.clear()
        self._date, self._began = SystemClock().now(), trio.current_time()

    def end(self, contacted_node: Node, attempts: int) -> Steps:
        """Return the steps up to the response that a client just received. Raises BenchFailed if a step is missing."""
        answered = trio.current_time()
        write = next((request for request in self._writes.noted if request[2]), None)
        reads = [began for began, _, _ in self._reads.noted if write is None or began <= write[0]]
        run_out = [logged_at for node in self._others if (logged_at := self._logged(node, _NO_LEADER)) is not None]
        if write is None or not reads or not run_out:
            raise BenchFailed("a write succeeded after the leader's death, and nobody has taken over")
        since = [max(run_out), reads[-1] - self._began, write[0] - self._began, write[1] - self._began]
        return Steps(
            **dict(zip(("run_out", "fence_read_started", "voted", "fenced"), since, strict=True)),
            answered=answered - self._began,
            passed_on=self._logged(contacted_node, _LEADS) is None,
            attempts=attempts,
            candidacies=len(reads),
        )

    def _logged(self, node: Node, line: re.Pattern[str]) -> float | None:
        """Seconds from the kill until a node first logged something; None if it has not."""
        dates = (datetime.fromisoformat(timestamp) for timestamp in line.findall(node.program.log()))
        return next(((date - self._date).total_seconds() for date in dates if date > self._date), None)


def steps_table(failovers: Sequence[Steps]) -> str:
    """Return a table with the duration of each step."""
    steps = {
        "the old lease has run out with both others": [failover.run_out for failover in failovers],
        "the winner's turn has come": [failover.fence_read_started - failover.run_out for failover in failovers],
        "fence record read, trial and vote won": [
            failover.voted - failover.fence_read_started for failover in failovers
        ],
        "fence record written": [failover.fenced - failover.voted for failover in failovers],
        "client answered by the winner": [
            failover.answered - failover.fenced for failover in failovers if not failover.passed_on
        ],
        "client answered by the other": [
            failover.answered - failover.fenced for failover in failovers if failover.passed_on
        ],
    }
    rows = [(name, str(len(values)), spread(values, 3)) for name, values in steps.items() if values]
    return table([("step", "rounds", "seconds after the one before"), *rows])
