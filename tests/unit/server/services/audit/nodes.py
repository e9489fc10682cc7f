"""Nodes that run only the audit log."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import attrs
import trio
import trio.testing
from prometheus_client import CollectorRegistry

from acme_manager.common.errors import RecordTooLarge, StorageUnavailable
from acme_manager.common.storage.vault import count_json_strings
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.services.audit.log import AuditLog
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.services.harness import MovableClock, audit_on

FOLDER = "certificates/.acme-manager/audit"


class AuditStorage(MemoryStorage):
    """Storage that counts reads, can fail before the head is written, and enforces OpenBao's string limit."""

    reads = 0
    headless = False
    max_strings = 1000
    banned = "banned"

    async def get(self, key: str, version: int | None = None) -> Any:
        self.reads += 1
        return await super().get(key, version)

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if self.headless and key.endswith("/head"):
            raise StorageUnavailable("power is out")
        if count_json_strings(value) > self.max_strings or self.banned in str(value):
            raise RecordTooLarge("it exceeds max_request_json_strings")
        return await super().put(key, value, expected=expected)


@attrs.frozen(kw_only=True)
class AuditNode:
    """A node with its own or a shared map, on the cluster's storage."""

    cluster: SingleNode
    storage: AuditStorage
    clock: MovableClock
    audit: AuditLog
    registry: CollectorRegistry

    def does(self, object: str, **facts: Any) -> None:
        plant_entry(
            self.audit, **{"actor": "API key", "action": "token.create", "status": 201, "object": object, **facts}
        )

    def metric(self, name: str, **labels: str) -> float | None:
        return self.registry.get_sample_value(f"acme_manager_audit_{name}", labels)

    async def search_results(self, query: AuditSearchCriteria | None = None, limit: int = 1000) -> list[str]:
        page = await self.audit.search(query or AuditSearchCriteria(), limit=limit)
        assert page.complete
        return [entry.object for entry in page.entries]

    async def stored(self) -> list[str]:
        """The objects of all entries in storage, the oldest first."""
        records = [
            (await self.storage.get(key)).value for key in await self.storage.list(FOLDER) if key != f"{FOLDER}/head"
        ]
        return [entry.get("object", "") for record in records for entry in (record or {})["entries"]]

    async def whole(self) -> bool:
        return not (await self.audit.verify_hash_chain()).breaks


@asynccontextmanager
async def node(
    cluster: SingleNode | None = None, storage: AuditStorage | None = None, folder: Path | None = None
) -> AsyncIterator[AuditNode]:
    clock, cluster, registry = MovableClock(), cluster or SingleNode(), CollectorRegistry()
    storage = storage or AuditStorage(clock)
    audit = audit_on(cluster, storage, clock, registry, folder)
    with audit.subscribed():
        yield AuditNode(cluster=cluster, storage=storage, clock=clock, audit=audit, registry=registry)


@asynccontextmanager
async def leader(
    cluster: SingleNode | None = None, storage: AuditStorage | None = None, folder: Path | None = None
) -> AsyncIterator[AuditNode]:
    async with node(cluster, storage, folder) as node_under_test, run_in_background(lambda: node_under_test.audit(1)):
        await trio.testing.wait_all_tasks_blocked()
        yield node_under_test


def copy_of(cluster: SingleNode, *without: str) -> SingleNode:
    """Return another node's copy of the map, which lacks some keys."""
    copy = SingleNode("other")
    for key, value in cluster.items(""):
        if key not in without:
            copy.put(key, value)
    return copy


def files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file()]
