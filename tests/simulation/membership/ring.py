"""Nodes that run only the membership state machine, on a simulated network."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.members.membership import IncompatibleProtocol, SwimMembership
from acme_manager.server.ring.protocol.messages import PushPullNodeState, parse_packet_untrusted
from acme_manager.server.ring.types import (
    Address,
    Effect,
    MemberClaimRejected,
    MemberStatus,
    MemberStatusChanged,
    SendPacket,
    SendTcpPing,
    StartPushPull,
    UserMessageReceived,
)
from tests.simulation.network import Host, Network

_NODE_BYTES = 110  # about what one node takes in a push/pull, with our meta


class Node:
    """A simulated member. `seen` has the status changes that it observed, with their times."""

    answers_tcp_pings = True

    def __init__(
        self,
        network: Network,
        name: str,
        address: Address,
        config: RingConfig,
        *,
        meta: bytes = b"",
        drift: float = 1.0,
    ) -> None:
        self.network, self.name, self.address = network, name, address
        rng = random.Random(network.rng.random())
        self.core = SwimMembership(config, name, address, meta, rng, network.now * drift)
        self.seen: list[tuple[float, MemberStatusChanged]] = []
        self.received: list[bytes] = []
        self.refused: list[MemberClaimRejected] = []
        self.packets_in = 0
        network.add(address, self, drift=drift)

    def handle_message(self, payload: bytes, source: Address, now: float) -> None:
        """See Host."""
        self.packets_in += 1
        for message in parse_packet_untrusted(payload):
            self.carry_out(self.core.handle_message(message, source, now))

    def tick(self, now: float) -> None:
        """See Host."""
        self.carry_out(self.core.tick(now))

    def next_deadline(self) -> float:
        """See Host."""
        return self.core.next_deadline()

    def carry_out(self, effects: Iterable[Effect]) -> None:
        """Execute effects, as the driver would."""
        for effect in effects:
            match effect:
                case SendPacket():
                    self.network.send(self.address, effect.to, effect.payload, len(effect.payload))
                case SendTcpPing():
                    self.network.exchange(self.address, effect.to, 60, self._pinged(effect))
                case StartPushPull():
                    state = self.core.list_push_pull_members()
                    size = _NODE_BYTES * len(state)
                    self.network.exchange(self.address, effect.to, size, self._visited(state, effect.join))
                case MemberStatusChanged():
                    self.seen.append((self.network.now, effect))
                case UserMessageReceived():
                    self.received.append(effect.payload)
                case MemberClaimRejected():
                    self.refused.append(effect)

    def join(self, *seeds: Address) -> None:
        """Look for the others there."""
        self.carry_out(self.core.set_seeds(seeds, self._clock()))
        self.network.poke(self.address)

    def leave(self) -> None:
        """Say goodbye, and stop when that is done."""
        self.carry_out(self.core.leave(self._clock()))
        self.network.poke(self.address)
        self.network.run_until(self.core.has_left, 20)
        self.network.remove(self.address)

    def gossip(self, key: str, payload: bytes) -> None:
        """Queue a message for gossip."""
        self.core.broadcast(key, payload, self._clock())
        self.network.poke(self.address)

    def status(self, name: str) -> MemberStatus | None:
        """Return the status that this node has for another node."""
        member = self.core.get_member(name)
        return member.status if member else None

    def deaths(self) -> list[tuple[float, str]]:
        """Whom it has taken for dead, and when."""
        return [(when, change.member.name) for when, change in self.seen if change.member.status is MemberStatus.DEAD]

    def _clock(self) -> float:
        return self.network.clock(self.address)

    def _pinged(self, effect: SendTcpPing) -> Callable[[Host], Callable[[], None]]:
        def ask(host: Host) -> Callable[[], None]:
            right = isinstance(host, Node) and host.name == effect.name and host.answers_tcp_pings

            def answer() -> None:
                if right and self._clock() <= effect.deadline:
                    self.carry_out(self.core.handle_tcp_ack(effect.sequence, self._clock()))

            return answer

        return ask

    def _visited(self, state: list[PushPullNodeState], join: bool) -> Callable[[Host], Callable[[], None]]:
        def ask(host: Host) -> Callable[[], None]:
            assert isinstance(host, Node)
            reply = host.core.list_push_pull_members()
            self.network.traffic.stream_bytes += _NODE_BYTES * len(reply)
            host.merge(state, join)
            return lambda: self.merge(reply, join)

        return ask

    def merge(self, state: list[PushPullNodeState], join: bool) -> None:
        """Take in a peer's state."""
        try:
            self.carry_out(self.core.merge_remote_state(state, self._clock(), join=join))
        except IncompatibleProtocol as error:
            self.refused.append(MemberClaimRejected("", str(error), None))
        self.network.poke(self.address)


def address(number: int) -> Address:
    """Of the node with that number."""
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", 7946


def name(number: int) -> str:
    """Of the node with that number."""
    return f"node-{number}"


class Ring:
    """Nodes 1 to `size`; all but the first join the first."""

    def __init__(self, network: Network, size: int, config: RingConfig | None = None) -> None:
        self.network = network
        self.config = config or RingConfig()
        self.nodes = {number: self.start(number) for number in range(1, size + 1)}

    def new(self, number: int) -> Node:
        """Create a node without seeds."""
        return Node(self.network, name(number), address(number), self.config)

    def start(self, number: int) -> Node:
        """A node that knows the first one as its seed."""
        node = self.new(number)
        node.join(address(1))
        return node

    def restart(self, number: int) -> Node:
        """A new process in the place of an old one."""
        self.nodes[number] = self.start(number)
        return self.nodes[number]

    def crash(self, number: int) -> None:
        """Kill -9."""
        self.network.remove(address(number))
        del self.nodes[number]

    def all_see(self, number: int, status: MemberStatus) -> bool:
        """Return True if every running node has the given status for a member."""
        return all(node.status(name(number)) is status for node in self.nodes.values())

    def complete(self) -> bool:
        """Return True if all nodes see each other as alive."""
        return all(self.all_see(number, MemberStatus.ALIVE) for number in self.nodes)
