"""Connects the SWIM state machine (members/membership.py) to packets, TCP exchanges, a timer and event listeners.

Election and shared map payloads travel inside memberlist's user messages, tagged with their kind and their cluster.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from functools import partial

import attrs
import structlog
import trio

from acme_manager.ring.cluster_identity import Belonging
from acme_manager.ring.interfaces import GossipListener
from acme_manager.ring.member_registry import Directory
from acme_manager.ring.members.membership import Incompatible, Membership
from acme_manager.ring.protocol.messages import Ack, Ping, User, encode
from acme_manager.ring.protocol.meta import leave_intent
from acme_manager.ring.protocol.streams import PushPull as StateMessage
from acme_manager.ring.protocol.streams import StreamMessage
from acme_manager.ring.settings import RingSettings
from acme_manager.ring.transport import Reply, Wire
from acme_manager.ring.types import (
    Address,
    BadPacket,
    Delivered,
    Effect,
    Member,
    MemberStatus,
    PayloadKind,
    PingStream,
    Refused,
    SendPacket,
    StartPushPull,
    StatusChanged,
    StrangerMet,
    TellByStream,
)
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.concurrency import Alarm

_log = structlog.get_logger(__name__)

_MAX_EXCHANGES = 32  # outgoing push/pulls and TCP probes; more are dropped and counted
_ANSWER_PATIENCE = 10.0  # to receive a request and send the reply, as in memberlist
_BLOCKED = 5  # consecutive acks over TCP only; a single one just means a lost packet
_QUIET = 60.0  # before the same rejection is logged again
_MAX_QUIET = 1000
_MOST_HEARD = 20_000  # without encryption, anyone can forge source addresses
_ANNOUNCE_TO = 8  # random members; each that learns of a change does the same, reaching 2,999 of 3,000


@attrs.define(kw_only=True, eq=False)
class Exchanges:
    """Counters of TCP exchanges since startup."""

    states_received: int = 0
    states_received_bytes: int = 0  # user state only, without the members
    states_sent: int = 0
    states_sent_bytes: int = 0
    failed: int = 0
    dropped: int = 0


class Swim:
    """Runs SWIM membership on one node, and reports events immediately and in order. All `loops` must be running."""

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        settings: RingSettings,
        core: Membership,
        *,
        wire: Wire,
        directory: Directory,
        belonging: Belonging,
        map_summary: Callable[[], bytes],
        listener: GossipListener,
        nursery: trio.Nursery,
        rng: random.Random,
    ) -> None:
        self.core = core
        self._rng = rng
        self.unknown = 0
        self.exchanges = Exchanges()
        self._settings = settings
        self._config = settings.config
        self._wire = wire
        self._directory = directory
        self._belonging = belonging
        self._map_summary = map_summary
        self._listener = listener
        self._nursery = nursery
        self._alarm = Alarm(core.deadline, self._tick)
        serve = partial(self._wire.serve, self._answer, _ANSWER_PATIENCE)
        self.loops = (self._alarm.run, self._read, serve, self._compare)  # an exception is fatal
        self._under_way = 0
        self._left = trio.Event()
        self._said = ExpiringCache[bool](_QUIET, _MAX_QUIET)
        self.heard: dict[Address, float] = {}  # by address, in monotonic seconds

    # --- for the layers above

    def broadcast(self, key: str, payload: bytes) -> bool:
        """Gossip a payload; see SwimMembership.broadcast."""
        queued = self.core.broadcast(key, payload, trio.current_time())
        self._alarm.moved()
        return queued

    def set_seeds(self, addresses: Sequence[Address]) -> None:
        """Replace the addresses through which this node joins the cluster."""
        self.perform(self.core.set_seeds(addresses, trio.current_time()))

    def exchange_state(self, member: Member) -> None:
        """Start a push/pull exchange with a member."""
        self.perform([StartPushPull(member.address, member.name)])

    def update_meta(self, meta: bytes) -> None:
        """Announce new metadata of this node."""
        self.perform(self.core.update_meta(meta, trio.current_time()))

    def forget(self, name: str) -> None:
        """Remove a dead member from the member list."""
        self.perform(self.core.forget(name, trio.current_time()))

    def has_name_conflict(self) -> bool:
        """Return True if this node has peers, and another node uses this node's name."""
        return bool(self.core.has_namesake and self._directory.peers())

    async def leave(self) -> None:
        """Announce that this node leaves, and wait until the message has been sent. The caller sets a timeout."""
        if self._config.delegate_version:
            local_member = self.core.member(self._settings.name)
            assert local_member is not None
            self.broadcast("serf leave", leave_intent(self._settings.name, local_member.incarnation * 1000))
            await trio.sleep(2 * self._config.gossip_interval)
        self.perform(self.core.leave(trio.current_time()))
        if not self.core.left():
            await self._left.wait()

    # --- events

    async def _read(self) -> None:
        while True:
            messages, source = await self._wire.receive()
            now = trio.current_time()
            self._note(source, now)
            for message in messages:
                self.perform(self.core.receive(message, source, now))

    def _note(self, source: Address, now: float) -> None:
        if len(self.heard) >= _MOST_HEARD and source not in self.heard:
            self.heard.clear()
        self.heard[source] = now

    def _tick(self) -> None:
        self.perform(self.core.tick(trio.current_time()))
        if self.core.left():
            self._left.set()

    def perform(self, effects: Iterable[Effect]) -> None:
        """Perform the effects that the membership state machine returned."""
        for effect in effects:
            match effect:
                case SendPacket():
                    self._wire.send(effect)
                case Delivered():
                    self._delivered(effect.payload, effect.source)
                case StatusChanged():
                    self._changed(effect)
                case StartPushPull() | PingStream() | TellByStream():
                    self._begin(effect)
                case StrangerMet():
                    self._listener.stranger_met(effect.node)
                case Refused():
                    self._refused(effect)
        self._alarm.moved()

    def _changed(self, change: StatusChanged) -> None:
        member = change.member
        if member.status is not change.before:
            log = _log.warning if member.status in {MemberStatus.SUSPECT, MemberStatus.DEAD} else _log.info
            log(f"member {member.status.name.lower()}", member=member.name, address=member.address[0])
        self._listener.member_changed(member)

    def _refused(self, refused: Refused) -> None:
        key = f"{refused.name} {refused.reason}"
        if not self._said.get(key):
            self._said.put(key, True)
            _log.warning(
                "ignoring a gossip announcement about a node, so the status shown for that node may be out of date. "
                "If this recurs, fix the cause shown in the reason field",
                member=refused.name,
                reason=refused.reason,
            )

    # --- TCP exchanges

    def _begin(self, effect: StartPushPull | PingStream | TellByStream) -> None:
        if self._under_way >= _MAX_EXCHANGES:
            self.exchanges.dropped += 1
            return
        self._under_way += 1
        self._nursery.start_soon(self._exchange, effect)

    async def _exchange(self, effect: StartPushPull | PingStream | TellByStream) -> None:
        try:
            with trio.fail_after(self._config.stream_timeout):
                match effect:
                    case StartPushPull():
                        await self._push_pull(effect)
                    case PingStream():
                        await self._ping(effect)
                    case TellByStream():
                        await self._wire.ask(effect.to, User(effect.payload))
        except (OSError, BadPacket, trio.TooSlowError) as error:
            self.exchanges.failed += 1
            _log.debug(
                "gossip exchange with another node failed",
                peer=effect.to[0],
                member=effect.name,
                error=str(error) or "timed out",
            )
        finally:
            self._under_way -= 1
            if isinstance(effect, StartPushPull):
                self._listener.state_exchange_ended(effect.to)

    async def _push_pull(self, effect: StartPushPull) -> None:
        reply = await self._wire.ask(effect.to, self._state(join=effect.join))
        self._note(effect.to, trio.current_time())
        if not isinstance(reply, StateMessage):
            raise BadPacket(f"an exchange of state was answered with {type(reply).__name__}")
        self._merge(reply, effect.name, effect.to)
        self._met(reply.state, effect.to)

    async def _ping(self, effect: PingStream) -> None:
        with trio.CancelScope(deadline=effect.deadline):
            reply = await self._wire.ask(effect.to, Ping(sequence=effect.sequence, node=effect.name))
            if isinstance(reply, Ack) and reply.sequence == effect.sequence:
                self._note(effect.to, trio.current_time())
                self.perform(self.core.stream_pong(effect.sequence, trio.current_time()))
                if self.core.by_stream(effect.name) == _BLOCKED:
                    remedy = f"open UDP port {effect.to[1]} between both hosts, in both directions"
                    _log.error(
                        "another node answers over TCP only, so UDP is probably blocked",
                        member=effect.name,
                        address=effect.to[0],
                        remedy=remedy,
                    )

    async def _answer(self, question: StreamMessage, peer: Address, reply: Reply) -> None:
        match question:
            case StateMessage():
                await reply(self._state(join=question.join))
                self._merge(question, "", peer)
            case Ping() if question.node in {"", self._settings.name}:
                await reply(Ack(sequence=question.sequence))
            case User():
                response = self._answer_to(question.payload)
                if response is not None:
                    await reply(User(response))

    def _state(self, *, join: bool) -> StateMessage:
        # serf parses the user state in its own format, and logs errors about any other
        state = b"" if self._config.delegate_version else self._digest()
        self.exchanges.states_sent += 1
        self.exchanges.states_sent_bytes += len(state)
        return StateMessage(self.core.local_state(), state, join)

    def _merge(self, theirs: StateMessage, name: str, peer: Address) -> None:
        self.exchanges.states_received += 1
        self.exchanges.states_received_bytes += len(theirs.state)
        try:
            self.perform(self.core.merge(theirs.nodes, trio.current_time(), join=theirs.join))
        except Incompatible as error:
            self._refused(Refused(name, str(error), peer))

    # --- payloads to others

    def any_peer(self) -> Member | None:
        """Return a random live peer, or None if there is no peer."""
        peers = self._directory.peers()
        return self._rng.choice(peers) if peers else None

    def send_ballot(self, name: str, body: bytes) -> None:
        """Send an election message to a member, over TCP if UDP seems blocked. Delivery is not guaranteed."""
        member = self._directory.get(name)
        if member is None:
            return
        payload = bytes([PayloadKind.LEADERSHIP]) + body
        if self.core.by_stream(name):
            self.perform([TellByStream(member.address, name, self._belonging.sign(payload))])
        else:
            self._tell(member, payload)

    def announce(self, own: bool) -> None:
        """Send the map's summary to some members, so that they fetch the entries that they lack.

        In a small cluster, the node that made the change notifies all members, so relayed changes are not announced.
        """
        peers = self._directory.peers()
        if not own and len(peers) <= _ANNOUNCE_TO:
            return
        summary_payload = self._digest()
        for peer in self._rng.sample(peers, min(len(peers), _ANNOUNCE_TO)):
            self._tell(peer, summary_payload)

    async def _compare(self) -> None:
        """Periodically send the map's summary to a random member, which starts a sync if its own summary differs."""
        while True:
            await trio.sleep(self._rng.uniform(*self._settings.compare_period))
            peer = self.any_peer()
            if peer is not None:
                self._tell(peer, self._digest())

    async def ask(self, peer: Member, question: bytes) -> bytes:
        """Send a request over TCP, and return the reply. Raises OSError or BadPacket."""
        reply = await self._wire.ask(peer.address, User(self._belonging.sign(question)))
        if not isinstance(reply, User):
            raise BadPacket(f"a request was answered with {type(reply).__name__}")
        return reply.payload

    def _tell(self, member: Member, payload: bytes) -> None:
        self._wire.send(SendPacket(member.address, encode(User(self._belonging.sign(payload)))))

    def _digest(self) -> bytes:
        return bytes([PayloadKind.DIGEST]) + self._map_summary()

    # --- payloads from others

    def _delivered(self, payload: bytes, source: Address) -> None:
        """Pass a payload from a packet to its listener, unless it comes from another cluster."""
        content = self._belonging.read_untrusted(payload)
        if content is None:
            return
        kind = content[:1]
        body = content[1:]
        try:
            if kind == bytes([PayloadKind.LEADERSHIP]):
                self._listener.ballot_received(body)
            elif kind == bytes([PayloadKind.ENTRIES]):
                self._listener.entries_received(body)
            elif kind == bytes([PayloadKind.DIGEST]):
                self._met(content, source)
            else:
                self.unknown += 1
        except BadPacket:
            self.unknown += 1

    def _met(self, state: bytes, address: Address) -> None:
        """Pass a map summary to the listener, if it comes from the address of a live peer."""
        peers = [peer for peer in self._directory.peers() if peer.address == address]
        if peers and state[:1] == bytes([PayloadKind.DIGEST]):
            self._listener.summary_received(peers[0], state[1:])

    def _answer_to(self, payload: bytes) -> bytes | None:
        """Handle a TCP user message, and return the reply: empty for an election message, None if rejected."""
        content = self._belonging.read_untrusted(payload)
        if content is None:
            return None
        if content[:1] == bytes([PayloadKind.LEADERSHIP]):
            self._listener.ballot_received(content[1:])
            return b""
        if content[:1] != bytes([PayloadKind.SYNC_REQUEST]):
            self.unknown += 1
            return None
        return bytes([PayloadKind.SYNC_REPLY]) + self._listener.sync_requested(content[1:])
