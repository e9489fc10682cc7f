"""A single node whose heartbeats are reads never leads at the same time as a second node on its storage.

The second node knows nothing of quiet periods, and may run an earlier release.
"""

from __future__ import annotations

from typing import Any

import pytest

from acme_manager.server.ring.election.fence import ElectionPeer
from acme_manager.server.ring.election.messages import Effect, FenceWriteOutcome, WriteFence
from acme_manager.server.ring.election.term import LeaderTerm
from tests.simulation.cluster.external_systems import FENCE, CertificateAuthority, Storage
from tests.simulation.cluster.harness import Broken, Harness, Network
from tests.simulation.cluster.node import CONFIG, Node

SEEDS = range(12)


class QuietNode(Node):
    """Reads instead of writing whenever the election allows, as in an endless quiet period."""

    def _perform(self, effects: list[Effect]) -> None:
        assert self.core is not None
        other_effects = []
        for effect in effects:
            if isinstance(effect, WriteFence) and self.core.may_read_instead(effect):
                self.storage.get(self.name, FENCE, self.mine(lambda stored, write=effect: self._compare(write, stored)))
            else:
                other_effects.append(effect)
        super()._perform(other_effects)

    def _compare(self, write: WriteFence, stored: tuple[int, Any] | None) -> None:
        if stored is None:
            self._fence_written(write, FenceWriteOutcome.UNKNOWN)
        elif stored == (write.expected_version, write.fence):
            self._fence_written(write, FenceWriteOutcome.UNCHANGED)
        else:
            super()._perform([write])


def simulate(seed: int) -> None:
    """Start a second node at a random moment, inject faults, and then let the nodes meet. Raises Broken."""
    harness = Harness(seed)
    rng = harness.rng
    network = Network(harness)
    storage = Storage(harness)

    def observe() -> None:
        if first.term() is not None and second.term() is not None:
            raise Broken(f"both nodes lead at {harness.now:.1f} s with seed {seed}")

    def create_node(kind: type[Node], name: str, other: str, earlier: float) -> Node:
        node = kind(
            name=name,
            harness=harness,
            network=network,
            storage=storage,
            authority=CertificateAuthority(harness, storage),
            rate=1 + rng.choice([-1, 1]) * CONFIG.drift,
            offset=rng.uniform(0, 1000),
            others=[other],
            check_leases=observe,
            earlier=earlier,
            leases=[CONFIG.leader_lease],
            upgraded_at=float("inf"),
        )
        network.handlers[name] = node.arrive
        return node

    first = create_node(QuietNode, "first", "second", earlier=0.0)
    second = create_node(Node, "second", "first", earlier=0.5)
    network.cut = {("first", "second"), ("second", "first")}
    first.start()
    harness.run(rng.uniform(1, 30))
    assert storage.data[FENCE][0] == 1, "the idle node has written a heartbeat"

    harness.after(rng.uniform(0, 20), second.start)
    for _ in range(4):
        fault_ends_at = harness.now + rng.uniform(1, 70)
        match rng.choice(["none", "pause", "outage", "slow", "rollback"]):
            case "pause":
                first.pause()
            case "outage":
                storage.unreachable["first"] = fault_ends_at
            case "slow":
                storage.flaky = storage.slow_answers = 0.3
            case "rollback" if second.term() is None:  # see the exceptions in docs/internals/leadership.md
                storage.restore(rng.uniform(0, 30))
        harness.run(fault_ends_at)
        storage.flaky = storage.slow_answers = 0.0
        first.resume()

    harness.run(harness.now + 20)
    network.cut = set()
    for node in (first, second):
        node.see({name: ElectionPeer(name=name) for name in network.handlers})
    harness.run(harness.now + 60)
    assert first.term() or second.term(), seed
    assert storage.data[FENCE][1].voters == ("first", "second"), seed


def test_quiet_node_and_second_node_never_both_lead() -> None:
    for seed in SEEDS:
        simulate(seed)


def test_simulation_finds_two_leaders_if_reads_are_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_unchanged(node: QuietNode, write: WriteFence, _stored: object) -> None:
        node._fence_written(write, FenceWriteOutcome.UNCHANGED)

    monkeypatch.setattr(QuietNode, "_compare", find_unchanged)
    with pytest.raises(Broken, match="both nodes lead"):
        test_quiet_node_and_second_node_never_both_lead()


def test_simulation_finds_two_leaders_if_a_read_counts_for_minutes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderTerm, "_earliest_takeover", property(lambda term: term.written_at + 300))
    with pytest.raises(Broken, match="both nodes lead"):
        test_quiet_node_and_second_node_never_both_lead()
