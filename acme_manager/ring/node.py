"""One cluster node, as the rest of the program sees it: the shared map, the leader, and the members.

`Ring` builds the parts, routes events between them (see interfaces.py), and runs a few periodic tasks.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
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
from acme_manager.config.address import join_host_port
from acme_manager.domain.runbook import runbook
from acme_manager.errors import (
    Conflict,
    InvalidRequest,
    NoQuorum,
    NotFound,
    NotLeader,
    RingNotReady,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster
from acme_manager.ring import member_registry
from acme_manager.ring.cluster_identity import Belonging
from acme_manager.ring.election.fence import Fence, fence_from_json, fence_to_json
from acme_manager.ring.election.leadership import Leadership
from acme_manager.ring.election.leases import majority
from acme_manager.ring.election_driver import ELECTED_BY, ElectionDriver
from acme_manager.ring.fence_store import StoredFence
from acme_manager.ring.member_registry import Directory, shown
from acme_manager.ring.members.membership import Membership
from acme_manager.ring.membership_driver import Swim
from acme_manager.ring.metrics import RingCollector
from acme_manager.ring.peer_discovery import Resolve, Search
from acme_manager.ring.protocol.envelope import Keyring
from acme_manager.ring.protocol.meta import encode_meta, origin_of
from acme_manager.ring.protocol.meta import parse_untrusted as parse_meta
from acme_manager.ring.replica import Replica, encode_summary
from acme_manager.ring.seeds import Resolver
from acme_manager.ring.settings import RingSettings
from acme_manager.ring.shared_map.entries import Stamp
from acme_manager.ring.shared_map.store import ReplicatedMap
from acme_manager.ring.storage_guard.driver import StorageWatch
from acme_manager.ring.transport import UdpTcpTransport, Wire
from acme_manager.ring.types import Address, Member, MemberStatus
from acme_manager.util.concurrency import Bell, background

_log = structlog.get_logger(__name__)

_HAND_OVER = 1.5  # at shutdown: to find a successor, or to mark the fence record as vacant
_GOODBYE = 1.5  # at shutdown: to announce the departure
_SUCCESSOR_PATIENCE = 1.0  # how long a stopping leader waits for a successor
_GO_BY_RECORDS = 0.1  # between two evaluations of the node records, however many change
_NAMED = 10
_FENCE_KEY = "ring/fence"


class Ring(Cluster):
    """Implements the Cluster and SharedMap ports for one node of a cluster. Created by `open_ring`."""

    def __init__(
        self,
        settings: RingSettings,
        *,
        transport: UdpTcpTransport,
        fences: StoredFence,
        clock: Clock,
        rng: random.Random,
        resolve: Resolve,
        nursery: trio.Nursery,
        on_forget: Callable[[str], None],
    ) -> None:
        now = trio.current_time()
        config = settings.config
        self.settings = settings
        self.address = settings.address.advertised(transport.address)
        self.transport = transport
        self.clock = clock
        self._nursery = nursery
        self._on_forget = on_forget
        self.ready = trio.Event()  # set when the cluster state has arrived, this node is alone, or the wait timed out
        self.heartbeats = 0
        self._api_url = settings.api_url
        self._outdated: set[str] = set()  # members that can't read everything in storage
        self.belonging = Belonging(lambda _origin: self._describe())
        self.wire = Wire(transport, settings.envelope)
        membership = Membership(config, self.name, self.address, encode_meta(self._api_url), rng, now)
        local_map = ReplicatedMap()
        self.directory = Directory(self.name, membership, local_map.get, now)
        self.swim = Swim(
            settings,
            membership,
            wire=self.wire,
            directory=self.directory,
            belonging=self.belonging,
            map_summary=partial(encode_summary, local_map),
            listener=self,
            nursery=nursery,
            rng=rng,
        )
        self.replica = replica = Replica(
            settings,
            local_map,
            transport=self.swim,
            add_origin=self.belonging.sign,
            leadership=self,
            starts=int(clock.now().timestamp()),
        )
        # the port SharedMap
        self.get = replica.get
        self.items = replica.items
        self.watch = replica.watch
        self.put = replica.put
        self.put_all = replica.put_all
        self.remove = replica.remove
        state_machine = Leadership(settings.lease, self.name, rng, now)
        if settings.force_new_cluster:
            _log.warning(
                "FORCING A NEW CLUSTER: this node becomes the only node that votes in leader elections. This is "
                "safe only if all other nodes are permanently shut down: stop any that still run",
                name=self.name,
                remedy=(
                    "remove -ring.force-new-cluster from this node's flags now, so that the next start does not "
                    "force a new cluster again"
                ),
            )
            state_machine.force_new_cluster()
        self._storage = StorageWatch(
            settings,
            fences,
            shared_map=replica,
            directory=self.directory,
            belonging=self.belonging,
            quorum=self,
            ready=self.ready,
            on_checked=self.say_record,
        )
        self.election = ElectionDriver(
            self.name,
            state_machine,
            fences=self._storage,
            transport=self.swim,
            shared_map=local_map,
            listener=self,
            why_not=self.why_not,
            clock=clock,
            nursery=nursery,
        )
        self.search = Search(
            settings,
            self.address,
            resolve=resolve,
            connector=self.swim,
            directory=self.directory,
            belonging=self.belonging,
            fences=self._storage,
            quorum=self,
            synced=replica.synced,
        )

    async def start(self) -> None:
        """Start all parts. The network listener starts last, so that no message arrives too early."""
        for loop in (self.election.run, *self.replica.loops):
            self._nursery.start_soon(loop)
        self.belonging.found(await self.storage.first_look())
        for loop in (*self.swim.loops, self.storage.run, self._watch_records, self.search.run, self._begin, self._beat):
            self._nursery.start_soon(loop)
        self._members_changed()
        self.say_record()

    @override
    def use_tls(self, yes: bool) -> None:
        """Announce the URL of the API with `https` or `http`."""
        address = self.settings.api_url.partition("://")[2]
        if address and not self.settings.api_url_given:
            self._api_url = f"{'https' if yes else 'http'}://{address}"
            self._describe()

    def _describe(self) -> None:
        """Gossip this node's API URL and cluster origin."""
        meta = encode_meta(self._api_url, self.belonging.origin)
        self.swim.update_meta(meta)

    async def hand_over(self) -> None:
        """Resign as leader, and wait until another node leads or the fence record is marked as vacant.

        The caller sets a timeout.
        """
        has_successor = any(peer.name in self.voters for peer in self.directory.peers())
        if not self.election.resign():
            return
        with trio.move_on_after(_SUCCESSOR_PATIENCE if has_successor else 0) as scope:
            await self.election.handed_over()
        if scope.cancelled_caught:
            with suppress(Unavailable, ValueError):
                await self.election.vacate()

    async def leave(self) -> None:
        """Leave the ring. The caller sets a timeout."""
        if not self.settings.keep_on_shutdown:
            self.replica.remove_facts()
        await self.swim.leave()

    # --- the shared map

    @override
    def put_fact(self, name: str, value: bytes) -> None:
        self.replica.put_fact(name, value)

    @override
    def proven_fact(self, member: str | None, name: str) -> bytes | None:
        return None if self.wire.envelope.keyring.reads_plaintext else self.get(f"member/{member}/{name}")

    @override
    def stamp(self) -> str:
        stamp = self.replica.copy.highest
        return f"{stamp.term}.{stamp.sequence}"

    @override
    async def wait_for(self, stamp: str) -> None:
        """Wait until the local map has all writes up to a stamp. Raises InvalidRequest if the stamp is malformed."""
        term, _, sequence = stamp.partition(".")
        if not (term.isascii() and term.isdigit() and sequence.isascii() and sequence.isdigit()):
            raise InvalidRequest(
                f"internal error: the leader's cluster state version '{stamp}' does not have the form TERM.SEQUENCE; "
                "report this as a bug"
            )
        await self.replica.wait_for(Stamp(int(term), int(sequence)))

    @override
    async def replicated(self) -> None:
        await self.replica.replicated()

    # --- leadership

    @property
    @override
    def name(self) -> str:
        return self.settings.name

    @override
    def leads(self) -> bool:
        return self.election.term() is not None

    @override
    async def confirm(self, *, recent: float = 0.0) -> None:
        await self.election.confirm(recent=recent)

    @override
    def leader(self) -> str | None:
        return self.election.leader()

    @override
    async def leader_changed(self) -> None:
        await self.election.changed.park()

    @override
    def leader_url(self) -> str | None:
        return self.directory.api_url(self.leader())

    # --- members

    @override
    def members(self) -> Sequence[Mapping[str, Any]]:
        leader = self.leader()
        voters = self.voters
        data_format = self.format()
        descriptions = []
        for member in sorted(self.directory.members(), key=lambda member: member.name):
            record = self.directory.record(member.name)
            if member.status is MemberStatus.LEFT and record is None and parse_meta(member.meta) is not None:
                continue  # the node removed its record, so that it is not shown after shutdown
            descriptions.append(
                shown(member, record, self.heard(member), leader=leader, voters=voters, format=data_format)
            )
        return descriptions

    @override
    def format(self) -> int:
        return self.storage.format()

    @property
    @override
    def storage(self) -> StorageWatch:
        return self._storage

    @override
    def forget(self, name: str) -> None:
        """Remove a gone node from the cluster.

        Raises Unavailable on a follower, because only the leader's view counts.
        """
        if not self.leads():
            raise self.why_not()
        member = self.directory.get(name)
        if member is not None and member.status in {MemberStatus.ALIVE, MemberStatus.SUSPECT}:
            raise Conflict(
                f"the node '{name}' is alive, or was moments ago, and can't be removed; stop it first, and wait until "
                "it is shown as down on the Cluster page"
            )
        if member is None and name not in self.voters:
            raise NotFound(f"the cluster has no node '{name}'; the Cluster page lists the node names")
        _log.warning(
            "node removed from the cluster by an administrator. No action is needed if the removal was intended",
            member=name,
        )
        self.election.forget(name)
        self.swim.forget(name)
        if member is not None:
            self._on_forget(member.address[0])

    @override
    def statistics(self) -> Mapping[str, Any]:
        """Return the current statistics. Counters run since startup; sizes are in bytes unless named otherwise."""
        local_map = self.replica.copy
        fence = self.fence
        return {
            "ready": self.ready.is_set(),
            "encrypted": not self.wire.envelope.keyring.reads_plaintext,
            "unencrypted_and_reachable": self.is_open,
            "term": self.election.term(),
            "leader_term": fence.term if fence is not None else None,
            "leader_since": fence.since if fence is not None else None,
            "leader_elsewhere": self.election.elsewhere(),
            "terms_begun": self.election.terms_begun,
            "terms_lost": self.election.terms_lost,
            "voters": list(self.voters),
            "storage_refused": self.storage.trouble is not None,
            "strangers": self.directory.strangers(),
            "heartbeats": self.heartbeats,
            **self.swim.core.statistics(),
            "map": {
                "keys": dict(local_map.sizes),
                "tombstones": dict(local_map.deleted),
                "tombstones_removed": dict(self.replica.tombstones_removed),
                "waiting": self.replica.waiting,
                **attrs.asdict(self.replica.tally),
            },
            "exchanges": attrs.asdict(self.swim.exchanges),
            "traffic": attrs.asdict(self.transport.traffic),
            "refusals": {**attrs.asdict(self.wire.refusals), "unknown": self.swim.unknown},
        }

    def set_keyring(self, keyring: Keyring) -> None:
        """Use new keys from the next message on. Add a key on all nodes before making it the primary key on any."""
        self.wire.envelope = attrs.evolve(self.wire.envelope, keyring=keyring)
        _warn_if_open(self)

    # --- state

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters, as far as known."""
        fence = self.fence
        return fence.voters if fence is not None else self.storage.voters

    @property
    def fence(self) -> Fence | None:
        """The fence record of the newest known term."""
        # The voter list changes within a term, and only the leader sees every version. So of two records of one term,
        # the published record is newer.
        records = [fence for fence in (self._published_fence(), self.election.fence) if fence is not None]
        return max(records, key=lambda fence: fence.term, default=None)

    def _published_fence(self) -> Fence | None:
        value = self.replica.copy.get(_FENCE_KEY)
        if value is None or self.election.term() is not None:
            return None
        with suppress(ValueError):
            return fence_from_json(json.loads(value))
        return None

    def heard(self, member: Member) -> datetime | None:
        """Return when this node last received a packet from a member, or learned that the member is alive."""
        now = trio.current_time()
        contact_times = [self.swim.heard.get(member.address)]
        if member.name == self.name:
            contact_times.append(now)
        elif member.status is MemberStatus.ALIVE:
            contact_times.append(member.since)
        last_contact = max((contact_time for contact_time in contact_times if contact_time is not None), default=None)
        return None if last_contact is None else self.clock.now() - timedelta(seconds=now - last_contact)

    @property
    def is_open(self) -> bool:
        """Whether anyone can join: plaintext is accepted, and other hosts can reach the gossip address."""
        return self.wire.envelope.keyring.reads_plaintext and not self.settings.address.on_loopback

    @override
    def why_not(self) -> Unavailable:
        """Return the most specific error that explains why this node can't write."""
        if self.storage.trouble is not None:
            return self.storage.trouble
        leader = self.election.leader()
        if leader is not None and leader != self.name:
            return NotLeader(
                f"this node is not the leader; '{leader}' is the leader. Try again in a few seconds", leader
            )
        if not self.ready.is_set():
            return RingNotReady(
                "this node has just started and has not received the state of the other nodes yet; try again in a "
                "few seconds",
                1.0,
            )
        quorum_error = self.cut_off()
        if quorum_error is not None:
            status = self.election.outlook()
            return NoQuorum(f"{quorum_error}; {status}") if status else quorum_error
        storage_error = self.election.trouble or self.election.unwritten.reason
        if storage_error:
            return StorageUnavailable(
                f"there is no leader, and none can be elected while storage is unavailable: {storage_error}"
            )
        status = self.election.outlook(after=ELECTED_BY) or "one will be elected within seconds"
        unreachable_leader = self.election.elsewhere()
        message = status if unreachable_leader else f"there is currently no leader; {status}"
        return NotLeader(message, unreachable_leader)

    def cut_off(self, *well: MemberStatus) -> NoQuorum | None:
        """Return an error naming the missing voters, unless a majority is alive or has one of the given statuses."""
        voters = self.voters
        well = (MemberStatus.ALIVE, *well)
        reachable = [name for name in voters if (member := self.directory.get(name)) and member.status in well]
        if not voters or len(reachable) >= majority(len(voters)):
            return None
        unreachable = ", ".join(name for name in voters if name not in reachable)
        return NoQuorum(
            f"only {len(reachable)} of {len(voters)} voting nodes can be reached, which is no quorum; unreachable: "
            f"{unreachable}"
        )

    # --- events from membership

    def stranger_met(self, stranger: Member) -> None:
        """Remember a node of another cluster, and publish it in this node's record."""
        self.belonging.met(stranger, trio.current_time())
        self.say_record()
        if self.ready.is_set():
            self.search.must_visit()

    def member_changed(self, member: Member) -> None:
        """Apply a member's new state to the cluster identity, the replica and the election."""
        if not self.belonging.origin.storage:
            origin = origin_of(member.meta)
            if origin.joined:
                self.belonging.found(origin.storage)
        self.directory.noted(member, trio.current_time())
        if (not self.replica.synced.is_set() or self.belonging.waits) and self.directory.is_peer(member):
            self.replica.sync_soon(member)
        self._members_changed()

    def state_exchange_ended(self, address: Address) -> None:
        """Record for peer discovery that an address has been contacted."""
        self.search.tried.add(address)

    def ballot_received(self, body: bytes) -> None:
        """Pass an election message to the election driver. Raises BadPacket."""
        self.election.receive_untrusted(body)

    def entries_received(self, body: bytes) -> None:
        """Pass a packet of entries to the replica."""
        self.replica.receive(body)

    def summary_received(self, peer: Member, body: bytes) -> None:
        """Pass a peer's summary of the shared map to the replica. Raises BadPacket."""
        self.replica.met(peer, body)

    def sync_requested(self, body: bytes) -> bytes:
        """Return the replica's reply to a sync request. Raises BadPacket."""
        return self.replica.answer_untrusted(body)

    def _members_changed(self) -> None:
        self.belonging.members_changed(self.directory.ours())
        election_peers = list(self.directory.electorate(self.storage.format(), self.storage.identity))
        outdated = {peer.name for peer in election_peers if peer.outdated and peer.present}
        for name in outdated - self._outdated:
            _log.warning(
                "a node runs a version that is too old for the storage format, and can't become leader; upgrade that "
                "node",
                member=name,
            )
        self._outdated = outdated
        self.election.members_changed(election_peers)
        self.storage.members_changed()

    # --- events from leadership

    def term(self) -> int | None:
        """Return the term that this node leads, or None if this node is not the leader."""
        return self.election.term()

    def other_leader(self) -> Member | None:
        """Return the leader, if it is another node."""
        name = self.election.leader()
        return None if name == self.name else self.directory.get(name)

    def led_by(self, name: str | None) -> None:
        """Sync with a new leader."""
        self.storage.members_changed()
        leader = self.other_leader() if name else None
        if leader is not None:
            self.replica.sync_soon(leader)

    def publish_fence(self) -> None:
        """Publish the fence record in the shared map, so that followers know the voters without reading storage."""
        if self.election.fence is not None and self.election.term() is not None:
            with suppress(Unavailable):
                self.replica.write(_FENCE_KEY, json.dumps(fence_to_json(self.election.fence)).encode())

    # --- periodic tasks

    async def _watch_records(self) -> None:
        """As the leader, apply changes of the members' node records as soon as they arrive."""
        record_changed = Bell()

        def on_change(key: str, _value: bytes | None) -> None:
            if key.endswith(f"/{member_registry.FACT}") and self.election.term() is not None:
                record_changed.ring()

        with self.replica.watch("member/", on_change):
            while True:
                await record_changed.wait()
                self._members_changed()
                await trio.sleep(_GO_BY_RECORDS)

    async def _begin(self) -> None:
        """Mark this node as ready once peer discovery has finished."""
        await self.search.over()
        self.directory.we_joined(trio.current_time())
        self.ready.set()
        self.say_record()
        self._members_changed()

    async def _beat(self) -> None:
        while True:
            await trio.sleep(self.settings.heartbeat_period)
            self.heartbeats += 1
            self.say_record()
            self._members_changed()

    def say_record(self) -> None:
        """Publish this node's NodeRecord in the shared map."""
        foreign_nodes = self.belonging.strangers(trio.current_time())
        # Include the address, because a foreign node may have the same name as a member.
        labels = sorted(f"{node.name} ({join_host_port(*node.address)})" for node in foreign_nodes)
        record = member_registry.NodeRecord(
            version=__version__,
            token=member_registry.token_of(self.name),
            health=self.swim.core.health_score,
            joining=not self.ready.is_set(),
            trouble=str(self.storage.trouble or ""),
            storage=self.storage.identity,
            reads=self.settings.reads,
            strangers=tuple(labels[:_NAMED]),
        )
        self.replica.put_fact(member_registry.FACT, msgspec.msgpack.encode(record))


