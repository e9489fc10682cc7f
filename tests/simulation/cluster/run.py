"""Simulates a cluster with clients, faults and then calm, and checks each invariant of docs/internals/leadership.md.

A seed determines everything. `simulate(seed)` raises Broken naming the invariant.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from unittest import mock

import attrs

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leases import majority_size
from acme_manager.server.ring.protocol.meta import ClusterOrigin
from acme_manager.server.ring.shared_map import store
from acme_manager.server.ring.types import MemberStatus
from tests.simulation.cluster.external_systems import FENCE, CertificateAuthority, Record, Storage
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.harness import Broken, Harness, Network
from tests.simulation.cluster.long_faults import LongFaults
from tests.simulation.cluster.node import CONFIG, STRANGER, Ask, Node, Operation, is_stranger

STORM = 60.0  # seconds of faults
ELECTED_WITHIN = 8.0  # after the lease
EQUAL_WITHIN = 30.0
TAKEN_OVER_WITHIN = 75.0
UNNOTICED_FOR = 5.0
CLOSING = 20.0  # of them without new requests: tombstones expire, and every node learns of that
KEYS = 3
SHORT_LIFE = 5.0


@attrs.frozen(kw_only=True)
class Result:
    """Statistics of a run, which show that it exercised the cluster."""

    seed: int
    steps: int
    terms: int
    acknowledged: int
    orders: int
    doubled_orders: int
    away: float  # seconds without a leader


@attrs.define(eq=False)
class Client:
    """Changes one key again and again, through any node, repeating itself until it has an answer."""

    name: str
    key: str
    cluster: Cluster
    until: float  # a key that is not written again must be found by nodes that have lost their state
    number: int = 0
    acknowledged: int = 0
    pending_operation: Operation | None = None

    def go_on(self) -> None:
        harness = self.cluster.harness
        if self.pending_operation is None:
            if self.cluster.closing or harness.now > self.until:
                return
            self.number += 1
            self.pending_operation = Operation(self.name, self.key, self.number, delete=harness.rng.random() < 0.3)
        node = harness.rng.choice(self.cluster.nodes)
        self.cluster.network.send(self.name, node.name, Ask(self.pending_operation))
        harness.after(0.7 + harness.rng.random(), self._again, self.number)

    def _again(self, number: int) -> None:
        if self.pending_operation is not None and self.number == number:
            self.go_on()

    def arrive(self, _source: str, done: Operation) -> None:
        if done != self.pending_operation:
            return
        self.cluster.check_acknowledged(done)
        self.cluster.harness.note(self.name, f"has its answer: {done}")
        self.acknowledged, self.pending_operation = done.number, None
        self.cluster.harness.after(self.cluster.harness.rng.expovariate(1 / 1.5), self.go_on)


class Cluster:
    """Everything of one run."""

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 3,
        expire: bool = False,
        lasting: bool = False,
        strangers: int = 0,
        fixed_lease: bool = False,
        meets: Cluster | None = None,
        lines: list[str] | None = None,
    ) -> None:
        self.seed, self.lasting, self.meets = seed, lasting, meets
        self.harness = Harness(seed, lines) if meets is None else meets.harness
        rng = self.harness.rng
        self.network = Network(self.harness)
        if meets is not None:
            self.network.origin, meets.network.origin = (
                ClusterOrigin("ours", joined=True),
                ClusterOrigin("theirs", joined=True),
            )
            self.network.others, meets.network.others = meets.network, self.network
        self.storage = Storage(self.harness)
        self.authority = CertificateAuthority(self.harness, self.storage)
        rates = rng.choice([(0.95, 1.05), (0.95, 1.0, 1.05, rng.uniform(0.95, 1.05))])
        names = [f"node{number}" for number in range(1, nodes + 1)]
        names += [f"{STRANGER}{number}" for number in range(1, strangers + 1)]
        earlier = rng.choice([0.0, 0.5]) if meets is None else 0.0
        leases: Sequence[float] = ()
        upgraded_at = math.inf
        if not fixed_lease:
            leases = rng.choice([(2.0,), (CONFIG.leader_lease,), (2.0, 4.0, 6.0, 15.0)])
            upgraded_at = rng.choice([math.inf if earlier else 0.0, rng.uniform(0, STORM / 2)])
        self.nodes = [
            Node(
                name,
                self.harness,
                self.network,
                self.storage,
                self.authority,
                rate=rng.choice(rates),
                offset=rng.uniform(0, 1e5),
                others=[other for other in names if other != name],
                check_leases=self.check_leases,
                earlier=earlier,
                leases=leases,
                upgraded_at=upgraded_at,
            )
            for name in names
        ]
        self.clients = [
            Client(f"client{number}", f"key{number}", self, STORM / 2 if number == 1 else math.inf)
            for number in range(1, KEYS + 1)
        ]
        self.network.handlers |= {node.name: node.arrive for node in self.nodes}
        self.network.handlers |= {client.name: client.arrive for client in self.clients}
        self.closing = False
        self._detected: dict[tuple[str, str], tuple[MemberStatus, float]] = {}
        self._met: set[tuple[str, int, str]] = set()
        self._away, self._terms, self.calm = 0.0, 0, False

    def begin(self) -> None:
        harness = self.harness
        for node in self.nodes:
            harness.after(harness.rng.random() * 3, node.start)
            harness.after(0.5, self._detect, node)
        for client in self.clients if not self.lasting else ():
            harness.after(1.0, client.go_on)

    def run(self) -> Result:
        for cluster in self._both():
            cluster.begin()
        faults = LongFaults(self) if self.lasting else Faults(self)
        self._run(STORM * 4 if self.lasting else STORM, faults)
        talking = faults.end()
        self.calm = True
        if self.storage.restored:
            self._run(TAKEN_OVER_WITHIN)  # nodes that know of later records must be sure that there is no leader
        self._check_elected(talking)
        if isinstance(faults, LongFaults):
            self._check_untouched(talking)
            self._check_taken_over(faults.leave_few())
        self._check_strangers_go()
        faults.end_all()
        self._run(EQUAL_WITHIN - CLOSING)
        for cluster in self._both():
            cluster.closing = True
        self._run(CLOSING)
        for cluster in self._both():
            cluster.check_end()
        return self._result()

    def run_until(self, condition: Callable[[], object]) -> float:
        """Run without faults until the condition holds, and return the seconds that have passed. Raises Broken."""
        started_at = self.harness.now
        while not condition():
            if self.harness.now > started_at + TAKEN_OVER_WITHIN:
                raise Broken(f"the awaited state was not reached in {TAKEN_OVER_WITHIN:g} s")
            self._run(0.05)
        return self.harness.now - started_at

    def _both(self) -> Sequence[Cluster]:
        """This cluster, and the one that it meets, if any: that has no faults of its own."""
        return [self] if self.meets is None else [self, self.meets]

    def _run(self, seconds: float, faults: Faults | None = None) -> None:
        """In small steps, looking between them; also at what happens between two events."""
        end = self.harness.now + seconds
        if faults is not None:
            faults.begin(end)
        step = 1.0 if self.lasting else 0.05
        while self.harness.now < end:
            self.harness.run(min(end, self.harness.now + step))
            self._away += step * (self.leader() is None)

    def leader(self) -> Node | None:
        return next((node for node in self.nodes if node.term()), None)

    # --- the failure detector: slow, and a liar

    def _detect(self, node: Node) -> None:
        rng = self.harness.rng
        self.harness.after(rng.uniform(0.3, 1.2), self._detect, node)
        if node.core is not None and not node.paused:
            now = node.local()
            node.see({other.name: self._peer(node, other, now) for other in self.nodes if self._knows(node, other)})

    def _knows(self, node: Node, other: Node) -> bool:
        """Return True if a node has met another since its start. Otherwise the other is unknown, not even dead."""
        if other is node or self._meets(node, other):
            self._met.add((node.name, node.life, other.name))
        return (node.name, node.life, other.name) in self._met

    def _meets(self, node: Node, other: Node) -> bool:
        return other.core is not None and self.network.talk(node.name, other.name)

    def _peer(self, node: Node, other: Node, now: float) -> ElectionPeer:
        link = (node.name, other.name)
        before, since = self._detected.get(link, (MemberStatus.ALIVE, now))
        status = self._verdict(node, other, before)
        if status is not before or link not in self._detected:
            since = now
        self._detected[link] = (status, since)
        storage = not is_stranger(other.name) or (None if self.harness.rng.random() < 0.1 else False)
        return ElectionPeer(
            name=other.name, status=status, since=since, joined_at=float(other.life), has_cluster_storage=storage
        )

    def _verdict(self, node: Node, other: Node, before: MemberStatus) -> MemberStatus:
        rng = self.harness.rng
        if other is node:
            return MemberStatus.ALIVE
        if other.left:
            return MemberStatus.LEFT
        if not self.calm and rng.random() < 0.03:
            return rng.choice([MemberStatus.ALIVE, MemberStatus.SUSPECT, MemberStatus.DEAD])
        well = self._meets(node, other) and not other.paused
        if well or rng.random() < 0.7:  # it takes a while to notice
            return MemberStatus.ALIVE if well else before
        return MemberStatus.SUSPECT if before is MemberStatus.ALIVE else MemberStatus.DEAD

    # --- what must hold

    def check_leases(self) -> None:
        """Invariant 1. Called after each step that could have given or prolonged a lease."""
        holders = [node.name for node in self.nodes if node.term()]
        if len(holders) > 1:
            raise Broken(f"1: {' and '.join(holders)} hold a lease at the same time")

    def check_acknowledged(self, done: Operation) -> None:
        _, record = self.storage.data.get(done.key, (0, None))
        if not isinstance(record, Record) or record.op < done.number:
            raise Broken(f"3: {done} was acknowledged, and storage has {record}")

    def _check_elected(self, talking: Sequence[Node]) -> None:
        """Invariant 5, first half. Whoever leads must lead on: a calm network has no reason to change it."""
        seconds = max(self.nodes[0].leases, default=CONFIG.base_promise_seconds) + ELECTED_WITHIN
        for _ in range(int(seconds / 0.5)):
            self._run(0.5)
        leader = self.leader()
        if not self.talking_majority({node.name for node in self.nodes if node not in talking}):
            return  # a leader that was set aside has taken some of them off the list while its lease ran on
        if leader is None or leader not in talking:
            names = ", ".join(node.name for node in talking)
            raise Broken(f"5: {names} could talk for {seconds:g} s and have no leader")

    def _check_untouched(self, talking: Sequence[Node]) -> None:
        """Invariant 7. Whoever is cut off from a majority that has a leader lets it lead on, and stays read-only."""
        leader = self.leader()
        if leader is None or leader not in talking:
            return  # it was set aside with those that it had taken off the list
        term = leader.term()
        self._run(TAKEN_OVER_WITHIN)
        if leader.term() != term:
            raise Broken(f"7: {leader.name} led a majority, and has lost its term to nodes that were cut off")

    def _check_taken_over(self, survivors: Sequence[Node]) -> None:
        """Invariant 8."""
        self._run(TAKEN_OVER_WITHIN)
        if self.leader() not in survivors:
            names = ", ".join(node.name for node in survivors)
            raise Broken(f"8: there was nobody but {names} for {TAKEN_OVER_WITHIN:g} s, and none of them leads")

    def _check_strangers_go(self) -> None:
        """Check invariant 9, second half: a node with another storage is excluded immediately; the leader stays."""
        strangers, leader = [node for node in self.nodes if is_stranger(node.name)], self.leader()
        fence = self.storage.data[FENCE][1]
        if leader is None or not isinstance(fence, FenceRecord) or any(map(is_stranger, fence.voters)):
            return  # a leader of an earlier release has put them on the list, and not all could be taken off yet
        term = leader.term()
        for node in strangers:
            if node.core is not None:
                node.crash()
        self._run(UNNOTICED_FOR if strangers else 0)
        if leader.term() != term:
            raise Broken(f"9: {leader.name} has lost its term with {len(strangers)} nodes that have another storage")

    def check_end(self) -> None:
        truth = {
            key: version
            for key, (version, record) in self.storage.data.items()
            if isinstance(record, Record) and not record.deleted
        }
        for node in self.nodes:
            if node.copy.visible_versions() != truth:
                raise Broken(f"5: {node.name} has {node.copy.visible_versions()}, storage has {truth}")
        if len({node.copy.map.compute_root_hash() for node in self.nodes}) > 1:
            raise Broken("5: the copies of the map have different digests")
        for client in self.clients:
            _, record = self.storage.data.get(client.key, (0, None))
            if client.acknowledged and (not isinstance(record, Record) or record.op < client.acknowledged):
                raise Broken(f"3: {client.key}: operation {client.acknowledged} was acknowledged, storage has {record}")
        fence, leader = self.storage.data[FENCE][1], self.leader()
        everybody = leader is not None and leader.is_earlier
        voters = sorted(node.name for node in self.nodes if everybody or not is_stranger(node.name))
        if not isinstance(fence, FenceRecord) or [*fence.voters] != voters:
            raise Broken(f"5: everybody has been here for {EQUAL_WITHIN:g} s, and the list of voters is {fence}")

    def talking_majority(self, aside: set[str]) -> bool:
        """Return True if the nodes that are not isolated are a majority of the voters."""
        _, fence = self.storage.data.get(FENCE, (0, None))
        voters = fence.voters if isinstance(fence, FenceRecord) else ()
        return len({*voters} - aside) >= majority_size(len(voters))

    def _result(self) -> Result:
        orders = self.authority.orders
        fence = self.storage.data[FENCE][1]
        return Result(
            seed=self.seed,
            steps=self.harness.steps,
            terms=fence.term if isinstance(fence, FenceRecord) else 0,
            acknowledged=sum(client.acknowledged for client in self.clients),
            orders=len(orders),
            doubled_orders=len(orders) - len({(order.key, order.op) for order in orders}),
            away=round(self._away, 2),
        )


def simulate(
    seed: int,
    *,
    nodes: int = 3,
    expire: bool = False,
    lasting: bool = False,
    strangers: int = 0,
    fixed_lease: bool = False,
    meets: bool = False,
    lines: list[str] | None = None,
) -> Result:
    """Run one seed, and append a readable trace to `lines`. Raises Broken.

    `expire`: tombstones expire so quickly that absent nodes miss deletions altogether. `lasting`: faults last for
    minutes, and only a minority is available for a while at the end. `strangers`: the number of extra nodes with
    another storage. `meets`: another cluster, with another storage, has nodes with the same names and addresses.
    `fixed_lease`: all nodes use the short lease from before storage format 30, which leaves the smallest margins.
    """
    life = SHORT_LIFE if expire else store.TOMBSTONE_TTL_SECONDS
    with mock.patch.object(store, "TOMBSTONE_TTL_SECONDS", life):
        others = Cluster(seed, nodes=nodes, lines=lines) if meets else None
        how = {"expire": expire, "lasting": lasting, "strangers": strangers, "meets": others, "lines": lines}
        return Cluster(seed, nodes=nodes, fixed_lease=fixed_lease, **how).run()
