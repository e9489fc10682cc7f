"""The driver of election/: its timer, its packets, the fence record, and the scopes that end with a term."""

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
from acme_manager.ring.election import messages as ballots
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

ELECTED_BY = 10.0  # seconds after which something keeps the voters from electing a leader, or this node from it
_AGAIN = 0.05  # seconds


class ElectionDriver:
    """One node's part in leadership. `run` must be running.

    Everything except reading and writing the fence record happens immediately and in order, so nothing can come between
    an event and its consequences.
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
        self.changed = trio.lowlevel.ParkingLot()  # for those who wait until the leader changes, also to none
        self._shown: Fence | None = None
        self._leaderless_since = trio.current_time()
        self.unwritten = Told(
            _log,
            "can't confirm that the leader lock (fence record) was written to storage; check that storage is available",
        )  # has the reason
        self._claims = False  # whether this node tries to take over without a majority
        self._confirming = trio.Lock()
        self._readings, self._confirmed = 0, 0  # by `confirm`: how many have begun, and which was the last to end
        self._confirmed_at = -math.inf  # when that one began
        self.trouble: str | None = None  # why the last read of the fence record failed
        self.terms_begun = 0
        self.terms_lost = 0

    # --- for the layers above

    def term(self) -> int | None:
        """Return the term that this node leads at this very moment, by arithmetic alone; None if it doesn't."""
        return self._core.leads(trio.current_time())

    def leader(self) -> str | None:
        """Return the leader, as far as this node knows."""
        return self._core.leader(trio.current_time())

    @property
    def fence(self) -> Fence | None:
        """The fence record as last seen."""
        return self._core.fence

    def elsewhere(self) -> str | None:
        """Return who leads, as storage shows, if no leader can be reached from here."""
        now = trio.current_time()
        return self._core.leads_elsewhere(now) if now - self._leaderless_since >= ELECTED_BY else None

    def outlook(self, *, after: float = 0.0) -> str:
        """Return when this node takes over, and why, or what keeps it from that.

        Empty if there is nothing to tell, or it has known a leader less than `after` seconds ago.
        """
        now = trio.current_time()
        if now - self._leaderless_since < after:
            return ""
        if self._transport.has_name_conflict():
            return (
                f"another node in the cluster already has the name '{self._name}'; give each node a unique "
                "-ring.instance-id"
            )
        if (leader := self._core.leads_elsewhere(now)) is not None:
            return (
                f"'{leader}' is the leader according to storage, but can't be reached from this node; check the "
                "network between the nodes"
            )
        return self._countdown(now)

    def _countdown(self, now: float) -> str:
        left = self._core.takes_over_in(now)
        if left is None:
            return ""
        return (
            f"no leader has answered for {now - self._leaderless_since:.0f} s; this node takes over in {left:.0f} s "
            "unless one answers"
        )

    @contextmanager
    def leading(self) -> Iterator[int]:
        """Guard a block that only the leader may run, and yield the term. It is cancelled when leadership is lost.

        Raises `why_not()` if this node does not lead at the start, and NotLeader if the block was cancelled.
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
        """Reread the fence record to check that this node still leads. Raises `why_not()` or StorageUnavailable.

        Callers that come while it is being read share the next reading. One that has succeeded will do as well if it
        began at most `recent` seconds ago.
        """
        if self.term() is None:
            raise self._why_not()
        asked, since = self._readings, trio.current_time() - recent
        async with self._confirming:
            if self._confirmed <= asked and (self._confirmed_at <= since or self.trouble is not None):
                self._readings, began = (number := self._readings + 1), trio.current_time()
                await self._read()
                self._confirmed, self._confirmed_at = number, began
        if self.trouble is not None:
            raise StorageUnavailable(
                "the leader lock can't be read from storage, so this node may no longer be the leader: "
                f"{self.trouble}. Try again when storage is available"
            )
        if self.term() is None:
            raise self._why_not()

    # --- events

    def receive_untrusted(self, body: bytes) -> None:
        """Handle a packet's body. Raises BadPacket."""
        sender, message = ballots.parse_untrusted(body)
        self._perform(self._core.receive(sender, message, trio.current_time()))

    def members_changed(self, peers: Iterable[Candidate]) -> None:
        """Update the list of all members, including this node."""
        self._core.may_claim = self._fences.format() >= formats.SIGNS_OF_LIFE
        self._perform(self._core.members_changed(peers, trio.current_time()))

    def forget(self, name: str) -> None:
        """Remove a gone voter from the list."""
        self._perform(self._core.forget(name, trio.current_time()))

    def resign(self) -> bool:
        """Hand over if this node leads, and return whether it did. It won't lead again, but continues to vote."""
        leads = self.term() is not None
        self._perform(self._core.resign(trio.current_time()))
        return leads

    async def handed_over(self) -> None:
        """Wait until another node leads. The caller sets a timeout."""
        await self._until(lambda: self.leader() not in {None, self._name})

    async def vacate(self) -> None:
        """After `resign`, note in the fence record that nobody leads: then the next node starts without the others."""
        while (write := self._core.vacate(*await self._fences.read())) is not None:
            if await self._fences.write(write.fence, write.expected) is Written.OK:
                _log.info(
                    "leadership released; no other node took over as the cluster's leader. The next node that starts "
                    "can become the leader. No action is needed",
                    term=write.fence.term,
                )
                return
            await trio.sleep(_AGAIN)  # a last write of the term was still on its way, or the read was late

    # --- internal

    def _tick(self) -> None:
        self._perform(self._core.tick(trio.current_time()))

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send():
                    self._transport.send_ballot(effect.to, ballots.encode(self._name, effect.message))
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
                        self.trouble, self.unwritten.reason = None, ""  # the new leader has written the record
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
        claims, self._claims = self._claims, fence.claimant == self._name
        if self._claims and not claims:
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
        """Wait until `found` returns a true value, which may only change when the leader does."""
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
                if not isinstance(error, WrongStorage):  # which has been logged already
                    _log.warning(
                        "can't read the leader lock (fence record); no leader can be elected until storage is "
                        "readable. Check that storage is running and unsealed",
                        error=self.trouble,
                    )
            now = trio.current_time()
            if isinstance(error, WrongStorage) and self.term() is not None:  # there is no record that it could keep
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
