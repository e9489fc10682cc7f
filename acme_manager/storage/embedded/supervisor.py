"""Keeps the OpenBao of this node running, and says what is wrong with it."""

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
_PATIENCE = 15.0  # seconds that a starting server waits for its storage; then it serves what it can without
_PAUSES = Pauses(0.1, 30.0)  # before a restart
_STEADY = 60.0  # seconds after which a failure is not a consequence of the last one
_LOOK = 2.0
# seconds for which a command waits for storage that it runs, and between two looks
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
        """Remove a node that is gone for good from the storage, too."""
        self._node.forgotten.add(host)

    async def serve_command(self) -> None:
        """Return once storage can be used. Raises EmbeddedStorageFailed if that takes nodes that are off."""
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
        """Return what `/ready` shows beside storage itself: parts, and what is wrong with each.

        `share_room` tells the other nodes that this host has free disk space ("" if it has none), and returns their
        hosts that have free space. `snapshot_saved` is called with the file of each new scheduled snapshot.
        """
        while self._node.saved:
            snapshot_saved(self._node.saved.pop(0))
        free, few = self._node.folder.room()
        copies = {}  # only if somebody has to do something
        if (noted := self._node.folder.open_copies).exists():
            copies["storage copies"] = (
                f"an earlier release stored the encryption keys in {self._path}, so a copy of this directory from "
                "that time, such as a backup, can decrypt current data too. Delete these copies, or recreate the "
                f"storage (see {manual('installation/embedded-storage.md')}). If no such copies exist, "
                f"remove {noted} to clear this alert"
            )
        self._metrics.free.labels(self._path).set(free)
        self._node.roomy.clear()
        self._node.roomy.update(share_room(self._node.place.host if self._node.place and not few else ""))
        return {
            **self._node.findings,
            "storage disk": (
                f"only {free >> 20} MB free at {self._path}: free up space, because storage stops on a full disk. "
                "Meanwhile, a node with more free space leads the storage, if there is one"
            )
            if few
            else None,
            **copies,
        }

    async def run(self) -> None:
        """Run OpenBao, and start it again whenever it ends.

        Raises EmbeddedStorageFailed if it has never been usable, and only a person can help. A node that has data, or
        gets it from others, goes on trying: what it knows, it can still answer.
        """
        pauses = iter(_PAUSES)
        self._metrics.begin(self._path)
        while True:
            began = trio.current_time()
            try:
                await self._run_once()
            except (EmbeddedStorageFailed, OSError, BaseExceptionGroup) as raised:
                error = _foreseen(raised)
                if error is None or (not self.usable.is_set() and self._is_final(error)):
                    raise
                if trio.current_time() - began > _STEADY:
                    pauses = iter(_PAUSES)
                pause = next(pauses)
                _log.warning(
                    "embedded storage (OpenBao) exited and will be restarted. If this recurs, fix the cause shown in "
                    "the error field",
                    error=said(error),
                    retry_in=pause,
                )
                self._metrics.restarts.labels(self._path).inc()
                if pause > _PAUSES.first:
                    self._node.findings[PROGRAM] = f"OpenBao keeps exiting: {said(error)}"
                await trio.sleep(pause)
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
        completed = folder.completed
        if completed is not None:
            require_version(completed.version)
            if not await may_go_on(node, completed):
                completed = None
        if completed is None and node.place is not None and node.place.others:
            await obtain(node)
            completed = folder.completed
        if completed is None:
            folder.start_anew()
        elif completed.alone:
            folder.write_only_member(completed.node_id, node.raft_address)
        known = completed or DataMarker(node_id=node.new_id())
        async with node.running(known.node_id, create=completed is None) as bao:
            loops = (
                partial(self._watch, bao),
                partial(self._vouch, bao),
                partial(keep_snapshots, node, bao, self._metrics),
            )
            async with background(*loops) as nursery:
                if completed is None:
                    known = await self._wait_until_usable(bao, known)
                else:  # which never happens if this node was removed
                    nursery.start_soon(self._wait_until_usable, bao, known)
                became = await look_after(node, bao, known, self._metrics)
        if became is RaftStanding.MOVED_ALONE:
            folder.complete(replace(known, alone=True))
        else:
            kept = str(folder.set_aside(known))
            _log.warning(
                "this node was removed from the storage cluster; moved its old data aside, and joining again. No "
                "action is needed",
                old_data=kept,
            )

    async def _wait_until_usable(self, bao: RunningBao, known: DataMarker) -> DataMarker:
        """Wait until OpenBao is usable, and note what it says in the marker of the data."""
        health = await wait_until_usable(self._node, bao)
        with suppress(NoResponse, ErrorResponse):  # the next start does it
            await extend_policies(bao.keeper, self._node.additions)
        completed = known
        try:
            completed = self._node.complete(known.node_id, health, known.forced)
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
        return completed

    async def _watch(self, bao: RunningBao) -> None:
        """Look regularly whether OpenBao answers, what it says, and whether it has space."""
        answered = trio.current_time()
        while trio.current_time() < answered + SILENCE:
            answers = True
            lacking = ""
            try:
                await bao.keeper.health()
            except NoResponse as error:
                # here: no reason to end an OpenBao that answers others
                answers = False
                lacking = shortage(error)
            try:
                self._read_log(bao.log)
            except OSError as error:
                lacking = said(error)
            self._metrics.up.labels(self._path).set(answers)
            if answers or lacking:
                answered = trio.current_time()
                self._node.findings[PROGRAM] = f"can't monitor OpenBao: {lacking}" if lacking else None
            await trio.sleep(_LOOK)
        _log.error(
            "embedded storage (OpenBao) does not respond; killing and restarting it. If this recurs, check this "
            "host's memory and disk",
            seconds=SILENCE,
            told="storage",
        )
        await bao.program.kill()  # `StorageNode.running` goes on from here

    async def _vouch(self, bao: RunningBao) -> None:
        """Say every few seconds that OpenBao may lead the others, as we run and its disk takes writes. Never returns.

        Raft would go on with a leader whose disk hangs, and write nothing. So its tether ends it, also if we hang, too.
        """
        leads = False
        while self._node.place is not None and self._node.place.others:
            with suppress(NoResponse):  # then `_watch` ends it
                leads = not (await bao.keeper.health()).standby
            with trio.move_on_after(WRITE) as waiting, suppress(OSError):
                if leads:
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
            bao.program.vouch(leads=leads)
            await trio.sleep(PULSE)
        await trio.sleep_forever()

    def _read_log(self, log: BaoLog) -> None:
        """Pass on what OpenBao says, and keep space for it."""
        full = False
        for meaning, words in log.troubles():
            _log.warning(meaning, openbao=words)
            full = full or meaning == DISK_FULL
        log.trim()
        if self._node.place is not None:
            self._node.folder.keep_reserve(full=full)


