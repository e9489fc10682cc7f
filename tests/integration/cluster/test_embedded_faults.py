"""Tests for the faults that embedded storage survives and the mistakes that it rejects."""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.integration.cluster.api_requests import is_noted, tokens_shown_by, until_written
from tests.integration.site import case, eventually
from tests.support.embedded_cluster import GAP, CommandFailed, Embedded, Traffic, open_embedded_cluster
from tests.support.node import Node
from tests.support.program import WAIT_TIMEOUT_SECONDS, free_port
from tests.support.servers.openbao import CERTIFICATES, ENGINE, TOKENS, OpenBao, openbao


@pytest.mark.parametrize("absence_seconds", [10, pytest.param(45, marks=pytest.mark.long)])
async def test_storage_survives_faults_of_nodes_and_clocks(tmp_path: Path, absence_seconds: int) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        with case("a member that is absent at the first start is waited for by name"):
            await form_with_late_member(cluster, absence_seconds)
        with case("the active node, which has created the storage, is replaced under writes"):
            replaced = await fail_active_node_under_writes(cluster, lose_everything)
        with case("the replaced node makes a majority with one other node"):
            await write_without_another_node(cluster, replaced)
        for fault in (kill_openbao, freeze_openbao):
            with case("writes continue when the active node fails", fault.__name__):
                await fail_active_node_under_writes(cluster, fault)
        with case("a clock that is set back keeps no node out"):
            await set_clocks_back_and_restart_storage(cluster)


async def form_with_late_member(cluster: Embedded, absence_seconds: int) -> None:
    *present, absent = cluster.nodes
    for node in present:
        node.program.start()
    await cluster.until_said("waiting for 127.0.0.3")
    await trio.sleep(absence_seconds)
    assert not any((cluster.path(node) / "data" / "complete").exists() for node in present)
    absent.program.start()
    await cluster.until_whole()
    await until_written(cluster.nodes[0])


async def fail_active_node_under_writes(cluster: Embedded, fault: Callable[[Embedded, Node], Awaitable[None]]) -> Node:
    """Inject the fault, check that no confirmed write is lost, and return the node that has failed."""
    node = await cluster.wait_for_active_node()
    traffic = Traffic(cluster.nodes)
    async with run_in_background(traffic.run):
        await wait_for_more_writes(traffic)
        await fault(cluster, node)
        await cluster.until_whole()
        await node.answering()
        await wait_for_more_writes(traffic)  # only a confirmed write ends a gap
    assert traffic.longest_gap < GAP
    for member in cluster.nodes:
        await until_written(member)
        assert traffic.made <= await tokens_shown_by(member)
    return node


async def wait_for_more_writes(traffic: Traffic) -> None:
    target_count = len(traffic.made) + 3

    async def has_enough_writes() -> bool:
        return len(traffic.made) >= target_count

    await eventually(has_enough_writes, within=2 * GAP)


async def write_without_another_node(cluster: Embedded, node: Node) -> None:
    other = next(member for member in cluster.nodes if member is not node)
    tokens = await tokens_shown_by(node)
    cluster.power_off(other)
    tokens.add(await until_written(node))

    async def shows_all_tokens() -> bool:
        return tokens <= await tokens_shown_by(node)

    await eventually(shows_all_tokens)
    await other.start()
    await cluster.until_whole()


async def kill_openbao(cluster: Embedded, node: Node) -> None:
    for pid in cluster.openbao(node):
        os.kill(pid, signal.SIGKILL)


async def freeze_openbao(cluster: Embedded, node: Node) -> None:
    pids = cluster.openbao(node)
    for number in (signal.SIGSTOP, signal.SIGCONT):
        for pid in pids:
            os.kill(pid, number)
        await trio.sleep(10)


async def lose_everything(cluster: Embedded, node: Node) -> None:
    cluster.power_off(node)
    cluster.lose_data(node)
    node.program.start()


async def set_clocks_back_and_restart_storage(cluster: Embedded) -> None:
    for node in cluster.nodes:
        cluster.set_clock(node, -864_000)  # what OpenBao has signed so far is valid in ten days
    for node in cluster.nodes:
        await kill_openbao(cluster, node)
        with trio.fail_after(60):
            while await cluster.servers(node) == {}:
                with suppress(ProcessLookupError, FileNotFoundError):  # the next turn finds the new process
                    cluster.set_clock(node, -864_000)
                await trio.sleep(0.05)
        await cluster.until_whole()
    await until_written(cluster.nodes[0])


