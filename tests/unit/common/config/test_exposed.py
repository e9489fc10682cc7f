"""World-readable secrets cause warnings, but never prevent a start."""

from __future__ import annotations

import grp
import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import yaml

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.common.config.flags import Flags
from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.warnings import find_world_readable_secret_files, has_secrets
from tests.unit.common.config.samples import CLEAN


@pytest.fixture
def folder() -> Iterator[Path]:
    """Provide a folder that all users can traverse, unlike pytest's temporary folders."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        yield folder


def exposed_paths(*files: Path) -> list[str]:
    return [warning.where for warning in find_world_readable_secret_files(files)]


def test_file_is_exposed_if_it_is_world_readable_and_reachable(folder: Path) -> None:
    inner = folder / "inner"
    inner.mkdir()
    file, link = inner / "a secret", folder / "link"
    file.write_text("x")
    link.symlink_to(file)
    for way, mode, open_to_all in ((0o755, 0o644, True), (0o755, 0o640, False), (0o750, 0o644, False)):
        inner.chmod(way)
        file.chmod(mode)
        assert (exposed_paths(file), exposed_paths(link)) == (
            ([str(file)], [str(link)]) if open_to_all else ([], [])
        ), (way, mode)
    assert exposed_paths(folder / "gone", folder, inner) == []


def test_after_the_remedy_only_the_server_can_read_the_file(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = folder / "a secret"
    file.write_text("x")
    file.chmod(0o644)
    (error,) = find_world_readable_secret_files([file], "no such group")
    assert error.message.endswith(f": chmod o= '{file}'")
    daemon = grp.getgrnam("daemon")
    (error,) = find_world_readable_secret_files([file], "daemon") if os.geteuid() == 0 else (error,)
    assert os.geteuid() or error.message.endswith(f": chgrp daemon '{file}' && chmod 640 '{file}'")
    monkeypatch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)  # as the service itself
    monkeypatch.setattr(os, "getegid", lambda: daemon.gr_gid)
    (error,) = find_world_readable_secret_files([file])
    assert error.message.endswith(f": chgrp daemon '{file}' && chmod 640 '{file}'")


@pytest.mark.parametrize(
    ("text", "secret"),
    [
        ("storage: {vault: {secret_id: abc, secret_engine: kv, token_prefix: tokens}}", True),
        ("storage: {vault: {secret_id: '', secret_engine: kv, token_prefix: tokens}}", False),
        ("storage: {embedded: {secret_file: /etc/secret}}", False),
        ("common: {api_key_hash: abc, api_keys: [{hash: abc, purpose: anna}]}", False),
        ("common: {ring_keys: [abc]}", True),
        ("common: {ring_keys: []}", False),
        ("common: {plugins: [{name: a, env: {ZONE: abc}}]}", True),
        ("destinations: [{name: nas, env: {NAS_TOKEN: 'file:/x'}}]", False),
        ("common: {notifications: [{to: 'vault:a#b', signing_secret: 'file:/x'}]}", False),
        ("common: {notifications: [{to: 'slack://a/b'}]}", True),
        ("destinations: [{env: {KUBECONFIG: /etc/kubeconfig, SECRET_NAME: tls, KEY_PATH: /etc/key}}]", False),
        ("destinations: [{env: {SECRET_NAME: tls, TOKEN_PATH: abc}}]", True),
        ("dns_credentials: {a: {env_from: {API_TOKEN: 'file:/x'}}}", False),
        ("issuer: {le: {hmac: abc}}", True),
        ("certificate: [{format_password: abc, key_type: rsa2048}]", True),
    ],
)
def test_only_the_values_of_secrets_count(text: str, secret: bool) -> None:
    assert has_secrets(yaml.safe_load(text)) == secret


def test_a_server_names_each_of_its_files(folder: Path) -> None:
    config, variables, key, token = (folder / name for name in ("config.yml", ".env", "key.pem", "token"))
    config.write_text(CLEAN)
    variables.write_text("A=1\n")
    key.write_text("key")
    token.write_text("token")
    files = [config, variables, key, token]
    flags = Flags(config_path=str(config), env_config_path=str(variables), tls_key_file=str(key))
    for mode, open_to_all in ((0o644, files), (0o640, [])):
        for file in files:
            file.chmod(mode)
        sources = ConfigSources.from_flags(
            flags, {"CLOUDFLARE_DNS_API_TOKEN_FILE": str(token), "SSL_CERT_FILE": str(key)}
        ).load_config()
        assert [path.where for path in sources.exposed_files] == list(map(str, open_to_all))
        assert sources.warnings == ()


def test_an_agent_warns_of_its_token(folder: Path) -> None:
    config, token = folder / "client-config.yml", folder / "token"
    config.write_text("common: {}\n")
    token.write_text("token")
    config.chmod(0o644)
    token.chmod(0o644)
    loaded = load_agent_config(config, {}, secret_files=[token])
    assert [warning.where for warning in loaded.warnings] == [str(token)]


def test_commands_in_a_world_writable_config_fail_the_check(folder: Path) -> None:
    config = folder / "client-config.yml"
    config.write_text("common: {cmd_enabled: true}\n")
    for mode, where in ((0o644, []), (0o646, ["common.cmd_enabled"])):
        config.chmod(mode)
        assert [error.where for error in load_agent_config(config, {}).invalid_settings] == where