def _foreseen(raised: BaseException) -> EmbeddedStorageFailed | OSError | None:
    """Return the error that counts, of one or several; None if there is one that nobody expects.

    An OSError means that the disk is full, too many files are open, or a file belongs to somebody else.
    """
    found = [one for one in leaves(raised) if isinstance(one, EmbeddedStorageFailed | OSError)]
    if len(found) < len(leaves(raised)):
        return None
    return max(found, key=lambda one: isinstance(one, EmbeddedStorageUnusable))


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


_NEXT_TRY = 1.0  # seconds between two attempts
_AT_FIRST = 10.0  # seconds for which a reason lasts until it is worth a line in the log
_REMINDER = 60.0
_CREATION = 600.0  # seconds; 3 are normal, but it waits for the disk hundreds of times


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
    """Return whether OpenBao may start on this node's data.

    It must not if others went on without it after a majority was lost for good: two such nodes are a majority of the
    old cluster, and would go on with that.
    """
    if node.place is None or not node.place.others:
        return True
    ahead = outdated(completed.cluster, completed.forced, await node.peers().look(patience=CAREFUL))
    if ahead:
        kept = str(node.folder.set_aside(completed))
        _log.warning(
            "the storage cluster was recovered without this node; moved this node's old data aside, and joining "
            "again. No action is needed",
            seen_at=ahead,
            old_data=kept,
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
            with suppress(NoResponse, ErrorResponse):  # the care of the cluster does it a little later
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
    told = ""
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
        if now > since + (_REMINDER if told == reason else _AT_FIRST):
            _log.warning(
                "this node is still waiting to join or create the storage cluster. See the reason field for what to do",
                reason=reason,
                told="storage",
            )
            since = now
            told = reason
        await trio.sleep(_NEXT_TRY)
