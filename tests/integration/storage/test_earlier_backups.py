"""Restores the backups that earlier releases have written (tests/data/backups)."""

import json
import shutil
from pathlib import Path

from tests.integration.site import case
from tests.support.fork_server import completed
from tests.support.node import node
from tests.support.servers.openbao import openbao

BACKUPS = Path(__file__).parents[2] / "data" / "backups"
# Without a CA, no renewal can replace the restored certificate, however old the recorded backups become.
UNREACHABLE_ISSUERS = {"pebble": {"ca_dir_url": "https://127.0.0.1:1/dir", "http_challenge": "builtin"}}


async def test_backups_of_earlier_releases_restore_certificates_tokens_and_deletions(tmp_path):
    backups = sorted(BACKUPS.glob("*.age"))
    assert backups
    async with openbao(tmp_path) as bao, node(tmp_path, bao=bao, issuers=UNREACHABLE_ISSUERS) as server:
        for backup in backups:
            with case(backup.name):
                expected = json.loads(backup.with_suffix(".json").read_text())
                await server.program.stop()
                copy = shutil.copy(backup, tmp_path)  # `restore` writes a safety copy beside the backup
                command = ["restore", copy, "--backup.replace", f"--backup.identity-file={BACKUPS / 'key.txt'}"]
                restore = await completed(command, folder=server.folder, env={"HOME": str(server.folder)})
                assert restore.returncode == 0, restore.stderr
                server.token = expected["token"]
                await server.start()
                async with server.client() as client:
                    renewed = await client.get("/api/v1/certificate/pebble/first.example.test")
                    deleted = await client.get("/api/v1/certificate/pebble/deleted.example.test")
                assert renewed.raise_for_status().json()["cert"] == expected["cert"]
                assert deleted.status_code == 404
