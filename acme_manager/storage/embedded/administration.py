"""What a node does for the cluster's storage while its OpenBao runs, what people do with it, and its snapshots.

Only the same secret opens these.
"""

from __future__ import annotations

import gzip
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import httpx
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.address import join_host_port
from acme_manager.errors import Conflict, EmbeddedStorageFailed, EmbeddedStorageUnusable, NotFound
from acme_manager.net.errors import reason
from acme_manager.storage.embedded.admin_client import Keeper
from acme_manager.storage.embedded.certificates import (
    authority_name,
    became_active_at_another_time,
    replace_raft_certificate,
)
from acme_manager.storage.embedded.decisions import (
    CLUSTER,
    Holds,
    RaftServer,
    RaftStanding,
    adjust_votes,
    has_successor,
    listed,
    minority,
    risk,
    standing,
    strangers,
    why_wait,
)
from acme_manager.storage.embedded.folder import DataMarker, said
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import CAREFUL, Place, RunningBao, StorageKeys, StorageNode, retire
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import ending_after, in_folder
from acme_manager.util.files import DISK_FULL, Rights, replacement, why_not_written

_LOOK = 2.0  # seconds
_LOOK_AT_STRANGERS = 30.0
_LOOK_AT_KEYS = 10.0
_STAYS = 600.0  # seconds for which a node with a full disk leads on if it has become the leader again
_PASSING = 10.0  # seconds that a trouble may last until it is told: an election, or a restart
_STATE = "sys/storage/raft/autopilot/state"


