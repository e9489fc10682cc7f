"""Every way to install the server gives the same safe values: `init`, Helm, Ansible and the Go version's guide."""

from __future__ import annotations

import hashlib
import json
from base64 import b64encode
from pathlib import Path

import pytest
import yaml

from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import PLAINTEXT, VAULT_PKI, Config
from acme_manager.server.cli.installation import init
from acme_manager.server.ring.settings import get_ring_keys
from acme_manager.server.services.backup.status import can_make_backups, has_daily_backups
from scripts.packages import collection
from scripts.support.markdown_pages import ROOT
from tests.data.go_guide import GUIDE_CONFIG
from tests.unit.packages.ansible import install_collection, run_playbook
from tests.unit.packages.chart import load_mounted_config, render

pytestmark = pytest.mark.exhaustive

SECRET = b64encode(bytes(32)).decode()
PRIVATE_ISSUER = {"clients": {"type": VAULT_PKI, "role": "clients"}}  # as an administrator would add it


def load_init_config(folder: Path) -> Config:
    path = folder / "config.yml"
    assert init.main([f"--config-path={path}", "--ca=none", "--private-ca", f"--api-key-file={folder}/key"]) == 0
    content = yaml.safe_load(path.read_text())
    content.setdefault("issuer", {}).update(PRIVATE_ISSUER)
    path.write_text(yaml.safe_dump(content))
    return load_config(path, {}, strict=True)


def load_helm_config(folder: Path) -> Config:
    return load_mounted_config(render(json.dumps({"issuers": PRIVATE_ISSUER})), folder)


def load_ansible_config(folder: Path) -> Config:
    """Let Ansible evaluate the role's variables for `config.yml`."""
    path = folder / "config.yml"
    role = ROOT / collection.SOURCE / "roles/server"
    variables = {
        "acme_manager_nodes": ["localhost"],
        "acme_manager_api_key": "key",
        "acme_manager_address": "192.0.2.1",
        "server_config": {"issuer": PRIVATE_ISSUER},
        "server_ring_keys": [SECRET],
        "server_tls_secret": SECRET,
    }
    tasks = [
        {"set_fact": variables},
        {"include_vars": str(role / "vars/main.yml")},
        {"copy": {"content": "{{ _server_config_text }}", "dest": str(path)}},
    ]
    install_collection(folder)
    run_playbook(folder, tasks)
    path.write_text(path.read_text().replace("/etc/acme-manager", str(folder)))
    (folder / "storage.secret").write_text(SECRET)
    return load_config(path, {}, strict=True)


def load_guide_config(folder: Path) -> Config:
    """Load the guide's example with embedded storage, which the Go version does not have."""
    plugin = folder / "plugin"
    plugin.write_text("#!/bin/sh\n")
    plugin.chmod(0o755)
    content = yaml.safe_load(
        GUIDE_CONFIG % {"path": plugin, "checksum": hashlib.sha256(plugin.read_bytes()).hexdigest()}
    )
    content["issuer"] |= PRIVATE_ISSUER
    content["storage"] = {"embedded": {}}
    path = folder / "config.yml"
    path.write_text(yaml.safe_dump(content))
    return load_config(path, {"ACME_MANAGER_STORAGE_SECRET": SECRET}, strict=True)


@pytest.mark.parametrize("load", [load_init_config, load_helm_config, load_ansible_config, load_guide_config])
def test_installation_has_the_safe_values(load, tmp_path: Path) -> None:
    config = load(tmp_path)
    ring_keys = get_ring_keys(config)
    assert ring_keys
    assert PLAINTEXT not in ring_keys
    assert {issuer.restricted for issuer in config.issuers.values() if issuer.type == VAULT_PKI} == {True}
    assert config.common.automatic_endpoints
    assert has_daily_backups(config)
    assert can_make_backups(config), "the backup before a new storage format"
