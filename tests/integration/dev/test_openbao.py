from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from zipfile import ZipFile

import attrs
import httpx
import pytest
import trio

from acme_manager.common.errors import EmbeddedStorageFailed
from acme_manager.server.dev.folder import DevDataFolder, PersistedDevState, open_dev_data_folder
from acme_manager.server.dev.run import RunningOpenBao, run_dev_openbao
from tests.integration.dev.processes import alive, children, until_gone
from tests.integration.site import case
from tests.support.program import WAIT_TIMEOUT_SECONDS

FORMER_DATA = Path(__file__).parents[2] / "data" / "dev-data-1.zip"
RESOLVER = ("127.0.0.1", 5300)
STARTER = """
import sys, trio
from acme_manager.server.dev.folder import open_dev_data_folder
from acme_manager.server.dev.run import run_dev_openbao
async def main():
    async with open_dev_data_folder(sys.argv[1]) as folder:
        state = folder.load_state()
        folder.save_state(state)
        async with run_dev_openbao(folder, state, ("127.0.0.1", 5300)) as openbao:
            print("ready", flush=True)
            await trio.sleep_forever()
trio.run(main)
"""


@asynccontextmanager
async def running(
    path: Path, preferred_port: int = 0
) -> AsyncIterator[tuple[RunningOpenBao, DevDataFolder, PersistedDevState]]:
    async with open_dev_data_folder(str(path)) as folder:
        state = attrs.evolve(folder.load_state(), openbao_port=preferred_port)
        folder.save_state(state)
        async with run_dev_openbao(folder, state, RESOLVER) as openbao:
            yield openbao, folder, state


@asynccontextmanager
async def store_of(openbao: RunningOpenBao, state: PersistedDevState) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(
        base_url=f"{openbao.url}/v1/", verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS
    ) as client:
        ids = {"role_id": state.role_id, "secret_id": state.secret_id}
        login = await client.post("auth/approle/login", json=ids)
        client.headers["X-Vault-Token"] = login.json()["auth"]["client_token"]
        yield client


def family(parent: int) -> list[int]:
    """Return the IDs of OpenBao and of the watcher that stops it. Other tests' servers have different arguments."""
    own = "\0server\0-config=/proc/self/fd/"
    [pid] = [child for child in children(parent) if own in Path(f"/proc/{child}/cmdline").read_text()]
    return [pid, *children(pid)]


def read_cmdline_and_environ(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text() + Path(f"/proc/{pid}/environ").read_text()


async def test_dev_openbao_serves_keeps_its_data_through_restarts_and_reports_a_failed_start(tmp_path: Path) -> None:
    data = tmp_path / "data"
    async with running(data) as (openbao, folder, state):
        with case("storage and an ACME CA"):
            await check_storage_and_acme_ca(openbao, folder, state)
        root = folder.root_certificate.read_text()
        processes = family(os.getpid())
        with case("no secret is in the arguments or the environment"):
            seen = "".join(map(read_cmdline_and_environ, processes))
            for secret in (value for value in attrs.astuple(state) if isinstance(value, str) and value):
                assert secret not in seen
            assert "PATH=" not in seen
    with case("no process is left behind"):
        assert len(processes) == 2
        await until_gone(*processes)

    with case("a restart on another port"), socket.create_server(("127.0.0.1", openbao.port)):
        async with running(data, openbao.port) as (moved, folder, state):
            assert moved.port != openbao.port
            async with store_of(moved, state) as store:
                stored = await store.get("secret/data/certificates/me/one")
                assert stored.json()["data"]["data"] == {"a": "b"}
                assert (await store.get(moved.acme_directory_url)).json()["newOrder"].startswith(moved.url)
            assert folder.root_certificate.read_text() == root

    async with running(data, moved.port) as (again, _, state):
        with case("a free port is reused"):
            assert again.port == moved.port
        with case("a restart after SIGKILL"):
            os.kill(family(os.getpid())[0], signal.SIGKILL)
            await wait_for_login(again, state)

    with case("a failed start"):
        (data / "unseal.key").write_bytes(b"too short")
        with pytest.raises(EmbeddedStorageFailed, match=r"OpenBao exited \(status 1\).*key"):
            async with running(data):
                pass


async def check_storage_and_acme_ca(openbao: RunningOpenBao, folder: DevDataFolder, state: PersistedDevState) -> None:
    async with store_of(openbao, state) as store:
        put = await store.post("secret/data/certificates/me/one", json={"data": {"a": "b"}, "options": {"cas": 0}})
        assert put.status_code == 200, put.text
        listed = await store.request("LIST", "secret/metadata/certificates/")
        assert listed.json()["data"]["keys"] == ["me/"]
        assert (await store.post("secret/data/elsewhere", json={"data": {}})).status_code == 403
        assert (await store.post("sys/mounts/elsewhere", json={"type": "kv"})).status_code == 403
        directory = (await store.get(openbao.acme_directory_url)).json()
        assert directory["newOrder"].startswith(openbao.url)
        assert folder.root_certificate.read_text().startswith("-----BEGIN CERTIFICATE-----")


async def wait_for_login(openbao: RunningOpenBao, state: PersistedDevState) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while True:
            try:
                async with store_of(openbao, state):
                    return
            except (httpx.HTTPError, KeyError):
                await trio.sleep(0.2)


async def test_the_data_of_earlier_releases_is_taken_over_with_their_ca(tmp_path: Path) -> None:
    with ZipFile(FORMER_DATA) as former:
        former.extractall(tmp_path / "data")
    root, files = (tmp_path / "data/root.pem").read_text(), contents(tmp_path / "data/openbao")
    for _ in range(2):
        async with running(tmp_path / "data") as (openbao, folder, state), store_of(openbao, state) as store:
            stored = await store.get("secret/data/certificates/dev/dev/demo.example.test")
            assert "BEGIN CERTIFICATE" in stored.json()["data"]["data"]["cert"]
            assert folder.root_certificate.read_text().strip() == root.strip()
    assert contents(tmp_path / "data/openbao") == files


def contents(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


async def test_dev_openbao_exits_with_killed_parent_and_releases_its_folder(tmp_path: Path) -> None:
    command = [sys.executable, "-c", STARTER, str(tmp_path / "data")]
    async with trio.open_nursery() as nursery:
        starter: trio.Process = await nursery.start(
            partial(trio.run_process, command, stdout=subprocess.PIPE, check=False)
        )
        assert starter.stdout is not None
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            await starter.stdout.receive_some()
        processes = family(starter.pid)
        starter.kill()
    async with running(tmp_path / "data") as (openbao, _, state):
        assert not alive(processes[0])
        async with store_of(openbao, state) as store:
            assert store.headers["X-Vault-Token"]
    await until_gone(*processes)
