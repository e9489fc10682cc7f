"""Keeps this node's OpenBao running, and reports its problems."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.build import manual
from acme_manager.errors import EmbeddedStorageFailed, EmbeddedStorageUnusable
from acme_manager.storage.embedded.certificates import replace_raft_certificate
from acme_manager.storage.embedded.decisions import CLUSTER, RaftStanding, outdated, why_wait
from acme_manager.storage.embedded.folder import DataMarker, said, shortage
from acme_manager.storage.embedded.maintenance import look_after
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import CAREFUL, RunningBao, StorageNode, extend_policies, wait_until_usable
from acme_manager.storage.embedded.program import DISK_FULL, BaoLog, require_version
from acme_manager.storage.embedded.snapshots import keep_snapshots
from acme_manager.storage.embedded.timeouts import PULSE, SILENCE, WRITE
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import background, leaves

_log = structlog.get_logger(__name__)

PROGRAM = "storage program"  # the part of `/ready` that is about this node's OpenBao
_PATIENCE = 15.0  # then a starting server serves what it can without storage
_PAUSES = Pauses(0.1, 30.0)
_STEADY = 60.0  # a failure after this time is not a consequence of the previous failure
_LOOK = 2.0
# For commands that start the storage themselves.
_COMMAND = 60.0
_MOMENT = 0.1


@attrs.define(eq=False, repr=False)
class Supervisor:
    """Runs OpenBao for as long as `run` runs."""

    _node: StorageNode
    _metrics: EmbeddedMetrics
    usable: trio.Event = attrs.field(factory=trio.Event, init=False)
    """Set once storage has been usable for the first time."""

    @property
    def _path(self) -> str:
        return str(self._node.folder.path)

    def forget(self, host: str) -> None:
        """Remove a permanently lost node from the storage cluster at the next maintenance run."""
        self._node.forgotten.add(host)

    async def serve_command(self) -> None:
        """Return once storage is usable. Raises EmbeddedStorageFailed if that requires nodes that are down."""
        with trio.move_on_after(_COMMAND):
            while not self.usable.is_set():
                if reason := self._node.findings.get(CLUSTER):
                    raise EmbeddedStorageFailed(
                        f"{reason}. If you stopped all servers on purpose, repeat this command with "
                        "-ring.force-new-cluster on the node that was stopped last. Changes that only the other nodes "
                        "have are then lost. When the command has finished, start that node before the others"
                    )
                await trio.sleep(_MOMENT)

    async def look(
        self,
        share_room: Callable[[str], Collection[str]] = lambda _host: (),
        snapshot_saved: Callable[[Path], None] = lambda _file: None,
    ) -> Mapping[str, str | None]:
        """Return the components that `/ready` shows beside storage itself, each with its problem or None.

        `share_disk_status` announces to the other nodes that this host has free disk space ("" if it has none), and
        returns their hosts that have free space. `snapshot_saved` is called with the file of each new scheduled
        snapshot.
        """
        while self._node.saved:
            snapshot_saved(self._node.saved.pop(0))
        free, is_low = self._node.folder.room()
        copies = {}  # this component appears only if an administrator has to act
        if (marker_file := self._node.folder.open_copies).exists():
            copies["storage copies"] = (
                f"an earlier release stored the encryption keys in {self._path}, so a copy of this directory from "
                "that time, such as a backup, can decrypt current data too. Delete these copies, or recreate the "
                f"storage (see {manual('installation/embedded-storage.md')}). If no such copies exist, "
                f"remove {marker_file} to clear this alert"
            )
        self._metrics.free.labels(self._path).set(free)
        self._node.roomy.clear()
        self._node.roomy.update(share_room(self._node.place.host if self._node.place and not is_low else ""))
        return {
            **self._node.findings,
            "storage disk": (
                f"only {free >> 20} MB free at {self._path}: free up space, because storage stops on a full disk. "
                "Meanwhile, a node with more free space leads the storage, if there is one"
            )
            if is_low
            else None,
            **copies,
        }

    async def run(self) -> None:
        """Run OpenBao, and restart it whenever it exits.

        Raises EmbeddedStorageFailed if OpenBao has never been usable and only an administrator can help. A node that
        has data, or gets data from other nodes, keeps trying, because it can still answer from memory.
        """
        delays = iter(_PAUSES)
        self._metrics.begin(self._path)
        while True:
            started_at = trio.current_time()
            try:
                await self._run_once()
            except (EmbeddedStorageFailed, OSError, BaseExceptionGroup) as raised:
                error = _foreseen(raised)
                if error is None or (not self.usable.is_set() and self._is_final(error)):
                    raise
                if trio.current_time() - started_at > _STEADY:
                    delays = iter(_PAUSES)
                delay = next(delays)
                _log.warning(
                    "embedded storage (OpenBao) exited and will be restarted. If this recurs, fix the cause shown in "
                    "the error field",
                    error=said(error),
                    retry_in=delay,
                )
                self._metrics.restarts.labels(self._path).inc()
                if delay > _PAUSES.first:
                    self._node.findings[PROGRAM] = f"OpenBao keeps exiting: {said(error)}"
                await trio.sleep(delay)
            finally:
                self._metrics.up.labels(self._path).set(0)

    def _is_final(self, error: EmbeddedStorageFailed | OSError) -> bool:
        place = self._node.place
        if isinstance(error, EmbeddedStorageUnusable) or place is None:
            return True
        return isinstance(error, EmbeddedStorageFailed) and not place.others and self._node.folder.is_new

    async def _run_once(self) -> None:
        """Run OpenBao until this node is no longer a member. Raises EmbeddedStorageFailed if it ends before."""
        folder = self._node.folder
        node = self._node
        if node.place is not None:
            folder.keep_reserve()
        stored_marker = folder.completed
        if stored_marker is not None:
            require_version(stored_marker.version)
            if not await may_go_on(node, stored_marker):
                stored_marker = None
        if stored_marker is None and node.place is not None and node.place.others:
            await obtain(node)
            stored_marker = folder.completed
        if stored_marker is None:
            folder.start_anew()
        elif stored_marker.alone:
            folder.write_only_member(stored_marker.node_id, node.raft_address)
        marker = stored_marker or DataMarker(node_id=node.new_id())
        async with node.running(marker.node_id, create=stored_marker is None) as bao:
            loops = (
                partial(self._watch, bao),
                partial(self._vouch, bao),
                partial(keep_snapshots, node, bao, self._metrics),
            )
            async with background(*loops) as nursery:
                if stored_marker is None:
                    marker = await self._wait_until_usable(bao, marker)
                else:  # which never happens if this node was removed
                    nursery.start_soon(self._wait_until_usable, bao, marker)
                membership = await look_after(node, bao, marker, self._metrics)
        if membership is RaftStanding.MOVED_ALONE:
            folder.complete(replace(marker, alone=True))
        else:
            old_data = str(folder.set_aside(marker))
            _log.warning(
                "this node was removed from the storage cluster; moved its old data aside, and joining again. No "
                "action is needed",
                old_data=old_data,
            )

    async def _wait_until_usable(self, bao: RunningBao, known: DataMarker) -> DataMarker:
        """Wait until OpenBao is usable, and record its version and cluster ID in the data marker."""
        health = await wait_until_usable(self._node, bao)
        with suppress(NoResponse, ErrorResponse):  # the next start does it
            await extend_policies(bao.keeper, self._node.additions)
        updated_marker = known
        try:
            updated_marker = self._node.complete(known.node_id, health, known.forced)
        except OSError:
            if self._node.folder.is_new:
                raise
            _log.warning(
                "can't update the status file in the directory of embedded storage; the server keeps running, and "
                "tries again at the next start. Check free disk space",
                exc_info=True,
            )
        if not self.usable.is_set():
            _log.info("embedded storage is ready", version=health.version, path=self._path)
        self.usable.set()
        return updated_marker

    async def _watch(self, bao: RunningBao) -> None:
        """Check OpenBao's health, log and disk space periodically, and kill OpenBao if it stops responding."""
        last_response_at = trio.current_time()
        while trio.current_time() < last_response_at + SILENCE:
            is_responding = True
            local_problem = ""
            try:
                await bao.keeper.health()
            except NoResponse as error:
                # A shortage in this process is no reason to kill an OpenBao that responds to others.
                is_responding = False
                local_problem = shortage(error)
            try:
                self._read_log(bao.log)
            except OSError as error:
                local_problem = said(error)
            self._metrics.up.labels(self._path).set(is_responding)
            if is_responding or local_problem:
                last_response_at = trio.current_time()
                self._node.findings[PROGRAM] = f"can't monitor OpenBao: {local_problem}" if local_problem else None
            await trio.sleep(_LOOK)
        _log.error(
            "embedded storage (OpenBao) does not respond; killing and restarting it. If this recurs, check this "
            "host's memory and disk",
            seconds=SILENCE,
            told="storage",
        )
        await bao.program.kill()  # `StorageNode.running` goes on from here

    async def _vouch(self, bao: RunningBao) -> None:
        """Send heartbeats to the watchdog for as long as the disk accepts writes. Never returns.

        Raft would keep a leader whose disk hangs, and write nothing. The watchdog stops such a leader, even if this
        process hangs too.
        """
        is_leader = False
        while self._node.place is not None and self._node.place.others:
            with suppress(NoResponse):  # then `_watch` ends it
                is_leader = not (await bao.keeper.health()).standby
            with trio.move_on_after(WRITE) as waiting, suppress(OSError):
                if is_leader:
                    await trio.to_thread.run_sync(self._node.folder.feel_disk, abandon_on_cancel=True)
            if waiting.cancelled_caught:
                self._node.findings[PROGRAM] = (
                    f"writes to the disk of {self._path} hang: check the disk. Another node leads the storage meanwhile"
                )
                _log.error(
                    "writes to the storage disk hang; handing storage leadership to another node. Check this node's "
                    "disk",
                    path=self._path,
                    told="storage",
                )
                self._metrics.handovers.labels(self._path, "disk").inc()
                break
            bao.program.vouch(leads=is_leader)
            await trio.sleep(PULSE)
        await trio.sleep_forever()

    def _read_log(self, log: BaoLog) -> None:
        """Log the problems in OpenBao's log, rotate that log, and maintain the reserve of disk space."""
        full = False
        for meaning, message in log.troubles():
            _log.warning(meaning, openbao=message)
            full = full or meaning == DISK_FULL
        log.trim()
        if self._node.place is not None:
            self._node.folder.keep_reserve(full=full)


