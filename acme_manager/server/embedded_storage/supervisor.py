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

from acme_manager.common.build import locate_manual_page
from acme_manager.common.errors import EmbeddedStorageFailed, EmbeddedStorageUnusable
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.markers import StorageMarkers
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import flatten_exception_group, run_in_background
from acme_manager.server.embedded_storage.decisions import (
    CLUSTER_COMPONENT,
    RaftMembership,
)
from acme_manager.server.embedded_storage.folder import (
    DataMarker,
    describe_resource_shortage,
    format_error_with_filename,
)
from acme_manager.server.embedded_storage.handover import RejoinCheck, hand_over_storage
from acme_manager.server.embedded_storage.joining import join_or_create_storage, keep_data_unless_superseded
from acme_manager.server.embedded_storage.maintenance import maintain_raft_cluster
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.node import (
    RunningBao,
    StorageNode,
    StorageNodeAddress,
    upgrade_role_policies,
    wait_until_usable,
)
from acme_manager.server.embedded_storage.program import DISK_FULL, BaoLog, require_compatible_openbao_version
from acme_manager.server.embedded_storage.snapshots import run_scheduled_snapshots
from acme_manager.server.embedded_storage.step_down import kill_if_stuck_after_step_down
from acme_manager.server.embedded_storage.timeouts import (
    DISK_PROBE_INTERVAL_SECONDS,
    DISK_PROBE_TIMEOUT_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    UNRESPONSIVE_TIMEOUT_SECONDS,
)

_log = structlog.get_logger(__name__)

PROGRAM_COMPONENT = "storage program"  # the part of `/ready` that is about this node's OpenBao
_STARTUP_TIMEOUT_SECONDS = 15.0  # then a starting server serves what it can without storage
_RESTART_BACKOFF = Backoff(0.1, 30.0)
_BACKOFF_RESET_SECONDS = 60.0  # a failure after this time is not a consequence of the previous failure
_HEALTH_CHECK_INTERVAL_SECONDS = 2.0
# For commands that start the storage themselves.
_COMMAND_TIMEOUT_SECONDS = 60.0
_COMMAND_POLL_SECONDS = 0.1


