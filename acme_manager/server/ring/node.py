"""One cluster node, as the rest of the program sees it: the shared map, the leader, and the members.

`Ring` builds the parts, routes events between them (see interfaces.py), and runs a few periodic tasks.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry
from typing_extensions import override

from acme_manager import __version__
from acme_manager.common.config.address import join_host_port
from acme_manager.common.errors import (
    ClusterNotReady,
    Conflict,
    InvalidRequest,
    NoQuorum,
    NotFound,
    NotLeader,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.server.ring import member_registry
from acme_manager.server.ring.cluster_identity import ClusterIdentity
from acme_manager.server.ring.confirmation import ReplicaConfirmation
from acme_manager.server.ring.election.fence import FenceRecord, fence_from_json, fence_to_json
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.leases import majority_size
from acme_manager.server.ring.election_driver import EXPECTED_ELECTION_SECONDS, ElectionDriver
from acme_manager.server.ring.encryption.driver import GossipKeyDriver
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.member_registry import MemberRegistry, describe_member
from acme_manager.server.ring.members.membership import SwimMembership
from acme_manager.server.ring.membership_driver import SwimMembershipDriver
from acme_manager.server.ring.metrics import RingMetricsCollector
from acme_manager.server.ring.peer_discovery import PeerDiscovery, ResolveSeeds
from acme_manager.server.ring.protocol.envelope import GossipEnvelope
from acme_manager.server.ring.protocol.meta import encode_meta, parse_cluster_origin
from acme_manager.server.ring.protocol.meta import parse_meta_untrusted as parse_meta
from acme_manager.server.ring.replica import SharedMapReplica, encode_map_summary
from acme_manager.server.ring.seeds import SeedResolver
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.shared_map.entries import Stamp
from acme_manager.server.ring.shared_map.store import ReplicatedMap
from acme_manager.server.ring.storage_guard.driver import AWAITING_CONVERSION, StorageGuardDriver
from acme_manager.server.ring.transport import GossipMessageTransport, UdpTcpTransport
from acme_manager.server.ring.types import Address, Member, MemberStatus

_log = structlog.get_logger(__name__)

_HANDOVER_TIMEOUT_SECONDS = 1.5  # at shutdown: to find a successor, or to mark the fence record as vacant
_MAX_LEAVE_SECONDS = 1.5  # at shutdown: to announce the departure
_SUCCESSOR_TIMEOUT_SECONDS = 1.0  # how long a stopping leader waits for a successor
_NODE_RECORD_THROTTLE_SECONDS = 0.1  # between two evaluations of the node records, however many change
_MAX_PUBLISHED_FOREIGN_NODES = 10
_FENCE_KEY = "ring/fence"


class Ring(Cluster):
    """Implements the Cluster and SharedMap ports for one node of a cluster. Created by `open_ring`."""

    def __init__(
        self,
        settings: RingSettings,
        *,
        transport: UdpTcpTransport,
        fences: FenceRecordStore,
        clock: Clock,
        rng: random.Random,
        resolve: ResolveSeeds,
        nursery: trio.Nursery,
        on_forget: Callable[[str], None],
    ) -> None:
        now = trio.current_time()
        config = settings.config
        self.settings = settings
        self.address = settings.address.get_advertised_address(transport.address)
        self.transport = transport
        self.clock = clock
        self._nursery = nursery
        self._on_forget = on_forget
        self.ready = trio.Event()  # set when the cluster state has arrived, this node is alone, or the wait timed out
        self.heartbeats = 0
        self._has_resigned_as_leader = False
        self._api_url = settings.api_url
        self._outdated_members: set[str] = set()  # members that can't read everything in storage
        self.cluster_identity = ClusterIdentity(lambda _origin: self._announce_metadata())
        envelope = GossipEnvelope(label=config.label.encode(), accepts_any_label=not config.verify_label)
        self.message_transport = GossipMessageTransport(transport, envelope, awaits_keyring=True)
        membership = SwimMembership(config, self.name, self.address, encode_meta(self._api_url), rng, now)
        local_map = ReplicatedMap()
        self.member_registry = MemberRegistry(self.name, membership, local_map.get, now)
        self.swim = SwimMembershipDriver(
            settings,
            membership,
            message_transport=self.message_transport,
            member_registry=self.member_registry,
            cluster_identity=self.cluster_identity,
            map_summary=partial(encode_map_summary, local_map),
            listener=self,
            nursery=nursery,
            rng=rng,
        )
        self.replica = replica = SharedMapReplica(
            settings,
            local_map,
            transport=self.swim,
            add_origin=self.cluster_identity.add_origin_header,
            leadership=self,
            start_counter=int(clock.now().timestamp()),
        )
        # the port SharedMap
        self.get = replica.get
        self.items = replica.items
        self.watch = replica.watch
        self.put = replica.put
        self.put_all = replica.put_all
        self.remove = replica.remove
        state_machine = ElectionStateMachine(settings.lease, self.name, rng, now)
        if settings.force_new_cluster:
            _log.warning(
                "FORCING A NEW CLUSTER: this node becomes the only node that votes in leader elections. This is "
                "safe only if all other nodes are permanently shut down: stop any that still run",
                name=self.name,
                remedy=(
                    "remove --ring.force-new-cluster from this node's flags now, so that the next start does not "
                    "force a new cluster again"
                ),
            )
            state_machine.force_new_cluster()
        self._storage = StorageGuardDriver(
            settings,
            fences,
            shared_map=replica,
            member_registry=self.member_registry,
            cluster_identity=self.cluster_identity,
            quorum=self,
            ready=self.ready,
            get_gossip_keys=lambda: self.gossip_keys,
            on_checked=self.publish_node_record,
        )
        self.election = ElectionDriver(
            self.name,
            state_machine,
            fences=self._storage,
            transport=self.swim,
            shared_map=local_map,
            listener=self,
            explain_why_not_writable=self.explain_why_not_writable,
            clock=clock,
            nursery=nursery,
        )
        self._confirmation = ReplicaConfirmation(replica, self.swim, self)
        self.peer_discovery = PeerDiscovery(
            settings,
            self.address,
            resolve=resolve,
            connector=self.swim,
            member_registry=self.member_registry,
            cluster_identity=self.cluster_identity,
            fences=self._storage,
            quorum=self,
            synced=replica.synced,
        )
        self.gossip_keys: GossipKeyDriver = GossipKeyDriver(
            settings,
            fences,
            transport=self.message_transport,
            guard=self._storage,
            member_registry=self.member_registry,
            is_leader=self.is_leader,
            on_step_changed=self.publish_node_record,
            on_new_key=self.peer_discovery.contact_seeds_again,
        )

    async def start(self) -> None:
        """Start all parts. The network listener starts last, so that no message arrives too early."""
        for loop in (self.election.run, *self.replica.loops):
            self._nursery.start_soon(loop)
        self.cluster_identity.set_storage_id_if_unknown(await self.storage.read_storage_id_at_startup())
        for loop in (
            *self.swim.loops,
            self.storage.run,
            self.gossip_keys.run,
            self._watch_node_records,
            self.peer_discovery.run,
            self._become_ready_after_discovery,
            self._run_heartbeat_loop,
        ):
            self._nursery.start_soon(loop)
        self._propagate_member_changes()
        self.publish_node_record()

    @override
    def advertise_tls(self, enabled: bool) -> None:
        """Announce the URL of the API with `https` or `http`."""
        address = self.settings.api_url.partition("://")[2]
        if address and not self.settings.api_url_is_explicit:
            self._api_url = f"{'https' if enabled else 'http'}://{address}"
            self._announce_metadata()

    def _announce_metadata(self) -> None:
        """Gossip this node's API URL and cluster origin."""
        meta = encode_meta(self._api_url, self.cluster_identity.origin)
        self.swim.update_meta(meta)

    async def hand_over_leadership(self) -> None:
        """Resign as leader, and wait until another node leads or the fence record is marked as vacant.

        The node never leads again. A later call repeats the wait, because the other voters may have left meanwhile.
        """
        if self.election.resign():
            self._has_resigned_as_leader = True
        if not self._has_resigned_as_leader:
            return
        with trio.move_on_after(_HANDOVER_TIMEOUT_SECONDS):
            with trio.move_on_after(_SUCCESSOR_TIMEOUT_SECONDS if self.has_other_live_voter else 0) as scope:
                await self.election.wait_for_successor()
            if scope.cancelled_caught:
                with suppress(Unavailable, ValueError):
                    await self.election.mark_fence_vacant()

    @property
    def has_other_live_voter(self) -> bool:
        """Whether another node is running that could become the leader."""
        return any(peer.name in self.voters for peer in self.member_registry.list_live_peers())

    async def leave(self) -> None:
        """Leave the ring, and keep voting while the leader needs this vote. The caller sets a timeout."""
        if not self.settings.keep_on_shutdown:
            self.replica.remove_node_attributes()
        await self.swim.leave()
        # The leader removes one voter per storage write, and needs a majority until the last write.
        live_voters = [peer for peer in self.member_registry.list_live_peers() if peer.name in self.voters]
        if len(live_voters) < majority_size(len(self.voters)):
            await self.election.wait_until_renewals_end()

    # --- the shared map

    @override
    def publish_node_attribute(self, name: str, value: bytes) -> None:
        self.replica.publish_node_attribute(name, value)

    @override
    def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
        return None if self.message_transport.accepts_plaintext else self.get(f"member/{member}/{name}")

    @override
    def get_latest_stamp(self) -> str:
        stamp = self.replica.local_map.highest_stamp
        return f"{stamp.term}.{stamp.sequence}"

    @override
    async def wait_for_stamp(self, stamp: str) -> None:
        """Wait until the local map has all writes up to a stamp. Raises InvalidRequest if the stamp is malformed."""
        term, _, sequence = stamp.partition(".")
        if not (term.isascii() and term.isdigit() and sequence.isascii() and sequence.isdigit()):
            raise InvalidRequest(
                f"internal error: the leader's cluster state version '{stamp}' does not have the form TERM.SEQUENCE; "
                "report this as a bug"
            )
        await self.replica.wait_for_stamp(Stamp(int(term), int(sequence)))

    @override
    async def wait_until_replicated(self) -> None:
        await self.replica.wait_until_replicated()

    @override
    async def confirm_with_leader(self) -> int | None:
        return await self._confirmation.confirm_with_leader()

    @override
    async def sync_with_majority(self) -> bool:
        voters = self.voters
        live_voters = [peer for peer in self.member_registry.list_live_peers() if peer.name in voters]
        return self.name in voters and await self._confirmation.sync_with_majority(len(voters), live_voters)

    # --- leadership

    @property
    @override
    def name(self) -> str:
        return self.settings.name

    @override
    def is_leader(self) -> bool:
        return self.election.leader_term() is not None

    @override
    def leader_term(self) -> int | None:
        return self.election.leader_term()

    @override
    def leader_scope(self, error_if_cancelled: Unavailable) -> AbstractContextManager[int]:
        return self.election.leader_scope(error_if_cancelled)

    @override
    async def confirm_leadership(self, *, max_age: float = 0.0) -> None:
        await self.election.confirm_leadership(max_age=max_age)

    @override
    def get_leader_name(self) -> str | None:
        return self.election.get_leader_name()

    @override
    def is_leadership_expiring(self) -> bool:
        return self.election.is_fence_heartbeat_overdue()

    @override
    def is_leader_silent(self) -> bool:
        return self.election.is_leader_silent()

    @override
    def get_leaderless_seconds(self) -> float:
        return self.election.get_leaderless_seconds()

    @override
    def get_unreachable_leader(self) -> str | None:
        return self.election.get_unreachable_leader()

    @override
    async def wait_for_leader_change(self) -> None:
        await self.election.leader_change_waiters.park()

    @override
    def get_leader_url(self) -> str | None:
        return self.member_registry.get_api_url(self.get_leader_name())

    # --- members

    @override
    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        leader = self.get_leader_name()
        voters = self.voters
        data_format = self.get_data_format()
        descriptions = []
        for member in sorted(self.member_registry.list_members(), key=lambda member: member.name):
            record = self.member_registry.get_node_record(member.name)
            if member.status is MemberStatus.LEFT and record is None and parse_meta(member.meta) is not None:
                continue  # the node removed its record, so that it is not shown after shutdown
            descriptions.append(
                describe_member(
                    member,
                    record,
                    self.get_last_seen_time(member),
                    leader=leader,
                    voters=voters,
                    data_format=data_format,
                )
            )
        return descriptions

    @override
    def get_data_format(self) -> int:
        return self.storage.get_data_format()

    @property
    @override
    def storage(self) -> StorageGuardDriver:
        return self._storage

    @override
    def forget_member(self, name: str) -> None:
        """Remove a gone node from the cluster.

        Raises Unavailable on a follower, because only the leader's view counts.
        """
        if not self.is_leader():
            raise self.explain_why_not_writable()
        member = self.member_registry.get_member(name)
        if member is not None and member.status in {MemberStatus.ALIVE, MemberStatus.SUSPECT}:
            raise Conflict(
                f"the node '{name}' is alive, or was moments ago, and can't be removed; stop it first, and wait until "
                "it is shown as down on the Cluster page "
                "(`acme-manager cluster show`)"
            )
        if member is None and name not in self.voters:
            raise NotFound(
                f"the cluster has no node '{name}'; the Cluster page lists the node names (`acme-manager cluster show`)"
            )
        _log.warning(
            "node removed from the cluster by an administrator. No action is needed if the removal was intended",
            member=name,
        )
        self.election.forget_voter(name)
        self.swim.forget_dead_member(name)
        if member is not None:
            self._on_forget(member.address[0])

    @override
    def get_statistics(self) -> Mapping[str, Any]:
        """Return the current statistics. Counters run since startup; sizes are in bytes unless named otherwise."""
        local_map = self.replica.local_map
        fence = self.fence
        accepts_plaintext = self.message_transport.accepts_plaintext
        return {
            "ready": self.ready.is_set(),
            "encrypted": not accepts_plaintext,
            "unencrypted_and_reachable": accepts_plaintext and not self.settings.address.is_loopback,
            "term": self.election.leader_term(),
            "leader_term": fence.term if fence is not None else None,
            "leader_since": fence.since if fence is not None else None,
            "leader_elsewhere": self.election.get_unreachable_leader(),
            "terms_begun": self.election.terms_begun,
            "terms_lost": self.election.terms_lost,
            "voters": list(self.voters),
            "storage_refused": self.storage.error is not None,
            "format_blocked_by": self.storage.list_hosts_blocking_new_format(),
            "strangers": self.member_registry.list_foreign_nodes(),  # nodes of other clusters
            "heartbeats": self.heartbeats,
            **self.swim.membership.statistics(),
            "map": {
                "keys": dict(local_map.value_counts),
                "tombstones": dict(local_map.tombstone_counts),
                "tombstones_removed": dict(self.replica.tombstones_removed),
                "waiting": self.replica.queued_packet_count,
                **attrs.asdict(self.replica.counters),
            },
            "exchanges": attrs.asdict(self.swim.exchanges),
            "traffic": attrs.asdict(self.transport.traffic),
            "refusals": {**attrs.asdict(self.message_transport.rejections), "unknown": self.swim.unknown_payload_count},
        }

    # --- state

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters, as far as known."""
        fence = self.fence
        return fence.voters if fence is not None else self.storage.voters

    @property
    def fence(self) -> FenceRecord | None:
        """The fence record of the newest known term."""
        # The voter list changes within a term, and only the leader sees every version. So of two records of one term,
        # the published record is newer.
        records = [fence for fence in (self._read_fence_from_shared_map(), self.election.fence) if fence is not None]
        return max(records, key=lambda fence: fence.term, default=None)

    def _read_fence_from_shared_map(self) -> FenceRecord | None:
        value = self.replica.local_map.get(_FENCE_KEY)
        if value is None or self.election.leader_term() is not None:
            return None
        with suppress(ValueError):
            return fence_from_json(json.loads(value))
        return None

    def get_last_seen_time(self, member: Member) -> datetime | None:
        """Return when this node last received a packet from a member, or learned that the member is alive."""
        now = trio.current_time()
        contact_times = [self.swim.last_seen_at.get(member.address)]
        if member.name == self.name:
            contact_times.append(now)
        elif member.status is MemberStatus.ALIVE:
            contact_times.append(member.since)
        last_contact = max((contact_time for contact_time in contact_times if contact_time is not None), default=None)
        return None if last_contact is None else self.clock.now() - timedelta(seconds=now - last_contact)

    @override
    def explain_why_not_writable(self) -> Unavailable:
        """Return the most specific error that explains why this node can't write."""
        if self.storage.error is not None:
            return self.storage.error
        if self.storage.awaits_conversion:
            return StorageUnavailable(AWAITING_CONVERSION)
        leader = self.election.get_leader_name()
        if leader is not None and leader != self.name:
            return NotLeader(
                f"this node is not the leader; '{leader}' is the leader. Try again in a few seconds", leader
            )
        if not self.ready.is_set():
            return ClusterNotReady(
                "this node has just started and has not received the state of the other nodes yet; try again in a "
                "few seconds",
                1.0,
            )
        quorum_error = self.find_quorum_error()
        if quorum_error is not None:
            status = self.election.describe_leaderless_status()
            return NoQuorum(f"{quorum_error}; {status}") if status else quorum_error
        storage_error = self.election.read_error or self.election.write_failure_log.reason
        if storage_error:
            return StorageUnavailable(
                f"there is no leader, and none can be elected while storage is unavailable: {storage_error}"
            )
        status = (
            self.election.describe_leaderless_status(min_leaderless_seconds=EXPECTED_ELECTION_SECONDS)
            or "one will be elected within seconds"
        )
        unreachable_leader = self.election.get_unreachable_leader()
        message = status if unreachable_leader else f"there is currently no leader; {status}"
        return NotLeader(message, unreachable_leader)

    def find_quorum_error(self, *accepted_statuses: MemberStatus) -> NoQuorum | None:
        """Return an error naming the missing voters, unless a majority is alive or has one of the given statuses."""
        voters = self.voters
        accepted_statuses = (MemberStatus.ALIVE, *accepted_statuses)
        reachable = [
            name
            for name in voters
            if (member := self.member_registry.get_member(name)) and member.status in accepted_statuses
        ]
        if not voters or len(reachable) >= majority_size(len(voters)):
            return None
        unreachable = ", ".join(name for name in voters if name not in reachable)
        return NoQuorum(
            f"no quorum: only {len(reachable)} of {len(voters)} voting nodes can be reached "
            f"(unreachable: {unreachable})"
        )

    # --- events from membership

    def on_foreign_node_seen(self, foreign_node: Member) -> None:
        """Remember a node of another cluster, and publish it in this node's record."""
        self.cluster_identity.record_foreign_node(foreign_node, trio.current_time())
        self.publish_node_record()
        if self.ready.is_set():
            self.peer_discovery.join_foreign_cluster_if_needed()

    def on_member_changed(self, member: Member) -> None:
        """Apply a member's new state to the cluster identity, the replica and the election."""
        if not self.cluster_identity.origin.storage:
            origin = parse_cluster_origin(member.meta)
            if origin.joined:
                self.cluster_identity.set_storage_id_if_unknown(origin.storage)
        self.member_registry.track_join_time(member, trio.current_time())
        if (
            not self.replica.synced.is_set() or self.cluster_identity.awaits_watermark
        ) and self.member_registry.is_live_peer(member):
            self.replica.schedule_sync(member)
        self._propagate_member_changes()

    def on_state_exchange_ended(self, address: Address) -> None:
        """Record for peer discovery that an address has been contacted."""
        self.peer_discovery.contacted_addresses.add(address)

    def on_election_message(self, body: bytes) -> None:
        """Pass an election message to the election driver. Raises BadPacket."""
        self.election.handle_packet_untrusted(body)

    def on_map_entries_received(self, body: bytes) -> None:
        """Pass a packet of entries to the replica."""
        self.replica.enqueue_entries_packet(body)

    def on_map_summary_received(self, peer: Member, body: bytes) -> None:
        """Pass a peer's summary of the shared map to the replica. Raises BadPacket."""
        self.replica.compare_peer_summary(peer, body)

    def handle_sync_request(self, body: bytes) -> bytes:
        """Return the replica's reply to a sync request. Raises BadPacket."""
        return self.replica.answer_sync_request_untrusted(body)

    def handle_stamp_request(self) -> bytes:
        """Return the reply to a follower that confirms its copy of the shared map."""
        return self._confirmation.answer_stamp_request()

    def _propagate_member_changes(self) -> None:
        self.cluster_identity.update_origin_header_support(self.member_registry.list_acme_manager_nodes())
        election_peers = list(
            self.member_registry.iter_election_peers(self.storage.get_data_format(), self.storage.storage_id)
        )
        outdated = {peer.name for peer in election_peers if peer.outdated and peer.is_present}
        for name in outdated - self._outdated_members:
            _log.warning(
                "a node runs a version that is too old for the storage format, and can't become leader; upgrade that "
                "node",
                member=name,
            )
        self._outdated_members = outdated
        self.election.update_members(election_peers)
        self.gossip_keys.schedule_update_if_due()
        self.storage.schedule_identity_write_if_due()

    # --- events from leadership

    def get_remote_leader(self) -> Member | None:
        """Return the leader, if it is another node."""
        name = self.election.get_leader_name()
        return None if name == self.name else self.member_registry.get_member(name)

    def on_leader_changed(self, name: str | None) -> None:
        """Sync with a new leader."""
        self.storage.schedule_identity_write_if_due()
        leader = self.get_remote_leader() if name else None
        if leader is not None:
            self.replica.schedule_sync(leader)

    def publish_fence(self) -> None:
        """Publish the fence record in the shared map, so that followers know the voters without reading storage."""
        if self.election.fence is not None and self.election.leader_term() is not None:
            with suppress(Unavailable):
                self.replica.write(_FENCE_KEY, json.dumps(fence_to_json(self.election.fence)).encode())

    # --- periodic tasks

    async def _watch_node_records(self) -> None:
        """As the leader, apply changes of the members' node records as soon as they arrive."""
        record_changed = WakeupEvent()

        def on_change(key: str, _value: bytes | None) -> None:
            if key.endswith(f"/{member_registry.NODE_RECORD_ATTRIBUTE}") and self.election.leader_term() is not None:
                record_changed.notify()

        with self.replica.watch("member/", on_change):
            while True:
                await record_changed.wait()
                self._propagate_member_changes()
                await trio.sleep(_NODE_RECORD_THROTTLE_SECONDS)

    async def _become_ready_after_discovery(self) -> None:
        """Mark this node as ready once peer discovery has finished."""
        await self.peer_discovery.wait_for_initial_state()
        self.member_registry.reset_local_join_time(trio.current_time())
        self.ready.set()
        self.publish_node_record()
        self._propagate_member_changes()

    async def _run_heartbeat_loop(self) -> None:
        while True:
            await trio.sleep(self.settings.heartbeat_period)
            self.heartbeats += 1
            self.publish_node_record()
            self._propagate_member_changes()

    def publish_node_record(self) -> None:
        """Publish this node's NodeRecord in the shared map."""
        foreign_nodes = self.cluster_identity.list_recent_foreign_nodes(trio.current_time())
        # Include the address, because a foreign node may have the same name as a member.
        labels = sorted(f"{node.name} ({join_host_port(*node.address)})" for node in foreign_nodes)
        record = member_registry.NodeRecord(
            version=__version__,
            token=member_registry.compute_ring_token(self.name),
            health=self.swim.membership.health_score,
            joining=not self.ready.is_set(),
            storage_error=str(self.storage.error or ""),
            storage=self.storage.storage_id,
            reads=self.settings.max_readable_format,
            strangers=tuple(labels[:_MAX_PUBLISHED_FOREIGN_NODES]),
            storage_host=self.settings.storage_host,
            gossip_key_step=self.gossip_keys.step.value,
        )
        self.replica.publish_node_attribute(member_registry.NODE_RECORD_ATTRIBUTE, msgspec.msgpack.encode(record))


