"""The Vault commands of the manual, run as they stand."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.storage.vault import open_vault
from scripts.support.markdown_pages import ROOT, blocks
from tests.support.servers.openbao import OpenBao, product

pytestmark = pytest.mark.vault


async def test_the_set_up_that_is_documented_works(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry, tmp_path: Path
) -> None:
    for made_already in ("sys/mounts/secret", "sys/auth/approle"):
        await bao.api("DELETE", made_already)
    examples = [*blocks("docs/installation/storage.md"), *blocks("docs/reference/server-rules.md")]
    commands = [block.text for block in examples if (block.language, block.run) == ("sh", "tested")]
    assert len(commands) == 2
    script = "\n".join(['set -eu; vault() { "$PRODUCT" "$@"; }', *commands]).replace(
        "/usr/share/acme-manager-server", "config"
    )
    environ = {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "HOME": str(tmp_path),
        "VAULT_ADDR": bao.url,
        "VAULT_TOKEN": bao.root_token,
        "PRODUCT": product().binary,
    }
    with trio.fail_after(30):
        done = await trio.run_process(
            ["bash", "-c", script], capture_stdout=True, capture_stderr=True, check=False, env=environ, cwd=ROOT
        )
    assert done.returncode == 0, done.stderr.decode()
    ids = re.findall(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", done.stdout.decode())
    assert len(ids) == 2
    config = attrs.evolve(config, role_id=ids[0], secret_id=ids[1])
    async with open_vault(config, registry) as storage:
        assert await storage.put("certificates/o/le/example.com", {"n": 1}, expected=0) == 1
        assert await storage.check_health() is None
    (token,) = re.findall(r"(?:hv)?s\.[\w-]{20,}", done.stdout.decode())
    wrapped = {"secret_id": token, "secret_id_response_wrapping_path": "auth/approle/role/acme-manager/secret-id"}
    async with open_vault(attrs.evolve(config, **wrapped), CollectorRegistry()) as storage:
        assert await storage.check_health() is None
