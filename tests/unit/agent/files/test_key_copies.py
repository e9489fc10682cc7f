"""Access rights reach every stored copy of a key, and keys that all users can read cause a warning."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.files.permissions import apply_file_permissions, read_file_permissions, remove_acl
from acme_manager.agent.run.runner import OK
from tests.unit.agent.harness import host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW = {"name": "www", "domain": "www.example.com", "issuer": "ca"}
NAMED_USER, READ, NOBODY = 0x02, 4, 65534


def key_copies(host):
    files = [path for path in host.certificates.rglob("www.*") if path.suffix in {".key", ".p12"}]
    assert len([path for path in files if not path.is_symlink()]) > 1
    return files


@pytest.mark.parametrize("plain", [False, True])
async def test_tightened_mode_reaches_earlier_versions_and_dropped_formats(host, plain):
    host.configure(WWW | {"formats": ["pkcs12"]}, certificate_keyfile_perm="0666", certificate_plain_files=plain)
    await host.run()
    host.configure(WWW, certificate_keyfile_perm="0600", certificate_plain_files=plain)
    assert (await host.run()).exit_code == OK
    assert {read_file_permissions(path).mode for path in key_copies(host)} == {0o600}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
async def test_new_owner_and_group_reach_earlier_versions(host):
    host.configure(WWW | {"owner": "1001", "group": "1001"})
    await host.run()
    host.configure(WWW | {"owner": "1002", "group": "1003"})
    await host.run()
    assert {(path.stat().st_uid, path.stat().st_gid) for path in key_copies(host)} == {(1002, 1003)}


@pytest.mark.parametrize("plain", [False, True])
async def test_manual_change_reaches_stored_copies_without_a_new_version(host, plain):
    host.configure(WWW, certificate_plain_files=plain)
    await host.run()
    key = host.certificates / "www.key"
    with key.open() as file:
        apply_file_permissions(
            file.fileno(), read_file_permissions(key).with_mode(0o640).with_acl_entry(NAMED_USER, NOBODY, READ)
        )
    host.server.renew_by_itself("www")
    await host.run()
    before = key_copies(host)
    assert {read_file_permissions(path).mode for path in before} == {0o640}

    with key.open() as file:
        remove_acl(file.fileno())
    key.chmod(0o600)
    await host.run()
    assert key_copies(host) == before
    assert {(read_file_permissions(path).mode, read_file_permissions(path).acl) for path in before} == {(0o600, b"")}


async def test_key_that_every_user_can_read_causes_a_warning(host):
    def warnings():
        return [warning.message for warning in load_agent_config(host.folder / "client-config.yml", {}).warnings]

    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # pytest's own folders are closed to other users
        host.folder = Path(folder)
        host.folder.chmod(0o755)
        host.configure(WWW, certificate_dir_perm="0700", certificate_keyfile_perm="0644")
        assert warnings() == []
        host.configure(WWW, certificate_dir_perm="0711", certificate_keyfile_perm="0644")
        assert "0644 lets every user of this host read the private keys" in warnings()[0]
        await host.run()

        host.configure(certificate_file_perm="0644")  # a pull-only agent need not list what it installs
        assert f"every user of this host can read the private key {host.certificates}/www.key" in warnings()[0]
        host.configure(WWW, certificate_file_perm="0644", certificate_keyfile_perm="0600")
        await host.run()
        assert warnings() == []
