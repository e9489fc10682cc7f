"""Creates and restores backups in memory."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch

from acme_manager.server.cli.data import storage as storage_commands
from acme_manager.server.services.backup.backup import BackupCreator, BackupHeader, BackupReader, BackupRestorer
from tests.fakes.storage import MemoryStorage

STORAGE_PREFIXES = {"certificate_prefix": "certificates", "token_prefix": "tokens"}
START = BackupHeader(id="b1", made="2026-12-21T22:00:00Z", cluster="production")


async def create_backup_bytes(storage: MemoryStorage, prefixes: Any = STORAGE_PREFIXES) -> bytes:
    pieces: list[bytes] = []

    async def send(piece: bytes) -> None:
        pieces.append(piece)

    await BackupCreator(storage=storage, prefixes=prefixes).stream_backup(START, send)
    return b"".join(pieces)


async def read(content: bytes, on_secrets: Any = None) -> BackupReader:
    reader = BackupReader(on_secrets)
    for first in range(0, len(content), 100):  # lines are cut anywhere
        await reader.feed_chunk(content[first : first + 100])
    return reader


async def restore(
    content: bytes,
    storage: MemoryStorage,
    prefixes: Any = STORAGE_PREFIXES,
    *,
    replacing: bool = False,
    as_test_copy: bool = False,
) -> None:
    restoring = BackupRestorer(storage=storage, prefixes=prefixes, as_test_copy=as_test_copy)
    whole = await read(content)
    overwritten = await restoring.prepare_storage(
        *whole.finish_and_verify(), replace_existing=replacing, is_backup_empty=whole.empty
    )
    await read(content, restoring.restore_secrets)
    await restoring.finish_restore(overwritten)


async def replace_data(content: bytes, storage: MemoryStorage) -> None:
    await restore(content, storage, replacing=True)


async def restore_as_snapshot(content: bytes, storage: MemoryStorage) -> None:
    """Run `storage restore-snapshot` with a snapshot that has the data of a backup."""

    async def write_secrets(secrets):
        for secret in secrets:
            storage.seed(f"{STORAGE_PREFIXES[secret.below]}/{secret.key}", secret.versions[-1] or {})

    async def restore_snapshot(*_arguments):
        for prefix in STORAGE_PREFIXES.values():
            for path in await storage.list(prefix):
                await storage.purge(path)
        await read(content, write_secrets)

    snapshots = AsyncMock(restore_snapshot=restore_snapshot)
    with patch.multiple(storage_commands, snapshots=snapshots, open_vault=lambda *_: nullcontext(storage)):
        await storage_commands._restore_into_running_cluster(MagicMock(), AsyncMock(), Mock(**STORAGE_PREFIXES), Mock())
