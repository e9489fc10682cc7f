"""A cluster that has lost its data waits for a restore, and the advice in its message works."""

from __future__ import annotations

import re
import shutil

import pyrage
import pytest

from tests.integration.site import case, eventually
from tests.integration.storage.markers import REFUSAL, wait_for_markers
from tests.support.embedded_cluster import CommandFailed, open_embedded_cluster, read_start_empty_flag
from tests.support.node import AS_ADMINISTRATOR, new_node
from tests.support.servers.openbao import ENGINE, openbao

ISSUERS = {"none": {"ca_dir_url": "https://127.0.0.1:1/dir", "http_challenge": "kvring"}}


async def start_and_expect_refusal(node):
    """Start a single node, and return its log after it has exited."""
    earlier_log = node.program.log()
    node.program.start()

    async def has_exited():
        return not node.program.alive

    await eventually(has_exited)
    log = node.program.log().removeprefix(earlier_log)
    assert REFUSAL in log
    assert not (node.folder / "storage/data/complete").exists()
    return log


async def is_accepted(node, token):
    async with node.client(token) as client:
        return (await client.get("/api/v1/certificate/metadata")).is_success


async def purge_folder(bao, folder):
    for name in await bao.keys(folder):
        if name.endswith("/"):
            await purge_folder(bao, f"{folder}/{name.rstrip('/')}")
        else:
            await bao.api("DELETE", f"{ENGINE}/metadata/{folder}/{name}")


async def test_single_node_without_its_data_directory_does_not_start_empty(tmp_path):
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    (backups := tmp_path / "backups").mkdir()
    backup = ("backup", str(backups), f"--backup.recipient={key.to_public()}", "--backup.keep=1")
    async with open_embedded_cluster(tmp_path, count=1) as cluster:
        (node,) = cluster.nodes
        await node.start()
        token = await node.new_token()
        first_id = await wait_for_markers(node)
        await cluster.command(node, *backup)
        (good_backup,) = backups.iterdir()
        assert first_id in good_backup.name
        await node.program.stop()

        with case("only the configuration remains"):
            cluster.lose_data(node)
            shutil.rmtree(node.folder / "certificates")
            flag = read_start_empty_flag(await start_and_expect_refusal(node))

        with case("the administrator starts empty, and the good backup stays"):
            node.program.argv += (flag,)
            await node.start()
            await wait_for_markers(node, other_than=first_id)
            assert not await is_accepted(node, token)
            assert f"Kept 1 backup of cluster {first_id}" in await cluster.command(node, *backup)
            await node.program.stop()

        with case("the forgotten flag does not cover the next loss"):
            cluster.lose_data(node)
            log = await start_and_expect_refusal(node)

        with case("the advised restore works"):
            command, key_flag = re.search(r"`acme-manager-server (restore .+?)`.+?`(.+?)`", log).groups()
            advice = f"{command} {key_flag}".replace("KEY_FILE", str(tmp_path / "key"))
            with pytest.raises(CommandFailed, match="several clusters"):
                await cluster.command(node, *advice.replace("FILE", str(backups)).split())
            await cluster.command(node, *advice.replace("FILE", str(good_backup)).split())
            await node.start()
            assert await is_accepted(node, token)


async def test_node_starts_no_cluster_in_an_emptied_vault(tmp_path):
    async with openbao(tmp_path) as bao:
        node = new_node(tmp_path, bao=bao, issuers=ISSUERS)
        try:
            await node.start()
            await wait_for_markers(node)
            await node.program.stop()
            await purge_folder(bao, "certificates")
            await node.start(ready=False)

            async def is_refusal_reported():
                async with node.anonymous() as client:
                    return REFUSAL in (await client.get("/ready")).text

            await eventually(is_refusal_reported)
            async with node.anonymous(**AS_ADMINISTRATOR) as client:
                response = await client.post("/api/v1/token", json={"username": "bob", "scope": ["read"]})
            assert response.status_code == 503
            await node.program.stop()
            assert await bao.keys("certificates") == []  # so a restore needs no --backup.replace
            node.program.argv += (read_start_empty_flag(node.program.log()),)
            await node.start()
            await node.new_token()
        finally:
            node.program.kill()
