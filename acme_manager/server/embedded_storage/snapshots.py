"""Saves, restores and schedules Raft snapshots of embedded storage.

A snapshot can be restored only with the storage secret that was in use when it was saved.
"""

from __future__ import annotations

import gzip
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import BinaryIO

import httpx
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import EmbeddedStorageFailed
from acme_manager.common.net.errors import describe_connection_error
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import run_folder_io_in_thread
from acme_manager.common.util.files import (
    DISK_FULL_ERRNOS,
    PrivilegeContextFactory,
    describe_write_error,
    open_for_atomic_replace,
)
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.node import RunningBao, StorageNode

_log = structlog.get_logger(__name__)


_SNAPSHOT_PATH = "sys/storage/raft/snapshot"
_IDLE_TIMEOUT_SECONDS = 60.0
_CHUNK_BYTES = 1024 * 1024
_SCHEDULE_CHECK_INTERVAL_SECONDS = 60.0
_SNAPSHOT_TIMEOUT_SECONDS = 3600.0


async def save_snapshot(node: StorageNode, file: Path, rights: PrivilegeContextFactory = nullcontext) -> None:
    """Write a snapshot to a file, and check it. Raises EmbeddedStorageFailed and OSError.

    `rights` are those with which the file is used.
    """
    async with _connect_to_active_node(node) as client, client.stream("GET", _SNAPSHOT_PATH) as response:
        response.raise_for_status()
        with open_for_atomic_replace(file, rights) as new:
            async for part in response.aiter_raw():
                new.write(part)
            await trio.to_thread.run_sync(_verify_snapshot_file, new, file)


async def restore_snapshot(node: StorageNode, file: Path, open_file: Callable[[Path], BinaryIO]) -> None:
    """Replace the whole storage by a snapshot. Raises EmbeddedStorageFailed and OSError.

    `open_file` opens the file, which is read twice.
    """
    with open_file(file) as opened:
        await trio.to_thread.run_sync(_verify_snapshot_file, opened, file)
        async with _connect_to_active_node(node) as client:
            response = await client.post(
                _SNAPSHOT_PATH, content=_iterate_chunks(partial(trio.to_thread.run_sync, opened.read))
            )
            if response.status_code == httpx.codes.BAD_REQUEST:
                raise EmbeddedStorageFailed(
                    f"{file} was created with a different storage secret, so nothing was restored; restore it on a "
                    "cluster that uses the original secret"
                )
            response.raise_for_status()


async def verify_snapshot(file: Path, open_file: Callable[[Path], BinaryIO]) -> None:
    """Raise EmbeddedStorageFailed or OSError unless the file is a whole snapshot."""
    with open_file(file) as opened:
        await trio.to_thread.run_sync(_verify_snapshot_file, opened, file)


async def run_scheduled_snapshots(node: StorageNode, bao: RunningBao, metrics: EmbeddedMetrics) -> None:
    """Save scheduled snapshots, if they are configured, whenever this node is the active node."""
    schedule = node.snapshots
    part = "storage snapshots"
    started_at = SystemClock().now().timestamp()
    while schedule is not None:
        at = SystemClock().now()
        unix_now = at.timestamp()
        within = partial(run_folder_io_in_thread, schedule.folder)
        try:
            schedule = replace(schedule, cluster=await _fetch_short_cluster_id(bao))
            latest = await within(schedule.find_latest_snapshot_time, unix_now)
            metrics.snapshot.labels(str(node.folder.path)).set(latest)
            if unix_now >= latest + schedule.interval and (
                await bao.admin_client.send_request("GET", "sys/leader")
            ).get("is_self"):
                await within(schedule.prepare_snapshot_folder, unix_now)
                await within(
                    trio.run,
                    save_snapshot,
                    node,
                    file := schedule.make_snapshot_path(at),
                    timeout=_SNAPSHOT_TIMEOUT_SECONDS,
                )
                node.unaudited_snapshots.append(file)
                await within(schedule.remove_excess_snapshots, unix_now)
                if foreign_count := await within(schedule.count_foreign_snapshots):
                    _log.info(
                        "kept snapshots that lack this cluster's ID in their name; delete them when you no longer need "
                        "them",
                        folder=str(schedule.folder),
                        count=foreign_count,
                    )
        except (VaultNoResponseError, VaultResponseError):  # there is no leader, which others report
            pass
        except (EmbeddedStorageFailed, OSError) as error:
            cause = describe_write_error(error, schedule.folder, optional=True) if isinstance(error, OSError) else error
            node.problems[part] = f"no snapshot could be saved in {schedule.folder}: {cause}"
            _log.warning(
                "scheduled storage snapshot failed; retrying. Check that snapshot_path is writable and has free space",
                folder=str(schedule.folder),
                error=str(error),
                alerted_as="storage",
            )
            if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
                schedule.remove_oldest_for_space(unix_now)
        else:  # another node may save them elsewhere, or none
            late = unix_now - max(latest, started_at) > 2 * schedule.interval
            message = (
                f"no recent snapshot in {schedule.folder}: set snapshot_path on every node to a directory that all "
                "nodes share"
            )
            node.problems[part] = message if late else None
        await trio.sleep(_SCHEDULE_CHECK_INTERVAL_SECONDS)


async def _fetch_short_cluster_id(bao: RunningBao) -> str:
    """Return the start of OpenBao's cluster ID. Raises VaultNoResponseError until OpenBao knows the ID."""
    cluster_id = (await bao.admin_client.fetch_health()).cluster_id
    if not cluster_id:
        raise VaultNoResponseError("has not reported its cluster ID yet")
    return cluster_id[:8]


async def _iterate_chunks(read: Callable[[int], Awaitable[bytes]]) -> AsyncIterator[bytes]:
    while part := await read(_CHUNK_BYTES):
        yield part


def _verify_snapshot_file(file: BinaryIO, name: Path) -> None:
    """Read all of a file, and go back to its beginning. Raises EmbeddedStorageFailed if it is not a whole snapshot."""
    file.seek(0)
    try:
        with gzip.open(file) as content:
            while content.read(_CHUNK_BYTES):
                pass
    except (gzip.BadGzipFile, EOFError) as error:
        raise EmbeddedStorageFailed(
            f"{name} is damaged or is not a complete snapshot: {error}. Use another snapshot file"
        ) from error
    file.seek(0)


@asynccontextmanager
async def _connect_to_active_node(node: StorageNode) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of the node that can take snapshots, and restore them."""
    try:
        async with node.make_admin_client(node.keys) as admin_client:
            url = (await admin_client.send_request("GET", "sys/leader")).get("leader_address")
    except (VaultNoResponseError, VaultResponseError) as error:
        raise EmbeddedStorageFailed(
            f"the storage cluster is unavailable: {error}. See `acme-manager-server storage status`"
        ) from error
    if not url:
        raise EmbeddedStorageFailed("the storage cluster has no active node; see `acme-manager-server storage status`")
    started_at = trio.current_time()
    headers = {"X-Vault-Token": admin_client.token}
    tls = node.make_peer_client().tls
    try:
        async with httpx.AsyncClient(
            base_url=f"{url}/v1/", headers=headers, verify=tls, trust_env=False, timeout=_IDLE_TIMEOUT_SECONDS
        ) as client:
            yield client
    except httpx.HTTPError as error:
        after = f"after {trio.current_time() - started_at:.0f} s (the limit is one hour)"
        raise EmbeddedStorageFailed(
            f"the snapshot failed at {url} {after}: {describe_connection_error(error)}. "
            "Check `acme-manager-server storage status`, then try again"
        ) from error
