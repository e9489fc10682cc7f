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
from cachetools import TTLCache

from acme_manager.common.util.concurrency import DeadlineTimer
from acme_manager.server.ring.cluster_identity import ClusterIdentity
from acme_manager.server.ring.interfaces import GossipListener
from acme_manager.server.ring.member_registry import MemberRegistry
from acme_manager.server.ring.members.membership import IncompatibleProtocol, SwimMembership
from acme_manager.server.ring.protocol.messages import Ack, Ping, User, encode_message
from acme_manager.server.ring.protocol.meta import encode_serf_leave_intent
from acme_manager.server.ring.protocol.streams import PushPull as StateMessage
from acme_manager.server.ring.protocol.streams import StreamMessage
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.transport import GossipMessageTransport, SendReply
from acme_manager.server.ring.types import (
    Address,
    BadPacket,
    Effect,
    ForeignNodeSeen,
    Member,
    MemberClaimRejected,
    MemberStatus,
    MemberStatusChanged,
    PayloadKind,
    SendPacket,
    SendTcpMessage,
    SendTcpPing,
    StartPushPull,
    UserMessageReceived,
)

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_EXCHANGES = 32  # outgoing push/pulls and TCP probes; more are dropped and counted
_INCOMING_REQUEST_TIMEOUT_SECONDS = 10.0  # to receive a request and send the reply, as in memberlist
_UDP_BLOCKED_THRESHOLD = 5  # consecutive acks over TCP only; a single one just means a lost packet
_UDP_WARNING_INTERVAL_ACKS = 60  # a warning raises an alert only while it recurs
_REJECTION_LOG_INTERVAL_SECONDS = 60.0  # before the same rejection is logged again
_MAX_LOGGED_REJECTIONS = 1000
_MAX_TRACKED_ADDRESSES = 20_000  # without encryption, anyone can forge source addresses
_ANNOUNCE_FANOUT = 8  # random members; each that learns of a change does the same, reaching 2,999 of 3,000


@attrs.define(kw_only=True, eq=False)
class TcpExchangeCounters:
    """Counters of TCP exchanges since startup."""

    states_received: int = 0
    states_received_bytes: int = 0  # user state only, without the members
    states_sent: int = 0
    states_sent_bytes: int = 0
    failed: int = 0
    dropped: int = 0


