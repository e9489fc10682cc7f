"""Shared helpers for membership tests: one state machine, with peers simulated by their messages."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.members.membership import SwimMembership
from acme_manager.server.ring.members.state import BroadcastQueue
from acme_manager.server.ring.protocol.messages import (
    Ack,
    AliveMessage,
    DeadMessage,
    Message,
    Ping,
    PushPullNodeState,
    SuspectMessage,
    parse_packet_untrusted,
)
from acme_manager.server.ring.types import Address, Effect, Member, MemberStatus, SendPacket

HERE: Address = ("10.0.0.1", 7946)
THERE: Address = ("10.0.0.2", 7946)
ELSEWHERE: Address = ("10.0.0.9", 7946)
VSN = RingConfig().vsn


def core(now: float = 0.0, meta: bytes = b"ours", **knobs: Any) -> SwimMembership:
    """Return the state machine of a node "a" that knows no members."""
    return SwimMembership(RingConfig(**knobs), "a", HERE, meta, random.Random(1), now)


def alive(node: str = "b", incarnation: int = 1, address: Address = THERE, **more: Any) -> AliveMessage:
    """A claim of life."""
    return AliveMessage(incarnation=incarnation, node=node, address=address, **({"vsn": VSN} | more))


def suspect(node: str = "b", incarnation: int = 1, by: str = "c") -> SuspectMessage:
    """An accusation."""
    return SuspectMessage(incarnation=incarnation, node=node, by=by)


def dead(node: str = "b", incarnation: int = 1, by: str = "c") -> DeadMessage:
    """News of a death, or a goodbye if `by` is `node`."""
    return DeadMessage(incarnation=incarnation, node=node, by=by)


def push(
    name: str = "b", incarnation: int = 1, status: MemberStatus = MemberStatus.ALIVE, **more: Any
) -> PushPullNodeState:
    """Return one entry of a full state exchange."""
    return PushPullNodeState(
        name=name, incarnation=incarnation, status=status, **({"address": THERE, "vsn": VSN} | more)
    )


def knowing(count: int, now: float = 0.0, **knobs: Any) -> SwimMembership:
    """A core that knows members "b", "c" … at 10.0.0.2, .3 …"""
    ring = core(now, **knobs)
    for number in range(count):
        ring.handle_message(alive(chr(ord("b") + number), address=address(number)), address(number), now)
    quiet(ring)
    return ring


def address(number: int) -> Address:
    """Of the member with that number, from 0."""
    return f"10.0.0.{number + 2}", 7946


def quiet(ring: SwimMembership) -> None:
    """Forget what it wanted to gossip."""
    queues = ring._state.broadcasts
    queues.members, queues.user = (BroadcastQueue(queue._max_items) for queue in (queues.members, queues.user))
    ring._state.timers.cancel("gossip")


def member(ring: SwimMembership, name: str = "b") -> Member:
    """A member that must be known."""
    entry = ring.get_member(name)
    assert entry is not None
    return entry


def status(ring: SwimMembership, name: str = "b") -> MemberStatus | None:
    """Return the status that the state machine has for a member, or None if the member is unknown."""
    entry = ring.get_member(name)
    return entry.status if entry else None


def sent(effects: Iterable[Effect], to: Address | None = None) -> list[Message]:
    """The messages in the packets, to one address or to all."""
    return [
        message
        for effect in effects
        if isinstance(effect, SendPacket) and to in (None, effect.to)
        for message in parse_packet_untrusted(effect.payload)
    ]


def queued(ring: SwimMembership) -> list[Message]:
    """Return the membership messages that are queued for gossip."""
    items = ring._state.broadcasts.members._items.values()
    return [message for item in items for message in parse_packet_untrusted(item.message)]


def run(ring: SwimMembership, start: float, seconds: float, *, answering: bool = False) -> list[tuple[float, Effect]]:
    """Advance time from deadline to deadline, and collect timed effects. With `answering`, every probe succeeds."""
    happened: list[tuple[float, Effect]] = []
    while ring.next_deadline() <= start + seconds:
        now = max(ring.next_deadline(), start)
        effects = ring.tick(now)
        happened += [(now, effect) for effect in effects]
        for message in sent(effects):
            if answering and isinstance(message, Ping):
                ring.handle_message(Ack(sequence=message.sequence), THERE, now)
    return happened