def _foreseen(raised: BaseException) -> EmbeddedStorageFailed | OSError | None:
    """Return the most significant of the raised errors, or None if any of them is unexpected.

    An OSError means that the disk is full, too many files are open, or a file belongs to another user.
    """
    expected_errors = [error for error in leaves(raised) if isinstance(error, EmbeddedStorageFailed | OSError)]
    if len(expected_errors) < len(leaves(raised)):
        return None
    return max(expected_errors, key=lambda error: isinstance(error, EmbeddedStorageUnusable))


@asynccontextmanager
async def open_embedded(node: StorageNode, metrics: EmbeddedMetrics) -> AsyncIterator[Supervisor]:
    """Run embedded storage until the block ends. The block starts once it is usable, or after some seconds.

    Raises EmbeddedStorageFailed if it does not start for a reason that lasts.
    """
    supervisor = Supervisor(node, metrics)
    async with background(supervisor.run):
        with trio.move_on_after(_PATIENCE):
            await supervisor.usable.wait()
        if not supervisor.usable.is_set():
            _log.warning(
                "embedded storage is not ready yet; the server starts anyway and waits for storage in the "
                "background. If this persists, run 'acme-manager-server storage status'"
            )
        yield supervisor


_NEXT_TRY = 1.0
_AT_FIRST = 10.0
_REMINDER = 60.0
_CREATION = 600.0  # 3 seconds are normal, but creation waits for the disk hundreds of times


