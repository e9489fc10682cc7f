"""Tests for the administration commands of embedded storage, on running nodes."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pyrage
import pytest
import trio

from tests.integration.cluster.api_requests import is_noted, tokens_shown_by, until_written
from tests.integration.site import case, eventually
from tests.integration.storage.markers import REFUSAL, wait_for_markers
from tests.support.embedded_cluster import (
    GAP,
    CommandFailed,
    Embedded,
    Traffic,
    open_embedded_cluster,
    read_start_empty_flag,
)
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.program import WAIT_TIMEOUT_SECONDS


async def test_own_and_foreign_snapshots_are_restored(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        with case("a snapshot brings a new cluster to the same state"):
            await restore_snapshot_into_same_and_new_cluster(cluster, tmp_path)
        with case("the readiness advice after a foreign snapshot preserves the data"):
            await follow_advice_after_foreign_snapshot(cluster, tmp_path)


async def restore_snapshot_into_same_and_new_cluster(cluster: Embedded, tmp_path: Path) -> None:
    first, second, third = cluster.nodes
    for node in cluster.nodes:
        cluster.configure(node, snapshot_path=str(tmp_path / "regular"))
    first.program.start()
    second.program.start()
    await cluster.until_said("waiting for 127.0.0.3")
    assert "127.0.0.3 can join" in await cluster.command(first, "storage", "create")
    await cluster.until_whole(1)
    third.program.start()
    await cluster.until_whole()
    token = await until_written(first)
    await eventually(lambda: is_noted(first, "storage.create"))
    snapshot = tmp_path / "snapshot"
    for node in cluster.nodes:
        assert "written and verified" in await cluster.command(node, "storage", "snapshot", str(snapshot))
    assert "1 of these nodes can fail" in await cluster.command(second, "storage", "status")
    status = json.loads(await cluster.command(second, "storage", "status", "--json"))
    assert (status["healthy"], status["failure_tolerance"], len(status["nodes"])) == (True, 1, 3)
    await eventually(lambda: is_noted(first, "storage.snapshot", by="system"), within=2 * WAIT_TIMEOUT_SECONDS)
    later = await until_written(first)
    output = await cluster.command(second, "storage", "restore-snapshot", str(snapshot))
    await eventually(lambda: lacks(third, later))  # the nodes bring their copies in line with it
    assert token in await tokens_shown_by(third)
    await cluster.command(second, "storage", "restore-snapshot", output.split()[-1])  # what was there before
    await eventually(lambda: compares(first))
    await eventually(lambda: shows(third, later))
    for node in cluster.nodes:
        cluster.power_off(node)
        cluster.lose_data(node)
    await cluster.command(second, "storage", "restore-snapshot", str(snapshot))
    for node in cluster.nodes:
        node.program.start()
    await cluster.until_whole()
    await until_written(first)
    assert token in await tokens_shown_by(first)
    await eventually(lambda: is_noted(first, "storage.restore"))
    await cluster.command(first, "storage", "snapshot", str(snapshot))
    await eventually(lambda: is_noted(first, "storage.snapshot"))


async def follow_advice_after_foreign_snapshot(cluster: Embedded, tmp_path: Path) -> None:
    first, snapshot = cluster.nodes[0], str(tmp_path / "foreign-snapshot")
    token = await until_written(first)
    await cluster.command(first, "storage", "snapshot", snapshot)
    await lose_all_data_and_allow_an_empty_start(cluster)
    for node in cluster.nodes:
        node.program.start()
    await cluster.until_whole()
    await until_written(first)
    await cluster.command(first, "storage", "restore-snapshot", snapshot)
    await eventually(lambda: advises(first, "Give the node the same release"))
    async with first.anonymous(**AS_ADMINISTRATOR) as client:
        (await client.post("/api/v1/operations/accept-storage", timeout=WAIT_TIMEOUT_SECONDS)).raise_for_status()
    await eventually(lambda: shows(first, token))
    for node in reversed(cluster.nodes):
        await node.program.stop()
        node.program.start()
        await cluster.until_whole()
    for node in cluster.nodes:
        await node.program.stop()
    for node in cluster.nodes:
        with pytest.raises(CommandFailed, match="may have the only copy"):
            await cluster.command(node, "storage", "reset")


async def lose_all_data_and_allow_an_empty_start(cluster: Embedded) -> None:
    """The first node, which would create the storage, also loses its markers, and learns of the loss from its peers."""
    first = cluster.nodes[0]
    for node in cluster.nodes:
        await wait_for_markers(node)
        cluster.power_off(node)
        cluster.lose_data(node)
    for folder in list(first.folder.glob("**/storage-markers")):
        shutil.rmtree(folder)
    for node in cluster.nodes:
        node.program.start()

    async def is_refusal_logged() -> bool:
        return REFUSAL in first.program.log()

    await eventually(is_refusal_logged, within=2 * WAIT_TIMEOUT_SECONDS)
    with pytest.raises(CommandFailed, match=REFUSAL):
        await cluster.command(first, "storage", "create")
    for node in cluster.nodes:
        cluster.power_off(node)
        node.program.argv += (read_start_empty_flag(first.program.log()),)


async def forgotten_by_the_ring(node: Node, name: str) -> bool:
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        return (await client.post("/ring", data={"forget": name})).status_code == 302


async def compares(node: Node) -> bool:
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        return (await client.post("/api/v1/operations/resync", timeout=WAIT_TIMEOUT_SECONDS)).is_success


async def advises(node: Node, text: str) -> bool:
    async with node.anonymous() as client:
        return text in (await client.get("/ready")).text


async def shows(node: Node, token: str) -> bool:
    return token in await tokens_shown_by(node)


async def lacks(node: Node, token: str) -> bool:
    return not await shows(node, token)


async def test_cluster_scales_from_one_to_three_nodes_and_back_under_writes(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path) as cluster:
        first, *others = cluster.nodes
        first.program.start()
        await cluster.create_alone(first)
        await cluster.until_whole(1)
        await until_written(first)
        traffic = Traffic([first])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(traffic.run)
            for node in others:
                node.program.start()
            await cluster.until_whole(3)
            for node in others:
                with pytest.raises(CommandFailed, match="stop its server first"):
                    await cluster.command(first, "storage", "forget", node.program.place.address)
                await node.program.stop()
                await cluster.until_away(first, node)
                if node is others[0]:
                    forget = ("storage", "forget", node.program.place.address, "--dry-run")
                    assert "Would remove the voter" in await cluster.command(first, *forget)
                    await cluster.command(first, "storage", "forget", node.program.place.address)
                else:
                    await eventually(lambda name=node.name: forgotten_by_the_ring(first, name))
            await cluster.until_whole(1)
            nursery.cancel_scope.cancel()
        assert traffic.made <= await tokens_shown_by(first)
        assert traffic.longest_gap < GAP


@pytest.mark.parametrize("final_restarts", [1, pytest.param(3, marks=pytest.mark.long)])
async def test_secret_is_changed_and_storage_is_recovered_from_one_node(tmp_path: Path, final_restarts: int) -> None:
    old_secret, new_secret = str(tmp_path / "other"), str(tmp_path / "secret")
    async with open_embedded_cluster(tmp_path) as cluster:
        for node in cluster.nodes:
            cluster.configure(node, secret_file=old_secret)
            node.program.start()
        await cluster.until_whole(secret="other")
        with case("the secret is changed under writes"):
            await change_secret_under_writes(cluster, old=old_secret, new=new_secret, final_restarts=final_restarts)
        with case("a permanently lost majority is recovered by one start with a flag"):
            await recover_from_lost_majority(cluster)
        with case("backup and restore work with one node while all servers are down"):
            await back_up_and_restore_while_servers_are_down(cluster, tmp_path)


async def change_secret_under_writes(cluster: Embedded, *, old: str, new: str, final_restarts: int) -> None:
    """Restart each node with both secrets, and then the last `final_restarts` nodes with only the new secret."""
    await until_written(cluster.nodes[0])
    traffic = Traffic(cluster.nodes)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(traffic.run)
        for node in cluster.nodes:
            await restart_with_secrets(cluster, node, new, previous=old)
        await cluster.until_said("all nodes use the new storage secret")
        for node in cluster.nodes[-final_restarts:]:
            await restart_with_secrets(cluster, node, new, previous=None)
        nursery.cancel_scope.cancel()
    assert traffic.made <= await tokens_shown_by(cluster.nodes[0])
    assert traffic.longest_gap < GAP
    for node in cluster.nodes[:-final_restarts]:  # takes effect at their next start
        cluster.configure(node, previous_secret_file=None)


async def restart_with_secrets(cluster: Embedded, node: Node, secret: str, *, previous: str | None) -> None:
    await node.program.stop()
    cluster.configure(node, secret_file=secret, previous_secret_file=previous)
    node.program.start()
    await cluster.until_whole()


async def recover_from_lost_majority(cluster: Embedded) -> None:
    first, *others = cluster.nodes
    token = await until_written(first)
    for node in cluster.nodes:
        cluster.power_off(node)
    assert not any("joining again" in node.program.log() for node in others)
    usual = first.program.argv
    first.program.argv = (*usual, "--ring.force-new-cluster")
    first.program.start()
    await until_written(first)
    cluster.power_off(first)
    first.program.argv = usual
    for node in cluster.nodes:  # two of them with the data of the old majority
        node.program.start()
    await cluster.until_whole()
    await until_written(first)
    assert token in await tokens_shown_by(first)
    assert all("joining again" in node.program.log() for node in others)


async def back_up_and_restore_while_servers_are_down(cluster: Embedded, tmp_path: Path) -> None:
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    backup = ("backup", str(tmp_path / "backup"), f"--backup.recipient={key.to_public()}")
    restore = ("restore", str(tmp_path / "backup"), "--backup.replace", f"--backup.identity-file={tmp_path}/key")
    token = await until_written(cluster.nodes[0])
    for node in cluster.nodes:
        await node.program.stop()
    last = cluster.nodes[-1]
    with pytest.raises(CommandFailed, match=r"can't be written .*without.* with --ring\.force-new-cluster"):
        await cluster.command(last, *backup)
    for words in (backup, restore):
        await cluster.command(last, *words, "--ring.force-new-cluster")
    last.program.start()
    await until_written(last)
    for node in cluster.nodes[:-1]:
        node.program.start()
    await cluster.until_whole()
    await cluster.nodes[0].answering()
    assert token in await tokens_shown_by(cluster.nodes[0])


async def test_a_snapshot_with_another_secret_is_refused(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path, count=1) as cluster:
        [node] = cluster.nodes
        await node.start()
        await cluster.command(node, "storage", "snapshot", str(tmp_path / "snapshot"))
        await node.program.stop()
        cluster.lose_data(node)
        cluster.configure(node, secret_file=str(tmp_path / "other"))
        await node.start()
        token = await until_written(node)
        with pytest.raises(CommandFailed, match="different storage secret, so nothing was restored"):
            await cluster.command(node, "storage", "restore-snapshot", str(tmp_path / "snapshot"))
        (tmp_path / "snapshot").write_bytes((tmp_path / "snapshot").read_bytes()[:-100])
        with pytest.raises(CommandFailed, match="not a complete snapshot"):
            await cluster.command(node, "storage", "restore-snapshot", str(tmp_path / "snapshot"))
        await until_written(node)
        assert token in await tokens_shown_by(node)
