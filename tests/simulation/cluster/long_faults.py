"""Faults that last so long that nodes give up waiting for each other; and the loss of a majority.

There are fewer of them than in a storm, but chosen so that a node that can reach storage alone tries to take over from
a leader that is cut off, frozen, or without storage.
"""

from __future__ import annotations

import attrs

from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.node import Node

EPISODE = 80.0  # seconds
_OLD = 50.0  # a snapshot is not restored in the moment in which it was taken


@attrs.define(eq=False)
class LongFaults(Faults):
    """Episodes, each with its own faults."""

    def _plan_next(self) -> None:
        harness = self.cluster.harness
        if harness.now + EPISODE <= self._end:
            self._calm()
            self._separate()
            for node in self.cluster.nodes:
                self._plan_for(node)
            self._plan_for_storage()
            harness.after(EPISODE, self._plan_next)

    def _separate(self) -> None:
        """Mostly one node from all others, rarely the leader; each side may reach storage."""
        rng, leader = self.cluster.harness.rng, self.cluster.leader()
        names = sorted(self._names() - {leader.name if leader else ""})
        lone = {rng.choice(names)} if rng.random() < 0.8 else {*rng.sample(names, 2)}
        links = {(isolated, other) for isolated in lone for other in self._names() - lone}
        self.cluster.network.cut |= links | {(target, source) for source, target in links}
        self.cluster.harness.note("network", f"cut off: {sorted(lone)}")

    def _plan_for(self, node: Node) -> None:
        """Plan the faults of one node, with arbitrary start times and durations."""
        harness = self.cluster.harness
        rng = harness.rng
        kinds = [self._keep_from_storage, self._keep_from_storage, self._freeze, self._kill, self._leave, None, None]
        happens = rng.choice(kinds)
        if happens is not None:
            harness.after(rng.random() * EPISODE * 0.5, happens, node, EPISODE * rng.random())

    def _keep_from_storage(self, node: Node, seconds: float) -> None:
        self.cluster.storage.unreachable[node.name] = self.cluster.harness.now + seconds
        self.cluster.harness.note("storage", f"unreachable for {node.name} for {seconds:.0f} s")

    def _freeze(self, node: Node, seconds: float) -> None:
        if node.core is not None and not node.paused:
            node.pause()
            self._later(seconds, self._wake, node, node.life)

    def _kill(self, node: Node, seconds: float) -> None:
        if node.core is not None:
            node.crash()
            self._start_later(node, seconds)

    def _leave(self, node: Node, seconds: float) -> None:
        if node.core is not None and not node.paused and not node.stopping:
            node.leave()
            self._start_later(node, 2 + seconds)

    def _plan_for_storage(self) -> None:
        harness, storage = self.cluster.harness, self.cluster.storage
        rng = harness.rng
        if rng.random() < 0.3:
            storage.stale, storage.behind = rng.choice([0.3, 1.0]), rng.choice([1.0, 10.0, 60.0])
        if rng.random() < 0.3:
            storage.flaky = rng.uniform(0.0, 0.2)
        if rng.random() < 0.3:
            harness.after(rng.random() * EPISODE, storage.restore, rng.uniform(_OLD, 3 * _OLD))

    def leave_few(self) -> list[Node]:
        """A majority is gone for good, and returns only in the end. The others may have crashed, too."""
        rng, nodes = self.cluster.harness.rng, self.cluster.nodes
        survivors = rng.sample(nodes, rng.randint(1, (len(nodes) - 1) // 2))
        self._calm()
        for node in nodes:
            if node.core is not None and (node not in survivors or rng.random() < 0.5):
                node.crash()
        for node in survivors:
            self._bring_back(node)
        return survivors
