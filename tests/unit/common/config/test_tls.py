from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.common.errors import ConfigInvalid

SECRET = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE="


def read(folder: Path, section: Any) -> TlsConfig:
    vault = {"role_id": "r", "secret_id": "s", "secret_engine": "kv", "certificate_prefix": "c"}
    content = {
        "issuer": {"le": {"ca_dir_url": "https://ca.example/dir"}},
        "storage": {"vault": {"url": "https://vault.example", **vault}},
        "tls": section,
    }
    (folder / "config.yml").write_text(yaml.safe_dump(content))
    return load_config(folder / "config.yml", {}).tls


def test_without_the_section_there_is_no_tls(tmp_path: Path) -> None:
    assert not read(tmp_path, None).is_enabled


def test_pasted_names_are_normalized(tmp_path: Path) -> None:
    names = ["https://ACME.example:8989/ui/", " acme.example. ", "b\u00fccher.example", "[2001:DB8::1]"]
    tls = read(tmp_path, {"secret": f"{SECRET}\n", "names": names})
    assert tls.names == ("acme.example", "xn--bcher-kva.example", "2001:db8::1")
    assert tls.secret == b"01234567890123456789012345678901"
    assert SECRET not in repr(tls)
    assert "0123" not in repr(tls)


@pytest.mark.parametrize(
    ("section", "where", "expected_message"),
    [
        ({"names": ["a.example"]}, "tls.secret", "is missing: 32 random bytes in base64, the same on every node"),
        ({"secret": "short"}, "tls.secret", "must be 32 random bytes in base64"),
        ({"secret": SECRET, "names": ["a b"]}, "tls.names", "must be domains and IP addresses"),
        ({"secret": SECRET, "names": "a.example"}, "tls.names", "must be a list"),
        ({"secret": SECRET, "issuer": "x"}, "tls.issuer", "'x' is not an issuer in this file"),
        ({"cert_file": "/x.pem"}, "tls.key_file", "is missing: 'cert_file' requires 'key_file'"),
        (
            {"secret": SECRET, "cert_file": "/x.pem", "key_file": "/x.pem", "names": ["a.example"]},
            "tls.names",
            "can't be used together with 'cert_file' and 'key_file'",
        ),
    ],
)
def test_invalid_settings_are_reported(tmp_path: Path, section: Any, where: str, expected_message: str) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        read(tmp_path, section)
    assert {error.where: expected_message in error.message for error in caught.value.validation_errors} == {where: True}


def test_flags_override_the_config() -> None:
    given = TlsConfig(cert_file=Path("a"), key_file=Path("b"), client_ca_file=Path("c"), allow_plain_http=True)
    assert given.with_flags(Flags()) == given
    merged = given.with_flags(Flags(tls_cert_file="x", tls_key_file="y"))
    assert (merged.cert_file, merged.key_file, merged.client_ca_file) == (Path("x"), Path("y"), Path("c"))
    assert merged.allow_plain_http
    assert given.with_flags(Flags(tls_client_ca_file="z")).client_ca_file == Path("z")
