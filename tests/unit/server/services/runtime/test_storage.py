"""Storage for commands, which run the embedded one if no server does."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.model import CommonConfig, Config, Flags, VaultConfig
from acme_manager.server.services.runtime import storage, storage_node


@pytest.mark.parametrize(
    ("restores", "forced", "others"), [(False, False, True), (True, False, False), (True, True, True)]
)
async def test_a_command_knows_the_other_nodes_from_the_configuration_unless_it_may_join_them_by_mistake(
    monkeypatch: pytest.MonkeyPatch, restores: bool, forced: bool, others: bool
) -> None:
    join_members = []

    @asynccontextmanager
    async def run(_config: Config, flags: Flags, *_: Any, **_named: Any) -> AsyncIterator[None]:
        join_members.append(flags.ring_join_members)
        yield

    monkeypatch.setattr(storage_node, "run_storage_node", run)
    embedded = EmbeddedConfig()
    vault = VaultConfig.for_embedded_storage(embedded.socket, "role", "secret")
    config = Config(
        common=CommonConfig(ring_members=("127.0.0.2", "127.0.0.3")), issuers={}, vault=vault, embedded=embedded
    )
    flags = Flags(ring_force_new_cluster=forced)
    async with storage.run_embedded_storage(config, flags, CollectorRegistry(), may_create=restores):
        assert join_members == ["127.0.0.2,127.0.0.3" if others else ""]
