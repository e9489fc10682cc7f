"""Our node in one ring with agents of serf, that is with HashiCorp's own memberlist."""

from __future__ import annotations

import base64
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import attrs
import pytest
import trio

from acme_manager.domain.text.encoding import decode_base64_or_empty
from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.protocol.envelope import GossipEnvelope, Keyring
from acme_manager.server.ring.protocol.messages import SuspectMessage, encode_message
from acme_manager.server.ring.seeds import Seed, SeedLookup
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.ring.transport import UdpTcpTransport
from acme_manager.server.ring.types import Address
from tests.fakes.fences import MemoryFence
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS
from tests.support.servers.serf import Serf, serf

KEY = base64.b64encode(bytes(range(32))).decode()
KEYS = pytest.mark.parametrize("key", ["", KEY], ids=["plain", "encrypted"])
# Encryption wraps all messages alike, so CI runs the further protocol tests only with the default, which is a key.
KEYS_WITH_PLAIN_AS_LONG = pytest.mark.parametrize(
    "key", [pytest.param("", marks=pytest.mark.long), KEY], ids=["plain", "encrypted"]
)


class Fixed:
    """A clock that stands still: nothing here is about dates."""

    def now(self) -> datetime:
        return datetime(2026, 1, 1, tzinfo=UTC)


@attrs.frozen
class Ours:
    """Our node."""

    ring: Ring
    address: Address
    envelope: GossipEnvelope

    def status(self, name: str) -> str | None:
        return next((str(member["status"]) for member in self.ring.describe_members() if member["name"] == name), None)

    async def shows(self, name: str, status: str) -> None:
        await until(lambda: self.status(name) == status)

    def counted(self, counter: str) -> int:
        return int(self.ring.get_statistics()["membership"][counter])


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110 what is looked for sets no event
            await trio.sleep(0.1)


async def unchanged(read_value: Callable[[], object], seconds: float) -> None:
    """Wait until a value has been stable for the given seconds. On a busy machine, some probe replies arrive late."""
    with trio.fail_after(10 * seconds):
        before = None
        while (current := read_value()) != before:
            before = current
            await trio.sleep(seconds)


@asynccontextmanager
async def ours(*seeds: Address, key: str = "", name: str = "ours") -> AsyncIterator[Ours]:
    envelope = GossipEnvelope(keyring=Keyring(decode_base64_or_empty(key) if key else None))
    with UdpTcpTransport.bind(LOOPBACK, 0) as transport:
        settings = RingSettings(
            name=name,
            address=RingAddress(bind=transport.address, host=LOOPBACK),
            api_url="http://127.0.0.1:8989",
            seeds=tuple(Seed(SeedLookup.LITERAL, *seed) for seed in seeds),
            ring_keys=(key or "plaintext",),
            config=RingConfig(delegate_version=5),
        )
        async with open_ring(
            settings, transport=transport, fences=MemoryFence(), clock=Fixed(), rng=random.Random(7)
        ) as ring:
            yield Ours(ring, transport.address, envelope)


@asynccontextmanager
async def agents(folder: Path, key: str, count: int) -> AsyncIterator[list[Serf]]:
    async with AsyncExitStack() as stack:
        started: list[Serf] = []
        for number in range(count):
            join = [started[0].address] if started else []
            started.append(await stack.enter_async_context(serf(folder, f"serf{number}", key=key, join=join)))
        yield started


@KEYS
async def test_each_side_can_join_the_other(tmp_path: Path, key: str) -> None:
    async with agents(tmp_path, key, 2) as (first, second):
        async with ours(first.address, key=key) as node:
            await node.shows("serf0", "alive")
            await node.shows("serf1", "alive")
            await second.shows("ours", "alive")
        async with ours(key=key, name="joined") as node, serf(tmp_path, "serf9", key=key, join=[node.address]) as third:
            await third.shows("joined", "alive")
            await node.shows("serf9", "alive")


