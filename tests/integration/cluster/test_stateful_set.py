"""Rolling restarts and scaling of nodes with embedded storage that behave like the pods of a StatefulSet."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pyrage
import pytest
import trio

from acme_manager.common.storage.markers import FORMAT_KEY
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.embedded_storage.stateful_set import VOTERS_KEY
from tests.integration.site import case, eventually
from tests.support.fork_server import completed
from tests.support.mounts import MOUNTS
from tests.support.servers.kubernetes_api import SERVICE
from tests.support.stateful_set import Pods, open_pods

pytestmark = [MOUNTS, pytest.mark.starts_first]


def has_handed_over_storage(pods: Pods) -> bool:
    return any("handed storage leadership" in node.program.log() for node in pods.storage.nodes)


def iter_pods_to_restart(pods: Pods, ordinals: Sequence[int]):
    """Yield the ordinals, and start a second round if no pod has handed over storage.

    A leader skips the handover while Autopilot rates another node as unhealthy, which a busy machine can cause.
    """
    yield from ordinals
    for ordinal in (2, 1, 0):
        if has_handed_over_storage(pods):
            return
        yield ordinal


@pytest.mark.parametrize(
    ("sizes", "restarted_ordinals", "pause_seconds"),
    [
        pytest.param((1, 3), (2, 0), 0.5, id="three-pods"),
        pytest.param((5, 3, 5, 1, 3), (2, 1, 0), 0.2, id="five-pods", marks=pytest.mark.long),
    ],
)
async def test_restored_pods_scale_and_restart_without_losing_a_request(
    tmp_path: Path, sizes: Sequence[int], restarted_ordinals: Sequence[int], pause_seconds: float
) -> None:
    async with open_pods(tmp_path) as pods:
        with case("a backup over the network is restored into new pods with another secret"):
            await back_up_and_restore_into_new_pods(pods, tmp_path)
        with case("scaling with old and deleted volumes"):
            await scale_with_old_and_deleted_volumes(pods, sizes, 2 * pause_seconds)
        # The writes and the logs of removed pods must not count for the next case.
        pods.confirmed_writes.clear()
        pods.storage.nodes = list(pods.nodes.values())
        with case("rolling restart with stale DNS"):
            await restart_with_stale_dns(pods, restarted_ordinals, pause_seconds)


async def scale_with_old_and_deleted_volumes(pods: Pods, sizes: Sequence[int], pause_seconds: float) -> None:
    """Scale to each size in turn. The first scale-down deletes the last pod's volume, and keeps the other volumes."""
    cluster_id = await pods.storage.identity(pods.nodes[0])
    is_volume_deleted = False
    async with run_in_background(partial(pods.send_traffic, pause_seconds)):
        for replicas in sizes:
            last_ordinal = max(pods.nodes)
            await pods.scale(replicas)
            await pods.storage.until_whole(replicas)
            if last_ordinal not in pods.nodes and not is_volume_deleted:
                pods.delete_volume(last_ordinal)
                is_volume_deleted = True
    assert pods.failed_requests == []
    assert {await pods.storage.identity(node) for node in pods.nodes.values()} == {cluster_id}


async def restart_with_stale_dns(pods: Pods, ordinals: Sequence[int], pause_seconds: float) -> None:
    async def has_enough_writes() -> bool:
        return len(pods.confirmed_writes) > 20

    async with run_in_background(partial(pods.send_traffic, pause_seconds)):
        for ordinal in iter_pods_to_restart(pods, ordinals):
            await pods.terminate(ordinal)
            pods.start(ordinal, update_dns=False)
            await pods.nodes[ordinal].answering(ready=False)
            await trio.sleep(5)
            assert "is not reachable yet from" in await pods.get_rollout_status(ordinal)
            address = pods.nodes[ordinal].url.removeprefix("http://")
            health_check = ("-health", "-health.rollout", f"-server.listen-address={address}")
            assert (await pods.run_job(*health_check)).returncode == 1
            pods.update_dns()
            await pods.wait_until_ready(ordinal)
            assert (await pods.run_job(*health_check)).returncode == 0
            assert "will be restarted" not in pods.nodes[ordinal].program.log()
        await eventually(has_enough_writes)
    assert pods.failed_requests == []
    assert has_handed_over_storage(pods)

    pods.api.is_down = True  # pods with data need no API server
    await pods.terminate(0, 1, 2)
    pods.start(0, 1, 2)
    await pods.wait_until_ready(0, 1, 2)
    await pods.storage.until_whole(3)


