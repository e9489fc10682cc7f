"""Runs several election state machines together. Packets and storage are instant unless a test delays them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

import attrs

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.leases import LeaseConfig
from acme_manager.server.ring.election.messages import (
    Effect,
    FenceWriteOutcome,
    LeaderChanged,
    LostLeadership,
    ReadFence,
    SendElectionMessage,
    WriteFence,
)
from acme_manager.server.ring.types import MemberStatus

CONFIG = LeaseConfig()
SHORT_LEASE = LeaseConfig(leader_lease=0.0)  # a lease is then as short as a vote
THREE = ["node1", "node2", "node3"]


@attrs.define(eq=False)
class Script:
    """Drives an election. `down` nodes do nothing; `away` makes storage fail. `log` has all effects except packets."""

    names: list[str]
    fence: FenceRecord | None = None
    version: int = 0
    now: float = 0.0
    away: bool = False
    down: set[str] = attrs.field(factory=set)
    statuses: dict[str, MemberStatus] = attrs.field(factory=dict)
    log: list[tuple[float, str, Effect]] = attrs.field(factory=list)
    write: Callable[[WriteFence], FenceWriteOutcome] | None = None
    cores: dict[str, ElectionStateMachine] = attrs.field(factory=dict)
    lease: float = 0.0  # of the nodes that start from now on; with 0, a lease is as short as a vote

    def __attrs_post_init__(self) -> None:
        for name in self.names:
            self.start(name)

    def start(self, name: str) -> ElectionStateMachine:
        self.down.discard(name)
        self.statuses[name] = MemberStatus.ALIVE
        config = LeaseConfig(leader_lease=self.lease)
        self.cores[name] = ElectionStateMachine(config, name, random.Random(f"{name} {self.now}"), self.now)
        self.notify_members()
        return self.cores[name]

    def stop(self, name: str, status: MemberStatus = MemberStatus.DEAD) -> None:
        self.down.add(name)
        self.statuses[name] = status
        self.notify_members()

    def notify_members(self) -> None:
        peers = [
            ElectionPeer(name=name, status=status, since=self.now, joined_at=float(name[-1]))
            for name, status in self.statuses.items()
        ]
        for name in self.up():
            self.do(name, self.cores[name].update_members(peers, self.now))

    def up(self) -> list[str]:
        return [name for name in self.cores if name not in self.down]

    def run(self, seconds: float) -> None:
        """Do what is due, when it is due, for so long."""
        end = self.now + seconds
        while True:
            due, name = min((self.cores[name].next_deadline(), name) for name in self.up())
            if due > end:
                break
            self.now = max(self.now, due)
            self.do(name, self.cores[name].tick(self.now))
        self.now = end

    def do(self, name: str, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if not isinstance(effect, SendElectionMessage):
                self.log.append((self.now, name, effect))
            match effect:
                case SendElectionMessage():
                    if effect.to in self.up() and name in self.up():
                        self.do(effect.to, self.cores[effect.to].handle_message(name, effect.message, self.now))
                case ReadFence():
                    self.answer_read(name)
                case WriteFence():
                    outcome = (self.write or self.put)(effect)
                    self.do(name, self.cores[name].on_fence_written(effect, outcome, self.now))

    def answer_read(self, name: str) -> None:
        core = self.cores[name]
        read_effects = (
            core.on_fence_read_failed(self.now) if self.away else core.on_fence_read(self.fence, self.version, self.now)
        )
        self.do(name, read_effects)

    def put(self, write: WriteFence) -> FenceWriteOutcome:
        if self.away:
            return FenceWriteOutcome.UNKNOWN
        if write.expected_version != self.version:
            return FenceWriteOutcome.STALE
        self.fence, self.version = write.fence, self.version + 1
        return FenceWriteOutcome.OK

    def leader(self) -> str | None:
        return next((name for name in self.up() if self.cores[name].get_leader_term(self.now) is not None), None)

    def voters(self) -> tuple[str, ...]:
        return self.fence.voters if self.fence is not None else ()

    def losses(self) -> list[str]:
        return [effect.reason for _, _, effect in self.log if isinstance(effect, LostLeadership)]

    def last_word(self, name: str) -> str | None:
        """Return the leader that was last reported to a node."""
        reported_leaders = [
            effect.name for _, who, effect in self.log if who == name and isinstance(effect, LeaderChanged)
        ]
        return reported_leaders[-1] if reported_leaders else None


def three(lease: float = 0.0) -> Script:
    """Three nodes, all of them voters, and one that leads."""
    script = Script(THREE, lease=lease)
    script.run(5)
    assert script.voters() == tuple(THREE)
    return script


def leader_of(script: Script) -> str:
    leader = script.leader()
    assert leader is not None
    return leader
