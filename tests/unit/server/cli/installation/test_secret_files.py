"""`init`, `api-key` and the invitation of a node, with secrets in files and variables."""

from __future__ import annotations

import copy
import re
from pathlib import Path

import pytest
import yaml

from acme_manager.common.config.secret_references import find_secret_settings
from acme_manager.common.config.warnings import has_secrets
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.domain.access.token import hash_secret
from acme_manager.server.cli.installation import api_key, init, invite, join
from acme_manager.server.setup.installed_config import load_installed_config
from acme_manager.server.setup.other_node import NodeConfigBundle
from tests.unit.common.config.samples import INLINE
from tests.unit.server.cli.installation.harness import NEW, fixture_places, fixture_run, read_content

__all__ = ["fixture_places", "fixture_run"]  # fixtures


def list_inline_secrets(places):
    return [key_path for key_path, value in find_secret_settings(read_content(places)) if not isinstance(value, dict)]


def hash_of_printed_key(output):
    return hash_secret(re.search(r"shown only now:\n\n +(\S+)", output)[1])


@pytest.mark.exhaustive
def test_commands_keep_secrets_out_of_a_configuration_with_secret_files(run, places, monkeypatch):
    output = run(init, *NEW, "--secret-files")
    assert load_installed_config(places).common.api_keys[0].hash == hash_of_printed_key(output)
    assert {file.stat().st_mode & 0o777 for file in Path().glob("*.secret")} == {0o600}
    text = places.config.read_text()

    monkeypatch.setenv("EAB_HMAC", "bmV3")
    run(init, "--eab-kid=1", "--check=false")
    rotated = hash_of_printed_key(run(api_key, "--offline"))
    assert places.config.read_text() == text

    run(init, "--ca=google", "--eab-kid=2", "--check=false")
    added = hash_of_printed_key(run(api_key, "Ben", "--new", "--offline"))
    config = load_installed_config(places)
    assert [issuer.hmac for issuer in config.issuers.values()] == ["bmV3", "bmV3"]
    assert [key.hash for key in config.common.api_keys] == [rotated, added]
    assert list_inline_secrets(places) == []


@pytest.mark.exhaustive
def test_moving_all_secrets_keeps_the_meaning_and_existing_files(run, places):
    content = copy.deepcopy(INLINE)
    content["common"]["notifications"].append({"name": "mail", "to": "env:MAIL_URL"})
    places.config.write_text("# a comment\n" + yaml.safe_dump(content))
    Path("tls.secret").write_text("of another installation")
    before = load_installed_config(places)
    run(init, "--secret-files", "--check=false")
    assert load_installed_config(places) == before
    assert not has_secrets(read_content(places))
    assert list_inline_secrets(places) == [("common", "notifications", 1, "to")]
    assert places.config.read_text().startswith("# a comment\n")
    assert Path("tls.secret").read_text() == "of another installation"
    assert "Nothing had to be changed" in run(init, "--secret-files", "--check=false")


def test_variables_are_never_replaced_by_their_values(run, places, monkeypatch, capsys):
    content = copy.deepcopy(INLINE)
    content["issuer"]["le"]["hmac"] = {"from_env": "LE_HMAC"}
    content["common"] = {"api_key_hash": {"from_env": "KEY_HASH"}}
    monkeypatch.setenv("LE_HMAC", "aG1hYw")
    monkeypatch.setenv("KEY_HASH", "A" * 64)
    places.config.write_text(yaml.safe_dump(content))
    assert "issuer.le.hmac: comes from the variable LE_HMAC" in run(init, "--eab-kid=2", "--check=false", exit_code=1)
    output = run(api_key, "--offline")
    assert "set KEY_HASH" in output
    assert hash_of_printed_key(output) in output
    assert read_content(places) == content
    places.env.write_text("KEY_HASH=x\n")
    invite._print_missing_secrets_notice(load_installed_config(places), places)
    assert "on each new node: the variable LE_HMAC." in capsys.readouterr().out


def test_invitation_carries_the_secret_files(run, places, tmp_path):
    run(init, *NEW, "--secret-files")
    (tmp_path / "new").mkdir()
    new = ServerInstallationPaths.from_flags(str(tmp_path / "new/config.yml"), ".env")
    NodeConfigBundle.from_installation(places).write_files(new)
    received = load_installed_config(new).referenced_secrets
    assert list(received.values()) == list(load_installed_config(places).referenced_secrets.values())
    assert {reference.file.parent for reference in received} == {new.config_dir}
    assert list_inline_secrets(new) == []

    (tmp_path / "new/tls.secret").unlink()
    with pytest.raises(Conflict, match=r"(?s)new/tls.secret.*then run:.*acme-manager-server --config-path"):
        join._load_received_config(new, ())


@pytest.mark.exhaustive
@pytest.mark.parametrize("flag", ["--ca=none", "--private-ca"])
def test_server_with_only_a_private_ca_needs_no_acme_ca(run, places, flag):
    assert "must be embedded" in run(init, flag, "--storage=https://vault.example", exit_code=1)
    run(init, flag, "--check=false")
    assert list(load_installed_config(places).issuers) == ["private-server", "private-client"]
    assert run(init, flag, "--check=false") == "Nothing had to be changed.\n"
    run(init, "--ca=letsencrypt", "--contact=me@example.com", "--check=false")
    assert load_installed_config(places).issuers["letsencrypt"].http_challenge
