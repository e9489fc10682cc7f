"""A simulated node: a driver for the real election state machine, and a model of the leader's work."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Generator, Sequence
from typing import Any

import attrs
from msgspec.structs import replace

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.leases import LeaseConfig
from acme_manager.server.ring.election.messages import (
    BecameLeader,
    Effect,
    FenceWriteOutcome,
    LeaderChanged,
    LeaseRenewalReply,
    LeaseRenewalRequest,
    LostLeadership,
    ReadFence,
    SendElectionMessage,
    VoteReply,
    WriteFence,
)
from acme_manager.server.ring.shared_map.entries import SharedMapEntry
from acme_manager.server.ring.shared_map.sync import SyncReply as Reply
from acme_manager.server.ring.shared_map.sync import SyncRequest as Request
from acme_manager.server.ring.types import MemberStatus
from acme_manager.server.services.orders.ca_order import MAX_CONFIRMATION_AGE_SECONDS
from tests.simulation.cluster.external_systems import FENCE, CertificateAuthority, Journal, Record, Storage
from tests.simulation.cluster.harness import Broken, Harness, Network
from tests.simulation.cluster.map_replica import Copy

CONFIG = LeaseConfig(forget_after=20.0)
# Releases before storage format 30, which know no lease setting.
FIXED_LEASE = attrs.evolve(CONFIG, leader_lease=2.0)
# Releases whose leaders ask for as long a promise as candidates, without naming it.
EARLIER = attrs.evolve(FIXED_LEASE, base_promise_seconds=3.0, renew_interval=1.0)
SYNC_EVERY = 1.5
RECONCILE_EVERY = 8.0
STRANGER = "stranger"
_MAX_TICKS = 1000  # at one moment; more is a timer that never advances

Work = Generator[Callable[[Callable[[Any], None]], None], Any, None]


@attrs.frozen
class Operation:
    """A client's request: the `number`th change of a key."""

    client: str
    key: str
    number: int
    delete: bool


@attrs.frozen
class Ask:
    operation: Operation
    hops: int = 0


@attrs.frozen
class Gossip:
    entries: list[SharedMapEntry]


@attrs.frozen
class Digest:
    root: bytes


@attrs.frozen
class SyncRequest:
    request_id: object
    request: Request


@attrs.frozen
class SyncReply:
    request_id: object
    reply: Reply


def is_stranger(name: str) -> bool:
    """Return True if the named node uses a different storage from the cluster."""
    return name.startswith(STRANGER)


