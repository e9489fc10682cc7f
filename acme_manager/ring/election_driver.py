"""Connects the election state machine to its timer, the network and the fence record, and cancels leader-only work."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.errors import NotLeader, StorageUnavailable, Unavailable, WrongStorage
from acme_manager.observability.deduplication import Told
from acme_manager.ports.clock import Clock
from acme_manager.ring.election import messages as election_messages
from acme_manager.ring.election.fence import Candidate, Fence
from acme_manager.ring.election.leadership import HANDING_OVER, Leadership
from acme_manager.ring.election.messages import (
    BecameLeader,
    Effect,
    LeaderChanged,
    LostLeadership,
    ReadFence,
    Send,
    WriteFence,
    Written,
)
from acme_manager.ring.interfaces import ElectionListener, ElectionTransport, GuardedFence
from acme_manager.ring.shared_map.store import ReplicatedMap
from acme_manager.util.concurrency import Alarm

_log = structlog.get_logger(__name__)
T = TypeVar("T")

ELECTED_BY = 10.0  # without a leader for longer, the election is blocked or this node is cut off
_AGAIN = 0.05


class ElectionDriver:
    """Runs the leader election on one node. `run` must be running.

    Everything except reading and writing the fence record happens immediately and in order, so no other task can run
    between an event and its consequences.
    """

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        name: str,
        core: Leadership,
        *,
        fences: GuardedFence,
        transport: ElectionTransport,
        shared_map: ReplicatedMap,
        listener: ElectionListener,
        why_not: Callable[[], Unavailable],
        clock: Clock,
        nursery: trio.Nursery,
    ) -> None:
        self._name = name
        self._core = core
        self._fences = fences
        self._transport = transport
        self._shared_map = shared_map
        self._listener = listener
        self._why_not = why_not
        self._clock = clock
        self._nursery = nursery
        self._alarm = Alarm(core.deadline, self._tick)
        self.run = self._alarm.run
        self._scopes: set[trio.CancelScope] = set()
        self.changed = trio.lowlevel.ParkingLot()  # also woken when the leader is lost
        self._shown: Fence | None = None
        self._leaderless_since = trio.current_time()
        self.unwritten = Told(
            _log,
            "can't confirm that the leader lock (fence record) was written to storage; check that storage is available",
        )  # `reason` holds the last error
        self._claims = False  # whether this node tries to take over without a majority
        self._confirming = trio.Lock()
        # Fence reads by `confirm_leadership`, numbered from 1.
        self._readings = 0
        self._confirmed = 0
        self._confirmed_at = -math.inf  # of the last finished read
        self.trouble: str | None = None  # why the last read of the fence record failed
        self.terms_begun = 0
        self.terms_lost = 0

    # --- for the layers above

    def term(self) -> int | None:
        """Return the term that this node leads right now, or None.

        Compares only times, so it never depends on a timer.
        """
        return self._core.leads(trio.current_time())

    def leader(self) -> str | None:
        """Return the leader, as far as this node knows."""
        return self._core.leader(trio.current_time())

    @property
    def fence(self) -> Fence | None:
        """The fence record as last seen."""
        return self._core.fence

    def elsewhere(self) -> str | None:
        """Return the leader according to storage, if no leader has been reachable for EXPECTED_ELECTION_SECONDS."""
        now = trio.current_time()
        return self._core.leads_elsewhere(now) if now - self._leaderless_since >= ELECTED_BY else None

    def outlook(self, *, after: float = 0.0) -> str:
        """Describe when this node will take over, or why it can't.

        Return an empty string if there is nothing to report, or a leader was known within `min_leaderless_seconds`.
        """
        now = trio.current_time()
        if now - self._leaderless_since < after:
            return ""
        if self._transport.has_name_conflict():
            return (
                f"another node in the cluster already has the name '{self._name}'; give each node a unique "
                "-ring.instance-id"
            )
        leader = self._core.leads_elsewhere(now)
        if leader is not None:
            return (
                f"'{leader}' is the leader according to storage, but can't be reached from this node; check the "
                "network between the nodes"
            )
        return self._countdown(now)

    def _countdown(self, now: float) -> str:
        remaining_seconds = self._core.takes_over_in(now)
        if remaining_seconds is None:
            return ""
        return (
            f"no leader has answered for {now - self._leaderless_since:.0f} s; this node takes over in "
            f"{remaining_seconds:.0f} s unless one answers"
        )

    @contextmanager
    def leading(self) -> Iterator[int]:
        """Guard a block that only the leader may run, and yield the term. Losing leadership cancels the block.

        Raises Unavailable if this node is not the leader at the start, and NotLeader if the block was cancelled.
        """
        term = self.term()
        if term is None:
            raise self._why_not()
        with trio.CancelScope() as scope:
            self._scopes.add(scope)
            try:
                yield term
            finally:
                self._scopes.discard(scope)
        if scope.cancelled_caught:
            raise NotLeader(
                "leadership was lost during the operation: this node is no longer the cluster's leader. Try again in "
                "a few seconds",
                self.leader(),
            )

    async def whenever_leading(self, work: Callable[[int], Awaitable[object]]) -> None:
        """Run `work(term)` once in each term that this node leads, cancelled when the term ends. Never returns."""
        while True:
            term = await self._until(self.term)
            with suppress(NotLeader), self.leading():
                await work(term)
            await self._until(lambda term=term: self.term() != term)  # type: ignore[misc]

    async def confirm(self, *, recent: float = 0.0) -> None:
        """Reread the fence record to check that this node still leads. Raises Unavailable, such as StorageUnavailable.

        Callers that arrive during a read share the next read. A successful read that began at most `max_age` seconds
        ago is reused.
        """
        if self.term() is None:
            raise self._why_not()
        reads_before_call = self._readings
        oldest_accepted_start = trio.current_time() - recent
        async with self._confirming:
            last_read_is_unusable = self._confirmed_at <= oldest_accepted_start or self.trouble is not None
            if self._confirmed <= reads_before_call and last_read_is_unusable:
                read_number = self._readings + 1
                started_at = trio.current_time()
                self._readings = read_number
                await self._read()
                self._confirmed = read_number
                self._confirmed_at = started_at
        if self.trouble is not None:
            raise StorageUnavailable(
                "the leader lock can't be read from storage, so this node may no longer be the leader: "
                f"{self.trouble}. Try again when storage is available"
            )
        if self.term() is None:
            raise self._why_not()

    # --- events

    def receive_untrusted(self, body: bytes) -> None:
        """Parse and handle an election message. Raises BadPacket."""
        sender, message = election_messages.parse_untrusted(body)
        self._perform(self._core.receive(sender, message, trio.current_time()))

    def members_changed(self, peers: Iterable[Candidate]) -> None:
        """Update the list of all members, including this node."""
        self._core.may_claim = self._fences.format() >= formats.SIGNS_OF_LIFE
        self._perform(self._core.members_changed(peers, trio.current_time()))

    def forget(self, name: str) -> None:
        """Remove a gone voter from the list."""
        self._perform(self._core.forget(name, trio.current_time()))

    def resign(self) -> bool:
        """Hand over leadership, and return True if this node was the leader. The node still votes, but never leads."""
        was_leader = self.term() is not None
        self._perform(self._core.resign(trio.current_time()))
        return was_leader

    async def handed_over(self) -> None:
        """Wait until another node leads. The caller sets a timeout."""
        await self._until(lambda: self.leader() not in {None, self._name})

    async def vacate(self) -> None:
        """After `resign`, mark the fence record as vacant, so that the next node can start without the others."""
        while (write := self._core.vacate(*await self._fences.read())) is not None:
            if await self._fences.write(write.fence, write.expected) is Written.OK:
                _log.info(
                    "leadership released; no other node took over as the cluster's leader. The next node that starts "
                    "can become the leader. No action is needed",
                    term=write.fence.term,
                )
                return
            await trio.sleep(_AGAIN)  # a last write of the term was still in flight, or the read was stale

    # --- internal

    def _tick(self) -> None:
        self._perform(self._core.tick(trio.current_time()))

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send():
                    self._transport.send_ballot(effect.to, election_messages.encode(self._name, effect.message))
                case ReadFence():
                    self._nursery.start_soon(self._read)
                case WriteFence():
                    self._tell_claim(effect.fence)
                    self._nursery.start_soon(self._write, effect)
                case BecameLeader():
                    self.terms_begun += 1
                    _log.info("leadership gained", term=effect.term)
                case LostLeadership():
                    self._lost(effect)
                case LeaderChanged():
                    _log.info("leader changed", leader=effect.name or "", term=effect.term)
                    if effect.name:
                        # the new leader has written the record
                        self.trouble = None
                        self.unwritten.reason = ""
                    else:
                        self._leaderless_since = trio.current_time()
                    self.changed.unpark_all()
                    self._listener.led_by(effect.name)
        self._alarm.moved()
        if self._core.fence is not self._shown:
            self._shown = self._core.fence
            self._listener.publish_fence()

    def _tell_claim(self, fence: Fence) -> None:
        """Log when this node begins to take over."""
        was_claiming = self._claims
        self._claims = fence.claimant == self._name
        if self._claims and not was_claiming:
            _log.warning(
                "the cluster has no quorum and no leader: too few nodes are reachable for an election. This node "
                "will make itself the leader after a delay (the waits field), unless a leader responds first. Start "
                "the nodes that are down, or restore the network between the nodes",
                waits=self._countdown(trio.current_time()),
            )

    def _lost(self, lost: LostLeadership) -> None:
        self.terms_lost += 1
        for scope in self._scopes:
            scope.cancel(reason="leadership lost")
        log = _log.info if lost.reason == HANDING_OVER else _log.warning
        log("leadership lost", term=lost.term, reason=lost.reason)
        self.changed.unpark_all()

    async def _until(self, found: Callable[[], T | None]) -> T:
        """Wait until `condition` returns a true value, and return it. Only a leader change triggers a new check."""
        while not (value := found()):
            await self.changed.park()
        await trio.lowlevel.checkpoint()
        return value

    async def _read(self) -> None:
        try:
            fence, version = await self._fences.read()
        except (Unavailable, ValueError) as error:
            if self.trouble != str(error):
                self.trouble = str(error)
                if not isinstance(error, WrongStorage):  # WrongStorage has been logged already
                    _log.warning(
                        "can't read the leader lock (fence record); no leader can be elected until storage is "
                        "readable. Check that storage is running and unsealed",
                        error=self.trouble,
                    )
            now = trio.current_time()
            if isinstance(error, WrongStorage) and self.term() is not None:  # treat the record as gone: the term ends
                self._perform(self._core.fence_read(None, 0, now))
            else:
                self._perform(self._core.fence_unreadable(now))
        else:
            self.trouble = None
            self._core.term_written(self._shared_map.highest.term)
            self._core.may_claim = self._fences.format() >= formats.SIGNS_OF_LIFE
            if self._fences.view.moving:
                self._core.storage_replaced()
            self._perform(self._core.fence_read(fence, version, trio.current_time()))

    async def _write(self, write: WriteFence) -> None:
        if not write.fence.since:
            since = self._clock.now().isoformat(timespec="seconds")
            write = replace(write, fence=replace(write.fence, since=since))
        outcome = Written.UNKNOWN
        try:
            outcome = await self._fences.write(write.fence, write.expected)
            self.unwritten.over()
        except Unavailable as error:
            self.unwritten.say(error)
        self._perform(self._core.fence_written(write, outcome, trio.current_time()))
