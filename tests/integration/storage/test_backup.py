"""Runs the commands of the manual's backup runbooks in sequence, against real servers.

`test_storage_changed.py` covers the runbook for a Vault that was restored from a snapshot.
"""

from __future__ import annotations

import gzip
import json
import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path
from typing import Any

import yaml

from scripts.support.markdown_pages import blocks
from tests.integration.site import Site, case, eventually, open_site
from tests.support.fork_server import completed
from tests.support.node import AS_ADMINISTRATOR, Node, node_in
from tests.support.program import free_port
from tests.support.servers.openbao import openbao

ROOT = Path(__file__).parents[3]
PATH = "/api/v1/certificate/pebble/{}.example.test"
ACCOUNT = "certificates/.acme-manager/accounts/pebble"
LAST_BACKUP = "certificates/.acme-manager/last-backup"


async def test_each_restore_runbook_recovers_all_data(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site, openbao(tmp_path) as second, openbao(tmp_path) as third:
        node, program, account = site.node, site.node.program, await site.bao.read(ACCOUNT)
        key = node.folder / "backup-key.txt"
        placeholders = {"age1…": call("age-keygen", "-o", str(key)).split()[-1], "FILE": ""}

        with case("regular backups of a running node"):
            first = await issue(site, "first")
            await issue(site, "deleted")
            await delete(node, "deleted")
            renewed = await issue(site, "first", "/renew")
            (backups := tmp_path / "backups").mkdir()
            assert "--backup.recipient" in await run(node, read_backup_unit_command(backups, "age1typo"), fails=True)
            assert (await site.bao.read(LAST_BACKUP))["at"] == "1970-01-01T00:00:00Z"  # this triggers the backup alert
            output = await run(node, read_backup_unit_command(backups, placeholders["age1…"]))
            assert "verified; certificates: 1, tokens: 1" in output
            assert "does not include config.yml, .env" in output
            (file,) = backups.iterdir()
            assert file.stat().st_mode & 0o777 == 0o600
            placeholders["FILE"] = str(file)
            await eventually(lambda: is_audited(node, "storage.backup"))

        with case("the age program reads it"):
            call("age", "-d", "-i", str(key), "-o", str(tmp_path / "plain"), str(file))
            versions = versions_in(tmp_path / "plain", "alice/pebble/first.example.test")
            assert [version["cert"] for version in versions] == [first["cert"], renewed["cert"]] != [first["cert"]] * 2

        with case("moving to another Vault"):
            await program.stop()
            backup, restore = read_documented_commands("operations/backup", "Migrate to other storage", placeholders)
            await run(node, backup)
            node.use(second)
            await run(node, restore)
            await node.start()
            assert await read(node, "first") == renewed
            assert await metric(node, "last_success_timestamp_seconds") > 1.7e9
            assert await metric(node, "interval_seconds") == 86400
            await eventually(lambda: is_audited(node, "storage.restore"))
            await issue(site, "moved")
            await eventually(lambda: is_audit_chain_intact(node))

        with case("everything is lost, and the new host has another name"):
            await program.stop(signal.SIGKILL)
            await second.stop(signal.SIGKILL)
            node.use(third)
            (restore,) = read_documented_commands("operations/backup", "Restore a data-only backup", placeholders)
            await run(node, restore)
            program.argv += ("--ring.instance-id=another",)
            await node.start()
            assert [await read(node, name) for name in ("first", "deleted", "moved")] == [renewed, None, None]
            await issue(site, "later")
            assert await third.read(ACCOUNT) == account

        with case("the way back to what was there before an upgrade, and undoing that restore as its output advises"):
            await roll_back_upgrade_and_undo(node, restore, placeholders, renewed)


async def test_restored_copy_runs_beside_the_cluster_and_orders_nothing(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site, openbao(tmp_path) as second:
        node, key, file = site.node, tmp_path / "backup-key.txt", tmp_path / "backup.age"
        issued = await issue(site, "first")
        recipient = call("age-keygen", "-o", str(key)).split()[-1]
        await refuse_backup_of_unused_storage(node, recipient)
        await run(node, ["backup", str(file), f"--backup.recipient={recipient}"])

        folder = shutil.copytree(node.folder, tmp_path / "copy")
        alone = ("--ring.instance-id=copy", "--ring.instance-addr=127.0.0.1", "--ring.instance-port=0")
        copy = node_in(folder, f"127.0.0.1:{free_port()}", alone, name="copy")
        copy.use(second)
        copy.token = node.token
        config = yaml.safe_load((folder / "config.yml").read_text())
        config["common"]["test_copy"] = True
        (folder / "config.yml").write_text(yaml.safe_dump(config))
        shutil.copy(key, folder)
        (restore,) = read_documented_commands("reference/backup-rules", "Test a data-only backup", {"FILE": str(file)})
        assert "marked as a test copy" in await run(copy, restore)
        assert "must not contact production" in await run(copy, ["--account.rollover=pebble"], fails=True)
        try:
            await copy.start()
            assert await read(copy, "first") == issued
            async with copy.client() as client:
                request = {"issuer": "pebble", "domain": "first.example.test"}
                refused = await client.post("/api/v1/certificate/renew", json=request)
                cluster = (await client.get("/api/v1/cluster", headers=AS_ADMINISTRATOR)).json()
            assert (refused.status_code, cluster["writable"]) == (409, False)
            assert "test copy" in refused.text
        finally:
            copy.program.kill()


async def refuse_backup_of_unused_storage(node: Node, recipient: str) -> None:
    config_text = (node.folder / "config.yml").read_text()
    (node.folder / "wrong.yml").write_text(config_text.replace("prefix: certificates", "prefix: certificates/unused"))
    backup = ["backup", "unused.age", "--config-path=wrong.yml", f"--backup.recipient={recipient}"]
    assert "no node has used the storage below" in await run(node, backup, fails=True)
    assert not (node.folder / "unused.age").exists()


async def roll_back_upgrade_and_undo(
    node: Node, refused: list[str], placeholders: dict[str, str], renewed: dict[str, Any]
) -> None:
    output = await roll_back_upgrade(node, refused, placeholders)
    assert (await read(node, "first"), await read(node, "later")) == (renewed, None)
    assert "the backup is of another cluster" in output
    (safety_copy,) = re.findall(r"repeat this command with (\S+) as the file", output)
    await roll_back_upgrade(node, refused, {**placeholders, "FILE": safety_copy})
    assert await read(node, "later")


async def roll_back_upgrade(node: Node, refused: list[str], placeholders: dict[str, str]) -> str:
    await node.program.stop()
    assert "storage already has" in await run(node, refused, fails=True)
    (restore,) = read_documented_commands("operations/upgrade", "Roll back an upgrade", placeholders)
    output = await run(node, restore)
    await node.start()
    return output


def read_documented_commands(page: str, heading: str, placeholders: dict[str, str]) -> list[list[str]]:
    """Return the commands in a section of the manual, with the placeholders filled in."""
    (block,) = (
        candidate
        for candidate in blocks(f"docs/{page}.md")
        if (candidate.heading, candidate.run) == (heading, "tested")
    )
    return [
        [re.sub("FILE|age1…", lambda word: placeholders[word[0]], word) for word in line.split()[1:]]
        for line in block.text.splitlines()
        if line.startswith("acme-manager-server")
    ]


def read_backup_unit_command(folder: Path, recipient: str) -> list[str]:
    """Return the arguments of the shipped backup unit, with systemd's variables filled in."""
    unit = (ROOT / "config/systemd/acme-manager-backup.service").read_text().replace("\\\n", "")
    (line,) = re.findall(r"(?m)^ExecStart=\S+ (.*)$", unit)
    for variable, value in {
        "%S/acme-manager-backup": str(folder),
        "/etc/acme-manager/": "",
        "${RECIPIENT}": recipient,
    }.items():
        assert variable in line
        line = line.replace(variable, value)
    return line.split()


async def run(node: Node, words: list[str], *, fails: bool = False) -> str:
    """Run a command of the server on a node's host."""
    done = await completed(words, folder=node.folder, env={"HOME": str(node.folder)})
    output = (done.stdout + done.stderr).decode()
    assert bool(done.returncode) is fails, output
    return output


def call(*words: str) -> str:
    """Run another program, and return its output."""
    return subprocess.run(
        words, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=30
    ).stdout


def versions_in(file: Path, key: str) -> list[dict[str, Any]]:
    lines = [json.loads(line) for line in gzip.decompress(file.read_bytes()).splitlines()]
    (record,) = [line for line in lines if line.get("key") == key]
    return list(record["versions"])


async def issue(site: Site, name: str, how: str = "") -> dict[str, Any]:
    async with site.node.client() as client:
        request = {"issuer": "pebble", "domain": f"{name}.example.test"}
        created = await client.post(f"/api/v1/certificate{how}", json=request)
    assert created.is_success, created.text
    return dict(created.json())


async def delete(node: Node, name: str) -> None:
    async with node.client() as client:
        assert (await client.delete(PATH.format(name))).is_success


async def metric(node: Node, name: str) -> float:
    """Return the value of a backup metric."""
    async with node.anonymous() as client:
        values = re.findall(rf"(?m)^acme_manager_backup_{name} (\S+)$", (await client.get("/metrics")).text)
    return float(values[0])


async def read(node: Node, name: str) -> dict[str, Any] | None:
    """Read a certificate with the node's original token. Return None if the certificate does not exist."""
    async with node.client() as client:
        answer = await client.get(PATH.format(name))
    assert answer.status_code in {200, 404}, answer.text
    return dict(answer.json()) if answer.is_success else None


async def is_audited(node: Node, action: str) -> bool:
    """Return True if the audit log records the command, and who ran it."""
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        entries = (await client.get("/api/v1/audit", params={"action": action})).raise_for_status().json()["entries"]
    by = f"on {socket.gethostname()}, acme-manager-server {action.partition('.')[2]}"
    return bool(entries) and all(by in entry["actor"] and "error" not in entry for entry in entries)


async def is_audit_chain_intact(node: Node) -> bool:
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        verdict = (await client.get("/api/v1/audit/verify")).raise_for_status().json()
    assert not verdict["breaks"], verdict
    return bool(verdict["entries"] > 5)  # the last one came after the move
