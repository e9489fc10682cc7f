"""The faults of the simulation. Each fault starts on a healthy cluster, and returns when the fault has been removed.

A fault surrounds itself with the requests that it is most likely to break, while the random workload continues.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial

import trio

from tests.consistency.checker import MAX_READ_STALENESS_SECONDS, MAX_READY_WHILE_ISOLATED_SECONDS
from tests.consistency.history import Isolation, Operation
from tests.consistency.records import ApprovalClient, RecordClient, TeamClient, TokenClient
from tests.consistency.workload import Restrictions, Workload
from tests.simulation.full_stack.cluster import Cluster, Node, run_concurrently
from tests.simulation.full_stack.network import ALL_PORTS, API_PORT, GOSSIP_PORT, STORAGE_PORT
from tests.simulation.full_stack.vault import WriteFault

_REPLICATION_SECONDS = 1.0
_MIN_ELECTION_SECONDS = 1.25  # from a crash until the next leader is elected
_MAX_DOWNTIME_SECONDS = 5.0
_TRIGGER_TIMEOUT_SECONDS = 30.0
_WRITE_START_TIMEOUT_SECONDS = 2.0
_PROBE_MARGIN_SECONDS = 0.5

Fault = Callable[[Cluster, Workload], Awaitable[None]]


async def crash_after_restrictions(lost_ports: Sequence[int], cluster: Cluster, workload: Workload) -> None:
    """Kill the leader as soon as it has acknowledged restrictions, during which `lost_ports` are blocked."""
    restrictions = await _prepare_restrictions(workload)
    leader = await cluster.wait_for_leader()
    with cluster.block(leader, lost_ports):
        await restrictions.apply(leader.name)
        cluster.crash(leader)
    await trio.sleep(cluster.rng.uniform(0, _MIN_ELECTION_SECONDS))
    await restrictions.challenge(*(node.name for node in cluster.list_other_nodes(leader)))
    cluster.start(leader)
    await cluster.wait_until_listening(leader)
    await restrictions.challenge(leader.name)


async def crash_after_any_acknowledgement(cluster: Cluster, workload: Workload) -> None:
    """Kill one, two or all nodes, starting with the leader, when the random workload gets an acknowledgement."""
    leader = await cluster.wait_for_leader()
    victims = [leader, *cluster.rng.sample(cluster.list_other_nodes(leader), cluster.rng.choice([0, 0, 1, 2]))]
    crashed = trio.Event()

    async def crash_victims(_operation: Operation) -> None:
        workload.api.after_acknowledgement = None
        for victim in victims:
            cluster.crash(victim)
        crashed.set()

    workload.api.after_acknowledgement = crash_victims
    with trio.fail_after(_TRIGGER_TIMEOUT_SECONDS):
        await crashed.wait()
    for victim in victims:
        await trio.sleep(cluster.rng.uniform(0, _MAX_DOWNTIME_SECONDS))
        cluster.start(victim)


async def block_follower(ports: Sequence[int], cluster: Cluster, workload: Workload) -> None:
    """Block a follower's ports, make restrictions on the leader, and try to bypass them on the follower."""
    restrictions = await _prepare_restrictions(workload)
    leader = await cluster.wait_for_leader()
    follower = cluster.rng.choice(cluster.list_other_nodes(leader))
    with cluster.block(follower, ports):
        blocked_at = trio.current_time()
        await restrictions.apply(leader.name)
        await _challenge_blocked_node(workload, restrictions, follower, ports, blocked_at)
    await restrictions.challenge(follower.name)


async def block_leader(ports: Sequence[int], cluster: Cluster, workload: Workload) -> None:
    """Block the leader's ports, make restrictions on whichever node then leads, and try to bypass them."""
    restrictions = await _prepare_restrictions(workload)
    blocked = await cluster.wait_for_leader()
    keeps_leading = list(ports) == [API_PORT]
    with cluster.block(blocked, ports):
        leader = blocked if keeps_leading else await cluster.wait_for_leader(cluster.list_other_nodes(blocked))
        replaced_at = trio.current_time()
        await restrictions.apply(leader.name)
        target = cluster.rng.choice(cluster.list_other_nodes(blocked)) if keeps_leading else blocked
        await _challenge_blocked_node(workload, restrictions, target, ports, replaced_at)
    await restrictions.challenge(target.name)


async def restart_gracefully(cluster: Cluster, workload: Workload) -> None:
    """Restart all nodes one at a time, the leader first, while it receives restrictions."""
    restrictions = await _prepare_restrictions(workload)
    leader = await cluster.wait_for_leader()
    followers = cluster.list_other_nodes(leader)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restrictions.apply, cluster.rng.choice(cluster.nodes).name)
        await trio.sleep(cluster.rng.uniform(0, 0.1))
        await cluster.stop(leader)
    await restrictions.challenge(*(follower.name for follower in followers))
    cluster.start(leader)
    for follower in followers:
        await cluster.wait_until_healthy()
        await cluster.stop(follower)
        cluster.start(follower)


