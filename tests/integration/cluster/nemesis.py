"""Faults from a seeded plan, done to a cluster one after the other, each healed before the next."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext

import attrs
import httpx
import trio

from tests.consistency.checker import MAX_READY_WHILE_ISOLATED_SECONDS
from tests.consistency.history import Action, Isolation, Operation
from tests.consistency.records import ApprovalClient, TeamClient, TokenClient
from tests.consistency.workload import Workload
from tests.integration.cluster.clients import Reader
from tests.support.cluster import Cluster, stop_gracefully
from tests.support.faults import Hold
from tests.support.namespace_hosts import Network
from tests.support.network_location import Place
from tests.support.node import Node
from tests.support.program import ProgramFailed
from tests.support.servers.openbao import TOKENS

RANDOMLY_TIMED_FAULTS = (
    "kill",
    "kill the leader",
    "stop the leader",
    "freeze the leader",
    "freeze",
    "cut off the leader",
    "cut off",
    "cut off from the others",
    "cut between two",
    "one way",
    "deaf",
    "loss",
    "delay",
    "seal",
    "kill all",
)
# These faults strike at exact points of changes to tokens, teams and approval requests.
TARGETED_CRASHES = ("crash after an acknowledgement", "crash with lost gossip", "crash all and delay the election")
TARGETED_STALLS = (
    "block gossip",
    "block the API",
    "block storage",
    "freeze before a storage write",
    "freeze after a storage write and lead again",
)
TARGETED_FAULTS = TARGETED_CRASHES + TARGETED_STALLS
FAULTS = RANDOMLY_TIMED_FAULTS + TARGETED_FAULTS

_GOSSIP_PORT = 7946
_ISOLATION_SECONDS = MAX_READY_WHILE_ISOLATED_SECONDS + 1
_HOLD_TIMEOUT_SECONDS = 15.0  # for a write to reach the storage proxy
_ELECTION_TIMEOUT_SECONDS = 30.0
_MAX_ATTEMPTS = 3  # to inject a fault: on a busy machine, an unplanned election can get in the way


@attrs.frozen
class Step:
    """One fault, with the seconds of calm before it and its duration. `victim` and `other` are node numbers."""

    fault: str
    calm: float
    lasts: float
    victim: int
    other: int


def plan(rng: random.Random, faults: Sequence[str], seconds: float, nodes: int) -> list[Step]:
    """Return steps that contain every fault, and fill at least that time.

    Every fault comes once before any fault comes again, and outlasts the campaign's lease (3 s).
    """
    steps: list[Step] = []
    deck: list[str] = []
    left = seconds
    while left > 0 or len(steps) < len(faults):
        if not deck:
            deck = rng.sample(faults, len(faults))
        victim, other = rng.sample(range(nodes), 2)
        fault = deck.pop()
        lasts = _ISOLATION_SECONDS if fault == "block gossip" else rng.uniform(3.5, 7)
        step = Step(fault, rng.uniform(1, 3), lasts, victim, other)
        steps.append(step)
        left -= step.calm + step.lasts
    return steps


class Nemesis:
    """Injects the planned faults, and reports each to `log_progress`."""

    def __init__(
        self,
        cluster: Cluster,
        network: Network,
        readers: Sequence[Reader],
        workload: Workload,
        log_progress: Callable[[str], None],
    ) -> None:
        self._cluster, self._network, self._log_progress = cluster, network, log_progress
        self._workload = workload
        self._readers = {reader.node: reader for reader in readers}

    async def run(self, steps: Sequence[Step]) -> None:
        """All of them; afterwards every node runs and nothing is cut. Raises ProgramFailed if a node ends by itself."""
        for step in steps:
            await trio.sleep(step.calm)
            if step.fault in TARGETED_FAULTS:
                await self._inject_targeted_fault(step)
            else:
                await self._inject_randomly_timed_fault(step)
            self._check_alive()

    def _log(self, text: str) -> None:
        """Report progress with the time on trio's clock, which the workload's history also uses."""
        self._log_progress(f"[{trio.current_time():.3f}] {text}")

    async def _inject_targeted_fault(self, step: Step) -> None:
        leader = await self._cluster.wait_until_formed()
        self._log(f"{leader.name} leads; {step.fault}")
        match step.fault:
            case "crash after an acknowledgement":
                await self._crash_after_acknowledgement(leader)
            case "crash with lost gossip":
                await self._crash_with_lost_gossip(leader)
            case "crash all and delay the election":
                await self._crash_all_and_delay_election(leader)
            case "block gossip":
                await self._isolate_follower(leader, step)
            case "block the API":
                await self._block_port(leader, leader, httpx.URL(leader.url).port, step.lasts)
            case "block storage":
                await self._block_port(leader, self._cluster.nodes[step.victim], self._storage_port, step.lasts)
            case "freeze before a storage write":
                await self._freeze_during_storage_writes(is_stored=False)
            case "freeze after a storage write and lead again":
                await self._make_leader(await self._freeze_during_storage_writes(is_stored=True))
            case _:
                raise ValueError(step.fault)

    async def _crash_after_acknowledgement(self, leader: Node) -> None:
        """Kill the leader as soon as it has acknowledged a revocation, while other changes may be in progress."""
        restrictions = await self._workload.prepare_restrictions(leader.name)

        async def kill_after_revocation(change: Operation) -> None:
            if change.action is Action.REVOKE_TOKEN and change.node == leader.name:
                leader.program.kill()

        self._workload.api.after_acknowledgement = kill_after_revocation
        await restrictions.apply(leader.name)
        self._workload.api.after_acknowledgement = None
        leader.program.kill()  # in case the revocation has failed
        await restrictions.challenge(*self._get_other_names(leader))
        await self._cluster.start(leader, ready=False)

    async def _crash_with_lost_gossip(self, leader: Node) -> None:
        """Kill the leader after it has acknowledged changes that no other node has heard of."""
        restrictions = await self._workload.prepare_restrictions(leader.name)
        await restrictions.use(*self._get_other_names(leader))  # gives the new records time to reach the followers
        self._network.block_port(leader.program.place, _GOSSIP_PORT)
        await restrictions.apply(leader.name)
        leader.program.kill()
        await restrictions.challenge(*self._get_other_names(leader))
        await self._network.heal()
        await self._cluster.start(leader, ready=False)

    async def _crash_all_and_delay_election(self, leader: Node) -> None:
        """Kill all nodes after some changes, and restart them without gossip until each has read storage itself."""
        restrictions = await self._workload.prepare_restrictions(leader.name)
        await restrictions.apply(leader.name)
        for node in self._cluster.nodes:
            node.program.kill()
        for node in self._cluster.nodes:
            self._network.block_port(node.program.place, _GOSSIP_PORT)
        with ExitStack() as stack:
            for node in self._cluster.nodes:  # no leader confirms tokens, and storage is busy with three cold starts
                stack.enter_context(self._excused(node))
            await self._cluster.start(ready=False)
            for node in self._cluster.nodes:  # an existing record, because only a leader can confirm an absence
                await self._workload.read(restrictions.restricted[0], node.name)
            await self._network.heal()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(restrictions.challenge, *self._cluster.names)
                await self._cluster.wait_for_leader()
                await restrictions.use(*self._cluster.names)

    async def _isolate_follower(self, leader: Node, step: Step) -> None:
        """Block a follower's gossip until it must have stopped trusting its replica, and must not be ready."""
        follower = self._cluster.others(leader)[step.victim % 2]
        restrictions = await self._workload.prepare_restrictions(leader.name)
        await restrictions.use(follower.name)
        with self._excused(follower):
            await self._challenge_isolated_follower(leader, follower, restrictions, step.lasts)

    async def _challenge_isolated_follower(self, leader: Node, follower: Node, restrictions, seconds: float) -> None:
        self._network.block_port(follower.program.place, _GOSSIP_PORT)
        start = trio.current_time()
        self._log(f"{follower.name} has no gossip")
        await restrictions.apply(leader.name)
        await restrictions.challenge(follower.name)
        await trio.sleep_until(start + seconds)
        await self._workload.api.probe_readiness(follower.name)
        await restrictions.use(follower.name)
        self._workload.history.isolations.append(Isolation(node=follower.name, start=start, end=trio.current_time()))
        await self._network.heal()
        await self._cluster.wait_until_formed()

    async def _block_port(self, leader: Node, victim: Node, port: int, seconds: float) -> None:
        """Block a port for one node, while changes are made on the leader and challenged on the others."""
        restrictions = await self._workload.prepare_restrictions(leader.name)

        async def apply_and_challenge() -> None:
            await restrictions.apply(leader.name)
            await restrictions.challenge(*self._get_other_names(leader))

        self._network.block_port(victim.program.place, port)
        self._log(f"port {port} of {victim.name} is blocked for {seconds:.1f} s")
        with self._excused(victim) if port == _GOSSIP_PORT else nullcontext():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(apply_and_challenge)
                await trio.sleep(seconds)
                await self._network.heal()
            await self._cluster.wait_for_leader()

    async def _freeze_during_storage_writes(self, *, is_stored: bool) -> Node:
        """Freeze the leader while it writes a token, a team and an approval to storage, and return that node.

        The next leader restricts the same records. Only then does the frozen node continue, and get the responses
        of storage. Unless `is_stored`, storage also gets the old writes only then.
        """
        for _ in range(_MAX_ATTEMPTS):
            leader = await self._cluster.wait_until_formed()
            if await self._try_freeze_during_storage_writes(leader, is_stored=is_stored):
                return leader
        raise ProgramFailed("the leader's writes did not reach the storage proxy: check the patterns of their paths")

    async def _try_freeze_during_storage_writes(self, leader: Node, *, is_stored: bool) -> bool:
        token = await self._workload.create(TokenClient)
        team = await self._workload.create(TeamClient)
        approval = await self._workload.create(ApprovalClient)
        changes_by_path = {
            f"{TOKENS}/.*/{token.id}$": token.rotate,
            f"/teams/.*{team.name}$": team.update,
            f"/approvals/.*{approval.name}\\b": approval.approve,
        }
        followers = self._cluster.others(leader)
        holds = [Hold(after=is_stored) for _ in changes_by_path]
        with self._excused(leader):
            async with trio.open_nursery() as nursery:
                for hold, (path, change) in zip(holds, changes_by_path.items(), strict=True):
                    self._cluster.to_bao.plan(hold, on=f"^(PUT|POST) .*{path}")
                    nursery.start_soon(change, followers[0].name)
                with trio.move_on_after(_HOLD_TIMEOUT_SECONDS) as waiting:
                    for hold in holds:
                        await hold.reached.wait()
                leader.program.freeze()
                self._cluster.to_bao.heal()
            successor = await self._cluster.wait_for_leader(followers)
            for record in (token, team, approval):
                await record.restrict(successor.name)
            self._log(f"{successor.name} has changed the records; {leader.name} continues")
            for hold in holds:
                hold.release.set()
            leader.program.thaw()
            for record in (token, team, approval):
                await record.use_on_every_node()
        return not waiting.cancelled_caught

    async def _make_leader(self, former_leader: Node) -> None:
        """Force an election that only one node can win: the leader loses gossip, and the third node loses storage."""
        for _ in range(_MAX_ATTEMPTS):
            leader = await self._cluster.wait_until_formed()
            if leader is not former_leader:
                (third,) = self._cluster.others(leader, former_leader)
                with self._excused(third), self._excused(leader):
                    self._network.block_port(third.program.place, self._storage_port)
                    self._network.block_port(leader.program.place, _GOSSIP_PORT)
                    with trio.move_on_after(_ELECTION_TIMEOUT_SECONDS):
                        await self._cluster.wait_for_leader([former_leader])
                    await self._network.heal()
            await self._workload.create(TokenClient, former_leader.name)  # succeeds once a leader has taken over
            if await self._cluster.wait_until_formed() is former_leader:
                self._log(f"{former_leader.name} leads again")
                return
        raise ProgramFailed(f"{former_leader.name} does not lead again after {_MAX_ATTEMPTS} elections")

    @property
    def _storage_port(self) -> int:
        return httpx.URL(self._cluster.to_bao.url).port

    def _get_other_names(self, node: Node) -> list[str]:
        return [other.name for other in self._cluster.others(node)]

    async def _inject_randomly_timed_fault(self, step: Step) -> None:
        leader = await self._cluster.leader()
        victim, other = self._cluster.nodes[step.victim], self._cluster.nodes[step.other]
        if step.fault.endswith("the leader") and leader is not None:
            victim = leader
            other = other if other is not leader else self._cluster.others(leader)[0]
        self._log(
            f"{leader.name if leader else 'nobody'} leads; {step.fault} for {step.lasts:.1f} s"
            f" ({victim.name}, and {other.name} where it takes two)"
        )
        await self._do(step, victim, other)

    async def _do(self, step: Step, victim: Node, other: Node) -> None:
        match step.fault:
            case "kill" | "kill the leader":
                await self._kill([victim], step.lasts)
            case "kill all":
                await self._kill(self._cluster.nodes, 0.0)
            case "stop the leader":
                with self._excused(victim):
                    await stop_gracefully(victim)
                    await self._cluster.start(victim, ready=False)
            case "freeze" | "freeze the leader":
                with self._excused(victim):
                    victim.program.freeze()
                    await trio.sleep(step.lasts)
                    victim.program.thaw()
                    await trio.sleep(1)  # it has to answer what has piled up
            case "seal":
                await self._cluster.bao.seal()
                await trio.sleep(step.lasts)
                await self._cluster.bao.unseal()
            case "cut off" | "cut off the leader" | "deaf":  # the node can't check a token with a leader or storage
                with self._excused(victim):
                    await self._disturb_and_heal(step, victim, other)
                    await trio.sleep(1)  # the kernel looks up hardware addresses once a second
            case "cut off from the others" | "cut between two" | "one way":  # a node without its leader refuses agents
                with self._excused(victim), self._excused(other):
                    await self._disturb_and_heal(step, victim, other)
                    await self._cluster.wait_for_leader()
            case _:
                await self._disturb_and_heal(step, victim, other)

    async def _disturb_and_heal(self, step: Step, victim: Node, other: Node) -> None:
        await self._disturb(step.fault, victim.program.place, other.program.place)
        await trio.sleep(step.lasts)
        await self._network.heal()

    async def _kill(self, victims: Sequence[Node], seconds: float) -> None:
        for victim in victims:
            victim.program.kill()
        await trio.sleep(seconds)
        await self._cluster.start(*victims, ready=False)

    async def _disturb(self, fault: str, place: Place, other: Place) -> None:
        network = self._network
        match fault:
            case "cut off" | "cut off the leader":
                await network.cut_off(place)
            case "cut off from the others":  # storage and the CA can still be reached
                await network.cut(place, *(host for host in network.hosts if host is not place))
            case "cut between two":
                await network.cut(place, other)
            case "one way":
                await network.one_way(place, other)
            case "deaf":
                for host in network.everybody:
                    if host is not place:
                        await network.one_way(host, place)
            case "loss":
                await network.loss(0.3)
            case "delay":
                await network.delay(0.3)
            case _:
                raise ValueError(fault)

    @contextmanager
    def _excused(self, node: Node) -> Iterator[None]:
        reader = self._readers[node]
        reader.excused = True
        try:
            yield
        finally:
            reader.excused = False

    def _check_alive(self) -> None:
        for node in self._cluster.nodes:
            if not node.program.alive:
                raise ProgramFailed(f"{node.name} has ended by itself:\n{node.program.log()[-3000:]}")
