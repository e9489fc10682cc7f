"""A cluster without configured keys generates its gossip key. An observer judges by the bytes on the network."""

from __future__ import annotations

import random
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from structlog.testing import capture_logs

from acme_manager.common.errors import StorageDenied
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from acme_manager.server.ring.types import Address
from tests.fakes.fences import MemoryFence
from tests.fakes.network import NetworkConditions
from tests.support.seeds import split_seeds
from tests.unit.server.ring.harness import Harness, Running, until, virtually

pytestmark = pytest.mark.exhaustive

FORMAT_WITHOUT_KEY = 37
CONFIGURED_KEY = b64encode(bytes(32)).decode()


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write files without a thread, during which virtual time would jump."""

    async def run_directly(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_directly)


class Lab:
    """Starts nodes that have no configured keys, and watches the network."""

    def __init__(self, harness: Harness, folder: Path | None) -> None:
        self.harness = harness
        self.storage = harness.fences
        self.folder = folder
        self.packets: list[bytes] = []
        self.answered_plaintext = set[str]()
        self._carry = harness.network.carry
        harness.network.carry = self._record  # type: ignore[method-assign]

    def _record(self, source: Address, to: Address, datagram: bytes) -> None:
        if to[0] == "10.0.0.99":
            self.answered_plaintext.add(source[0])
        else:
            self.packets.append(datagram)
            self._carry(source, to, datagram)

    async def start(self, number: int, **changes: Any) -> Running:
        data_folder = self.folder / f"n{number}" if self.folder else None
        return await self.harness.start(number, **{"ring_keys": ("generated",), "data_folder": data_folder, **changes})

    async def start_cluster(self, **changes: Any) -> None:
        for number in (1, 2, 3):
            await self.start(number, **changes)
        await self.wait_until_whole()

    async def stop(self, *numbers: int) -> None:
        for number in numbers:
            node = self.harness.nodes.pop(f"n{number}")
            node.stop.set()
            await node.ended.wait()
        await trio.sleep(1)

    async def restart(self, number: int, **changes: Any) -> Running:
        await self.stop(number)
        return await self.start(number, **changes)

    def is_connected(self) -> bool:
        nodes = self.harness.nodes
        return all(
            {member["name"] for member in node.ring.describe_members() if member["state"] == "ACTIVE"} == set(nodes)
            for node in nodes.values()
        )

    async def wait_until_whole(self, within: float = 30.0) -> Running:
        await until(self.is_connected, within)
        leader = await self.harness.agreed(within=within)
        await until(lambda: set(self.harness.nodes) <= set(leader.ring.voters), within)
        return leader

    def send_plaintext_pings(self) -> None:
        for node in self.harness.nodes.values():
            ping = b"\0" + msgspec.msgpack.encode({"SeqNo": 1, "Node": node.name})
            self._carry(("10.0.0.99", 7946), (node.host, 7946), ping)

    async def list_hosts_that_accept_plaintext(self) -> set[str]:
        self.answered_plaintext.clear()
        self.send_plaintext_pings()
        await trio.sleep(0.5)
        return self.answered_plaintext

    @property
    def stored_key(self) -> str:
        return self.storage.gossip_key.key if self.storage.gossip_key else ""

    def list_copies(self) -> list[Path]:
        return list(self.folder.glob("*/gossip-key.json")) if self.folder else []

    def count_packets_without(self, key: str) -> int:
        """Return how many of the recorded packets are not encrypted with a key."""
        assert self.packets
        count = 0
        for packet in self.packets:
            try:
                AESGCM(b64decode(key)).decrypt(packet[1:13], packet[13:], b"")
            except (InvalidTag, ValueError):
                count += 1
        return count

    async def check_encrypted(self, key: str = "") -> None:
        """Check that all nodes send only with the key, by default the stored key, and answer no plaintext."""
        self.packets.clear()
        await trio.sleep(5)
        assert self.count_packets_without(key or self.stored_key) == 0
        assert await self.list_hosts_that_accept_plaintext() == set()
        assert self.is_connected()

    async def write_for(self, seconds: int) -> None:
        """Check that the leader keeps its term, that all its writes arrive, and that no node refuses a message."""
        leader = await self.harness.agreed()
        term = leader.ring.leader_term()
        nodes = self.harness.nodes.values()
        refusals = [node.ring.get_statistics()["refusals"] for node in nodes]
        for _ in range(4 * seconds):
            value = str(trio.current_time()).encode()
            leader.ring.put("certificate/a", value)
            await until(lambda value=value: all(node.ring.get("certificate/a") == value for node in nodes), 1.0)
            await trio.sleep(0.25)
        assert leader.ring.leader_term() == term
        assert [node.ring.get_statistics()["refusals"] for node in nodes] == refusals

    async def change_keys(self, *steps: tuple[str, ...]) -> None:
        """Change `ring_keys` on one node after the other, while the cluster writes."""
        for ring_keys in steps:
            for node in self.harness.nodes.values():
                node.ring.gossip_keys.set_ring_keys(ring_keys)
                await self.write_for(2)

    async def start_on_old_storage(self) -> None:
        """Start all nodes on the storage of a stopped cluster that had no generated key."""
        self.storage.fence = FenceRecord(term=4, holder="n1", voters=("n1", "n2", "n3"))
        self.storage.version = 7
        self.storage.identity = StorageIdentity(id="old", format=FORMAT_WITHOUT_KEY)
        self.storage.identity_version = 1
        await self.start_cluster()

    async def convert_storage(self) -> None:
        await (await self.harness.agreed()).ring.storage.finish_conversion()

    def restore_backup(self, data_format: int) -> None:
        """Leave storage as the restore command does."""
        assert self.storage.identity is not None
        restored = MemoryFence(delay=0.01)
        restored.identity = msgspec.structs.replace(self.storage.identity, id="restored", format=data_format)
        restored.identity_version = 2
        self.storage = self.harness.fences = restored


def in_lab(scenario: Any, folder: Path | None, seed: int = 1) -> None:
    virtually(lambda harness: scenario(Lab(harness, folder)), seed)


@pytest.mark.parametrize("storage_outage_seconds", [0, 200])
def test_new_nodes_agree_on_a_key_and_never_use_plaintext(tmp_path: Path, storage_outage_seconds: int) -> None:
    async def scenario(lab: Lab) -> None:
        ping_interval_seconds = 0.02

        async def keep_pinging() -> None:
            while True:
                lab.send_plaintext_pings()
                await trio.sleep(ping_interval_seconds)

        lab.storage.away = bool(storage_outage_seconds)
        async with trio.open_nursery() as pings:
            pings.start_soon(keep_pinging)
            async with trio.open_nursery() as starts:
                for number in (1, 2, 3):
                    starts.start_soon(lab.start, number)
            if storage_outage_seconds:
                ping_interval_seconds = 1.0  # frequent pings matter only while the nodes start or get the key
                await trio.sleep(storage_outage_seconds - 2)
                ping_interval_seconds = 0.02
                await trio.sleep(2)
            lab.storage.away = False
            await lab.wait_until_whole(10)
            await lab.start(4)
            await lab.wait_until_whole(5)
            pings.cancel_scope.cancel()
        assert lab.answered_plaintext == set()
        assert lab.count_packets_without(lab.stored_key) == 0
        assert lab.storage.gossip_key_version == 1
        assert {file.stat().st_mode & 0o777 for file in lab.list_copies()} == {0o600}

    with capture_logs() as logs:
        in_lab(scenario, tmp_path)
    assert [line for line in logs if line["log_level"] == "error"] == []


def test_cluster_switches_after_the_conversion_without_losing_anything(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_on_old_storage()
        await trio.sleep(20)
        assert lab.storage.gossip_key is None
        assert len(await lab.list_hosts_that_accept_plaintext()) == 3
        await lab.convert_storage()
        await lab.write_for(15)
        await lab.check_encrypted()

    in_lab(scenario, tmp_path)


@pytest.mark.parametrize("seed", split_seeds(range(4), in_ci=2))
def test_switch_finishes_despite_faults(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)

    async def scenario(lab: Lab) -> None:
        harness = lab.harness
        await lab.start_on_old_storage()
        await lab.convert_storage()
        harness.network.weather = NetworkConditions(delay=0.01, jitter=0.05, loss=0.1)
        keys = set[str]()
        for _ in range(6):
            await trio.sleep(rng.uniform(0, 2.5))
            keys.add(lab.stored_key)
            node = rng.choice(list(harness.nodes.values()))
            match rng.choice(["crash", "crash", "partition", "storage"]):
                case "crash":
                    harness.kill(node)
                    await trio.sleep(rng.choice([0, 3, 300]))
                    await lab.start(int(node.name[1:]))
                case "partition":
                    harness.network.partition(
                        {node.host}, {other.host for other in harness.nodes.values()} - {node.host}
                    )
                case _:
                    lab.storage.away = not lab.storage.away
        harness.network.heal()
        harness.network.weather = NetworkConditions()
        lab.storage.away = False
        await lab.wait_until_whole(90)
        await trio.sleep(15)
        await lab.check_encrypted()
        assert keys <= {"", lab.stored_key}

    in_lab(scenario, tmp_path if seed % 3 else None, seed)


def test_switch_waits_for_a_node_that_cannot_read_the_key(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_on_old_storage()
        restricted_storage = AsyncMock(wraps=lab.storage, location="memory", token_path="tokens")
        restricted_storage.explain_why_not_to_start_empty = None
        restricted_storage.read_gossip_key.side_effect = StorageDenied("the policy names each record")
        follower = await lab.restart(3, fences=restricted_storage)
        assert await lab.wait_until_whole() is not follower
        await lab.convert_storage()
        await lab.write_for(30)
        restricted_storage.read_gossip_key.side_effect = None
        await lab.write_for(10)
        await lab.check_encrypted()

    in_lab(scenario, tmp_path)


def test_node_that_missed_the_switch_rejoins_without_plaintext(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_on_old_storage()
        await lab.stop(1)
        await lab.wait_until_whole(90)
        await lab.convert_storage()
        await trio.sleep(200)
        await lab.check_encrypted()
        await lab.start(1)
        await lab.wait_until_whole(3)
        assert lab.count_packets_without(lab.stored_key) == 0

    in_lab(scenario, tmp_path)


def test_node_rejoins_with_its_copy_while_storage_is_down(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_cluster()
        await lab.restart(1)
        (await lab.wait_until_whole()).ring.put("certificate/a", b"1")
        await trio.sleep(2)
        lab.storage.away = True
        node = await lab.restart(1)
        await until(lambda: node.ring.get("certificate/a") == b"1", 3)

    in_lab(scenario, tmp_path)


@pytest.mark.parametrize(
    ("disk", "outage_seconds"),
    [
        ("none", 20),
        ("unwritable", 20),
        ("damaged", 200),
        pytest.param("none", 200, marks=pytest.mark.long),
        pytest.param("unwritable", 200, marks=pytest.mark.long),
    ],
)
def test_node_without_a_usable_copy_is_silent_until_storage_returns(
    tmp_path: Path, disk: str, outage_seconds: int
) -> None:
    (tmp_path / "file").touch()
    folder = {"none": None, "unwritable": tmp_path / "file" / "data", "damaged": tmp_path / "n1"}[disk]

    async def scenario(lab: Lab) -> None:
        await lab.start_cluster()
        await lab.restart(1, data_folder=folder)
        await lab.wait_until_whole(5)
        await lab.stop(1)
        (tmp_path / "n1" / "gossip-key.json").write_text('{"key": "AAAA", "step": 4}')
        lab.storage.away = True
        node = await lab.start(1, data_folder=folder)
        await trio.sleep(outage_seconds)
        assert await lab.list_hosts_that_accept_plaintext() == set()
        assert node.transport.traffic.packets_out == node.transport.traffic.streams_out == 0
        lab.storage.away = False
        await until(lab.is_connected, 5)
        await lab.check_encrypted()

    in_lab(scenario, tmp_path)


@pytest.mark.parametrize("has_copy", [True, False])
def test_node_with_the_wrong_storage_founds_no_cluster(tmp_path: Path, has_copy: bool) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_cluster()
        wrong_storage = MemoryFence(delay=0.01)
        node = await (lab.restart(1, fences=wrong_storage) if has_copy else lab.start(4, fences=wrong_storage))
        await trio.sleep(120)
        assert "check that all nodes have the same storage settings" in str(node.ring.storage.error)
        assert wrong_storage.fence is None
        assert not wrong_storage.gossip_key or wrong_storage.gossip_key.key != lab.stored_key
        await lab.restart(int(node.name[1:]))
        await lab.wait_until_whole(5)

    in_lab(scenario, tmp_path)


def test_cluster_keeps_its_key_when_it_adopts_storage_with_another_key(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        other_storage = MemoryFence(delay=0.01)
        await lab.start(9, fences=other_storage, joins=())
        await lab.harness.agreed()
        await lab.stop(9)
        await lab.start_cluster()
        key = lab.stored_key
        for number in (1, 2, 3):
            node = await lab.restart(number, fences=other_storage)
            await until(lambda node=node: node.ring.storage.error, 15)
        await node.ring.storage.adopt_storage()
        await lab.wait_until_whole(90)
        await lab.check_encrypted(key)

    in_lab(scenario, tmp_path)


@pytest.mark.parametrize("data_format", [FORMAT_WITHOUT_KEY, formats.NEWEST])
def test_restored_cluster_agrees_on_a_key(tmp_path: Path, data_format: int) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_cluster()
        await lab.stop(1, 2, 3)
        lab.restore_backup(data_format)
        await lab.start(4)  # has no copy
        await lab.start_cluster()
        if data_format == FORMAT_WITHOUT_KEY:
            await lab.convert_storage()
        await trio.sleep(15)
        await lab.check_encrypted()

    in_lab(scenario, tmp_path)


def test_snapshot_from_before_the_upgrade_does_not_end_encryption(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_on_old_storage()
        snapshot = dict(vars(lab.storage))
        await lab.convert_storage()
        await trio.sleep(15)
        key = lab.stored_key
        lab.packets.clear()
        vars(lab.storage).update(snapshot)
        await trio.sleep(120)
        assert lab.count_packets_without(key) == 0
        assert lab.stored_key == key

    in_lab(scenario, tmp_path)


def test_leaked_key_is_replaced_through_a_configured_key(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_cluster()
        leaked_key = lab.stored_key
        snapshot = lab.storage.gossip_key, lab.storage.gossip_key_version
        await lab.change_keys(("generated", CONFIGURED_KEY), (CONFIGURED_KEY, "generated"), (CONFIGURED_KEY,))
        assert lab.stored_key == ""
        assert lab.list_copies() == []
        await lab.check_encrypted(CONFIGURED_KEY)

        await lab.change_keys((CONFIGURED_KEY, "generated"))
        assert await lab.list_hosts_that_accept_plaintext() == set()
        await lab.change_keys(("generated", CONFIGURED_KEY), ("generated",))
        new_key = lab.stored_key
        assert new_key != leaked_key
        await lab.check_encrypted()

        lab.storage.gossip_key, lab.storage.gossip_key_version = snapshot
        await trio.sleep(120)
        assert lab.stored_key == new_key
        await lab.check_encrypted()

    in_lab(scenario, tmp_path)


def test_cluster_opts_out_and_in_without_downtime(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.start_cluster()
        await lab.change_keys(("generated", "plaintext"), ("plaintext", "generated"), ("plaintext",))
        await lab.write_for(10)
        assert len(await lab.list_hosts_that_accept_plaintext()) == 3
        await lab.change_keys(("generated",))
        await lab.write_for(10)
        await lab.check_encrypted()

    in_lab(scenario, tmp_path)