@attrs.define(eq=False)
class Node:
    """A node across all its restarts. It is down while `core` is None; its events queue up while it is `paused`."""

    name: str
    harness: Harness
    network: Network
    storage: Storage
    authority: CertificateAuthority
    rate: float
    offset: float
    others: list[str]
    check_leases: Callable[[], None]
    earlier: float  # the number of its runs that use an earlier release
    leases: Sequence[float]  # each start picks one of these settings; empty if no release has the setting
    upgraded_at: float  # when storage gets format 30; older releases then still vote, but can't read the fence record
    core: ElectionStateMachine | None = None
    life: int = 0
    paused: bool = False
    left: bool = False
    stopping: bool = False
    copy: Copy = attrs.field(init=False)
    peers: dict[str, ElectionPeer] = attrs.field(factory=dict)
    leading_since: float = 0.0
    _config: LeaseConfig = CONFIG
    _config_without_lease: LeaseConfig = CONFIG
    _queue: list[tuple[Callable[..., None], tuple[Any, ...]]] = attrs.field(factory=list)
    _timer: float = 0.0
    _alarm: int = 0
    _ticks: tuple[float, int] = (0.0, 0)
    _works: dict[str, Work] = attrs.field(factory=dict)
    _led: tuple[str | None, int] = (None, 0)
    _confirmed_at: float = -math.inf

    # --- lives

    @property
    def is_earlier(self) -> bool:
        """Return True if the node currently runs an earlier release."""
        return self._config is EARLIER

    @property
    def has_fixed_lease(self) -> bool:
        """Return True if the node currently runs a release before storage format 30."""
        return self.is_earlier or self._config is FIXED_LEASE

    @property
    def is_outdated(self) -> bool:
        """Return True if the node's release can't read storage."""
        return self.has_fixed_lease and self.harness.now >= self.upgraded_at

    def local(self) -> float:
        return self.offset + self.harness.now * self.rate

    def start(self) -> None:
        self.life += 1
        self.left = self.paused = self.stopping = False
        self.copy = Copy(self.storage)
        self.peers, self._works, self._queue, self._led = {}, {}, [], (None, 0)
        is_older = self.harness.rng.random() < self.earlier
        if not self.leases:
            self._config = EARLIER if is_older else FIXED_LEASE
        elif is_older:
            self._config = self.harness.rng.choice([EARLIER, FIXED_LEASE])
        else:
            self._config = attrs.evolve(CONFIG, leader_lease=self.harness.rng.choice(self.leases))
        self._config_without_lease = attrs.evolve(self._config, leader_lease=0.0)
        self.core = ElectionStateMachine(
            self._config_without_lease, self.name, random.Random(self.harness.rng.random()), self.local()
        )
        self.harness.note(
            self.name, f"starts with lease {self._config.leader_lease}" + " (fixed)" * self.has_fixed_lease
        )
        self._set_timer()
        self.harness.after(self.harness.rng.random() * SYNC_EVERY, self.mine(self._sync))
        self.harness.after(RECONCILE_EVERY, self.mine(self._reconcile_again))

    def crash(self) -> None:
        self.core = None
        self.life += 1
        self.harness.note(self.name, "crashes")

    def pause(self) -> None:
        self.paused = True
        self.harness.note(self.name, "is paused")

    def resume(self) -> None:
        """Clocks ran on. What piled up comes in an order of its own, timers anywhere among it."""
        if not self.paused:
            return
        self.paused = False
        self.harness.note(self.name, "wakes")
        queue, self._queue = self._queue, []
        if self.harness.rng.random() < 0.5:
            self.harness.rng.shuffle(queue)
        for call, args in queue:
            self.run(call, *args)

    def leave(self) -> None:
        """Stop gracefully: hand over or record that there is no leader, stay briefly to vote, and announce the
        departure.
        """
        assert self.core is not None
        self.harness.note(self.name, "stops")
        self.stopping, led = True, self.term() is not None
        self._perform(self.core.resign(self.local()))
        if led:
            self.harness.after(0.5, self.mine(self._vacate))
        self.harness.after(1.0, self.mine(self.mark_left))

    def _vacate(self) -> None:
        assert self.core is not None
        if self.core.get_leader_name(self.local()) is None:
            self.storage.get(self.name, FENCE, self.mine(self._vacate_if_ours))

    def _vacate_if_ours(self, result: tuple[int, Any] | None) -> None:
        assert self.core is not None
        write = None if result is None else self.core.build_vacancy_write(result[1], result[0])
        if write is not None:
            self.storage.put(self.name, FENCE, write.fence, write.expected_version, lambda _: None)

    def mark_left(self) -> None:
        self.left = True
        self.crash()

    def mine(self, call: Callable[..., None]) -> Callable[..., None]:
        """A call that happens only in this life, and not while paused."""
        life = self.life

        def guarded(*args: Any) -> None:
            if self.life == life and self.core is not None:
                self.run(call, *args)

        return guarded

    def run(self, call: Callable[..., None], *args: Any) -> None:
        if self.paused:
            self._queue.append((call, args))
        elif self.core is not None:
            call(*args)

    def term(self) -> int | None:
        """The term that it leads right now."""
        return self.core.get_leader_term(self.local()) if self.core is not None else None

    # --- the driver

    def arrive(self, source: str, message: Any) -> None:
        self.run(self._received, source, message)

    def _received(self, source: str, message: Any) -> None:
        assert self.core is not None
        match message:
            case Ask():
                self._handle_ask(message)
            case Gossip():
                self.copy.merge(message.entries, self.local())
            case Digest() | SyncRequest() | SyncReply():
                self._synced(source, message)
            case _:
                self._perform(self.core.handle_message(source, self._restrict_to_release(message), self.local()))

    def _restrict_to_release(self, message: Any) -> Any:
        """Return a message reduced to the parts that this node's release sends or reads."""
        if self.has_fixed_lease and isinstance(message, LeaseRenewalRequest | LeaseRenewalReply):
            message = replace(message, lease_ms=0)
        if self.has_fixed_lease and isinstance(message, VoteReply):
            message = replace(message, uptime_ms=0)
        earlier = self.is_earlier and isinstance(message, LeaseRenewalRequest)
        return replace(message, promise_ms=0, successor="") if earlier else message

    def _tick(self, alarm: int) -> None:
        if alarm != self._alarm:
            return
        at, ticks = self._ticks
        self._ticks = (self.harness.now, ticks + 1 if at == self.harness.now else 1)
        if self._ticks[1] > _MAX_TICKS:
            raise Broken(f"{self.name}'s timer does not advance")
        assert self.core is not None
        self._timer = 0.0
        self._perform(self.core.tick(self.local()))

    def see(self, peers: dict[str, ElectionPeer]) -> None:
        """Apply the failure detector's view of the other nodes."""
        assert self.core is not None
        states_lease = self.harness.now >= self.upgraded_at and not self.has_fixed_lease
        self.core._config = self._config if states_lease else self._config_without_lease
        if self.is_earlier:  # then every node may vote
            peers = {name: replace(peer, has_cluster_storage=True) for name, peer in peers.items()}
        if peers != self.peers:
            self.peers = peers
            self._perform(self.core.update_members(peers.values(), self.local()))

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case SendElectionMessage():
                    self.network.send(self.name, effect.to, self._restrict_to_release(effect.message))
                case ReadFence() if is_stranger(self.name) or self.is_outdated:
                    self.harness.after(0.01, self.mine(self._fence_read), None)
                case ReadFence():
                    self.storage.get(self.name, FENCE, self.mine(self._fence_read))
                case WriteFence():
                    self._check_added(effect.fence)
                    since = effect.fence.since or f"{self.harness.now:.3f}"
                    stamped = replace(effect, fence=replace(effect.fence, since=since))
                    answer = self.mine(lambda outcome, write=stamped: self._fence_written(write, outcome))
                    self.storage.put(self.name, FENCE, stamped.fence, stamped.expected_version, answer)
                case BecameLeader():
                    self.leading_since = self.harness.now
                    self.harness.note(self.name, f"LEADS term {effect.term}")
                    self._begin(FENCE, self._reconcile(effect.term))
                case LostLeadership():
                    self.harness.note(self.name, f"leads term {effect.term} no more: {effect.reason}")
                    self._works.clear()
                case LeaderChanged():
                    self._changed(effect)
        if self.term() is not None:
            self.check_leases()
        self._set_timer()

    def _check_added(self, fence: FenceRecord) -> None:
        """Invariant 9."""
        assert self.core is not None
        added = {*fence.voters} - {*(self.core.fence.voters if self.core.fence else ())}
        if not self.is_earlier and any(is_stranger(name) for name in added):
            raise Broken(f"9: {self.name} gives a vote to a node with another storage: {fence}")

    def _changed(self, effect: LeaderChanged) -> None:
        if (effect.name, effect.term) == self._led and effect.name is not None:
            raise Broken(f"{self.name} was told twice that {effect.name} leads term {effect.term}")
        self._led = (effect.name, effect.term)

    def _set_timer(self) -> None:
        assert self.core is not None
        due = self.core.next_deadline()
        if due != self._timer:
            self._timer = due
            self._alarm += 1
            if due < float("inf"):
                late = 1e-6 + 0.01 * self.harness.rng.random() ** 4
                when = max(self.harness.now, (due - self.offset) / self.rate + late)
                self.harness.at(when, self.mine(self._tick), self._alarm)

    def _fence_read(self, result: tuple[int, Any] | None) -> None:
        assert self.core is not None
        if result is None:
            self._perform(self.core.on_fence_read_failed(self.local()))
        else:
            self.core.record_established_term(self.copy.map.highest_stamp.term)
            self._perform(self.core.on_fence_read(result[1], result[0], self.local()))

    def _fence_written(self, write: WriteFence, outcome: FenceWriteOutcome) -> None:
        assert self.core is not None
        self._perform(self.core.on_fence_written(write, outcome, self.local()))

    # --- the map

    def _sync(self) -> None:
        self.copy.expire(self.local(), self.term())
        self.network.send(self.name, self.harness.rng.choice(self.others), Digest(self.copy.map.compute_root_hash()))
        self.harness.after(SYNC_EVERY * (0.5 + self.harness.rng.random()), self.mine(self._sync))

    def _synced(self, source: str, message: Digest | SyncRequest | SyncReply) -> None:
        match message:
            case Digest():
                if message.root != self.copy.map.compute_root_hash():
                    self.network.send(self.name, source, SyncRequest(*self.copy.start_sync()))
            case SyncRequest():
                reply = self.copy.answer_sync(message.request, self.local())
                self.network.send(self.name, source, SyncReply(message.request_id, reply))
            case SyncReply():
                further = self.copy.continue_sync(message.request_id, message.reply, self.local())
                if further is not None:
                    self.network.send(self.name, source, SyncRequest(*further))

    def _publish(self, term: int, key: str, version: int, record: Record) -> None:
        entry = self.copy.write(term, key, version, deleted=record.deleted, now=self.local())
        for other in self.others:
            self.network.send(self.name, other, Gossip([entry]))

    # --- a leader's work: generators whose every step may be the last

    def _handle_ask(self, ask: Ask) -> None:
        term, key = self.term(), ask.operation.key
        if term is not None:
            if key not in self._works:
                self._begin(key, self._serve(term, ask.operation))
            return
        assert self.core is not None
        leader = self.core.get_leader_name(self.local())
        if leader is not None and leader != self.name and ask.hops == 0:
            self.network.send(self.name, leader, Ask(ask.operation, hops=1))

    def _begin(self, key: str, work: Work) -> None:
        self._works[key] = work
        self._step(key, work, None)

    def _step(self, key: str, work: Work, result: Any) -> None:
        if self._works.get(key) is not work:
            return  # cancelled with the term
        try:
            wait = work.send(result)
        except StopIteration:
            self._works.pop(key, None)
        else:
            wait(self.mine(lambda outcome: self._step(key, work, outcome)))

    def _get(self, key: str) -> Callable[[Callable[[Any], None]], None]:
        return lambda answer: self.storage.get(self.name, key, answer)

    def _put(self, key: str, value: FenceRecord | Record | Journal, expected: int) -> Any:
        return lambda answer: self.storage.put(self.name, key, value, expected, answer)

    def _serve(self, term: int, operation: Operation) -> Work:
        stored = yield self._get(operation.key)
        if stored is None:
            return
        version, record = stored
        if record is None or record.op < operation.number:
            record = yield from self._change(term, operation, version, record)
            version += 1
        if record is None or self.term() != term:
            return
        if self.is_news(operation.key, version, record):
            self._publish(term, operation.key, version, record)
        self.network.send(self.name, operation.client, operation)

    def _change(
        self, term: int, operation: Operation, version: int, old: Record | None
    ) -> Generator[Any, Any, Record | None]:
        record = Record(operation.number, term, serial=old.serial if old else 0, deleted=True)
        if not operation.delete:
            order = yield from self._order(term, operation)
            if not order:
                return None
            serial = yield lambda answer: self.authority.fetch(order, answer)
            if not serial or self.term() != term:
                return None
            record = Record(operation.number, term, order, serial)
        elif not (yield from self._confirm(term)):
            return None
        outcome = yield self._put(operation.key, record, version)
        return record if outcome is FenceWriteOutcome.OK else None

    def _order(self, term: int, operation: Operation) -> Generator[Any, Any, int]:
        """The number of the order for it, which an earlier term may have placed; 0 when it must be tried again."""
        place = f"{operation.key}/order"
        if not (yield from self._confirm(term)):
            return 0
        stored = yield self._get(place)
        if stored is None:
            return 0
        version, order_records = stored
        if self.knows_order(order_records, operation):
            return int(order_records.order)
        if not (yield from self._confirm(term, recent=MAX_CONFIRMATION_AGE_SECONDS)):
            return 0
        number = yield lambda answer: self.authority.order(
            self.name, operation.key, operation.number, term, self.leading_since, answer
        )
        if not number or self.term() != term:
            return 0
        outcome = yield self._put(place, Journal(operation.number, term, number), version)
        return number if outcome is FenceWriteOutcome.OK and self.term() == term else 0

    def _confirm(self, term: int, *, recent: float = 0.0) -> Generator[Any, Any, bool]:
        """Read the fence, unless that was done a moment ago, and ask the core whether this node still leads."""
        if self.local() - self._confirmed_at >= recent:
            began = self.local()
            stored = yield self._get(FENCE)
            if stored is None:
                return False
            self._fence_read(stored)
            self._confirmed_at = began
        return self.term() == term

    def _reconcile(self, term: int) -> Work:
        """Storage is the truth about what the map should hold."""
        for key in [key for key in self.storage.data if key != FENCE and "/" not in key]:
            stored = yield self._get(key)
            if stored is None or self.term() != term:
                return
            if self.is_news(key, stored[0], stored[1]):
                self._publish(term, key, stored[0], stored[1])
        self.copy.reconciled = term

    def is_news(self, key: str, version: int, record: Record) -> bool:
        """Return True if the map does not yet reflect storage."""
        return not self.copy.knows(key, version, deleted=record.deleted)

    def knows_order(self, order_records: Journal | None, operation: Operation) -> bool:
        """Return True if the journal already has an order for the operation."""
        return order_records is not None and order_records.op == operation.number

    def _reconcile_again(self) -> None:
        term = self.term()
        if term is not None and FENCE not in self._works:
            self._begin(FENCE, self._reconcile(term))
        self.harness.after(RECONCILE_EVERY, self.mine(self._reconcile_again))

    def status(self) -> MemberStatus:
        """Return the status that other nodes will eventually detect."""
        return MemberStatus.LEFT if self.left else MemberStatus.DEAD if self.core is None else MemberStatus.ALIVE