async def obtain(node: StorageNode) -> None:
    """Return once the node's data is complete. OpenBao runs neither before nor after.

    Raises EmbeddedStorageUnusable if waiting can't help.
    """
    while True:
        try:
            await _obtain(node)
        except EmbeddedStorageUnusable:
            raise
        except EmbeddedStorageFailed as error:  # its OpenBao has ended
            _log.error(
                "can't join or create the storage cluster; retrying. If this persists, fix the cause shown in the "
                "error field",
                error=str(error),
                told="storage",
            )
            await trio.sleep(_NEXT_TRY)
        else:
            node.findings[CLUSTER] = None
            node.folder.create_without(())
            return


async def may_go_on(node: StorageNode, completed: DataMarker) -> bool:
    """Return True if OpenBao may start on this node's data. Otherwise move the data aside, and return False.

    OpenBao must not start if other nodes continued without this node after a permanent loss of quorum: two such nodes
    are a majority of the old cluster, and would revive it.
    """
    if node.place is None or not node.place.others:
        return True
    ahead = outdated(completed.cluster, completed.forced, await node.peers().look(patience=CAREFUL))
    if ahead:
        old_data = str(node.folder.set_aside(completed))
        _log.warning(
            "the storage cluster was recovered without this node; moved this node's old data aside, and joining "
            "again. No action is needed",
            seen_at=ahead,
            old_data=old_data,
        )
    return not ahead


