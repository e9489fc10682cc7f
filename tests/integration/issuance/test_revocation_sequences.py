"""Random sequences of events at the built-in private CA, on a real OpenBao, with two nodes and two real agents.

After every step, OpenSSL judges all certificates by the agents' files. A revoked certificate has to stay revoked, and a
valid client is never refused without three days' warning.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import attrs
import httpx
import pytest
import trio
from cryptography import x509
from prometheus_client import CollectorRegistry

from acme_manager.agent.run.runner import OK, AgentRunResult
from acme_manager.agent.trust.trust_store import find_most_urgent_crls, format_crl_expiry_warning
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.storage.vault import open_vault
from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem
from acme_manager.server.services.backup.backup import (
    BackupCreator,
    BackupHeader,
    BackupReader,
    BackupRestorer,
    get_backup_prefixes,
)
from tests.integration.issuance.private_ca_nodes import CaNode, ShiftedClock, open_ca_node
from tests.integration.site import eventually
from tests.integration.storage.roles import make_role, set_policy
from tests.support.go_clock import set_clock
from tests.support.mutual_tls import CLIENT_ISSUER
from tests.support.servers.openbao import OpenBao, openbao
from tests.unit.agent.harness import Host

BUILT_IN_POLICY = """
path "sys/mounts/pki" { capabilities = ["create", "update"] }
path "pki/*" { capabilities = ["create", "read", "update", "list"] }
"""
# Each round has these steps in a random order, so that even a short sequence has every kind.
ROUND = [
    *["issue"] * 4,
    *["revoke"] * 4,
    *["jump_clock"] * 2,
    *["rotate_root", "retire_root", "back_up", "restore", "change_leader", "set_clock_wrong", "run_offline_agent"],
]
NOTICE = timedelta(days=3)


@attrs.frozen(kw_only=True)
class Client:
    name: str
    leaf: x509.Certificate
    file: Path
    root: str  # its fingerprint


@attrs.frozen(kw_only=True)
class Backup:
    content: bytes
    roots: tuple[str, ...]
    managed: frozenset[Client]


@attrs.define(kw_only=True)
class Scenario:
    """The system under test, and a model of what it has promised."""

    folder: Path
    bao: OpenBao
    storage: VaultConfig
    chance: random.Random
    clock: ShiftedClock = attrs.field(factory=ShiftedClock)
    nodes: list[CaNode] = attrs.field(factory=list)  # the leader first
    history: list[str] = attrs.field(factory=list)
    clients: list[Client] = attrs.field(factory=list)
    managed: set[Client] = attrs.field(factory=set)  # the certificates that the server has a record of
    revoked: set[Client] = attrs.field(factory=set)
    known_to_offline_host: set[Client] = attrs.field(factory=set)
    roots: list[str] = attrs.field(factory=list)  # the trusted ones, oldest first
    ended_roots: set[str] = attrs.field(factory=set)  # retired, or lost in a restore
    backup: Backup | None = None

    @property
    def leader(self) -> CaNode:
        return self.nodes[0]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the nodes on a new engine. Until the leader has filled the engine, no node may serve its CRLs."""
        async with (
            open_ca_node(self.storage, self.clock, built_in=True) as first,
            open_ca_node(self.storage, self.clock, built_in=True) as second,
        ):
            self.nodes = [first, second]
            assert (await second.trust()).status_code == httpx.codes.SERVICE_UNAVAILABLE
            await first.set_up_engine()
            copies = await first.ca.records.list_revoked_serials()
            if any(client.leaf.serial_number in copies for client in self.unexpired(self.revoked)):
                assert (await second.trust()).status_code == httpx.codes.SERVICE_UNAVAILABLE
            await self.maintain()
            self.roots = self.roots or [root["fingerprint"] for root in await first.roots()]
            yield

    def unexpired(self, clients) -> list[Client]:
        margin = self.clock.now() + timedelta(minutes=10)
        return [client for client in self.clients if client in clients and client.leaf.not_valid_after_utc > margin]

    async def maintain(self) -> None:
        """Do what the leader's workers do."""
        await self.leader.set_up_engine()
        await self.leader.api.services.features.private_cas.reconcile()

    async def issue(self) -> None:
        name = f"client-{len(self.clients)}"
        leaf, intermediate = await self.leader.issue(name, days=self.chance.choice([2, 20, 90]))
        [root] = [root for root in await self.leader.roots() if root["subject"] == intermediate.issuer.rfc4514_string()]
        assert root["fingerprint"] in self.roots, "a retired root signs"
        client = Client(name=name, leaf=leaf, file=self.folder / f"{name}.pem", root=root["fingerprint"])
        client.file.write_text(certificate_to_pem(leaf))
        with (self.folder / "intermediates.pem").open("a") as file:
            file.write(certificate_to_pem(intermediate))
        self.clients.append(client)
        self.managed.add(client)

    async def revoke(self) -> None:
        valid = [client for client in self.unexpired(set(self.clients) - self.revoked) if client.root in self.roots]
        if not valid:
            await self.issue()
        client = self.chance.choice(valid or self.clients[-1:])
        way = self.chance.choice(["serial", "pem", *(["delete"] if client in self.managed else [])])
        self.history.append(f"({client.name} by {way})")
        if way == "delete":
            answer = await self.leader.revoke_and_delete(client.name)
            self.managed.remove(client)
        elif way == "pem":
            answer = await self.leader.as_admin("revocations", certificate=certificate_to_pem(client.leaf))
        else:
            serial = f"{client.leaf.serial_number:x}"
            answer = await self.leader.as_admin("revocations", serial=serial, force=client not in self.managed)
        assert answer.is_success, answer.text
        self.revoked.add(client)
        for node in self.nodes:
            assert client.leaf.serial_number in await node.listed_serials()

    async def rotate_root(self) -> None:
        roots = (await self.leader.as_admin("roots")).raise_for_status().json()
        [new] = [root["fingerprint"] for root in roots if not root["retired"] and root["fingerprint"] not in self.roots]
        self.roots.append(new)

    async def retire_root(self) -> None:
        answer = await self.leader.as_admin("roots/retire", fingerprint=self.roots[0], force=True)
        assert answer.status_code == (httpx.codes.CONFLICT if len(self.roots) == 1 else httpx.codes.NO_CONTENT)
        if answer.is_success:
            self.ended_roots.add(self.roots.pop(0))

    async def back_up(self) -> None:
        pieces = []

        async def send(piece: bytes) -> None:
            pieces.append(piece)

        saving = BackupCreator(storage=self.leader.vault, prefixes=get_backup_prefixes(self.storage))
        await saving.stream_backup(BackupHeader(id=str(len(self.history)), made=self.clock.now().isoformat()), send)
        self.backup = Backup(content=b"".join(pieces), roots=tuple(self.roots), managed=frozenset(self.managed))

    async def restore(self) -> None:
        """Lose the engine and all records, and restore the last backup. The nodes are off."""
        await self.bao.api("DELETE", "sys/mounts/pki")
        reader = BackupReader()
        await reader.feed_chunk(self.backup.content)
        async with open_vault(self.storage, CollectorRegistry()) as vault:
            restoring = BackupRestorer(storage=vault, prefixes=get_backup_prefixes(self.storage))
            await restoring.prepare_storage(*reader.finish_and_verify(), replace_existing=True, is_backup_empty=False)
            await BackupReader(restoring.restore_secrets).feed_chunk(self.backup.content)
            await restoring.finish_restore()
        self.ended_roots.update(set(self.roots) - set(self.backup.roots))
        self.roots = list(self.backup.roots)
        self.managed = set(self.backup.managed)
        self.revoked = {client for client in self.revoked if client.root not in self.ended_roots}

    async def recover_from_restore(self) -> None:
        """Follow the manual: repeat the rotation of the roots, let an agent send its CRLs, and complete the review."""
        if self.ended_roots.issuperset(self.roots):
            await self.rotate_root()
        known_roots = {root["fingerprint"] for root in await self.leader.roots()}
        for root in sorted(self.ended_roots):
            if root in self.roots:
                (await self.leader.as_admin("roots/retire", fingerprint=root, force=True)).raise_for_status()
                self.roots.remove(root)
            elif root not in known_roots:
                (await self.leader.as_admin("roots/retire", fingerprint=root, lost=True)).raise_for_status()
        await self.check()
        await self.leader.api.services.access.restore_reviews.complete_review()

    async def change_leader(self) -> None:
        self.nodes.reverse()
        await self.leader.api.harness.reconciler.take_over_as_leader()
        await self.maintain()

    async def jump_clock(self) -> None:
        """Move all clocks forward, and let the engine tidy its CRLs as it does twice a day."""
        self.clock.offset += timedelta(hours=self.chance.choice([5, 6 * 24, 12 * 24, 30 * 24]))
        self.bao.program.disturbed = True
        set_clock(self.bao.program.pid, int(self.clock.offset.total_seconds()))
        await self.bao.api("POST", "pki/tidy", {"tidy_revoked_certs": True, "tidy_cert_store": True})

        async def tidied() -> bool:
            return (await self.bao.api("GET", "pki/tidy-status"))["data"]["state"] == "Finished"

        await eventually(tidied)
        await self.bao.api("GET", "pki/crl/rotate")

    async def set_clock_wrong(self) -> None:
        """Let the leader's workers run once while its clock is past the expiry of every certificate."""
        self.clock.error = timedelta(days=200)
        await self.maintain()
        self.clock.error = timedelta()
        await self.maintain()

    async def run_agent(self, host_name: str) -> AgentRunResult:
        host = Host(folder=self.folder / host_name, clock=self.clock)
        node = self.chance.choice(self.nodes)
        token = node.api.token()["Authorization"].removeprefix("Bearer ")
        return await host.runner(manager_url=f"{node.url}/api/v1", manager_token=token).plan_and_apply(
            forced=False, cleanup=False
        )

    async def run_offline_agent(self) -> None:
        result = await self.run_agent("offline")
        assert result.exit_code == OK, result
        self.known_to_offline_host = set(self.revoked)
        reviews = self.leader.api.services.access.restore_reviews
        if reviews.get_open_review():  # this host's older CRLs can list what the other host has dropped
            assert "restore" in self.history
            await reviews.complete_review()

    async def accepted_by(self, host_name: str) -> set[Client]:
        files = self.folder / host_name / "certificates" / CLIENT_ISSUER
        command = ["openssl", "verify", "-crl_check_all", "-attime", str(int(self.clock.now().timestamp()) + 1)]
        command += ["-no-CApath", "-no-CAstore", "-CAfile", files / "CA.pem", "-CRLfile", files / "CA.crl"]
        command += ["-untrusted", self.folder / "intermediates.pem", *(client.file for client in self.clients)]
        done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
        return {client for client in self.clients if f"{client.file}: OK" in done.stdout.decode()}

    async def check(self) -> None:
        additions = len(await self.leader.ca.records.list_crl_additions())
        result = await self.run_agent("online")
        assert result.exit_code == OK, result
        if self.history[-1] != "restore":
            assert len(await self.leader.ca.records.list_crl_additions()) == additions, (
                "an expired certificate counts as lost"
            )
        accepted = await self.accepted_by("online")
        assert not accepted & self.revoked, "a host accepts a revoked certificate"
        valid = {client for client in self.unexpired(set(self.clients) - self.revoked) if client.root in self.roots}
        assert valid <= accepted, "a host refuses a valid client"
        assert all(client.root in self.roots for client in accepted), "a host trusts a retired root"
        serials = {client.leaf.serial_number for client in self.unexpired(self.revoked)}
        for node in self.nodes:
            assert serials <= await node.listed_serials(), "a node serves a CRL without a revoked certificate"
        assert await self.leader.api.services.features.private_cas.check_crl_readiness() == {}
        assert not await self.accepted_by("offline") & self.known_to_offline_host
        for crl in await find_most_urgent_crls(self.folder / "offline" / "certificates"):
            assert format_crl_expiry_warning(crl, crl.expires_at - NOTICE, [crl.issuer]), (
                "a CRL expires without warning"
            )


