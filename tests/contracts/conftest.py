from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from queue import Queue
from typing import TypeVar
from uuid import uuid4

import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.vault import open_vault
from tests.fakes.storage import MemoryStorage
from tests.integration.storage.roles import make_role
from tests.support.servers.openbao import openbao
from tests.support.servers.s3 import S3Server, s3

Part = TypeVar("Part")
Opener = Callable[[], AbstractAsyncContextManager[Storage]]


class _FixedClock:
    def now(self) -> datetime:
        return datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


@contextmanager
def held(part: AbstractAsyncContextManager[Part]) -> Iterator[Part]:
    """Keep a server running across tests, on an event loop in a thread, since each test has its own loop."""
    started: Queue[tuple[Part, Callable[[], None]] | None] = Queue()

    async def hold() -> None:
        try:
            async with part as server:
                token, stopping = trio.lowlevel.current_trio_token(), trio.Event()
                started.put((server, lambda: token.run_sync_soon(stopping.set)))
                await stopping.wait()
        finally:
            started.put(None)

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(trio.run, hold)
        running = started.get(timeout=60)
        if running is not None:
            server, stop = running
            yield server
            stop()
        future.result(timeout=60)


@asynccontextmanager
async def _vault(folder: Path) -> AsyncIterator[VaultConfig]:
    async with openbao(folder) as server:
        yield await make_role(server)


@pytest.fixture(scope="module")
def vault_config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VaultConfig]:
    with held(_vault(tmp_path_factory.mktemp("vault"))) as config:
        yield config


@pytest.fixture(scope="module")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with held(s3(tmp_path_factory.mktemp("s3"))) as server:
        yield server


@pytest.fixture(params=["memory", "vault"])
def opener(request: pytest.FixtureRequest) -> Opener:
    if request.param == "vault":
        config = request.getfixturevalue("vault_config")
        return lambda: open_vault(config, CollectorRegistry())

    @asynccontextmanager
    async def open_memory() -> AsyncIterator[MemoryStorage]:
        yield MemoryStorage(_FixedClock())

    return open_memory


@pytest.fixture
async def storage(opener: Opener) -> AsyncIterator[Storage]:
    async with opener() as opened:
        yield opened


@pytest.fixture
def folder() -> str:
    """A folder that no other test uses."""
    return f"certificates/{uuid4()}"