async def _obtain(node: StorageNode) -> None:
    node_id = node.new_id()
    node.folder.start_anew()
    async with node.running(node_id) as bao:
        if await _join(node, bao):
            health = await wait_until_usable(node, bao)
            peers = (await node.peers().look()).values()
            forced = max((peer.forced for peer in peers if peer.cluster == health.cluster_id), default=0)
            node.complete(node_id, health, forced)
            _log.info("joined the storage cluster", node=node_id)
            return
    node.folder.start_anew()
    async with node.running(node_id, create=True, private=True) as bao:
        with trio.move_on_after(_CREATION):
            health = await wait_until_usable(node, bao)
            with suppress(NoResponse, ErrorResponse):  # the cluster maintenance retries later
                await replace_raft_certificate(bao.keeper, node.keys.raft, alone=True)
            node.complete(node_id, health, forced=0)
            _log.info("created the storage cluster", node=node_id)
            return
        raise EmbeddedStorageFailed(
            f"the newly created storage was not ready within {_CREATION:g} s. Check the OpenBao log for the cause, "
            f"then start the server again. {bao.log.last_words()}"
        )


async def _join(node: StorageNode, bao: RunningBao) -> bool:
    """Wait until this node belongs to the cluster: then a login works. Return False if it is to create the storage."""
    assert node.place is not None
    peers = node.peers()
    since = trio.current_time()
    logged_reason = ""
    while True:
        try:
            await bao.keeper.log_in()
        except (NoResponse, ErrorResponse):
            pass
        else:
            return True
        reason = why_wait(node.place.host, node.place.members, await peers.look(), node.folder.without)
        if not reason:
            return False
        now = trio.current_time()
        if reason != node.findings.get(CLUSTER):
            node.findings[CLUSTER] = reason
            since = now
        if now > since + (_REMINDER if logged_reason == reason else _AT_FIRST):
            _log.warning(
                "this node is still waiting to join or create the storage cluster. See the reason field for what to do",
                reason=reason,
                told="storage",
            )
            since = now
            logged_reason = reason
        await trio.sleep(_NEXT_TRY)
