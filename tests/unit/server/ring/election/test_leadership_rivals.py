"""Two candidates whose requests cross, which is common between distant sites."""

from __future__ import annotations

import random

from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.messages import Effect, ReadFence, SendElectionMessage, WriteFence
from tests.unit.server.ring.leadership_script import CONFIG, SHORT_LEASE, THREE

FENCE = FenceRecord(term=1, holder="node3", voters=tuple(THREE))
Cores = dict[str, ElectionStateMachine]


def start_nodes(*names: str) -> Cores:
    return {name: ElectionStateMachine(SHORT_LEASE, name, random.Random(name), 0) for name in names}


def run_simultaneous_candidacies(cores: Cores, now: float, deaf_node: str = "") -> list[str]:
    """Let node1 and node2 start their pre-votes at the same time, and return the nodes that win a majority."""
    pending: list[tuple[str, Effect]] = []
    for name in ("node1", "node2"):
        assert ReadFence() in cores[name].tick(now)
        pending += [(name, effect) for effect in cores[name].on_fence_read(FENCE, 1, now)]
    winners = []
    while pending:
        sender, effect = pending.pop(0)
        match effect:
            case WriteFence():
                winners.append(sender)
            case SendElectionMessage(receiver, message) if receiver in cores and receiver != deaf_node:
                pending += [(receiver, reply) for reply in cores[receiver].handle_message(sender, message, now)]
    return winners


def test_crossed_pre_votes_do_not_split_the_vote() -> None:
    assert run_simultaneous_candidacies(start_nodes("node1", "node2"), 10) == ["node1"]


def test_rival_that_receives_nothing_costs_only_one_attempt() -> None:
    cores = start_nodes(*THREE)
    assert run_simultaneous_candidacies(cores, 10, deaf_node="node1") == []
    cores["node1"].tick(10 + CONFIG.vote_timeout)
    assert run_simultaneous_candidacies(cores, 13, deaf_node="node1") == ["node2"]
