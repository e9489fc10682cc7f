from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.common.errors import ConfigInvalid


def read(folder: Path, section: Any) -> Config:
    vault = {"role_id": "r", "secret_id": "s", "secret_engine": "kv", "certificate_prefix": "c"}
    content = {
        "issuer": {"le": {"ca_dir_url": "https://ca.example/dir"}},
        "storage": {"vault": {"url": "https://vault.example", **vault}},
        "acme_server": section,
    }
    (folder / "config.yml").write_text(yaml.safe_dump(content))
    return load_config(folder / "config.yml", {})


@pytest.mark.parametrize(
    ("url", "address"), [("https://acme.example", ":443"), ("https://acme.example:8443/", ":8443")]
)
def test_the_url_is_enough(tmp_path: Path, url: str, address: str) -> None:
    config = read(tmp_path, {"url": url}).acme_server
    assert (config.host, config.listen_address, config.longest_wait) == ("acme.example", address, 20)


def test_acme_server_is_disabled_without_its_section(tmp_path: Path) -> None:
    assert read(tmp_path, None).acme_server.url == ""


@pytest.mark.parametrize(
    ("section", "where", "expected_message"),
    [
        ({"issuer": "le"}, "acme_server.url", "is missing: the https URL at which ACME clients reach this server"),
        ({"url": "http://127.0.0.1"}, "acme_server.url", "must be an https URL without a path"),
        ({"url": "https://acme.example/acme"}, "acme_server.url", "must be an https URL without a path"),
        ({"url": "https://a.example", "issuer": "x"}, "acme_server.issuer", "'x' is not an issuer in this file"),
        ({"url": "https://a.example", "listen_address": "8443"}, "acme_server.listen_address", "must be an address"),
    ],
)
def test_invalid_settings_are_reported(tmp_path: Path, section: Any, where: str, expected_message: str) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        read(tmp_path, section)
    assert {error.where: expected_message in error.message for error in caught.value.validation_errors} == {where: True}
