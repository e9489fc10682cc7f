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

from acme_manager.errors import EmbeddedStorageFailed
from acme_manager.net.errors import reason
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import RunningBao, StorageNode
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import in_folder
from acme_manager.util.files import DISK_FULL, Rights, replacement, why_not_written

_log = structlog.get_logger(__name__)


_SNAPSHOT = "sys/storage/raft/snapshot"
_PATIENCE = 60.0
_CHUNK = 1024 * 1024
_LOOK_AT_PLAN = 60.0
_LONGEST = 3600.0


async def save_snapshot(node: StorageNode, file: Path, rights: Rights = nullcontext) -> None:
    """Write a snapshot to a file, and check it. Raises EmbeddedStorageFailed and OSError.

    `rights` are those with which the file is used.
    """
    async with _active_node(node) as client, client.stream("GET", _SNAPSHOT) as response:
        response.raise_for_status()
        with replacement(file, rights) as new:
            async for part in response.aiter_raw():
                new.write(part)
            await trio.to_thread.run_sync(_check, new, file)


async def restore_snapshot(node: StorageNode, file: Path, opening: Callable[[Path], BinaryIO]) -> None:
    """Replace the whole storage by a snapshot. Raises EmbeddedStorageFailed and OSError.

    `open_file` opens the file, which is read twice.
    """
    with opening(file) as opened:
        await trio.to_thread.run_sync(_check, opened, file)
        async with _active_node(node) as client:
            response = await client.post(_SNAPSHOT, content=_parts(partial(trio.to_thread.run_sync, opened.read)))
            if response.status_code == httpx.codes.BAD_REQUEST:
                raise EmbeddedStorageFailed(
                    f"{file} was created with a different storage secret, so nothing was restored; restore it on a "
                    "cluster that uses the original secret"
                )
            response.raise_for_status()


async def keep_snapshots(node: StorageNode, bao: RunningBao, metrics: EmbeddedMetrics) -> None:
    """Save scheduled snapshots, if they are configured, whenever this node is the active node."""
    schedule = node.snapshots
    part = "storage snapshots"
    started_at = SystemClock().now().timestamp()
    while schedule is not None:
        at = SystemClock().now()
        now = at.timestamp()
        within = partial(in_folder, schedule.folder)
        try:
            latest = await within(schedule.latest, now)
            metrics.snapshot.labels(str(node.folder.path)).set(latest)
            if now >= latest + schedule.interval and (await bao.keeper.call("GET", "sys/leader")).get("is_self"):
                await within(schedule.prepare, now)
                await within(trio.run, save_snapshot, node, file := schedule.file(at), patience=_LONGEST)
                node.saved.append(file)
                await within(schedule.tidy, now)
        except (NoResponse, ErrorResponse):  # there is no leader, which others report
            pass
        except (EmbeddedStorageFailed, OSError) as error:
            cause = why_not_written(error, schedule.folder, optional=True) if isinstance(error, OSError) else error
            node.findings[part] = f"no snapshot could be saved in {schedule.folder}: {cause}"
            _log.warning(
                "scheduled storage snapshot failed; retrying. Check that snapshot_path is writable and has free space",
                folder=str(schedule.folder),
                error=str(error),
                told="storage",
            )
            if isinstance(error, OSError) and error.errno in DISK_FULL:
                schedule.make_room(now)
        else:  # another node may save them elsewhere, or none
            late = now - max(latest, started_at) > 2 * schedule.interval
            message = (
                f"no recent snapshot in {schedule.folder}: set snapshot_path on every node to a directory that all "
                "nodes share"
            )
            node.findings[part] = message if late else None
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
        async with node.keeper(node.keys) as admin_client:
            url = (await admin_client.call("GET", "sys/leader")).get("leader_address")
    except (NoResponse, ErrorResponse) as error:
        raise EmbeddedStorageFailed(
            f"the storage cluster is unavailable: {error}. See `acme-manager-server storage status`"
        ) from error
    if not url:
        raise EmbeddedStorageFailed("the storage cluster has no active node; see `acme-manager-server storage status`")
    started_at = trio.current_time()
    headers = {"X-Vault-Token": admin_client.token}
    tls = node.peers().tls
    try:
        async with httpx.AsyncClient(
            base_url=f"{url}/v1/", headers=headers, verify=tls, trust_env=False, timeout=_PATIENCE
        ) as client:
            yield client
    except httpx.HTTPError as error:
        after = f"after {trio.current_time() - started_at:.0f} s (the limit is one hour)"
        raise EmbeddedStorageFailed(
            f"the snapshot failed at {url} {after}: {reason(error)}. "
            "Check `acme-manager-server storage status`, then try again"
        ) from error
