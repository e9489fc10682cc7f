"""`storage.embedded`: the sources of its secret, and their validation."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from pathlib import Path

import pytest

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.common.errors import ConfigInvalid

SECRET = bytes(range(32))
ENCODED = base64.b64encode(SECRET).decode()
VAULT = "{url: 'https://vault', role_id: r, secret_id: s, secret_engine: e, certificate_prefix: c}"


def read(folder: Path, storage: str, environ: Mapping[str, str]) -> Config:
    file = folder / "config.yml"
    file.write_text(f"issuer: {{le: {{ca_dir_url: 'https://ca/dir'}}}}\nstorage: {storage}\n")
    return load_config(file, environ)


def validation_errors(folder: Path, storage: str, environ: Mapping[str, str]) -> dict[str, str]:
    with pytest.raises(ConfigInvalid) as caught:
        read(folder, storage, environ)
    return {error.where: error.message for error in caught.value.validation_errors}


@pytest.mark.parametrize(
    "content", [SECRET, ENCODED.encode(), f" {ENCODED}\r\n".encode(), f'\ufeff"{ENCODED}"'.encode()]
)
def test_the_secret_can_be_in_a_file_in_a_variable_or_a_credential(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "storage-secret").write_bytes(content)
    file = read(tmp_path, f"{{embedded: {{secret_file: {tmp_path}/storage-secret}}}}", {})
    credential = read(tmp_path, "{embedded: {}}", {"CREDENTIALS_DIRECTORY": str(tmp_path)})
    variable = read(tmp_path, "{embedded: {}}", {"ACME_MANAGER_STORAGE_SECRET": ENCODED})
    for config in (file, credential, variable):
        assert config.embedded is not None
        assert config.embedded.secret == StorageSecret(SECRET)
        assert config.vault.secret_id == StorageSecret(SECRET).secret_id("manager")
        assert config.vault.socket == Path("/var/lib/acme-manager/storage/api.sock")
        assert not [text for text in (ENCODED, config.vault.secret_id, str(SECRET)) if text in repr(config)]
        assert ENCODED not in config.environ.values()


def test_the_check_asks_for_a_secret_that_only_a_service_may_see(tmp_path: Path) -> None:
    [warning] = read(tmp_path, "{embedded: {}}", {}).warnings
    assert warning.where == "storage.embedded.secret_file"
    assert "openssl rand" in warning.message


def test_previous_secret_file_is_needed_only_during_rotation(tmp_path: Path) -> None:
    loaded = read(
        tmp_path, f"{{embedded: {{previous_secret_file: {tmp_path}/old}}}}", {"ACME_MANAGER_STORAGE_SECRET": ENCODED}
    )
    assert [warning.where for warning in loaded.warnings] == ["storage.embedded.previous_secret_file"]


def test_conflicting_secret_sources_are_named(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(ENCODED)
    errors = validation_errors(
        tmp_path, f"{{embedded: {{secret_file: {tmp_path}/secret}}}}", {"ACME_MANAGER_STORAGE_SECRET": ENCODED}
    )
    assert "keep only one of" in errors["storage.embedded.secret_file"]
    assert "the variable ACME_MANAGER_STORAGE_SECRET" in errors["storage.embedded.secret_file"]


def test_invalid_secret_is_rejected_without_being_quoted(tmp_path: Path) -> None:
    errors = validation_errors(tmp_path, "{embedded: {}}", {"ACME_MANAGER_STORAGE_SECRET": "password"})
    assert "must be 32 bytes" in errors["storage.embedded.secret_file"]
    assert "password" not in errors["storage.embedded.secret_file"]


def test_only_one_storage_may_be_configured(tmp_path: Path) -> None:
    errors = validation_errors(
        tmp_path, f"{{vault: {VAULT}, embedded: {{}}}}", {"ACME_MANAGER_STORAGE_SECRET": ENCODED}
    )
    assert "keep the section that holds your data, and remove the other" in errors["storage.embedded"]


@pytest.mark.parametrize("members", ["10.0.0.1", "[10.0.0.1:8200]", "[a b]"])
def test_members_are_addresses(tmp_path: Path, members: str) -> None:
    errors = validation_errors(
        tmp_path, f"{{embedded: {{members: {members}}}}}", {"ACME_MANAGER_STORAGE_SECRET": ENCODED}
    )
    assert list(errors) == ["storage.embedded.members"]


VAULT_WITHOUT_LOGIN = "vault: {url: 'https://vault.example', secret_engine: secret, certificate_prefix: certificates"
SERVICE = "service: ring.certs.svc.cluster.local"


@pytest.mark.parametrize(
    ("storage", "keys"),
    [
        ("embedded: {kubernetes: {service: ring}}", {"embedded.kubernetes.service"}),
        ("embedded: {kubernetes: {}}", {"embedded.kubernetes.service"}),
        (f"embedded: {{members: [node1], kubernetes: {{{SERVICE}}}}}", {"embedded.members"}),
        (f"{VAULT_WITHOUT_LOGIN}}}", {"vault.role_id", "vault.secret_id"}),
        (f"{VAULT_WITHOUT_LOGIN}, kubernetes_role: role, secret_id: secret}}", {"vault.secret_id"}),
    ],
)
def test_kubernetes_settings_must_be_complete_and_exclude_alternatives(
    tmp_path: Path, storage: str, keys: set[str]
) -> None:
    assert set(validation_errors(tmp_path, f"{{{storage}}}", {})) == {f"storage.{key}" for key in keys}
