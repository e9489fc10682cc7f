"""Fixtures that run commands on a temporary server installation."""

from __future__ import annotations

import pytest
import yaml

from acme_manager.common.installation.files import ServerInstallationPaths

NEW = ("--contact=me@example.com", "--ca=zerossl", "--eab-kid=1", "--storage=https://vault.example", "--check=false")


@pytest.fixture(name="places")
def fixture_places(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin.isatty", lambda: False, raising=False)
    for name, value in {"VAULT_ROLE_ID": "role", "VAULT_SECRET_ID": "secret", "EAB_HMAC": "b2xk"}.items():
        monkeypatch.setenv(name, value)
    return ServerInstallationPaths.from_flags(str(tmp_path / "config.yml"), ".env")


@pytest.fixture(name="run")
def fixture_run(places, capsys):
    def run(command, *words, exit_code=0):
        actual_exit_code = command.main([*words, f"--config-path={places.config}"])
        output = "".join(capsys.readouterr())
        assert actual_exit_code == exit_code, output
        return output

    return run


def read_content(places):
    return yaml.safe_load(places.config.read_text())