@asynccontextmanager
async def open_ring(
    settings: RingSettings,
    *,
    transport: UdpTcpTransport,
    fences: FenceRecordStore,
    clock: Clock,
    rng: random.Random,
    registry: CollectorRegistry | None = None,
    resolve: ResolveSeeds | None = None,
    on_forget: Callable[[str], None] = lambda _address: None,
) -> AsyncIterator[Ring]:
    """Run a cluster node for the duration of a block. Does not wait for other nodes: see `Ring.ready`.

    At the end, the node hands over leadership and announces that it leaves, within 3 s. If the socket is lost, the
    block ends with that error: a member that no longer listens is worse than a dead member.

    `on_forget` is called with the IP address of each member that an administrator removes through this node.
    """
    async with run_in_background() as nursery:
        ring = Ring(
            settings,
            transport=transport,
            fences=fences,
            clock=clock,
            rng=rng,
            resolve=resolve or SeedResolver(settings.address.host).resolve_addresses,
            nursery=nursery,
            on_forget=on_forget,
        )
        if registry is not None:
            registry.register(RingMetricsCollector(ring))
        _log.info(
            "cluster gossip started", name=ring.name, address=join_host_port(*ring.address), seeds=len(settings.seeds)
        )
        _warn_if_loopback(ring)
        await ring.start()
        try:
            yield ring
        finally:
            is_cancelled = trio.current_effective_deadline() == -math.inf
            leave_timeout = min(_MAX_LEAVE_SECONDS, settings.config.leave_timeout)
            with trio.move_on_after(0 if is_cancelled else _HANDOVER_TIMEOUT_SECONDS + leave_timeout, shield=True):
                await ring.hand_over_leadership()
                await ring.leave()


def _warn_if_loopback(ring: Ring) -> None:
    address = ring.settings.address
    if address.is_loopback:
        # A node without an API URL runs alone anyway.
        log = _log.warning if ring.settings.api_url and not address.is_explicit else _log.info
        log(
            "cluster gossip listens on loopback only, so no other host can join; for a multi-node cluster, set "
            "--ring.instance-addr",
            address=ring.address[0],
        )
