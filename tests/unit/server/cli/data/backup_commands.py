"""Runs the backup commands on in-memory storage."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace

import pyrage

from acme_manager.common.config.model import CommonConfig, Config, VaultConfig
from acme_manager.common.storage import keys
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.cli import dry_run
from acme_manager.server.cli.data import backup, backup_source, restore
from acme_manager.server.cli.data.storage_flags import DryRunFlags, RestoreFlags
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from tests.fakes.storage import MemoryStorage

VAULT = VaultConfig.for_embedded_storage(None, "role", "secret")
CONFIG = Config(common=CommonConfig(), issuers={}, vault=VAULT)
IDENTITY = keys.IDENTITY.build_path(VAULT.certificate_prefix)
CERTIFICATE = f"{VAULT.certificate_prefix}/web/ca/www.example.com"


class Commands:
    """Runs the commands on in-memory storage, at the time `now`."""

    def __init__(self, folder, monkeypatch):
        self.directory = folder / "backups"
        self.directory.mkdir()
        self.now = datetime(2026, 1, 1, tzinfo=UTC)
        self.key = pyrage.x25519.Identity.generate()
        self.key_file = folder / "key"
        self.key_file.write_text(str(self.key))
        self.storage = None
        for module in (backup, restore, dry_run):
            monkeypatch.setattr(module, "open_storage", lambda *_, **_options: nullcontext(self.storage))
        for module in (backup, restore):
            monkeypatch.setattr(module, "audit_command", lambda *_: nullcontext())
        for module in (backup, backup_source):
            monkeypatch.setattr(module, "SystemClock", lambda: SimpleNamespace(now=lambda: self.now))
        monkeypatch.setattr(restore, "PackingStorage", lambda storage: storage)

    async def back_up(self, storage, target=None, **flags):
        self.storage = storage
        recipients = (str(self.key.to_public()),)
        await backup.write_backup(CONFIG, DryRunFlags(backup_recipient=recipients, **flags), target or self.directory)

    async def restore(self, file, storage=None, **flags):
        self.storage = storage or MemoryStorage(SystemClock())
        await restore.restore_backup(CONFIG, RestoreFlags(backup_identity_file=str(self.key_file), **flags), file)
        return self.storage

    def list_files(self):
        return set(self.directory.iterdir())


def create_storage(storage_id, content="certificate"):
    storage = MemoryStorage(SystemClock())
    if storage_id:
        storage.seed(IDENTITY, identity_to_json(StorageIdentity(id=storage_id)))
    if content:
        storage.seed(CERTIFICATE, {"cert": content})
    return storage