class SwimMembershipDriver:
    """Runs SWIM membership on one node, and reports events immediately and in order. All `loops` must be running."""

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        settings: RingSettings,
        membership: SwimMembership,
        *,
        message_transport: GossipMessageTransport,
        member_registry: MemberRegistry,
        cluster_identity: ClusterIdentity,
        map_summary: Callable[[], bytes],
        listener: GossipListener,
        nursery: trio.Nursery,
        rng: random.Random,
    ) -> None:
        self.membership = membership
        self._rng = rng
        self.unknown_payload_count = 0
        self.exchanges = TcpExchangeCounters()
        self._settings = settings
        self._config = settings.config
        self._message_transport = message_transport
        self._member_registry = member_registry
        self._cluster_identity = cluster_identity
        self._map_summary = map_summary
        self._listener = listener
        self._nursery = nursery
        self._timer = DeadlineTimer(membership.next_deadline, self._tick)
        serve = partial(
            self._message_transport.serve_requests, self._handle_tcp_request, _INCOMING_REQUEST_TIMEOUT_SECONDS
        )
        # An exception in any loop is fatal.
        self.loops = (
            self._timer.run,
            self._receive_packets_forever,
            serve,
            self._send_map_summaries_forever,
        )
        self._active_exchanges = 0
        self._departure_sent = trio.Event()
        self._logged_rejections = TTLCache[str, bool](
            _MAX_LOGGED_REJECTIONS, _REJECTION_LOG_INTERVAL_SECONDS, trio.current_time
        )
        self.last_seen_at: dict[Address, float] = {}  # by address, in monotonic seconds

    # --- for the layers above

    def broadcast(self, key: str, payload: bytes) -> bool:
        """Gossip a payload; see SwimMembership.broadcast."""
        queued = self.membership.broadcast(key, payload, trio.current_time())
        self._timer.reschedule()
        return queued

    def set_seeds(self, addresses: Sequence[Address]) -> None:
        """Replace the addresses through which this node joins the cluster."""
        self.perform_effects(self.membership.set_seeds(addresses, trio.current_time()))

    def exchange_state(self, member: Member) -> None:
        """Start a push/pull exchange with a member."""
        self.perform_effects([StartPushPull(member.address, member.name)])

    def update_meta(self, meta: bytes) -> None:
        """Announce new metadata of this node."""
        self.perform_effects(self.membership.update_meta(meta, trio.current_time()))

    def forget_dead_member(self, name: str) -> None:
        """Remove a dead member from the member list."""
        self.perform_effects(self.membership.forget_dead_member(name, trio.current_time()))

    def has_name_conflict(self) -> bool:
        """Return True if this node has peers, and another node uses this node's name."""
        return bool(self.membership.has_duplicate_name and self._member_registry.list_live_peers())

    async def leave(self) -> None:
        """Announce that this node leaves, and wait until the message has been sent. The caller sets a timeout."""
        if self._config.delegate_version:
            local_member = self.membership.get_member(self._settings.name)
            assert local_member is not None
            self.broadcast("serf leave", encode_serf_leave_intent(self._settings.name, local_member.incarnation * 1000))
            await trio.sleep(2 * self._config.gossip_interval)
        self.perform_effects(self.membership.leave(trio.current_time()))
        if not self.membership.has_left():
            await self._departure_sent.wait()

    # --- events

    async def _receive_packets_forever(self) -> None:
        while True:
            messages, source = await self._message_transport.receive_messages()
            now = trio.current_time()
            self._record_last_seen(source, now)
            for message in messages:
                self.perform_effects(self.membership.handle_message(message, source, now))

    def _record_last_seen(self, source: Address, now: float) -> None:
        if len(self.last_seen_at) >= _MAX_TRACKED_ADDRESSES and source not in self.last_seen_at:
            self.last_seen_at.clear()
        self.last_seen_at[source] = now

    def _tick(self) -> None:
        self.perform_effects(self.membership.tick(trio.current_time()))
        if self.membership.has_left():
            self._departure_sent.set()

    def perform_effects(self, effects: Iterable[Effect]) -> None:
        """Perform the effects that the membership state machine returned."""
        for effect in effects:
            match effect:
                case SendPacket():
                    self._message_transport.send_packet(effect)
                case UserMessageReceived():
                    self._dispatch_udp_payload(effect.payload, effect.source)
                case MemberStatusChanged():
                    self._report_member_status_change(effect)
                case StartPushPull() | SendTcpPing() | SendTcpMessage():
                    self._start_tcp_exchange(effect)
                case ForeignNodeSeen():
                    self._listener.on_foreign_node_seen(effect.node)
                case MemberClaimRejected():
                    self._log_rejected_claim(effect)
        self._timer.reschedule()

    def _report_member_status_change(self, change: MemberStatusChanged) -> None:
        member = change.member
        if member.status is not change.previous_status:
            log = _log.warning if member.status in {MemberStatus.SUSPECT, MemberStatus.DEAD} else _log.info
            log(
                f"member {member.status.name.lower()}", member=member.name, address=member.address[0], alerted_as="node"
            )
        self._listener.on_member_changed(member)

    def _log_rejected_claim(self, rejection: MemberClaimRejected) -> None:
        key = f"{rejection.name} {rejection.reason}"
        if not self._logged_rejections.get(key):
            self._logged_rejections[key] = True
            _log.warning(
                "ignoring a gossip announcement about a node, so the status shown for that node may be out of date. "
                "If this recurs, fix the cause shown in the reason field",
                member=rejection.name,
                reason=rejection.reason,
            )

    # --- TCP exchanges

    def _start_tcp_exchange(self, effect: StartPushPull | SendTcpPing | SendTcpMessage) -> None:
        if self._active_exchanges >= _MAX_CONCURRENT_EXCHANGES:
            self.exchanges.dropped += 1
            return
        self._active_exchanges += 1
        self._nursery.start_soon(self._run_tcp_exchange, effect)

    async def _run_tcp_exchange(self, effect: StartPushPull | SendTcpPing | SendTcpMessage) -> None:
        try:
            with trio.fail_after(self._config.stream_timeout):
                match effect:
                    case StartPushPull():
                        await self._run_push_pull(effect)
                    case SendTcpPing():
                        await self._ping_over_tcp(effect)
                    case SendTcpMessage():
                        await self._message_transport.send_request(effect.to, User(effect.payload))
        except (OSError, BadPacket, trio.TooSlowError) as error:
            self.exchanges.failed += 1
            _log.debug(
                "gossip exchange with another node failed",
                peer=effect.to[0],
                member=effect.name,
                error=str(error) or "timed out",
            )
        finally:
            self._active_exchanges -= 1
            if isinstance(effect, StartPushPull):
                self._listener.on_state_exchange_ended(effect.to)

    async def _run_push_pull(self, effect: StartPushPull) -> None:
        reply = await self._message_transport.send_request(effect.to, self._build_push_pull_message(join=effect.join))
        self._record_last_seen(effect.to, trio.current_time())
        if not isinstance(reply, StateMessage):
            raise BadPacket(f"an exchange of state was answered with {type(reply).__name__}")
        self._merge_remote_state(reply, effect.name, effect.to)
        self._handle_peer_summary(reply.state, effect.to)

    async def _ping_over_tcp(self, effect: SendTcpPing) -> None:
        with trio.CancelScope(deadline=effect.deadline):
            reply = await self._message_transport.send_request(
                effect.to, Ping(sequence=effect.sequence, node=effect.name)
            )
            if isinstance(reply, Ack) and reply.sequence == effect.sequence:
                self._record_last_seen(effect.to, trio.current_time())
                self.perform_effects(self.membership.handle_tcp_ack(effect.sequence, trio.current_time()))
                tcp_only_acks = self.membership.count_tcp_only_acks(effect.name)
                if tcp_only_acks % _UDP_WARNING_INTERVAL_ACKS == _UDP_BLOCKED_THRESHOLD:
                    remedy = f"open UDP port {effect.to[1]} between both hosts, in both directions"
                    _log.warning(
                        "another node answers over TCP only, so UDP is probably blocked",
                        member=effect.name,
                        address=effect.to[0],
                        remedy=remedy,
                    )

    async def _handle_tcp_request(self, request: StreamMessage, peer: Address, send_reply: SendReply) -> None:
        match request:
            case StateMessage():
                await send_reply(self._build_push_pull_message(join=request.join))
                self._merge_remote_state(request, "", peer)
            case Ping() if request.node in {"", self._settings.name}:
                await send_reply(Ack(sequence=request.sequence))
            case User():
                response = self._handle_tcp_payload(request.payload)
                if response is not None:
                    await send_reply(User(response))

    def _build_push_pull_message(self, *, join: bool) -> StateMessage:
        # serf parses the user state in its own format, and logs errors about any other
        state = b"" if self._config.delegate_version else self._build_summary_payload()
        self.exchanges.states_sent += 1
        self.exchanges.states_sent_bytes += len(state)
        return StateMessage(self.membership.list_push_pull_members(), state, join)

    def _merge_remote_state(self, remote_state: StateMessage, name: str, peer: Address) -> None:
        self.exchanges.states_received += 1
        self.exchanges.states_received_bytes += len(remote_state.state)
        try:
            self.perform_effects(
                self.membership.merge_remote_state(remote_state.nodes, trio.current_time(), join=remote_state.join)
            )
        except IncompatibleProtocol as error:
            self._log_rejected_claim(MemberClaimRejected(name, str(error), peer))

    # --- payloads to others

    def pick_random_peer(self) -> Member | None:
        """Return a random live peer, or None if there is no peer."""
        peers = self._member_registry.list_live_peers()
        return self._rng.choice(peers) if peers else None

    def send_election_message(self, name: str, body: bytes) -> None:
        """Send an election message to a member, over TCP if UDP seems blocked. Delivery is not guaranteed."""
        member = self._member_registry.get_member(name)
        if member is None:
            return
        payload = bytes([PayloadKind.LEADERSHIP]) + body
        if self.membership.count_tcp_only_acks(name):
            self.perform_effects(
                [SendTcpMessage(member.address, name, self._cluster_identity.add_origin_header(payload))]
            )
        else:
            self._send_payload_over_udp(member, payload)

    def announce_map_summary(self, is_local_change: bool) -> None:
        """Send the map's summary to some members, so that they fetch the entries that they lack.

        In a small cluster, the node that made the change notifies all members, so relayed changes are not announced.
        """
        peers = self._member_registry.list_live_peers()
        if not is_local_change and len(peers) <= _ANNOUNCE_FANOUT:
            return
        summary_payload = self._build_summary_payload()
        for peer in self._rng.sample(peers, min(len(peers), _ANNOUNCE_FANOUT)):
            self._send_payload_over_udp(peer, summary_payload)

    async def _send_map_summaries_forever(self) -> None:
        """Periodically send the map's summary to a random member, which starts a sync if its own summary differs."""
        while True:
            await trio.sleep(self._rng.uniform(*self._settings.compare_period))
            peer = self.pick_random_peer()
            if peer is not None:
                self._send_payload_over_udp(peer, self._build_summary_payload())

    async def send_request(self, peer: Member, request: bytes) -> bytes:
        """Send a request over TCP, and return the reply. Raises OSError or BadPacket."""
        reply = await self._message_transport.send_request(
            peer.address, User(self._cluster_identity.add_origin_header(request))
        )
        if not isinstance(reply, User):
            raise BadPacket(f"a request was answered with {type(reply).__name__}")
        return reply.payload

    def _send_payload_over_udp(self, member: Member, payload: bytes) -> None:
        self._message_transport.send_packet(
            SendPacket(member.address, encode_message(User(self._cluster_identity.add_origin_header(payload))))
        )

    def _build_summary_payload(self) -> bytes:
        return bytes([PayloadKind.DIGEST]) + self._map_summary()

    # --- payloads from others

    def _dispatch_udp_payload(self, payload: bytes, source: Address) -> None:
        """Pass a payload from a packet to its listener, unless it comes from another cluster."""
        content = self._cluster_identity.strip_origin_header_untrusted(payload)
        if content is None:
            return
        kind = content[:1]
        body = content[1:]
        try:
            if kind == bytes([PayloadKind.LEADERSHIP]):
                self._listener.on_election_message(body)
            elif kind == bytes([PayloadKind.ENTRIES]):
                self._listener.on_map_entries_received(body)
            elif kind == bytes([PayloadKind.DIGEST]):
                self._handle_peer_summary(content, source)
            else:
                self.unknown_payload_count += 1
        except BadPacket:
            self.unknown_payload_count += 1

    def _handle_peer_summary(self, state: bytes, address: Address) -> None:
        """Pass a map summary to the listener, if it comes from the address of a live peer."""
        peers = [peer for peer in self._member_registry.list_live_peers() if peer.address == address]
        if peers and state[:1] == bytes([PayloadKind.DIGEST]):
            self._listener.on_map_summary_received(peers[0], state[1:])

    def _handle_tcp_payload(self, payload: bytes) -> bytes | None:
        """Handle a TCP user message, and return the reply: empty for an election message, None if rejected."""
        content = self._cluster_identity.strip_origin_header_untrusted(payload)
        if content is None:
            return None
        if content[:1] == bytes([PayloadKind.LEADERSHIP]):
            self._listener.on_election_message(content[1:])
            return b""
        if content[:1] == bytes([PayloadKind.STAMP_REQUEST]):
            return bytes([PayloadKind.STAMP_REPLY]) + self._listener.handle_stamp_request()
        if content[:1] != bytes([PayloadKind.SYNC_REQUEST]):
            self.unknown_payload_count += 1
            return None
        return bytes([PayloadKind.SYNC_REPLY]) + self._listener.handle_sync_request(content[1:])
