"""Properties of the membership state machine for any messages in any order."""

from __future__ import annotations

import itertools
import random
from typing import Any

import attrs
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.strategies import SearchStrategy

from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.members.membership import IncompatibleProtocol, SwimMembership
from acme_manager.server.ring.members.rules import MAX_INCARNATION
from acme_manager.server.ring.protocol.messages import (
    Ack,
    AliveMessage,
    DeadMessage,
    IndirectPing,
    Nack,
    Ping,
    PushPullNodeState,
    SuspectMessage,
    UnreadableCompoundPart,
    User,
    parse_packet_untrusted,
)
from acme_manager.server.ring.types import (
    Address,
    Effect,
    Member,
    MemberStatus,
    MemberStatusChanged,
    SendPacket,
    StartPushPull,
)
from tests.property.strategies import examples
from tests.simulation.membership.ring import Ring
from tests.simulation.network import Network, Weather

VSN = RingConfig().vsn
US = "a"
HERE: Address = ("10.0.0.1", 7946)
THERE: Address = ("10.0.0.2", 7946)

# Few names, addresses and numbers, so that claims meet; some are there to be refused.
names = st.sampled_from([US, "b", "b", "b", "c", "c", "ü\n", "x" * 255])
addresses = st.tuples(st.sampled_from(["10.0.0.2", "10.0.0.2", "10.0.0.1", "::1"]), st.sampled_from([7946, 7946, 0, 1]))
numbers = st.sampled_from([0, 1, 1, 2, 2, 3, 4, MAX_INCARNATION - 1, MAX_INCARNATION, MAX_INCARNATION + 1, 2**32 - 1])
sequences = st.integers(0, 4) | st.just(2**32 - 1)
vsns = st.sampled_from([VSN, VSN, VSN, bytes((1, 3, 2, 0, 9, 0)), bytes((1, 5, 2, 2, 5, 5)), bytes(6), b"\xff" * 6])
metas = st.sampled_from([b"", b"x", bytes(512)])


def built(kind: type[Any], **fields: SearchStrategy[Any]) -> SearchStrategy[Any]:
    return st.builds(kind, **fields)


def life(kind: type[Any], **more: SearchStrategy[Any]) -> SearchStrategy[Any]:
    return built(kind, incarnation=numbers, address=addresses, meta=metas, vsn=vsns, **more)


source = st.none() | addresses.filter(lambda address: address[1] > 0)
claims = st.one_of(
    life(AliveMessage, node=names),
    built(SuspectMessage, incarnation=numbers, node=names, by=names),
    built(DeadMessage, incarnation=numbers, node=names, by=names),
)
others = st.one_of(
    built(Ping, sequence=sequences, node=names | st.just(""), source=source),
    built(IndirectPing, sequence=sequences, target=addresses, node=names, nack=st.booleans(), source=source),
    built(Ack, sequence=sequences),
    built(Nack, sequence=sequences),
    st.builds(User, st.binary(max_size=9)),
    st.builds(UnreadableCompoundPart, st.text(max_size=5)),
)
states = st.lists(life(PushPullNodeState, name=names, status=st.sampled_from(MemberStatus)), max_size=4)
steps = st.one_of(
    st.tuples(st.just("packet"), claims, addresses),
    st.tuples(st.just("packet"), claims, addresses),
    st.tuples(st.just("packet"), others, addresses),
    st.tuples(st.just("merge"), states, st.booleans()),
    st.tuples(st.just("time"), st.sampled_from([0.0, 0.3, 1.0, 31.0, 3600.0]), st.none()),
    st.tuples(st.just("pong"), sequences, st.none()),
    st.tuples(st.just("meta"), metas, st.none()),
    st.tuples(st.just("tell"), st.binary(max_size=3000), st.none()),
    st.tuples(st.just("forget"), names, st.none()),
    st.tuples(st.just("seeds"), st.lists(addresses, max_size=3), st.none()),
)
scripts = st.lists(steps, min_size=10, max_size=50)


@attrs.define
class Walk:
    """Drives one membership state machine through arbitrary events."""

    core: SwimMembership
    now: float = 0.0
    effects: list[Effect] = attrs.field(factory=list)

    @classmethod
    def begin(cls, **knobs: Any) -> Walk:
        walk = cls(SwimMembership(RingConfig(**knobs), US, HERE, b"x", random.Random(1), 0.0))
        alive_message = AliveMessage(incarnation=1, node="b", address=THERE, vsn=VSN)
        walk.effects += walk.core.handle_message(alive_message, THERE, 0.0)
        return walk

    def take(self, step: tuple[str, Any, Any]) -> list[Effect]:
        action, value, more = step
        core, now = self.core, self.now
        match action:
            case "packet":
                return core.handle_message(value, more, now)
            case "merge":
                try:
                    return core.merge_remote_state(value, now, join=more)
                except IncompatibleProtocol:
                    return []
            case "time":
                return self.pass_time(value)
            case "pong":
                return core.handle_tcp_ack(value, now)
            case "meta":
                return core.update_meta(value, now)
            case "tell":
                core.broadcast("key", value, now)
            case "forget":
                return core.forget_dead_member(value, now)
            case "seeds":
                return core.set_seeds(value, now)
        return []

    def pass_time(self, seconds: float) -> list[Effect]:
        effects: list[Effect] = []
        self.now += seconds
        for _ in range(50):  # an hour in one leap is a pause; what is due after it is not all there is
            if self.core.next_deadline() > self.now:
                break
            effects += self.core.tick(self.now)
        return effects


