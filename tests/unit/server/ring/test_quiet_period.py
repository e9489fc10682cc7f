"""What a single node with embedded storage guarantees while its heartbeats are reads, with the real storage client."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from typing import Any

import pytest
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.common.storage.errors import VaultResponseError
from acme_manager.common.storage.guarded import GuardedStorage
from acme_manager.common.storage.login import VaultCredentialCache, VaultLoginManager
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.quiet_period import QuietPeriod
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport
from acme_manager.common.storage.vault import VaultStorage
from acme_manager.server.ring.fence_store import FenceRecordStore
from tests.unit.server.ring.harness import Harness, Running, until, virtually

CONFIG = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="e", certificate_prefix="c")
FENCE = keys.FENCE.build_path("c")
HEARTBEAT_SECONDS = 6.2  # with the latency of storage
Records = dict[str, tuple[int, Any]]


class StorageMember(VaultTransport):
    """One node's OpenBao, with the clients that the node has for storage."""

    def __init__(self, records: Records, *, is_only_member: bool = True) -> None:
        super().__init__(CONFIG, io_timeout=5, max_connections=4)
        self.records = records
        self.stale_records: Records | None = None
        self.is_only_member = is_only_member
        self.is_read_only = False
        self.latency = 0.01
        self.write_count = 0
        metrics = StorageMetrics(CollectorRegistry())
        login = VaultLoginManager(CONFIG, self, metrics, VaultCredentialCache())
        quiet_period = QuietPeriod(lambda: self.is_only_member)
        self.storage = VaultStorage(CONFIG, self, login, metrics, quiet_period)
        self.fences = FenceRecordStore(
            self.storage,
            FENCE,
            keys.IDENTITY.build_path("c"),
            keys.GOSSIP_KEY.build_path("c"),
            is_quiet=quiet_period.is_active,
        )

    async def send_request(
        self, build_request: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False
    ) -> dict[str, Any]:
        request = build_request()
        await trio.sleep(self.latency)
        key = request.url.path.partition("/e/data/")[2]
        if request.url.path.endswith("/login"):
            return {"auth": {"client_token": "s.token", "lease_duration": 3600}}
        if request.method not in {"GET", "LIST"}:
            return self._write(key, json.loads(request.content or "{}"))
        if not key:
            return {"data": {"type": "kv", "options": {"version": "2"}, "keys": []}}
        if key not in self.records:
            raise VaultResponseError(404, [], {}, None)
        version, value = (self.stale_records or self.records)[key]
        return {"data": {"data": value, "metadata": {"version": version}}}

    def _write(self, key: str, body: dict[str, Any]) -> dict[str, Any]:
        if self.is_read_only:
            raise VaultResponseError(500, ["no space left on device"], {}, None)
        self.write_count += 1
        if "data" not in body:
            return {}
        version, _ = self.records.get(key, (0, None))
        if version != body["options"]["cas"]:
            raise VaultResponseError(400, ["check-and-set parameter did not match the current version"], {}, None)
        self.records[key] = version + 1, body["data"]
        return {"data": {"version": version + 1}}


async def start_quiet_node(harness: Harness) -> tuple[Running, StorageMember]:
    """Return a node whose quiet period has just begun, and its storage."""
    member = StorageMember({})
    node = await harness.start(1, joins=(), fences=member.fences)
    await trio.sleep(3)
    await until(member.storage.quiet_period.is_active, 20)
    return node, member