async def test_no_false_suspicion_in_20_seconds_of_probes(tmp_path: Path) -> None:
    async def watch(key: str) -> None:
        async with agents(tmp_path, key, 2) as (first, second), ours(first.address, key=key) as node:
            await second.shows("ours", "alive")
            await node.shows("serf1", "alive")

            def list_failures() -> list[object]:
                lines = [line for agent in (first, second) for line in agent.program.log().splitlines()]
                error_lines = [line for line in lines if "[ERR]" in line or "[WARN]" in line]
                failure_counters = ("probes_failed", "probes_by_tcp", "suspicions", "refutations")
                return [line for line in error_lines if "Suspect" in line or "memberlist" in line] + [
                    node.counted(counter) for counter in failure_counters
                ]

            before = node.counted("probes")
            await unchanged(list_failures, 20)
            assert node.counted("probes") >= before + 15
            assert node.counted("refused") == node.counted("unreadable") == 0
            assert node.ring.get_statistics()["refusals"] == {"unauthenticated": 0, "bad": 0, "unknown": 0}
            for agent in (first, second):
                assert await agent.members() == {"serf0": "alive", "serf1": "alive", "ours": "alive"}

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch, "")
        nursery.start_soon(watch, KEY)


@KEYS_WITH_PLAIN_AS_LONG
async def test_a_frozen_agent_is_probed_through_us_found_dead_and_alive_again(tmp_path: Path, key: str) -> None:
    async with agents(tmp_path, key, 2) as (first, second), ours(first.address, key=key) as node:
        await first.shows("ours", "alive")
        await node.shows("serf1", "alive")
        second.program.freeze()
        await node.shows("serf1", "suspect")
        await node.shows("serf1", "dead")
        await first.shows("serf1", "failed")
        assert node.counted("relays") > 0
        assert node.counted("probes_failed") > 0
        second.program.thaw()
        await node.shows("serf1", "alive")
        await first.shows("serf1", "alive")
        assert node.status("serf0") == "alive"


@KEYS_WITH_PLAIN_AS_LONG
async def test_a_suspicion_against_us_is_refuted(tmp_path: Path, key: str) -> None:
    async with agents(tmp_path, key, 1) as (agent,), ours(agent.address, key=key) as node:
        await agent.shows("ours", "alive")
        lie = encode_message(SuspectMessage(incarnation=1, node="ours", by="serf0"))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as liar:
            liar.sendto(node.envelope.wrap_packet(lie), agent.address)
        await until(lambda: node.counted("refutations") > 0)
        await unchanged(lambda: node.counted("refutations"), 6)  # longer than a suspicion lasts between two
        assert (await agent.members())["ours"] == "alive"


@KEYS_WITH_PLAIN_AS_LONG
async def test_leave_is_shown_as_left_and_name_can_rejoin(tmp_path: Path, key: str) -> None:
    async with agents(tmp_path, key, 2) as (first, second):
        for _ in range(2):
            async with ours(first.address, key=key) as node:
                for agent in (first, second):
                    await agent.shows("ours", "alive")
                await node.shows("serf1", "alive")
            for agent in (first, second):
                await agent.shows("ours", "left")


@KEYS_WITH_PLAIN_AS_LONG
async def test_serf_leave_message_is_understood(tmp_path: Path, key: str) -> None:
    async with agents(tmp_path, key, 2) as (first, second), ours(first.address, key=key) as node:
        await node.shows("serf1", "alive")
        await second.leave()
        await node.shows("serf1", "left")


async def test_an_agent_is_never_a_voter_and_its_messages_do_no_harm(tmp_path: Path) -> None:
    async with agents(tmp_path, "", 2) as (first, _), ours(first.address) as node:
        await node.shows("serf1", "alive")
        await until(node.ring.is_leader)
        node.ring.put("certificate/a", b"1")
        await trio.run_process(
            ["serf", "event", "-rpc-addr={}:{}".format(*first.rpc), "news", "payload"], capture_stdout=True
        )
        await until(
            lambda: node.ring.get_statistics()["refusals"]["unknown"] + node.ring.get_statistics()["map"]["invalid"] > 0
        )
        assert node.ring.get_statistics()["voters"] == ["ours"]
        assert node.ring.get("certificate/a") == b"1"
        assert node.ring.is_leader()


async def test_a_wrong_key_keeps_both_sides_out(tmp_path: Path) -> None:
    async with agents(tmp_path, KEY, 1) as (agent,):
        for key in ("", base64.b64encode(bytes(32)).decode()):
            async with ours(agent.address, key=key) as node:
                await trio.sleep(2)
                assert node.status("serf0") is None
                assert list(await agent.members()) == ["serf0"]