async def back_up_and_restore_into_new_pods(pods: Pods, tmp_path: Path) -> None:
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    (backups := tmp_path / "job-backups").mkdir()  # the pods write their daily backups to "backups"
    for year in (2001, 2002):
        (backups / f"acme-manager-{year}0101T000000Z.age").write_text("old")
    backup = ("backup", f"--backup.recipient={key.to_public()}")
    restore = ("restore", f"--backup.identity-file={tmp_path / 'key'}")
    new_secret = (tmp_path / "secret").read_bytes()
    (tmp_path / "secret").write_bytes(b"another secret of 32 bytes .....")
    await pods.scale(3)
    token = await pods.nodes[0].new_token()

    assert f"add --backup.from={SERVICE}".encode() in (await pods.run_job(*backup, "-")).stderr
    piped_backup = (await pods.run_job(*backup, "-", f"--backup.from={SERVICE}")).stdout
    retention = ("--backup.keep=2", "--backup.previous-cluster=unknown")
    output = await pods.run_job(*backup, str(backups), f"--backup.from={SERVICE}", *retention)
    assert b"tokens: 1" in output.stdout
    assert [file.name[13:17] == "2002" for file in sorted(backups.iterdir())] == [True, False]
    assert b"backups of several clusters" in (await pods.run_job(*restore, str(backups))).stderr
    min(backups.iterdir()).unlink()
    assert b"the storage cluster is running" in (await pods.run_job(*restore, str(backups))).stderr

    await pods.scale(0)
    output = await pods.run_job(*restore, str(backups), volume=pods.volume(0))
    assert b"data of a cluster member" in output.stderr
    for ordinal in range(3):
        pods.delete_volume(ordinal)
    (tmp_path / "secret").write_bytes(new_secret)
    output = await pods.run_job(*restore, "-", volume=pods.volume(0), stdin=piped_backup)
    assert b"Start the StatefulSet" in output.stdout
    await pods.scale(3)
    await pods.storage.until_whole(3)
    async with pods.nodes[2].client(token) as client:
        assert (await client.get("/api/v1/certificate/metadata")).is_success


async def test_pods_without_their_volumes_wait_until_an_empty_start_is_allowed(tmp_path: Path) -> None:
    async with open_pods(tmp_path) as pods:

        def list_recorded_clusters() -> set[str]:
            return {value for key, value in pods.api.config_map.copy().items() if key not in {VOTERS_KEY, FORMAT_KEY}}

        async def is_recorded() -> bool:
            return bool(list_recorded_clusters() - {pods.api.config_map.get("start-empty")})

        async def is_refusal_reported() -> bool:
            return "no new cluster is started" in await pods.get_rollout_status(0)

        await pods.scale(1)
        await eventually(is_recorded)
        (lost_cluster,) = list_recorded_clusters()
        await pods.terminate(0)
        pods.delete_volume(0)
        pods.start(0)
        await eventually(is_refusal_reported, within=90)
        assert not (pods.volume(0) / "data/complete").exists()
        assert "storage.startEmpty" in await pods.get_rollout_status(0)
        pods.api.config_map["start-empty"] = lost_cluster  # as the chart does, without a restart
        await pods.wait_until_ready(0)
        await eventually(is_recorded)
        await pods.terminate(0)


@pytest.mark.parametrize(("replicas", "lost"), [(2, (0,)), pytest.param(5, (0, 2, 4), marks=pytest.mark.long)])
async def test_storage_recovers_after_most_volumes_are_lost(
    tmp_path: Path, replicas: int, lost: tuple[int, ...]
) -> None:
    async with open_pods(tmp_path) as pods:
        await pods.scale(1)
        token = await pods.nodes[0].new_token()
        await pods.scale(replicas)  # a ready pod has all earlier writes
        survivor = pods.nodes[1]

        async def run_storage_command(*words: str) -> str:
            flags = [word for word in survivor.program.argv if word.startswith("--ring.")]
            result = await completed(["storage", *words, *flags], folder=survivor.folder, env=survivor.program.env)
            return (result.stdout + result.stderr).decode()

        async def try_recovery() -> bool:
            return "accepts writes again" in await run_storage_command("recover")

        async def is_token_accepted() -> bool:
            async with pods.nodes[0].client(token) as client:
                return (await client.get("/api/v1/certificate/metadata")).is_success

        await pods.terminate(*lost)
        assert "recovery refused" in await run_storage_command("recover")
        for ordinal in lost:
            pods.delete_volume(ordinal)
        pods.start(*lost)
        await eventually(try_recovery, within=180)
        await pods.wait_until_ready(*range(replicas))
        await eventually(is_token_accepted, within=120)
        await pods.terminate(*range(replicas))