async def interrupt_writes(write_fault: WriteFault, cluster: Cluster, workload: Workload) -> None:
    """Partition the leader during storage writes, change the same records again, and let the former leader lead again.

    The late request or response of the first change arrives after the later changes. The others may arrive before.
    """
    changes = await _prepare_interrupted_changes(cluster, workload)
    records = [record for record, _ in changes]
    former_leader = await cluster.wait_for_leader()
    followers = cluster.list_other_nodes(former_leader)
    with ExitStack() as late_messages, ExitStack() as partition:
        async with trio.open_nursery() as nursery:
            interceptions = []
            for record, change in changes:
                key_suffix = "/" + record.path.rpartition("/")[2]
                interceptions.append(
                    late_messages.enter_context(cluster.vault.intercept_write(write_fault, key_suffix))
                )
                nursery.start_soon(change, cluster.rng.choice(followers).name)
            with trio.move_on_after(_WRITE_START_TIMEOUT_SECONDS):
                for interception in interceptions:
                    await interception.triggered.wait()
            assert any(interception.triggered.is_set() for interception in interceptions), "no write was intercepted"
            partition.enter_context(cluster.block(former_leader, ALL_PORTS))
        leader = await cluster.wait_for_leader(followers)
        for interception in interceptions[1:]:
            if cluster.rng.random() < 0.5:
                interception.released.set()
        await run_concurrently(partial(record.use, leader.name) for record in records)
        await run_concurrently(
            partial(cluster.rng.choice([record.restrict, record.update]), leader.name) for record in records
        )
    await cluster.wait_until_healthy()
    await _make_leader(cluster, former_leader)
    await cluster.wait_until_healthy()
    await run_concurrently(record.use_on_every_node for record in records)


async def lead_again(cluster: Cluster, workload: Workload) -> None:
    """Let another node lead and make restrictions, which the former leader misses until it leads again."""
    restrictions = await _prepare_restrictions(workload)
    former_leader = await cluster.wait_for_leader()
    with cluster.block(former_leader, [GOSSIP_PORT]):
        leader = await cluster.wait_for_leader(cluster.list_other_nodes(former_leader))
        (third_node,) = (node for node in cluster.list_other_nodes(leader) if node is not former_leader)
        with cluster.block(leader, [GOSSIP_PORT]):
            await restrictions.apply(leader.name)
            cluster.crash(leader)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restrictions.challenge, former_leader.name, third_node.name)
        with cluster.block(third_node, [STORAGE_PORT]):
            await cluster.wait_for_leader([former_leader])
    cluster.start(leader)


FAULTS: dict[str, Fault] = {
    "crash": partial(crash_after_restrictions, ()),
    "crash-with-gossip-lost": partial(crash_after_restrictions, (GOSSIP_PORT,)),
    "crash-at-random": crash_after_any_acknowledgement,
    "follower-without-gossip": partial(block_follower, (GOSSIP_PORT,)),
    "follower-without-api": partial(block_follower, (API_PORT,)),
    "follower-without-storage": partial(block_follower, (STORAGE_PORT,)),
    "follower-with-storage-only": partial(block_follower, (GOSSIP_PORT, API_PORT)),
    "follower-partitioned": partial(block_follower, ALL_PORTS),
    "leader-without-gossip": partial(block_leader, (GOSSIP_PORT,)),
    "leader-without-api": partial(block_leader, (API_PORT,)),
    "leader-without-storage": partial(block_leader, (STORAGE_PORT,)),
    "leader-partitioned": partial(block_leader, ALL_PORTS),
    **{f"storage-{write_fault}": partial(interrupt_writes, write_fault) for write_fault in WriteFault},
    "former-leader-leads-again": lead_again,
    "rolling-restart": restart_gracefully,
}


async def _prepare_restrictions(workload: Workload) -> Restrictions:
    restrictions = await workload.prepare_restrictions()
    await trio.sleep(_REPLICATION_SECONDS)
    return restrictions


async def _prepare_interrupted_changes(
    cluster: Cluster, workload: Workload
) -> list[tuple[RecordClient, Callable[[str], Awaitable[None]]]]:
    """Return a revocation, a rotation and any change, with their records. More would exhaust the connection pool."""
    revoked = await workload.create(TokenClient)
    rotated = await workload.create(TokenClient)
    other = await workload.create(cluster.rng.choice([TokenClient, TeamClient, ApprovalClient]))
    await trio.sleep(_REPLICATION_SECONDS)
    return [(revoked, revoked.revoke), (rotated, rotated.rotate), (other, other.change_randomly)]


async def _challenge_blocked_node(
    workload: Workload, restrictions: Restrictions, node: Node, ports: Sequence[int], blocked_at: float
) -> None:
    """Challenge a node now and after the permitted staleness. Without gossip, the node must then stop being ready."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restrictions.challenge, node.name)
        await trio.sleep(MAX_READ_STALENESS_SECONDS + _PROBE_MARGIN_SECONDS)
        for token in (restrictions.revoked, restrictions.rotated):
            nursery.start_soon(token.use, node.name)
    if GOSSIP_PORT in ports:
        await trio.sleep_until(blocked_at + MAX_READY_WHILE_ISOLATED_SECONDS + _PROBE_MARGIN_SECONDS)
        await workload.api.probe_readiness(node.name)
        await trio.sleep(_PROBE_MARGIN_SECONDS)
        workload.history.isolations.append(Isolation(node=node.name, start=blocked_at, end=trio.current_time()))


async def _make_leader(cluster: Cluster, successor: Node) -> None:
    """Move the leadership without a restart: the leader loses gossip, and the third node loses storage."""
    leader = await cluster.wait_for_leader()
    if leader is successor:
        return
    (third_node,) = (node for node in cluster.list_other_nodes(leader) if node is not successor)
    with cluster.block(leader, [GOSSIP_PORT]), cluster.block(third_node, [STORAGE_PORT]):
        await cluster.wait_for_leader([successor])