@given(scripts)
def test_no_input_raises_and_all_output_is_parseable(script: list[Any]) -> None:
    walk = Walk.begin()
    for step in script:
        for effect in walk.take(step):
            if isinstance(effect, SendPacket):
                assert not any(
                    isinstance(message, UnreadableCompoundPart) for message in parse_packet_untrusted(effect.payload)
                )


@given(scripts)
def test_an_incarnation_never_decreases(script: list[Any]) -> None:
    walk = Walk.begin()
    highest: dict[str, int] = {}
    for step in script:
        walk.take(step)
        for member in walk.core.list_members():
            assert member.incarnation >= highest.get(member.name, 0)
            highest[member.name] = member.incarnation


@given(scripts)
def test_local_node_stays_alive_at_its_address(script: list[Any]) -> None:
    walk = Walk.begin()
    for step in script:
        walk.take(step)
        own = walk.core.get_member(US)
        assert own is not None
        assert (own.status, own.address) == (MemberStatus.ALIVE, HERE)


@given(scripts)
def test_no_table_outgrows_its_bound(script: list[Any]) -> None:
    walk = Walk.begin(max_members=3, max_queued=2, max_relays=2)
    for step in script:
        walk.take(step)
        common = walk.core._state
        assert len(walk.core.list_members()) <= 3
        assert len(common.broadcasts.members) <= 3
        assert len(common.broadcasts.user) <= 2
        assert len(walk.core._prober._relays) <= 2
        assert len(walk.core._rules._suspicions) <= 3
        assert len(common.timers._timers) <= 3 + 2 + 8


@given(scripts)
def test_every_change_is_reported_exactly_once(script: list[Any]) -> None:
    walk = Walk.begin()
    reported: dict[str, Member] = {}
    for effects in itertools.chain([walk.effects], map(walk.take, script)):
        for effect in effects:
            if isinstance(effect, MemberStatusChanged):
                before = reported.get(effect.member.name)
                if effect.member.name != US:
                    assert (before.status if before else None) == effect.previous_status
                assert before is None or view(before) != view(effect.member)
                reported[effect.member.name] = effect.member
        for member in walk.core.list_members():
            if member.name in reported:
                assert view(reported[member.name]) == view(member)


def view(member: Member) -> tuple[object, ...]:
    return member.name, member.status, member.address, member.meta


@given(
    st.lists(st.sampled_from([SuspectMessage, DeadMessage]), min_size=1, max_size=6),
    st.lists(numbers, min_size=6, max_size=6),
)
def test_nodes_agree_on_third_node_in_any_message_order(kinds: list[Any], incarnations: list[int]) -> None:
    claims: list[Any] = [
        kind(incarnation=incarnation, node="b", by="c") for kind, incarnation in zip(kinds, incarnations, strict=False)
    ]
    claims += [
        AliveMessage(incarnation=incarnation, node="b", address=THERE, vsn=VSN, meta=b"%d" % incarnation)
        for incarnation in incarnations
    ]
    outcomes = set()
    for seed in range(4):
        walk = Walk.begin(probe_interval=1e6)
        shuffled = list(claims)
        random.Random(seed).shuffle(shuffled)
        for claim in shuffled:
            walk.core.handle_message(claim, HERE, 0.0)
        for _ in range(2):  # a node that could not use a claim the first time receives it again
            for claim in shuffled:
                walk.core.handle_message(claim, HERE, 0.0)
        member = walk.core.get_member("b")
        assert member is not None
        outcomes.add((member.incarnation, member.status))
    assert len(outcomes) == 1


@examples(1 / 3)
@given(st.integers(0, 2**32), st.integers(2, 7), st.floats(0, 0.25), st.floats(0, 0.2), st.floats(0, 0.1))
def test_responsive_node_is_not_dead_for_long_on_bad_network(
    seed: int, size: int, loss: float, duplicates: float, jitter: float
) -> None:
    network = Network(seed, Weather(loss=loss, duplicates=duplicates, jitter=jitter))
    ring = Ring(network, size)
    assert network.run_until(ring.complete, 60) is not None
    for _ in range(5):
        network.run(20)
        assert network.run_until(ring.complete, 40) is not None


@examples(1 / 3)
@given(st.integers(0, 2**32), st.integers(2, 7), st.data())
def test_any_partition_heals_automatically(seed: int, size: int, data: st.DataObject) -> None:
    network = Network(seed)
    ring = Ring(network, size)
    assert network.run_until(ring.complete, 30) is not None
    for _ in range(2):
        sides = [data.draw(st.integers(0, 2)) for _ in range(size)]
        network.partition(
            *(
                [node.address for node, where in zip(ring.nodes.values(), sides, strict=True) if where == side]
                for side in range(3)
            )
        )
        network.run(data.draw(st.sampled_from([1, 10, 35, 120])))
        network.heal()
        assert network.run_until(ring.complete, 60) is not None


def test_generated_messages_reach_every_rule() -> None:
    """An invariant holds trivially if no generated case exercises it."""
    seen: set[type] = set()
    statuses: set[MemberStatus] = set()

    @settings(max_examples=40, database=None, derandomize=True)
    @given(scripts)
    def collect(script: list[Any]) -> None:
        walk = Walk.begin()
        for step in script:
            seen.update(type(effect) for effect in walk.take(step))
            statuses.update(member.status for member in walk.core.list_members() if member.name != US)

    collect()
    assert {SendPacket, MemberStatusChanged, StartPushPull} <= seen
    assert statuses == set(MemberStatus)
