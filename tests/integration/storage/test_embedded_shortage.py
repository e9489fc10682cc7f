"""Embedded storage with a real OpenBao, when disk space or file descriptors run out."""

from __future__ import annotations

import os
import re
import resource
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.server.services.runtime.storage import run_embedded_storage
from tests.integration.cluster.api_requests import until_written
from tests.integration.site import eventually
from tests.integration.storage.embedded_node import FLAGS, KEY, build_config, find_openbao_pid, open_test_storage
from tests.support.embedded_cluster import open_embedded_cluster
from tests.support.mounts import MOUNTS
from tests.support.program import free_port

SECRET = StorageSecret(bytes(range(32)))
MOUNT = 'mount --make-rprivate / && mount -t tmpfs -o size=200m,mode=700 small "$0" && echo ready && read end'


@contextmanager
def small_disk(folder: Path) -> Iterator[Path]:
    """A disk of 200 MB that ends with the block; only root may mount it."""
    folder.mkdir()
    argv = ["unshare", "-m", "sh", "-c", MOUNT, str(folder)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        if holder.stdout.readline() != b"ready\n":
            pytest.skip("no disk can be mounted here")
        yield Path(f"/proc/{holder.pid}/root{folder}")
        holder.stdin.close()


def fill(file: Path) -> None:
    with suppress(OSError), file.open("ab", buffering=0) as opened:
        while True:
            opened.write(bytes(4096))


@MOUNTS
async def test_storage_starts_and_answers_on_a_full_disk(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small") as disk:
        config = build_config(disk / "storage", SECRET, free_port())
        async with open_test_storage(config) as storage:
            await storage.put(KEY, {"a": "b"}, expected=0)
            await eventually((trio.Path(disk) / "storage" / "reserve").exists)
        fill(disk / "other")  # not while it runs: it would give up the reserve, and nothing would be left
        for _ in range(2):
            async with open_test_storage(config) as storage:
                assert (await storage.get(KEY)).value == {"a": "b"}


@MOUNTS
async def test_another_node_leads_before_the_disk_is_full(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small") as disk:
        async with open_embedded_cluster(tmp_path) as cluster:
            first = cluster.nodes[0]  # it creates the storage, and leads
            (disk / "storage").mkdir()
            cluster.path(first).symlink_to(disk / "storage")
            for node in cluster.nodes:
                node.program.start()
            await cluster.until_whole()
            host = first.program.place.address
            assert (await cluster.servers(first))[host].status == "leader"
            with (disk / "other").open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free - (15 << 20))
            await cluster.until_said("the storage disk is nearly full; handing storage leadership")

            async def follows() -> bool:
                seen = await cluster.servers(cluster.nodes[1])
                return host in seen and seen[host].status == "voter"

            await eventually(follows)
            await until_written(first)
            async with first.anonymous() as client:

                async def reports_the_disk() -> bool:  # the monitor publishes its results after the handover has begun
                    parts = (await client.get("/ready")).json()["parts"]
                    return "a node with more free space leads" in parts["storage disk"]

                await eventually(reports_the_disk)
                metrics = (await client.get("/metrics")).text
            assert re.search(r'embedded_storage_handovers_total\{.*reason="disk"\} 1.0', metrics)
            await first.program.stop()


@contextmanager
def no_more_files() -> Iterator[None]:
    """This process can't open any file or connection while the block runs."""
    usual = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(descriptor.name) for descriptor in Path("/proc/self/fd").iterdir())
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, usual[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, usual)
        with suppress(OSError):
            while True:
                stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield


async def test_too_many_open_files_in_this_process_do_not_end_openbao(tmp_path: Path) -> None:
    config = build_config(tmp_path, SECRET, free_port())
    async with run_embedded_storage(config, FLAGS, CollectorRegistry()) as supervisor:
        assert supervisor is not None
        pid = find_openbao_pid()

        async def health_contains(words: str) -> bool:
            return words in str((await supervisor.check_health()).get("storage program"))

        with no_more_files():
            await eventually(partial(health_contains, "Too many open files"))
        await eventually(partial(health_contains, "None"))
        assert find_openbao_pid() == pid