class RaftState(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as its leader sees it."""

    leader: str = ""
    failure_tolerance: int = 0
    healthy: bool = False
    servers: Mapping[str, RaftServer] = {}


async def read_state(keeper: Keeper) -> RaftState:
    """Return the cluster's state, from any of its nodes. Raises NoResponse, ErrorResponse."""
    try:
        return msgspec.convert((await keeper.call("GET", _STATE)).get("data"), RaftState)
    except msgspec.ValidationError as error:  # a leader that has just been elected knows nothing yet
        raise NoResponse(f"has not reported the storage cluster's state yet: {error}") from None


async def look_after(
    node: StorageNode, bao: RunningBao, completed: DataMarker, metrics: EmbeddedMetrics
) -> RaftStanding:
    """Look after the cluster's members. Return when this node can't go on with its data as it is."""
    if node.place is None:
        await trio.sleep_forever()
    return await _Care(node, node.place, bao, completed, metrics).run()


class _Care:
    """`completed` says which data this node has."""

    def __init__(
        self, node: StorageNode, place: Place, bao: RunningBao, completed: DataMarker, metrics: EmbeddedMetrics
    ) -> None:
        self.node, self._place, self.bao, self.completed, self.metrics = node, place, bao, completed, metrics
        self._hosts: Collection[str] = place.members  # of all members: there may be more than this node lists
        self._leaderless = ""  # since when; empty while there is a leader
        self._trouble, self._trouble_since = "", 0.0
        self._strangers, self._ask_strangers_at = "", 0.0
        self._old_secret = node.keys.previous  # while it is to be retired
        self._look_at_keys_at = self._make_way_at = 0.0

    async def run(self) -> RaftStanding:
        """Return what this node has become to the cluster, if no longer a member at its address."""
        while True:
            await trio.sleep(_LOOK)
            try:
                state = await read_state(self.bao.keeper)
            except (NoResponse, ErrorResponse):  # there is no leader, or one of which our OpenBao does not know
                state = None
            try:
                found = await (self._go_by(state) if state else self._ask_around())
            except (NoResponse, ErrorResponse) as error:
                _log.warning(
                    "storage cluster maintenance failed; retrying. If this persists, run 'acme-manager-server "
                    "storage status'",
                    error=str(error),
                    told="storage",
                )
                continue
            except OSError as error:  # too many files are open, or the disk is full: OpenBao goes on
                self._say(f"storage cluster maintenance fails on this node: {said(error)}")
                continue
            if found is not RaftStanding.MEMBER:
                return found

    async def _go_by(self, state: RaftState) -> RaftStanding:
        servers, found = state.servers.values(), await self._find_standing(self.bao.keeper, state)
        if found is not RaftStanding.MEMBER:
            return found
        self._hosts, self._leaderless = {*self._place.members, *(server.host for server in servers)}, ""
        self._tolerate(state.failure_tolerance)
        self._say(risk(servers, state.failure_tolerance) or await self._find_strangers(servers))
        for server in servers:
            if server.host in self.node.forgotten:
                await self._change("remove-peer", server.id)
        self.node.forgotten.clear()
        if state.leader == self.completed.node_id:
            for change, id in adjust_votes(servers):
                await self._change(change, id)
            if trio.current_time() > self._look_at_keys_at:
                self._look_at_keys_at = trio.current_time() + _LOOK_AT_KEYS
                await replace_raft_certificate(self.bao.keeper, self.node.keys.raft)
                if len(servers) > 1 and await became_active_at_another_time(self.bao.keeper):
                    _log.warning(
                        "the clock was corrected, so other nodes reject this node's storage certificate; handing "
                        "storage leadership to another node. No action is needed"
                    )
                    await self._hand_over("clock")
                if self._old_secret:
                    await self._retire_secret(self._old_secret, [one.host for one in servers])
            await self._make_way(servers)
        return found

    async def _make_way(self, servers: Collection[RaftServer]) -> None:
        """Let another node lead before the disk of this one is full.

        That may be one without room, which makes way as well. So that they take no turns, each does so only rarely.
        """
        free, few = self.node.folder.room()
        if few and has_successor(servers, self.node.roomy) and trio.current_time() > self._make_way_at:
            self._make_way_at = trio.current_time() + _STAYS
            _log.warning(
                "the storage disk is nearly full; handing storage leadership to another node. Free up disk space",
                free=f"{free >> 20} MB",
            )
            await self._hand_over("disk")

    async def _hand_over(self, reason: str) -> None:
        self.metrics.handovers.labels(str(self.node.folder.path), reason).inc()
        await self.bao.keeper.call("POST", "sys/step-down")

    def _tolerate(self, failures: int) -> None:
        self.metrics.tolerance.labels(str(self.node.folder.path)).set(failures)

    async def _change(self, what: str, server: str) -> None:
        await self.bao.keeper.call("POST", f"sys/storage/raft/{what}", {"server_id": server})
        _log.info("storage cluster membership changed", change=what, node=server)

    async def _retire_secret(self, old: StorageKeys, hosts: Collection[str]) -> None:
        """End the change of the secret once every node has the new one."""
        others, wanted = set(hosts) - {self._place.host}, authority_name(self.node.keys.authority)
        known = await self.node.peers().look(others) if others else {}
        if lacking := [host for host, peer in known.items() if peer.authority != wanted]:
            _log.info(
                "storage secret rotation is waiting for nodes that still use the old secret. Configure those nodes "
                "with the same secrets as this node, and restart them one at a time",
                waiting_for=listed(lacking),
            )
            return
        async with self.node.keeper(old) as previous:
            await retire(old, self.bao.keeper, previous)
        self._old_secret = None
        _log.info(
            "all nodes use the new storage secret: remove previous_secret_file from the configuration, and restart "
            "the nodes one at a time"
        )

    async def _find_standing(self, keeper: Keeper, state: RaftState) -> RaftStanding:
        """Return what this node is to the cluster whose leader `keeper` reaches; with another address, it leaves."""
        own = self.completed.node_id
        found = standing(own, self.node.raft_address, state.servers.values())
        if found is RaftStanding.MOVED:
            _log.warning(
                "the address of this node has changed; rejoining the storage cluster with the new address. No action "
                "is needed",
                before=state.servers[own].address,
            )
            await keeper.call("POST", "sys/storage/raft/remove-peer", {"server_id": own})
            return RaftStanding.REMOVED
        return found

    async def _find_strangers(self, servers: Collection[RaftServer]) -> str:
        """Return what to say about members that have storage, but not this one."""
        place, known = self._place, {server.address for server in servers}
        if all(join_host_port(member, place.port + 1) in known for member in place.others):
            self._strangers = ""
        elif trio.current_time() > self._ask_strangers_at:
            self._ask_strangers_at = trio.current_time() + _LOOK_AT_STRANGERS
            own = self.completed
            self._strangers = strangers(place.host, own.cluster, own.forced, await self.node.peers().look())
        return self._strangers

    async def _ask_around(self) -> RaftStanding:
        """Ask the other members, as there is no leader here: they may have removed this node."""
        if not await self.bao.keeper.answers():  # which is said elsewhere, and no fault of theirs
            return RaftStanding.MEMBER
        peers = await self.node.peers().look(set(self._hosts) - {self._place.host})
        for member, peer in peers.items():
            if peer.holds is Holds.DATA and peer.cluster == self.completed.cluster:
                with suppress(NoResponse, ErrorResponse):
                    async with self.node.peers().keeper(member) as keeper:
                        if await self._find_standing(keeper, await read_state(keeper)) is RaftStanding.REMOVED:
                            return RaftStanding.REMOVED
        self._tolerate(0)
        self._leaderless = self._leaderless or f"{SystemClock().now():%H:%M} UTC"
        own = self.completed
        self._say(minority(self._place.host, own.cluster, own.forced, peers, self._leaderless))
        return RaftStanding.MEMBER

    def _say(self, trouble: str) -> None:
        """Log what is wrong when it changes, and keep it for `/ready`, unless it passes."""
        if trouble != self._trouble:
            self._trouble, self._trouble_since = trouble, trio.current_time()
        if trouble and trio.current_time() < self._trouble_since + _PASSING:
            return
        before = self.node.findings.get(CLUSTER)
        if trouble and trouble != before:
            _log.warning(
                "the storage cluster is degraded. Run 'acme-manager-server storage status' to see which nodes are "
                "affected",
                reason=trouble,
                told="storage",
            )
        elif before and not trouble:
            _log.info("the storage cluster is healthy again")
        self.node.findings[CLUSTER] = trouble or None


_log = structlog.get_logger(__name__)

_CREATION = 90.0  # seconds


class StorageStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The health of the storage cluster. `servers` is empty while the cluster has no leader."""

    healthy: bool
    summary: str
    failure_tolerance: int = 0
    servers: Sequence[RaftServer] = ()


async def read_status(node: StorageNode, keeper: Keeper) -> StorageStatus:
    """Return the state of all storage nodes, or the reason why the cluster does not report it."""
    try:
        state = await read_state(keeper)
    except (NoResponse, ErrorResponse):
        assert node.place is not None
        peers, place, own = await node.peers().look(), node.place, node.folder.completed
        if own is None:
            why = why_wait(place.host, place.members, peers, node.folder.without)
            return StorageStatus(healthy=False, summary=why or "the storage is being created")
        return StorageStatus(healthy=False, summary=minority(place.host, own.cluster, own.forced, peers))
    tolerance = state.failure_tolerance
    spare = f"{tolerance} of these nodes can fail before writes stop" if tolerance else ""
    trouble = risk(state.servers.values(), tolerance)
    return StorageStatus(
        healthy=state.healthy,
        summary=trouble or spare or "No fault tolerance: writes stop if any node fails",
        failure_tolerance=tolerance,
        servers=sorted(state.servers.values(), key=lambda server: server.address),
    )


async def create(node: StorageNode) -> Sequence[str]:
    """Have the server create the storage, wait for that, and return the members that are missing. Raises Conflict."""
    assert node.place is not None
    if node.folder.completed is not None:
        raise Conflict(
            "embedded storage is already initialized on this node. To see its state, run "
            "`acme-manager-server storage status`"
        )
    place, peers = node.place, await node.peers().look()
    missing = [member for member, peer in peers.items() if peer.holds is Holds.UNKNOWN]
    if reason := why_wait(place.host, place.members, peers, missing):
        raise Conflict(reason)
    node.folder.create_without(missing)
    with ending_after(
        _CREATION, Conflict("the server has not created the storage yet; see the server log for the reason")
    ):
        while node.folder.completed is None:  # noqa: ASYNC110 the server does it
            await trio.sleep(0.2)
    return missing


async def forget(keeper: Keeper, name: str) -> None:
    """Remove a node that is gone for good, by its host or ID. Raises NotFound, Conflict."""
    try:
        state = await read_state(keeper)
    except (NoResponse, ErrorResponse) as error:
        raise Conflict(
            "removing a node requires a majority of the storage nodes to be up; see `acme-manager-server storage "
            "status`"
        ) from error
    found = next((one for one in state.servers.values() if name in {one.host, one.id}), None)
    if found is None:
        raise NotFound(
            f"there is no storage node {name}; the nodes are {listed(one.host for one in state.servers.values())}"
        )
    if found.healthy:
        raise Conflict(
            f"{name} is healthy and can't be removed: stop its server first, then wait until `acme-manager-server "
            "storage status` shows it as down"
        )
    await keeper.call("POST", "sys/storage/raft/remove-peer", {"server_id": found.id})


async def others_work(node: StorageNode) -> bool:
    """Return whether this node could get all data from the others: their storage takes writes without it."""
    for member in node.place.others if node.place else ():
        with suppress(NoResponse, ErrorResponse):
            async with node.peers().keeper(member) as keeper:
                await keeper.log_in()
                return True
    return False


async def force_alone(node: StorageNode) -> None:
    """Let this node go on with its data and without the others, which are lost for good.

    Raises EmbeddedStorageUnusable if one of them still has storage.
    """
    if node.place is None:
        return
    peers = await node.peers().look(patience=CAREFUL)
    if alive := [member for member, peer in peers.items() if peer.holds in {Holds.DATA, Holds.HIDDEN}]:
        raise EmbeddedStorageUnusable(
            f"-ring.force-new-cluster is only for a permanent loss of quorum, but the storage of {listed(alive)} is "
            "still running: start this node without the flag, or stop the other nodes first"
        )
    completed = node.folder.completed
    if completed is None:
        return
    _log.warning(
        "forcing a new storage cluster from this node's data alone; changes that only the other nodes have are lost",
        others=listed(node.place.others),
        remedy=f"on each of the other nodes, move the contents of {node.folder.path} aside before you start it",
    )
    node.folder.complete(replace(completed, forced=completed.forced + 1, alone=True))


_SNAPSHOT = "sys/storage/raft/snapshot"
_PATIENCE = 60.0  # seconds without progress
_CHUNK = 1024 * 1024
_LOOK_AT_PLAN, _LONGEST = 60.0, 3600.0  # seconds


async def save_snapshot(node: StorageNode, file: Path, rights: Rights = nullcontext) -> None:
    """Write a snapshot to a file, and check it. Raises EmbeddedStorageFailed and OSError.

    `rights` are those with which the file is used.
    """
    async with _active_node(node) as client, client.stream("GET", _SNAPSHOT) as answer:
        answer.raise_for_status()
        with replacement(file, rights) as new:
            async for part in answer.aiter_raw():
                new.write(part)
            await trio.to_thread.run_sync(_check, new, file)


async def restore_snapshot(node: StorageNode, file: Path, opening: Callable[[Path], BinaryIO]) -> None:
    """Replace all that is in storage by a snapshot. Raises EmbeddedStorageFailed and OSError.

    `opening` opens the file, which is read twice.
    """
    with opening(file) as opened:
        await trio.to_thread.run_sync(_check, opened, file)
        async with _active_node(node) as client:
            answer = await client.post(_SNAPSHOT, content=_parts(partial(trio.to_thread.run_sync, opened.read)))
            if answer.status_code == httpx.codes.BAD_REQUEST:
                raise EmbeddedStorageFailed(
                    f"{file} was created with a different storage secret, so nothing was restored; restore it on a "
                    "cluster that uses the original secret"
                )
            answer.raise_for_status()


async def keep_snapshots(node: StorageNode, bao: RunningBao, metrics: EmbeddedMetrics) -> None:
    """Take regular snapshots for as long as this node is the active one, if the configuration wants any."""
    plan, part, began = node.snapshots, "storage snapshots", SystemClock().now().timestamp()
    while plan is not None:
        at = SystemClock().now()
        now, within = at.timestamp(), partial(in_folder, plan.folder)
        try:
            latest = await within(plan.latest, now)
            metrics.snapshot.labels(str(node.folder.path)).set(latest)
            if now >= latest + plan.interval and (await bao.keeper.call("GET", "sys/leader")).get("is_self"):
                await within(plan.prepare, now)
                await within(trio.run, save_snapshot, node, file := plan.file(at), patience=_LONGEST)
                node.saved.append(file)
                await within(plan.tidy, now)
        except (NoResponse, ErrorResponse):  # there is no leader, which others report
            pass
        except (EmbeddedStorageFailed, OSError) as error:
            why = why_not_written(error, plan.folder, optional=True) if isinstance(error, OSError) else error
            node.findings[part] = f"no snapshot could be saved in {plan.folder}: {why}"
            _log.warning(
                "scheduled storage snapshot failed; retrying. Check that snapshot_path is writable and has free space",
                folder=str(plan.folder),
                error=str(error),
                told="storage",
            )
            if isinstance(error, OSError) and error.errno in DISK_FULL:
                plan.make_room(now)
        else:  # another node may save them elsewhere, or none
            late = now - max(latest, began) > 2 * plan.interval
            told = (
                f"no recent snapshot in {plan.folder}: set snapshot_path on every node to a directory that all nodes "
                "share"
            )
            node.findings[part] = told if late else None
        await trio.sleep(_LOOK_AT_PLAN)


async def _parts(read: Callable[[int], Awaitable[bytes]]) -> AsyncIterator[bytes]:
    while part := await read(_CHUNK):
        yield part


def _check(file: BinaryIO, name: Path) -> None:
    """Read all of a file, and go back to its beginning. Raises EmbeddedStorageFailed if it is not a whole snapshot."""
    file.seek(0)
    try:
        with gzip.open(file) as content:
            while content.read(_CHUNK):
                pass
    except (gzip.BadGzipFile, EOFError) as error:
        raise EmbeddedStorageFailed(
            f"{name} is damaged or is not a complete snapshot: {error}. Use another snapshot file"
        ) from error
    file.seek(0)


@asynccontextmanager
async def _active_node(node: StorageNode) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of the node that can take snapshots, and restore them."""
    try:
        async with node.keeper(node.keys) as keeper:
            url = (await keeper.call("GET", "sys/leader")).get("leader_address")
    except (NoResponse, ErrorResponse) as error:
        raise EmbeddedStorageFailed(
            f"the storage cluster is unavailable: {error}. See `acme-manager-server storage status`"
        ) from error
    if not url:
        raise EmbeddedStorageFailed("the storage cluster has no active node; see `acme-manager-server storage status`")
    began = trio.current_time()
    headers, tls = {"X-Vault-Token": keeper.token}, node.peers().tls
    try:
        async with httpx.AsyncClient(
            base_url=f"{url}/v1/", headers=headers, verify=tls, trust_env=False, timeout=_PATIENCE
        ) as client:
            yield client
    except httpx.HTTPError as error:
        after = f"after {trio.current_time() - began:.0f} s (the limit is one hour)"
        raise EmbeddedStorageFailed(
            f"the snapshot failed at {url} {after}: {reason(error)}. "
            "Check `acme-manager-server storage status`, then try again"
        ) from error
