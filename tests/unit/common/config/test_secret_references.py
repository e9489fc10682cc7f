"""Secrets of config.yml that come from files and variables."""

from __future__ import annotations

import copy
import os
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import get_args, get_origin

import attrs
import pytest
import yaml

from acme_manager.common.config.backup import BackupConfig
from acme_manager.common.config.document import format_key_path
from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.load import ConfigSources, load_config
from acme_manager.common.config.model import (
    AcmeServerConfig,
    CommonConfig,
    DnsCredentials,
    DnsZone,
    IssuerConfig,
    TlsConfig,
    UiConfig,
    VaultConfig,
)
from acme_manager.common.config.schema import list_section_keys
from acme_manager.common.config.secret_references import SECRET_SETTINGS, find_secret_settings
from acme_manager.common.config.warnings import has_secrets
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.workers.config_watcher import diff_configs
from tests.unit.common.config.samples import INLINE, KEY, OTHER_KEY

SECTIONS = {
    "common": CommonConfig,
    "issuer.*": IssuerConfig,
    "storage.vault": VaultConfig,
    "storage.embedded": EmbeddedConfig,
    "dns_credentials.*": DnsCredentials,
    "dns_zones.*": DnsZone,
    "ui": UiConfig,
    "acme_server": AcmeServerConfig,
    "tls": TlsConfig,
    "backup": BackupConfig,
}
HIDDEN_BUT_NOT_SECRET = {"ui.oidc.locked_users.[]"}


def list_hidden_settings(pattern, annotation, *, is_hidden=False):
    """Yield the pattern of each text value in the model that is hidden from `repr`, as every secret is."""
    if isinstance(annotation, type) and attrs.has(annotation):
        for field in attrs.fields(attrs.resolve_types(annotation)):
            if field.name in list_section_keys(annotation):
                yield from list_hidden_settings(f"{pattern}.{field.name}", field.type, is_hidden=not field.repr)
    elif annotation in {str, bytes}:
        if is_hidden:
            yield pattern
    elif get_origin(annotation) is tuple:
        yield from list_hidden_settings(f"{pattern}.[]", get_args(annotation)[0], is_hidden=is_hidden)
    elif getattr(get_origin(annotation), "__name__", "") == "Mapping":
        yield from list_hidden_settings(f"{pattern}.*", get_args(annotation)[1], is_hidden=is_hidden)
    elif hasattr(annotation, "__metadata__"):
        yield from list_hidden_settings(pattern, annotation.__origin__, is_hidden=is_hidden)
    else:
        for alternative in get_args(annotation):
            yield from list_hidden_settings(pattern, alternative, is_hidden=is_hidden)


def with_values(values):
    content = copy.deepcopy(INLINE)
    for key_path, value in values.items():
        reduce(getitem, key_path[:-1], content)[key_path[-1]] = value
    return content


def load(folder, content, environ=None):
    path = folder / "config.yml"
    path.write_text(yaml.safe_dump(content, sort_keys=False))
    return attrs.evolve(load_config(path, environ or {}), environ={})


def test_every_secret_of_the_model_can_be_a_reference():
    hidden = {setting for pattern, section in SECTIONS.items() for setting in list_hidden_settings(pattern, section)}
    assert hidden - HIDDEN_BUT_NOT_SECRET == set(SECRET_SETTINGS) - {"common.ring_keys"}


@pytest.mark.parametrize("kind", ["from_file", "from_env"])
def test_references_give_the_same_configuration_as_values(tmp_path, kind):
    assert all(list(find_secret_settings(INLINE, (pattern,))) for pattern in SECRET_SETTINGS), "extend INLINE"
    secrets = {key_path: value for key_path, value in find_secret_settings(INLINE) if isinstance(value, str)}
    secrets |= {("issuer", "le", "kid"): "12345", ("ui", "oidc", "client_id"): "a"}
    names = {key_path: f"SECRET_{number}" for number, key_path in enumerate(secrets)}
    for key_path, name in names.items():
        (tmp_path / name).write_bytes(f"\ufeff{secrets[key_path]}\r\n".encode())
    environ = {name: secrets[key_path] for key_path, name in names.items()} if kind == "from_env" else {}
    content = with_values({key_path: {kind: name} for key_path, name in names.items()})

    config = load(tmp_path, content, environ)

    assert config == load(tmp_path, INLINE)
    assert not has_secrets(content)
    assert KEY not in repr(config)


@pytest.mark.parametrize("separator", ["\n", ",", ", ", "\r\n"])
def test_one_file_can_hold_all_ring_keys(tmp_path, separator):
    (tmp_path / "keys").write_text(f"{OTHER_KEY}{separator}{KEY}\n")
    config = load(tmp_path, with_values({("common", "ring_keys"): {"from_file": str(tmp_path / "keys")}}))
    assert config.common.ring_keys == (OTHER_KEY, KEY)


def test_values_that_resemble_references_keep_their_meaning(tmp_path):
    env = {"from_file": "/etc/hostname"}
    changes = {("dns_credentials", "main", "env"): env, ("ui", "oidc", "client_secret"): "file:/etc/hostname"}
    config = load(tmp_path, with_values(changes))
    assert config.dns_credentials["main"].env == env
    assert config.ui.oidc.client_secret == "file:/etc/hostname"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("reference", "expected"),
    [
        ({"from_file": "missing"}, "missing, which can't be read: No such file or directory (line"),
        ({"from_file": "empty"}, "which is empty"),
        ({"from_file": "pipe"}, "not a regular file"),
        ({"from_file": "."}, "not a regular file"),
        ({"from_file": "binary"}, "not a text file"),
        ({"from_file": "wrong"}, "must be 32 random bytes in base64"),
        ({"from_file": None}, "must have the path of a file"),
        ({"from_env": "UNSET"}, "the variable UNSET, which is not set"),
        ({"from_env": "$NAME"}, "without $"),
        ({"from_env": "A", "from_file": "wrong"}, "must be a value, or one of"),
        ({"file": "wrong"}, "{from_file: PATH}"),
    ],
)
def test_unusable_reference_is_one_error_with_its_line(tmp_path, reference, expected):
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "binary").write_bytes(b"\x80" * 32)
    (tmp_path / "wrong").write_text("hunter2")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigInvalid) as caught:
        load(tmp_path, with_values({("tls", "secret"): reference}))
    (error,) = caught.value.validation_errors
    assert error.where == format_key_path(("tls", "secret"))
    assert expected in error.message
    assert "(line " in error.message
    assert "hunter2" not in error.message


def test_reload_sees_a_changed_file(tmp_path: Path):
    secret_file = tmp_path / "hmac"
    secret_file.write_text("b2xk")
    load(tmp_path, with_values({("issuer", "le", "hmac"): {"from_file": "hmac"}}))
    sources = ConfigSources(config_path=tmp_path / "config.yml", env_path=None, process={})
    old = sources.load_config(strict=False)
    secret_file.write_text("bmV3")
    new = sources.load_config(strict=False)
    assert list(map(str, diff_configs(old, new))) == ["issuer.le.hmac: changed"]
    assert old.digest != new.digest


def test_digest_ignores_a_referenced_secret_id(tmp_path):
    content = with_values({("storage", "vault", "secret_id"): {"from_env": "ID"}})
    assert load(tmp_path, content, {"ID": "node-1"}).digest == load(tmp_path, content, {"ID": "node-2"}).digest
