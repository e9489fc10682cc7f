"""A node with embedded storage issues a certificate and leaks no secret, and its backup restores elsewhere."""

from __future__ import annotations

import base64
import hashlib
import os
import signal
from pathlib import Path
from typing import Any

import attrs
import pyrage
import yaml
from prometheus_client import CollectorRegistry

from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.server.cli.data.backup import write_backup
from acme_manager.server.cli.data.restore import restore_backup
from acme_manager.server.cli.data.storage_flags import RestoreFlags
from acme_manager.server.services.runtime.storage import open_storage
from tests.integration.dev.processes import list_process_tree, until_gone
from tests.integration.site import RECORDS, ZONES
from tests.support.node import API_KEY, AS_ADMINISTRATOR, node_in
from tests.support.program import free_port, steady_port
from tests.support.servers.bind import bind
from tests.support.servers.pebble import pebble

SECRET = base64.b64encode(bytes(range(32)))


def configured(folder: Path, secret: bytes, issuer: dict[str, Any]) -> Config:
    folder.mkdir()
    (folder / "secret").write_bytes(secret)
    embedded = {"path": str(folder / "storage"), "secret_file": str(folder / "secret"), "port": free_port()}
    config = {
        "common": {"api_key_hash": hashlib.sha256(API_KEY.encode()).hexdigest()},
        "issuer": {"pebble": issuer},
        "storage": {"embedded": embedded},
    }
    (folder / "config.yml").write_text(yaml.safe_dump(config))
    return load_config(folder / "config.yml", {})


def read_cmdline_and_environ(pid: int) -> bytes:
    return b"".join(Path(f"/proc/{pid}/{name}").read_bytes() for name in ("cmdline", "environ"))


async def test_a_node_needs_no_vault(tmp_path: Path) -> None:
    port = steady_port("site")  # so that the Pebble of `open_site` is reused
    flags = RestoreFlags(ring_instance_addr="127.0.0.1")
    async with bind(tmp_path, ZONES, records=RECORDS) as dns, pebble(tmp_path, dns=dns.at, http_port=port) as ca:
        issuer = {"ca_dir_url": ca.directory, "ca_bundle": str(ca.ca_pem), "http_challenge": "kvring"}
        config = configured(tmp_path / "node", SECRET, issuer)
        ring = ("--ring.instance-addr=127.0.0.1", "--ring.instance-port=0")
        running = node_in(tmp_path / "node", f"127.0.0.1:{port}", ring, name="node")
        try:
            await running.start()
            running.token = await running.new_token()
            async with running.client() as client:
                request = {"issuer": "pebble", "domain": "www.example.test"}
                issued = (await client.post("/api/v1/certificate", json=request)).raise_for_status().json()
                metrics = (await client.get("/metrics", headers=AS_ADMINISTRATOR)).text
            processes = list_process_tree(running.program.pid)
            for secret in (SECRET, config.vault.secret_id.encode()):
                assert not [pid for pid in processes if secret in read_cmdline_and_environ(pid)]
                assert secret not in (running.program.log() + metrics).encode()
                assert secret not in (tmp_path / "node/storage/log").read_bytes()

            key = pyrage.x25519.Identity.generate()
            keeping = attrs.evolve(flags, backup_recipient=(str(key.to_public()),))
            await write_backup(config, keeping, tmp_path / "backup.age")  # beside the server
            os.kill(running.program.pid, signal.SIGKILL)
            await until_gone(*processes)
        finally:
            running.program.kill()

    elsewhere = configured(tmp_path / "elsewhere", base64.b64encode(b"x" * 32), issuer)
    (tmp_path / "key").write_text(str(key))
    await restore_backup(
        elsewhere, attrs.evolve(flags, backup_identity_file=str(tmp_path / "key")), tmp_path / "backup.age"
    )
    async with open_storage(elsewhere, flags, CollectorRegistry()) as storage:
        stored = await storage.get("certificates/alice/pebble/www.example.test")
    assert stored.value is not None
    assert stored.value["cert"] == issued["cert"]
