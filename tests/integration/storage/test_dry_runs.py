"""The dry run of each destructive command lists its objects, and changes neither files nor storage."""

from __future__ import annotations

from contextlib import suppress

import pyrage
import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.load import load_config
from acme_manager.common.storage.vault import open_vault
from tests.integration.site import case
from tests.support.embedded_cluster import CommandFailed, open_embedded_cluster
from tests.unit.server.cli.data.storage_commands import DESTRUCTIVE_COMMANDS


async def test_dry_runs_change_nothing(tmp_path, monkeypatch):
    key = pyrage.x25519.Identity.generate()
    (files := tmp_path / "files").mkdir()
    (files / "key").write_text(str(key))
    (files / "existing").write_text("must stay")
    recipient = f"--backup.recipient={key.to_public()}"
    restore = (str(files), f"--backup.identity-file={files / 'key'}", "--backup.replace")
    async with open_embedded_cluster(tmp_path, count=1) as cluster:
        (node,) = cluster.nodes
        await node.start()
        await cluster.command(node, "backup", str(files), recipient)
        await trio.sleep(1)  # a backup in the same second would have the same file name
        await cluster.command(node, "storage", "snapshot", str(files / "snapshot"))
        await node.new_token()
        monkeypatch.chdir(node.folder)
        vault = load_config(node.folder / "config.yml", {}).vault
        token_folder = f"{vault.token_prefix}/alice/"
        # Tests with several nodes, or with an offline root, check the lists of the commands that are refused here.
        scenarios = {
            "backup": ((str(files), recipient, "--backup.keep=1"), f"Would delete {files}/acme-manager-"),
            "restore": (restore, f"Would delete {token_folder}"),
            "storage ca-request": ((str(files / "existing"),), "is not a CSR"),
            "storage ca-import": ((str(files / "existing"),), str(files / "existing")),
            "storage create": ((), "already initialized"),
            "storage forget": (("127.0.0.1",), "is healthy"),
            "storage recover": ((), "recovery refused"),
            "storage reset": ((), "may have the only copy"),
            "storage restore-snapshot": ((str(files / "snapshot"),), f"Would overwrite or delete {token_folder}"),
            "storage snapshot": ((str(files / "snapshot"),), f"Would overwrite {files / 'snapshot'}"),
        }
        assert sorted(scenarios) == DESTRUCTIVE_COMMANDS

        async def observe():
            async with open_vault(vault, CollectorRegistry()) as storage:
                secrets = [*await storage.list(vault.token_prefix), *await storage.list(vault.certificate_prefix)]
            # The running server writes its other records at any time.
            secrets = [path for path in secrets if path.startswith(token_folder) or path.endswith("house-ca")]
            contents = {file: file.read_bytes() for file in files.iterdir()}
            return (
                secrets,
                contents,
                list(cluster.path(node).glob("*.snapshot")),
                list(tmp_path.rglob("before-restore*")),
            )

        async def check_dry_run(name):
            arguments, expected_output = scenarios[name]
            with case(name):
                try:
                    output = await cluster.command(node, *name.split(), *arguments, "--dry-run")
                except CommandFailed as refusal:
                    output = str(refusal)
                assert expected_output in output

        before = await observe()
        for name in sorted(scenarios.keys() - {"restore", "storage reset"}):
            await check_dry_run(name)
        with pytest.raises(CommandFailed, match="is not a storage snapshot"):
            await cluster.command(node, "storage", "snapshot", str(files / "key"))
        with pytest.raises(CommandFailed, match="stop all nodes first"):  # although an idle node writes no heartbeats
            await cluster.command(node, "restore", *restore)
        await node.program.stop()
        await check_dry_run("restore")
        await check_dry_run("storage reset")
        with pytest.raises(CommandFailed, match="a dry run can't use the flag"):
            await cluster.command(node, "restore", *restore, "--dry-run", "--ring.force-new-cluster")
        await node.start()
        assert await observe() == before

        await node.program.stop()
        cluster.lose_data(node)
        for words in (("restore", *restore), ("storage", "restore-snapshot", str(files / "snapshot"))):
            assert "Would create storage" in await cluster.command(node, *words, "--dry-run")
        with suppress(CommandFailed):
            await cluster.command(node, "storage", "reset", "--dry-run")
        assert not cluster.path(node).exists()