@asynccontextmanager
async def open_ring(
    settings: RingSettings,
    *,
    transport: UdpTcpTransport,
    fences: StoredFence,
    clock: Clock,
    rng: random.Random,
    registry: CollectorRegistry | None = None,
    resolve: Resolve | None = None,
    on_forget: Callable[[str], None] = lambda _address: None,
) -> AsyncIterator[Ring]:
    """Run a cluster node for the duration of a block. Does not wait for other nodes: see `Ring.ready`.

    At the end, the node hands over leadership and announces that it leaves, within 3 s. If the socket is lost, the
    block ends with that error: a member that no longer listens is worse than a dead member.

    `on_forget` is called with the IP address of each member that an administrator removes through this node.
    """
    async with background() as nursery:
        ring = Ring(
            settings,
            transport=transport,
            fences=fences,
            clock=clock,
            rng=rng,
            resolve=resolve or Resolver(settings.address.host).addresses,
            nursery=nursery,
            on_forget=on_forget,
        )
        if registry is not None:
            registry.register(RingCollector(ring))
        _log.info(
            "cluster gossip started", name=ring.name, address=join_host_port(*ring.address), seeds=len(settings.seeds)
        )
        _warn_if_open(ring)
        await ring.start()
        try:
            yield ring
        finally:
            is_cancelled = trio.current_effective_deadline() == -math.inf
            leave_timeout = min(_GOODBYE, settings.config.leave_timeout)
            with trio.move_on_after(0 if is_cancelled else _HAND_OVER + leave_timeout, shield=True):
                with trio.move_on_after(_HAND_OVER):
                    await ring.hand_over()
                await ring.leave()


def _warn_if_open(ring: Ring) -> None:
    address = ring.settings.address
    if address.on_loopback:
        # A node without an API URL runs alone anyway.
        log = _log.warning if ring.settings.api_url and not address.chosen else _log.info
        log(
            "cluster gossip listens on loopback only, so no other host can join; for a multi-node cluster, set "
            "-ring.instance-addr",
            address=ring.address[0],
        )
    elif ring.is_open:
        _log.warning(
            "CLUSTER GOSSIP TRAFFIC IS NOT ENCRYPTED: anyone who can reach the gossip port can read and change the "
            "cluster state, and disrupt the cluster",
            address=join_host_port(*ring.address),
            remedy=runbook()["encryption"].advice,
        )