@pytest.mark.exhaustive
def test_idle_node_is_healthy_without_writes_and_notices_a_full_disk_within_five_minutes() -> None:
    async def scenario(harness: Harness) -> None:
        node, member = await start_quiet_node(harness)
        member.write_count = 0
        while not member.write_count:
            assert await member.storage.check_health() is None
            assert not node.ring.is_leadership_expiring()
            await trio.sleep(5)
        assert trio.current_time() - harness.clock.began > 240
        await until(member.storage.quiet_period.is_active, HEARTBEAT_SECONDS)
        assert node.ring.election.terms_lost == 0

        member.is_read_only = True
        await trio.sleep(270)
        assert not node.ring.is_leader()
        assert "not writes" in await member.storage.check_health()
        member.is_read_only = False
        await until(node.ring.is_leader, 10)

    virtually(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "write",
    [
        lambda storage: storage.put("c/key", {}, expected=0),
        lambda storage: storage.delete("c/key"),
        lambda storage: storage.undelete("c/key", 1),
        lambda storage: storage.get_consistent("c/key"),
    ],
)
def test_failed_write_ends_the_quiet_period(write) -> None:
    async def scenario(harness: Harness) -> None:
        node, member = await start_quiet_node(harness)
        await trio.sleep(10)
        member.is_read_only = True
        with trio.move_on_after(1), suppress(StorageUnavailable):
            await write(member.storage)
        assert "not writes" in await member.storage.check_health()
        await until(lambda: not node.ring.is_leader(), 15)

    virtually(scenario)


async def test_write_during_a_heartbeat_prevents_the_quiet_period() -> None:
    quiet_period = QuietPeriod(lambda: True)
    with quiet_period.track_write(is_fence_record=True), quiet_period.track_write():
        pass
    assert not quiet_period.is_active()


def test_frozen_storage_ends_the_term_as_soon_as_without_a_quiet_period() -> None:
    async def scenario(harness: Harness) -> None:
        node, member = await start_quiet_node(harness)
        member.latency = 3600
        await until(lambda: not node.ring.is_leader(), 15.1)

    virtually(scenario)


def test_rollback_is_noticed_by_the_next_heartbeat() -> None:
    async def scenario(harness: Harness) -> None:
        node, member = await start_quiet_node(harness)
        snapshot = dict(member.records)
        await GuardedStorage(member.storage, node.ring.storage).put("c/key", {}, expected=0)
        await until(member.storage.quiet_period.is_active, 2 * HEARTBEAT_SECONDS)
        member.records = snapshot
        with trio.fail_after(HEARTBEAT_SECONDS + 0.5):  # the node reads a second time
            await node.ring.storage.wait_for_rollback()

    virtually(scenario)


def test_restore_of_a_snapshot_with_the_same_fence_record_is_noticed_by_the_next_heartbeat() -> None:
    async def scenario(harness: Harness) -> None:
        node, member = await start_quiet_node(harness)
        command = StorageMember(member.records).fences
        identity, version = await command.read_identity()
        announced = replace(identity, generation=identity.generation + 1, overwritten=(identity.generation, version))
        await command.write_identity(announced, version)
        with trio.fail_after(HEARTBEAT_SECONDS + 0.5):
            await node.ring.storage.wait_for_rollback()

    virtually(scenario)


def test_restore_command_finds_a_quiet_leader() -> None:
    async def scenario(harness: Harness) -> None:
        _, member = await start_quiet_node(harness)
        assert await StorageMember(member.records).fences.detect_active_leader(is_run_by_server=True) == "n1"

    virtually(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["none", "full disk", "deposed storage"])
def test_second_node_never_leads_beside_a_quiet_node_and_joins(fault: str) -> None:
    async def scenario(harness: Harness) -> None:
        first, member = await start_quiet_node(harness)
        await trio.sleep(random.Random(fault).uniform(0, 12))
        harness.network.partition({first.host}, {"10.0.0.2"})
        second = await harness.start(2, joins=(1,), fences=StorageMember(member.records, is_only_member=False).fences)
        member.is_read_only = fault != "none"
        if fault == "deposed storage":
            member.is_only_member = False
            member.stale_records = dict(member.records)
        for _ in range(160):
            await trio.sleep(0.5)
            assert not (first.ring.is_leader() and second.ring.is_leader())
        assert (first if fault == "none" else second).ring.is_leader()

        member.is_read_only = False
        member.stale_records = None
        harness.network.heal()
        await until(lambda: member.records[FENCE][1]["voters"] == ["n1", "n2"], 90)

    virtually(scenario)
