from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.common.config.ui import OidcConfig, UiConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.domain.access.session import OidcOwner
from acme_manager.domain.access.token import Scope
from acme_manager.server.workers.config_watcher import diff_configs

OIDC = {"issuer_url": "https://login.example/realm", "client_id": "acme", "admin_groups": ["admins"]}
UI: dict[str, Any] = {"external_url": "https://acme.example", "oidc": OIDC}


def read(folder: Path, ui: Any) -> Config:
    path = folder / "config.yml"
    vault = {"role_id": "r", "secret_id": "s", "secret_engine": "kv", "certificate_prefix": "c"}
    content = {
        "issuer": {"le": {"ca_dir_url": "https://ca.example/dir"}},
        "storage": {"vault": {"url": "https://vault.example", **vault}},
        "ui": ui,
    }
    path.write_text(yaml.safe_dump(content))
    return load_config(path, {}, strict=True)


def validation_errors(folder: Path, ui: Any) -> dict[str, str]:
    with pytest.raises(ConfigInvalid) as caught:
        read(folder, ui)
    return {error.where: error.message for error in caught.value.validation_errors}


def test_public_pages_and_sso_are_disabled_by_default(tmp_path: Path) -> None:
    assert read(tmp_path, None).ui == UiConfig(public_read=False, session_duration=43200.0, external_url="", oidc=None)


def test_everything_of_the_section_is_read(tmp_path: Path) -> None:
    oidc = {
        **OIDC,
        "client_secret": "planted",
        "scopes": ["openid", "roles"],
        "username_claim": "upn",
        "groups_claim": "roles",
        "groups_separator": ";",
        "owners": [{"group": "web-team", "owner": "web", "scope": ["read", "create"], "names": ["*.example"]}],
        "own_username_scope": ["read"],
        "label": "Example SSO",
    }
    ui = {"public_read": True, "session_duration": "30m", "external_url": "https://example.com/acme/", "oidc": oidc}
    config = read(tmp_path, ui).ui
    assert config == UiConfig(
        public_read=True,
        session_duration=1800.0,
        external_url="https://example.com/acme",
        oidc=OidcConfig(
            issuer_url="https://login.example/realm",
            client_id="acme",
            client_secret="planted",
            scopes=("openid", "roles"),
            username_claim="upn",
            groups_claim="roles",
            groups_separator=";",
            admin_groups=("admins",),
            owners=(OidcOwner("web-team", "web", (Scope.READ, Scope.CREATE), ("*.example",)),),
            own_username_scope=(Scope.READ,),
            label="Example SSO",
        ),
    )
    assert "planted" not in repr(config)


def test_the_slash_at_the_end_of_an_issuer_is_part_of_its_name(tmp_path: Path) -> None:
    config = read(tmp_path, {**UI, "oidc": {**OIDC, "issuer_url": "https://login.example/"}})
    assert config.ui.oidc is not None
    assert config.ui.oidc.issuer_url == "https://login.example/"


@pytest.mark.parametrize(
    ("key", "value", "remedy"),
    [
        ("public_raed", True, "did you mean 'public_read'?"),
        ("public_read", "maybe", "true or false, not text"),
        ("session_duration", 43200, "has no unit: use 43200s"),
        ("session_duration", "1day", "such as 30d"),
        ("session_duration", "1s", "between 1m and 720h"),
        ("session_duration", "1000h", "between 1m and 720h"),
        ("external_url", None, "is missing: single sign-on requires the URL"),
        (
            "external_url",
            "http://acme.example",
            "must be an https URL; plain http is only allowed for loopback addresses",
        ),
        ("external_url", "https://acme.example?x", "without '?' and '#'"),
        ("oidc", "https://login.example", "must be a mapping"),
        (
            "oidc",
            {"issuer_url": "https://login.example", "client_id": "acme"},
            "grants access to nobody: set 'admin_groups', ",
        ),
    ],
)
def test_invalid_value_error_says_what_is_expected(tmp_path: Path, key: str, value: object, remedy: str) -> None:
    errors = validation_errors(tmp_path, {**UI, key: value})
    assert remedy in errors[f"ui.{key}"]
    assert len(errors) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("key", "value", "remedy"),
    [
        ("issuer_url", None, "is missing: the identity provider's issuer URL"),
        ("issuer_url", "http://login.example", "must be an https URL"),
        ("issuer_url", "https://login.example?tenant=1", "without '?' and '#'"),
        ("client_id", None, "is missing: the client ID under which this server is registered"),
        ("client_secret", 12345, "put it in quotes"),
        ("scopes", [], "must include 'openid'"),
        ("scopes", "openid", "must be a list, not text"),
        ("admin_groups", "admins", "must be a list, not text"),
        ("own_username_scope", ["write"], "any of create, read, update, delete"),
        ("ca_file", "/nonexistent", "can't be read: No such file"),
        ("owners[0].group", None, "is missing: the name of a group at the identity provider"),
        ("owners[0].owner", "a/b", "without slashes"),
        ("owners[0].owner", ".acme-manager", "does not start with a dot"),
        ("owners[0].scope", [], "must have at least one of create, read, update, delete"),
        ("owners[0].scope", ["view"], "only for API tokens"),
        ("owners[0].scope", ["raed"], "any of create, read, update, delete"),
        ("owners[0].names", [], "omit the setting to allow all domains"),
        ("owners[0].names", ["a b"], "must be domain patterns"),
    ],
)
def test_invalid_identity_provider_error_says_what_is_expected(
    tmp_path: Path, key: str, value: object, remedy: str
) -> None:
    owner: dict[str, object] = {"group": "web-team", "owner": "web", "scope": ["read"]}
    oidc: dict[str, object] = {**OIDC, "owners": [owner]}
    (owner if "." in key else oidc)[key.rpartition(".")[2]] = value
    errors = validation_errors(tmp_path, {**UI, "oidc": oidc})
    assert remedy in errors[f"ui.oidc.{key}"]
    assert len(errors) == 1


def test_changes_are_reported_without_the_secret(tmp_path: Path) -> None:
    without, first = read(tmp_path, None), read(tmp_path, {**UI, "oidc": {**OIDC, "client_secret": "planted-1"}})
    owners = [{"group": "web-team", "owner": "web", "scope": ["read"]}]
    second = read(tmp_path, {**UI, "oidc": {**OIDC, "client_secret": "planted-2", "owners": owners}})
    assert [str(change) for change in diff_configs(without, first)] == [
        "ui.external_url: none -> https://acme.example",
        "ui.oidc: added",
    ]
    assert [str(change) for change in diff_configs(first, second)] == [
        "ui.oidc.client_secret: changed",
        "ui.oidc.owners: none -> web-team acts as web (read)",
    ]
    assert [str(change) for change in diff_configs(second, without)] == [
        "ui.external_url: https://acme.example -> none",
        "ui.oidc: removed",
    ]