@attrs.define(eq=False, repr=False)
class OpenBaoSupervisor:
    """Runs OpenBao for as long as `run` runs."""

    _node: StorageNode
    _metrics: EmbeddedMetrics
    _rejoin_check: RejoinCheck = attrs.field(
        init=False, default=attrs.Factory(lambda self: RejoinCheck(self._node), takes_self=True)
    )
    usable: trio.Event = attrs.field(factory=trio.Event, init=False)
    """Set once storage has been usable for the first time."""

    @property
    def _path(self) -> str:
        return str(self._node.folder.path)

    @property
    def address(self) -> StorageNodeAddress | None:
        """This node's address in the storage cluster, or None if there is no cluster."""
        return self._node.address

    @property
    def markers(self) -> StorageMarkers | None:
        """The records that this cluster has data, including those on Kubernetes."""
        return self._node.markers

    def get_member_hosts(self) -> Collection[str] | None:
        """Return the hosts of the storage cluster, including those that are down; None while they are unknown."""
        if self._node.raft_hosts is None and not self._node.may_have_peers:
            return ()
        return self._node.raft_hosts

    def is_only_member(self) -> bool:
        """Return True if Raft has last reported no other member, so that no other OpenBao can accept writes.

        A node may have joined since, but without a vote: maintenance.py records a member before promoting the member.
        """
        return self.address is not None and self._node.raft_hosts == frozenset({self.address.host})

    async def check_rejoined(self) -> str | None:
        """Return why this node is not yet a healthy member of the storage cluster after its start, or None."""
        if not self.usable.is_set():
            return self._node.problems.get(CLUSTER_COMPONENT) or "this node's embedded storage is still starting"
        return await self._rejoin_check.find_error()

    async def hand_over(self) -> None:
        """Prepare the storage cluster for the stop of this node. Storage stays usable."""
        if self.usable.is_set():
            await hand_over_storage(self._node)

    def schedule_node_removal(self, host: str) -> None:
        """Remove a permanently lost node from the storage cluster at the next maintenance run."""
        self._node.hosts_to_remove.add(host)

    async def wait_until_usable_for_command(self) -> None:
        """Return once storage is usable. Raises EmbeddedStorageFailed if that requires nodes that are down."""
        with trio.move_on_after(_COMMAND_TIMEOUT_SECONDS):
            while not self.usable.is_set():
                if reason := self._node.problems.get(CLUSTER_COMPONENT):
                    raise EmbeddedStorageFailed(
                        f"{reason}. If you stopped all servers on purpose, repeat this command with "
                        "--ring.force-new-cluster on the node that was stopped last. Changes that only the other nodes "
                        "have are then lost. When the command has finished, start that node before the others"
                    )
                await trio.sleep(_COMMAND_POLL_SECONDS)

    async def check_health(
        self,
        share_disk_status: Callable[[str], Collection[str]] = lambda _host: (),
        snapshot_saved: Callable[[Path], None] = lambda _file: None,
    ) -> Mapping[str, str | None]:
        """Return the components that `/ready` shows beside storage itself, each with its problem or None.

        `share_disk_status` announces to the other nodes that this host has free disk space ("" if it has none), and
        returns their hosts that have free space. `snapshot_saved` is called with the file of each new scheduled
        snapshot.
        """
        while self._node.unaudited_snapshots:
            snapshot_saved(self._node.unaudited_snapshots.pop(0))
        free, is_low = self._node.folder.check_free_space()
        copies = {}  # this component appears only if an administrator has to act
        if (marker_file := self._node.folder.exposed_copies_marker).exists():
            copies["storage copies"] = (
                f"an earlier release stored the encryption keys in {self._path}, so a copy of this directory from "
                "that time, such as a backup, can decrypt current data too. Delete these copies, or recreate the "
                f"storage (see {locate_manual_page('installation/storage.md')}). If no such copies exist, "
                f"remove {marker_file} to clear this alert"
            )
        self._metrics.free.labels(self._path).set(free)
        self._node.hosts_with_free_disk.clear()
        self._node.hosts_with_free_disk.update(
            share_disk_status(self._node.address.host if self._node.address and not is_low else "")
        )
        return {
            **self._node.problems,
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
        delays = iter(_RESTART_BACKOFF)
        self._metrics.initialize_counters(self._path)
        while True:
            started_at = trio.current_time()
            try:
                await self._run_openbao_until_removed()
            except (EmbeddedStorageFailed, OSError, BaseExceptionGroup) as raised:
                error = _select_expected_error(raised)
                if error is None or (not self.usable.is_set() and self._is_permanent_failure(error)):
                    raise
                if trio.current_time() - started_at > _BACKOFF_RESET_SECONDS:
                    delays = iter(_RESTART_BACKOFF)
                delay = next(delays)
                _log.warning(
                    "embedded storage (OpenBao) exited and will be restarted. If this recurs, fix the cause shown in "
                    "the error field",
                    error=format_error_with_filename(error),
                    retry_in=delay,
                )
                self._metrics.restarts.labels(self._path).inc()
                if delay > _RESTART_BACKOFF.initial_delay:
                    self._node.problems[PROGRAM_COMPONENT] = (
                        f"OpenBao keeps exiting: {format_error_with_filename(error)}"
                    )
                await trio.sleep(delay)
            finally:
                self._metrics.up.labels(self._path).set(0)

    def _is_permanent_failure(self, error: EmbeddedStorageFailed | OSError) -> bool:
        if isinstance(error, EmbeddedStorageUnusable) or self._node.address is None:
            return True
        return isinstance(error, EmbeddedStorageFailed) and not self._node.may_have_peers and self._node.folder.is_new

    async def _run_openbao_until_removed(self) -> None:
        """Run OpenBao until this node is no longer a member. Raises EmbeddedStorageFailed if it ends before."""
        folder = self._node.folder
        node = self._node
        if node.address is not None:
            folder.maintain_space_reserve()
        stored_marker = folder.data_marker
        await require_compatible_openbao_version("" if stored_marker is None else stored_marker.version)
        if stored_marker is not None and not await keep_data_unless_superseded(node, stored_marker):
            stored_marker = None
        if stored_marker is None and node.may_have_peers:
            await join_or_create_storage(node)
            stored_marker = folder.data_marker
        if stored_marker is None:
            if loss_reason := await node.explain_why_not_to_start_empty():
                raise EmbeddedStorageUnusable(f"{folder.path}: {loss_reason}")
            node.prepare_empty_data_folder()
        elif stored_marker.alone:
            folder.write_single_member_peers_file(stored_marker.node_id, node.raft_address)
        marker = stored_marker or DataMarker(node_id=node.generate_raft_node_id())
        async with node.run_openbao(marker.node_id, create=stored_marker is None) as bao:
            loops = (
                partial(self._monitor_openbao, bao),
                partial(self._send_heartbeats, bao),
                partial(kill_if_stuck_after_step_down, node, bao),
                partial(run_scheduled_snapshots, node, bao, self._metrics),
            )
            async with run_in_background(*loops) as nursery:
                if stored_marker is None:
                    marker = await self._wait_until_usable(bao, marker)
                else:  # which never happens if this node was removed
                    nursery.start_soon(self._wait_until_usable, bao, marker)
                membership = await maintain_raft_cluster(node, bao, marker, self._metrics)
        self._prepare_data_for_restart(marker, membership)

    def _prepare_data_for_restart(self, marker: DataMarker, membership: RaftMembership) -> None:
        """Adapt this node's data to its changed membership, while OpenBao does not run."""
        folder = self._node.folder
        if membership is RaftMembership.MOVED_ALONE:
            folder.write_data_marker(replace(marker, alone=True))
        elif membership is RaftMembership.RECOVERED:
            _log.info("'storage recover' was run on this node; restarting storage with this node as the only member")
        else:
            old_data = str(folder.move_data_aside(marker))
            _log.warning(
                "this node was removed from the storage cluster; moved its old data aside, and joining again. No "
                "action is needed",
                old_data=old_data,
            )

    async def _wait_until_usable(self, bao: RunningBao, marker: DataMarker) -> DataMarker:
        """Wait until OpenBao is usable, and record its version and cluster ID in the data marker."""
        health = await wait_until_usable(self._node, bao)
        with suppress(VaultNoResponseError, VaultResponseError):  # the next start does it
            await upgrade_role_policies(bao.admin_client, self._node.dev_options)
        updated_marker = marker
        try:
            updated_marker = self._node.mark_data_complete(marker.node_id, health, marker.forced)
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

    async def _monitor_openbao(self, bao: RunningBao) -> None:
        """Check OpenBao's health, log and disk space periodically, and kill OpenBao if it stops responding."""
        silent_seconds = 0.0
        while silent_seconds < UNRESPONSIVE_TIMEOUT_SECONDS:
            started_at = trio.current_time()
            is_responding = True
            local_problem = ""
            try:
                health = await bao.admin_client.fetch_health()
                if health.standby or health.sealed:
                    bao.found_inactive.notify()
            except VaultNoResponseError as error:
                bao.found_inactive.notify()
                # A shortage in this process is no reason to kill an OpenBao that responds to others.
                is_responding = False
                local_problem = describe_resource_shortage(error)
            try:
                self._forward_log_problems(bao.log)
            except OSError as error:
                local_problem = format_error_with_filename(error)
            self._metrics.up.labels(self._path).set(is_responding)
            if is_responding or local_problem:
                silent_seconds = 0.0
                self._node.problems[PROGRAM_COMPONENT] = (
                    f"can't monitor OpenBao: {local_problem}" if local_problem else None
                )
            else:  # time beyond the request's timeout is a stall of this process, and says nothing about OpenBao
                silent_seconds += min(trio.current_time() - started_at, REQUEST_TIMEOUT_SECONDS)
                silent_seconds += _HEALTH_CHECK_INTERVAL_SECONDS
            await trio.sleep(_HEALTH_CHECK_INTERVAL_SECONDS)
        _log.error(
            "embedded storage (OpenBao) does not respond; killing and restarting it. If this recurs, check this "
            "host's memory and disk",
            seconds=UNRESPONSIVE_TIMEOUT_SECONDS,
            alerted_as="storage",
        )
        await bao.program.kill()  # `StorageNode.running` goes on from here

    async def _send_heartbeats(self, bao: RunningBao) -> None:
        """Send heartbeats to the watchdog for as long as the disk accepts writes. Never returns.

        Raft would keep a leader whose disk hangs, and write nothing. The watchdog stops such a leader, even if this
        process hangs too.
        """
        is_leader = False
        while self._node.may_have_peers:
            with suppress(VaultNoResponseError):  # then `_monitor_openbao` ends it
                is_active = not (await bao.admin_client.fetch_health()).standby
                is_leader = is_active and bool(self.address and self.address.other_members)
            with trio.move_on_after(DISK_PROBE_TIMEOUT_SECONDS) as waiting, suppress(OSError):
                if is_leader:
                    await trio.to_thread.run_sync(self._node.folder.write_disk_probe, abandon_on_cancel=True)
            if waiting.cancelled_caught:
                self._node.problems[PROGRAM_COMPONENT] = (
                    f"writes to the disk of {self._path} hang: check the disk. Another node leads the storage meanwhile"
                )
                _log.error(
                    "writes to the storage disk hang; handing storage leadership to another node. Check this node's "
                    "disk",
                    path=self._path,
                    alerted_as="storage",
                )
                self._metrics.handovers.labels(self._path, "disk").inc()
                break
            bao.program.send_watchdog_heartbeat(is_leader=is_leader)
            await trio.sleep(DISK_PROBE_INTERVAL_SECONDS)
        await trio.sleep_forever()

    def _forward_log_problems(self, log: BaoLog) -> None:
        """Log the problems in OpenBao's log, rotate that log, and maintain the reserve of disk space."""
        full = False
        for meaning, message in log.read_new_problems():
            _log.warning(meaning, openbao=message)
            full = full or meaning == DISK_FULL
        log.rotate_if_large()
        if self._node.address is not None:
            self._node.folder.maintain_space_reserve(full=full)


def _select_expected_error(raised: BaseException) -> EmbeddedStorageFailed | OSError | None:
    """Return the most significant of the raised errors, or None if any of them is unexpected.

    An OSError means that the disk is full, too many files are open, or a file belongs to another user.
    """
    expected_errors = [
        error for error in flatten_exception_group(raised) if isinstance(error, EmbeddedStorageFailed | OSError)
    ]
    if len(expected_errors) < len(flatten_exception_group(raised)):
        return None
    return max(expected_errors, key=lambda error: isinstance(error, EmbeddedStorageUnusable))


@asynccontextmanager
async def open_embedded_storage(node: StorageNode, metrics: EmbeddedMetrics) -> AsyncIterator[OpenBaoSupervisor]:
    """Run embedded storage until the block ends. The block starts once it is usable, or after some seconds.

    Raises EmbeddedStorageFailed if it does not start for a reason that lasts.
    """
    supervisor = OpenBaoSupervisor(node, metrics)
    async with run_in_background(supervisor.run):
        with trio.move_on_after(_STARTUP_TIMEOUT_SECONDS):
            await supervisor.usable.wait()
        if not supervisor.usable.is_set():
            _log.warning(
                "embedded storage is not ready yet; the server starts anyway and waits for storage in the "
                "background. If this persists, run 'acme-manager-server storage status'"
            )
        yield supervisor
