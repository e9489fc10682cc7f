"""Connects the election state machine to its timer, the network and the fence record, and cancels leader-only work."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import NotLeader, StorageUnavailable, Unavailable, WrongStorage
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import DeadlineTimer
from acme_manager.server.ring.election import messages as election_messages
from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leadership import HANDING_OVER, ElectionStateMachine
from acme_manager.server.ring.election.messages import (
    BecameLeader,
    Effect,
    FenceWriteOutcome,
    LeaderChanged,
    LostLeadership,
    ReadFence,
    SendElectionMessage,
    WriteFence,
)
from acme_manager.server.ring.interfaces import ElectionListener, ElectionTransport, GuardedFence
from acme_manager.server.ring.shared_map.store import ReplicatedMap

_log = structlog.get_logger(__name__)
T = TypeVar("T")

EXPECTED_ELECTION_SECONDS = 10.0  # without a leader for longer, the election is blocked or this node is cut off
_VACATE_RETRY_DELAY_SECONDS = 0.05
_CONFIRMATION_RETRY_SECONDS = 15.0  # about as long as a term lasts without storage
_MIN_STALLED_READ_SECONDS = 2.0  # the storage client stops retrying shortly before a read's timeout of 3 s


class ElectionDriver:
    """Runs the leader election on one node. `run` must be running.

    Everything except reading and writing the fence record happens immediately and in order, so no other task can run
    between an event and its consequences.
    """

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        name: str,
        state_machine: ElectionStateMachine,
        *,
        fences: GuardedFence,
        transport: ElectionTransport,
        shared_map: ReplicatedMap,
        listener: ElectionListener,
        explain_why_not_writable: Callable[[], Unavailable],
        clock: Clock,
        nursery: trio.Nursery,
    ) -> None:
        self._name = name
        self._state_machine = state_machine
        self._fences = fences
        self._transport = transport
        self._shared_map = shared_map
        self._listener = listener
        self._explain_why_not_writable = explain_why_not_writable
        self._clock = clock
        self._nursery = nursery
        self._timer = DeadlineTimer(state_machine.next_deadline, self._tick)
        self.run = self._timer.run
        self._leader_scopes: set[trio.CancelScope] = set()
        self.leader_change_waiters = trio.lowlevel.ParkingLot()  # also woken when the leader is lost
        self._published_fence: FenceRecord | None = None
        self._leaderless_since: float | None = trio.current_time()  # None while a leader is known
        # `reason` holds the last error.
        self.write_failure_log = DeduplicatingErrorLogger(
            _log,
            "can't confirm that the leader lock (fence record) was written to storage; check that storage is available",
        )
        self._is_claiming = False  # whether this node tries to take over without a majority
        self._confirm_lock = trio.Lock()
        # Fence reads by `confirm_leadership`, numbered from 1.
        self._reads_started = 0
        self._last_finished_read = 0
        self._last_read_started_at = -math.inf  # of the last finished read
        self.read_error: str | None = None  # why the last read of the fence record failed
        self.terms_begun = 0
        self.terms_lost = 0

    # --- for the layers above

    def leader_term(self) -> int | None:
        """Return the term that this node leads right now, or None.

        Compares only times, so it never depends on a timer.
        """
        return self._state_machine.get_leader_term(trio.current_time())

    def get_leader_name(self) -> str | None:
        """Return the leader, as far as this node knows."""
        return self._state_machine.get_leader_name(trio.current_time())

    @property
    def fence(self) -> FenceRecord | None:
        """The fence record as last seen."""
        return self._state_machine.fence

    def is_fence_heartbeat_overdue(self) -> bool:
        """Return True if this node leads, but is about to step down because it can't write to storage."""
        return self._state_machine.is_fence_heartbeat_overdue(trio.current_time())

    def is_leader_silent(self) -> bool:
        """Return True if the known leader has stopped renewing its lease. It will resume, or an election follows."""
        return self._state_machine.is_leader_silent(trio.current_time())

    def get_leaderless_seconds(self) -> float:
        """Return for how long this node has known no leader, or 0 if it knows one."""
        return 0.0 if self._leaderless_since is None else trio.current_time() - self._leaderless_since

    def get_unreachable_leader(self) -> str | None:
        """Return the leader according to storage, if no leader has been reachable for EXPECTED_ELECTION_SECONDS."""
        now = trio.current_time()
        return (
            self._state_machine.get_unreachable_leader(now)
            if self.get_leaderless_seconds() >= EXPECTED_ELECTION_SECONDS
            else None
        )

    def describe_leaderless_status(self, *, min_leaderless_seconds: float = 0.0) -> str:
        """Describe when this node will take over, or why it can't.

        Return an empty string if there is nothing to report, or a leader was known within `min_leaderless_seconds`.
        """
        now = trio.current_time()
        if self.get_leaderless_seconds() < min_leaderless_seconds:
            return ""
        if self._transport.has_name_conflict():
            return (
                f"another node in the cluster already has the name '{self._name}'; give each node a unique "
                "--ring.instance-id"
            )
        leader = self._state_machine.get_unreachable_leader(now)
        if leader is not None:
            return (
                f"'{leader}' is the leader according to storage, but can't be reached from this node; check the "
                "network between the nodes"
            )
        return self._describe_takeover_countdown(now)

    def _describe_takeover_countdown(self, now: float) -> str:
        remaining_seconds = self._state_machine.seconds_until_takeover(now)
        if remaining_seconds is None:
            return ""
        return (
            f"no leader has answered for {self.get_leaderless_seconds():.0f} s; this node takes over in "
            f"{remaining_seconds:.0f} s unless one answers"
        )

    @contextmanager
    def leader_scope(self, error_if_cancelled: Unavailable | None = None) -> Iterator[int]:
        """Guard a block that only the leader may run, and yield the term. Losing leadership cancels the block.

        Raises Unavailable if this node is not the leader at the start. If the block was cancelled, raises
        `error_if_cancelled`, by default NotLeader.
        """
        term = self.leader_term()
        if term is None:
            raise self._explain_why_not_writable()
        with trio.CancelScope() as scope:
            self._leader_scopes.add(scope)
            try:
                yield term
            finally:
                self._leader_scopes.discard(scope)
        if scope.cancelled_caught:
            raise error_if_cancelled or NotLeader(
                "leadership was lost during the operation: this node is no longer the cluster's leader. Try again in "
                "a few seconds",
                self.get_leader_name(),
            )

    async def run_in_each_leader_term(self, work: Callable[[int], Awaitable[object]]) -> None:
        """Run `work(term)` once in each term that this node leads, cancelled when the term ends. Never returns."""
        while True:
            term = await self._wait_for_leader_condition(self.leader_term)
            with suppress(NotLeader), self.leader_scope():
                await work(term)
            await self._wait_for_leader_condition(lambda term=term: self.leader_term() != term)  # type: ignore[misc]

    async def confirm_leadership(self, *, max_age: float = 0.0) -> None:
        """Reread the fence record to check that this node still leads. Raises Unavailable, such as StorageUnavailable.

        Callers that arrive during a read share the next read. A successful read that began at most `max_age` seconds
        ago is reused. A read that runs out of time, as in a storage stall or election, is repeated within the same
        term: a longer timeout would accept an outdated response. A quick failure is final, as for any storage request.
        """
        term = self.leader_term()
        if term is None:
            raise self._explain_why_not_writable()
        retry_until = trio.current_time() + _CONFIRMATION_RETRY_SECONDS
        while True:
            started_at = trio.current_time()
            await self._share_fence_read(max_age)
            now = trio.current_time()
            is_stalled = self.read_error is not None and now - started_at >= _MIN_STALLED_READ_SECONDS
            if not is_stalled or now >= retry_until or self.leader_term() != term:
                break
        if self.read_error is not None:
            raise StorageUnavailable(
                "the leader lock can't be read from storage, so this node may no longer be the leader: "
                f"{self.read_error}. Try again when storage is available"
            )
        if self.leader_term() is None:
            raise self._explain_why_not_writable()
        if self.leader_term() != term:
            raise NotLeader("leadership was interrupted during the operation. Try again", self.get_leader_name())

    async def _share_fence_read(self, max_age: float) -> None:
        """Wait for a read of the fence record that began after this call, or reuse a recent successful read."""
        reads_before_call = self._reads_started
        oldest_accepted_start = trio.current_time() - max_age
        async with self._confirm_lock:
            last_read_is_unusable = self._last_read_started_at <= oldest_accepted_start or self.read_error is not None
            if self._last_finished_read <= reads_before_call and last_read_is_unusable:
                read_number = self._reads_started + 1
                started_at = trio.current_time()
                self._reads_started = read_number
                await self._read_fence_record()
                self._last_finished_read = read_number
                self._last_read_started_at = started_at

    # --- events

    def handle_packet_untrusted(self, body: bytes) -> None:
        """Parse and handle an election message. Raises BadPacket."""
        sender, message = election_messages.parse_election_message_untrusted(body)
        self._perform_effects(self._state_machine.handle_message(sender, message, trio.current_time()))

    def update_members(self, peers: Iterable[ElectionPeer]) -> None:
        """Update the list of all members, including this node."""
        self._perform_effects(self._state_machine.update_members(peers, trio.current_time()))

    def forget_voter(self, name: str) -> None:
        """Remove a gone voter from the list."""
        self._perform_effects(self._state_machine.forget_voter(name, trio.current_time()))

    def resign(self) -> bool:
        """Hand over leadership, and return True if this node was the leader. The node still votes, but never leads."""
        was_leader = self.leader_term() is not None
        self._perform_effects(self._state_machine.resign(trio.current_time()))
        return was_leader

    async def wait_for_successor(self) -> None:
        """Wait until another node leads. The caller sets a timeout."""
        await self._wait_for_leader_condition(lambda: self.get_leader_name() not in {None, self._name})

    async def wait_until_renewals_end(self) -> None:
        """After leaving, wait until the leader has removed this voter, or is gone. The caller sets a timeout."""
        await trio.lowlevel.checkpoint()
        while self.get_leader_name() not in {None, self._name} and not self.is_leader_silent():
            with trio.move_on_at(self._state_machine.leader_silent_at):
                await self.leader_change_waiters.park()

    async def mark_fence_vacant(self) -> None:
        """After `resign`, mark the fence record as vacant, so that the next node can start without the others."""
        while (write := self._state_machine.build_vacancy_write(*await self._fences.read())) is not None:
            if await self._fences.write(write.fence, write.expected_version) is FenceWriteOutcome.OK:
                _log.info(
                    "leadership released; no other node took over as the cluster's leader. The next node that starts "
                    "can become the leader. No action is needed",
                    term=write.fence.term,
                )
                return
            # A last write of the term was still in flight, or the read was stale.
            await trio.sleep(_VACATE_RETRY_DELAY_SECONDS)

    # --- internal

    def _tick(self) -> None:
        self._perform_effects(self._state_machine.tick(trio.current_time()))

    def _perform_effects(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case SendElectionMessage():
                    self._transport.send_election_message(
                        effect.to, election_messages.encode_election_message(self._name, effect.message)
                    )
                case ReadFence():
                    self._nursery.start_soon(self._read_fence_record)
                case WriteFence():
                    self._log_takeover_start(effect.fence)
                    self._nursery.start_soon(self._write_fence_record, effect)
                case BecameLeader():
                    self.terms_begun += 1
                    _log.info("leadership gained", term=effect.term)
                case LostLeadership():
                    self._handle_leadership_loss(effect)
                case LeaderChanged():
                    _log.info("leader changed", leader=effect.name or "", term=effect.term)
                    if effect.name:
                        # the new leader has written the record
                        self.read_error = None
                        self.write_failure_log.reason = ""
                        self._leaderless_since = None
                    else:
                        self._leaderless_since = trio.current_time()
                    self.leader_change_waiters.unpark_all()
                    self._listener.on_leader_changed(effect.name)
        self._timer.reschedule()
        if self._state_machine.fence is not self._published_fence:
            self._published_fence = self._state_machine.fence
            self._listener.publish_fence()

    def _log_takeover_start(self, fence: FenceRecord) -> None:
        """Log when this node begins to take over."""
        was_claiming = self._is_claiming
        self._is_claiming = fence.claimant == self._name
        if self._is_claiming and not was_claiming:
            _log.warning(
                "the cluster has no quorum and no leader: too few nodes are reachable for an election. This node "
                "will make itself the leader after a delay (the waits field), unless a leader responds first. Start "
                "the nodes that are down, or restore the network between the nodes",
                waits=self._describe_takeover_countdown(trio.current_time()),
            )

    def _handle_leadership_loss(self, loss: LostLeadership) -> None:
        self.terms_lost += 1
        for scope in self._leader_scopes:
            scope.cancel(reason="leadership lost")
        log = _log.info if loss.reason == HANDING_OVER else _log.warning
        log("leadership lost", term=loss.term, reason=loss.reason)
        self.leader_change_waiters.unpark_all()

    async def _wait_for_leader_condition(self, condition: Callable[[], T | None]) -> T:
        """Wait until `condition` returns a true value, and return it. Only a leader change triggers a new check."""
        while not (value := condition()):
            await self.leader_change_waiters.park()
        await trio.lowlevel.checkpoint()
        return value

    async def _read_fence_record(self) -> None:
        try:
            fence, version = await self._fences.read()
        except (Unavailable, ValueError) as error:
            if self.read_error != str(error):
                self.read_error = str(error)
                if not isinstance(error, WrongStorage):  # WrongStorage has been logged already
                    _log.warning(
                        "can't read the leader lock (fence record); no leader can be elected until storage is "
                        "readable. Check that storage is running and unsealed",
                        error=self.read_error,
                    )
            now = trio.current_time()
            # Treat the record as gone: the term ends.
            if isinstance(error, WrongStorage) and self.leader_term() is not None:
                self._perform_effects(self._state_machine.on_fence_read(None, 0, now))
            else:
                self._perform_effects(self._state_machine.on_fence_read_failed(now))
        else:
            self.read_error = None
            self._state_machine.record_established_term(self._shared_map.highest_stamp.term)
            if self._fences.view.is_switching_storage:
                self._state_machine.on_storage_replaced()
            self._perform_effects(self._state_machine.on_fence_read(fence, version, trio.current_time()))

    async def _write_fence_record(self, write: WriteFence) -> None:
        if not write.fence.since:
            since = self._clock.now().isoformat(timespec="seconds")
            write = replace(write, fence=replace(write.fence, since=since))
        outcome = FenceWriteOutcome.UNKNOWN
        try:
            may_read = self._state_machine.may_read_instead(write)
            if may_read and await self._fences.confirm_unchanged(write.fence, write.expected_version):
                outcome = FenceWriteOutcome.UNCHANGED
            else:
                outcome = await self._fences.write(write.fence, write.expected_version)
            self.write_failure_log.log_recovery()
        except Unavailable as error:
            self.write_failure_log.log_failure(error)
        self._perform_effects(self._state_machine.on_fence_written(write, outcome, trio.current_time()))