@pytest.mark.parametrize(
    ("seed", "rounds"), [(1, 1), *(pytest.param(seed, 5, marks=pytest.mark.long) for seed in range(4, 8))]
)
async def test_revoked_certificates_stay_revoked_and_valid_clients_are_accepted(tmp_path, seed, rounds):
    rng = random.Random(seed)
    steps = [step for _ in range(rounds) for step in rng.sample(ROUND, len(ROUND))]
    async with openbao(tmp_path) as bao:
        await set_policy(bao, "built-in-ca", BUILT_IN_POLICY)
        storage = await make_role(bao, token_policies=["shipped", "built-in-ca"])
        scenario = Scenario(folder=tmp_path, bao=bao, storage=storage, chance=rng)
        for name in ("online", "offline"):
            (tmp_path / name).mkdir()
            Host(folder=tmp_path / name).configure(trust=[CLIENT_ISSUER], look=False)
        try:
            await run_steps(scenario, ["issue", "back_up", "run_offline_agent", *steps])
        finally:
            print("steps:", *scenario.history)  # noqa: T201 pytest shows it if the test fails


async def run_steps(scenario: Scenario, steps: list[str]) -> None:
    while steps:
        async with scenario.running():
            if scenario.history:
                await scenario.recover_from_restore()
            while steps and steps[0] != "restore":
                step = steps.pop(0)
                scenario.history.append(step)
                await getattr(scenario, step)()
                await scenario.check()
        if steps:
            scenario.history.append(steps.pop(0))
            await scenario.restore()
            steps = steps or ["issue"]