async def test_closed_port_is_reported_and_no_second_storage_is_created(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        *others, new = cluster.nodes
        for node in others:
            node.program.start()
        await cluster.create_alone(others[0])
        await cluster.until_whole(1)
        cluster.configure(new, port=free_port())  # where the others don't listen: as if a firewall stood between them
        new.program.start()
        await cluster.until_said("127.0.0.1 and 127.0.0.2 run, but the storage there does not answer 127.0.0.3")
        with pytest.raises(CommandFailed, match="open TCP ports"):
            await cluster.command(new, "storage", "create")
        assert not (cluster.path(new) / "data" / "complete").exists()


async def test_mistakes_are_named_and_touch_no_data(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        first, second, third = cluster.nodes
        for node in (first, second):  # each for itself
            cluster.configure(node, members=[node.program.place.address])
            node.program.start()
            await until_written(node)
            await node.program.stop()
            cluster.configure(node, members=[])
        first.program.start()
        await until_written(first)  # its storage is the cluster's
        second.program.start()
        await cluster.until_said("127.0.0.1 belongs to a different storage cluster than 127.0.0.2")
        await second.program.stop()
        assert "Would move" in await cluster.command(second, "storage", "reset", "--dry-run")
        assert "Start the server to rejoin the cluster" in await cluster.command(second, "storage", "reset")
        third.program.start()
        second.program.start()
        await cluster.until_whole()
        await eventually(lambda: is_noted(first, "storage.reset"), within=2 * WAIT_TIMEOUT_SECONDS)
        await third.program.stop()
        cluster.configure(third, secret_file=str(tmp_path / "other"))
        third.program.start()
        with trio.fail_after(60):
            while third.program.alive:  # noqa: ASYNC110 it ends by itself
                await trio.sleep(0.2)
        assert "the storage secret can't decrypt the data" in third.program.log()
        cluster.lose_data(third)
        third.program.start()
        await cluster.until_said("127.0.0.3 has a different storage secret than 127.0.0.1 and 127.0.0.2")


async def test_data_moves_to_other_storage_and_other_addresses(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path) as cluster, openbao(tmp_path) as bao:
        for node in cluster.nodes:
            node.program.start()
        with case("the data migrates to Vault and back"):
            await migrate_to_vault_and_back(cluster, bao, tmp_path)
        with case("one node recovers the data after all addresses have changed"):
            await recover_after_all_addresses_changed(cluster)


async def migrate_to_vault_and_back(cluster: Embedded, bao: OpenBao, tmp_path: Path) -> None:
    key = tmp_path / "key.txt"
    made = await trio.run_process(["age-keygen", "-o", key], capture_stderr=True)
    recipient = made.stderr.split()[-1].decode()
    node, *others = cluster.nodes
    token = await until_written(node, within=90)
    await cluster.command(node, "backup", str(tmp_path / "there"), f"--backup.recipient={recipient}")
    for member in cluster.nodes:
        await member.program.stop()
    vault = {
        "url": bao.url,
        "role_id": bao.role_id,
        "secret_id": bao.secret_id,
        "secret_engine": ENGINE,
        "certificate_prefix": CERTIFICATES,
        "token_prefix": TOKENS,
    }
    embedded = cluster.replace_storage(node, {"vault": vault})
    await cluster.command(node, "restore", str(tmp_path / "there"), f"--backup.identity-file={key}")
    await node.start()
    assert token in await tokens_shown_by(node)
    later = await until_written(node)
    await cluster.command(node, "backup", str(tmp_path / "back"), f"--backup.recipient={recipient}")
    await node.program.stop()
    cluster.replace_storage(node, embedded)
    for member in cluster.nodes:
        cluster.lose_data(member)
    await cluster.command(node, "restore", str(tmp_path / "back"), f"--backup.identity-file={key}")
    await node.start()
    assert {token, later} <= await tokens_shown_by(node)
    for member in others:
        member.program.start()
    await cluster.until_whole()


async def recover_after_all_addresses_changed(cluster: Embedded) -> None:
    first, port = cluster.nodes[0], free_port()
    token = await until_written(first)
    for node in cluster.nodes:
        await node.program.stop()
        cluster.configure(node, port=port)
    for node in cluster.nodes:
        node.program.start()
    await cluster.until_said("If most nodes have new IP addresses: stop all nodes, start one of them once with")
    for node in cluster.nodes:
        await node.program.stop()
    usual = first.program.argv
    first.program.argv = (*usual, "--ring.force-new-cluster")
    for node in cluster.nodes:
        node.program.start()
        await until_written(first)
    await cluster.until_whole()
    await first.answering()
    assert token in await tokens_shown_by(first)
