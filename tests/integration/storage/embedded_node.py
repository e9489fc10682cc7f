"""Starts embedded storage on a single node."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.config.model import CommonConfig, Config, EmbeddedConfig, Flags, VaultConfig
from acme_manager.common.storage.vault import VaultStorage
from acme_manager.server.services.runtime.storage import open_storage
from tests.integration.dev.processes import children

KEY = "certificates/alice/one"
FLAGS = Flags(ring_instance_addr="127.0.0.1")


def build_config(folder: Path, secret: StorageSecret, port: int) -> Config:
    embedded = EmbeddedConfig(path=folder, secret=secret, port=port)
    vault = VaultConfig.for_embedded_storage(embedded.socket, "manager", secret.secret_id("manager"))
    return Config(common=CommonConfig(), issuers={}, vault=vault, embedded=embedded)


@asynccontextmanager
async def open_test_storage(config: Config) -> AsyncIterator[VaultStorage]:
    with trio.fail_after(60):
        async with open_storage(config, FLAGS, CollectorRegistry()) as storage:
            yield storage


def find_openbao_pid() -> int:
    """The process id of the OpenBao that we have started."""
    ours = b"\0server\0-config=/proc/"  # others may be kept from test to test
    [pid] = [child for child in children(os.getpid()) if ours in Path(f"/proc/{child}/cmdline").read_bytes()]
    return pid
