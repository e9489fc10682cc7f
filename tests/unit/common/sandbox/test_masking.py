"""Secrets given to a program are masked in its output, in any encoding."""

from __future__ import annotations

import json
from pathlib import Path
from urllib.parse import quote

import pytest

from acme_manager.common.sandbox.masking import SecretMasker

ODD = 'pä"ss/w&rd+1'


def test_a_secret_is_masked_as_it_is_in_json_and_in_a_url() -> None:
    mask = SecretMasker({"TOKEN": ODD})
    for spelling in (ODD, json.dumps(ODD), json.dumps(ODD, ensure_ascii=False), quote(ODD), quote(ODD, safe="")):
        masked = mask.mask_text(f"refused: {spelling}, twice: {spelling}")
        assert "ss" not in masked.replace("refused", ""), spelling


def test_a_secret_inside_of_another_is_masked_with_it() -> None:
    assert (
        SecretMasker({"B_KEY": "abcd", "A_KEY": "abcdef", "KEY": "a="}).mask_text("a=abcdef b=abcd") == "a=**** b=****"
    )


def test_each_line_of_a_key_is_masked() -> None:
    masked = SecretMasker({"KEY": "-----BEGIN-----\nMIIB\r\n  indented\n"}).mask_text("MIIB, indented, -----BEGIN-----")
    assert masked == "****, ****, ****"


def test_a_secret_in_a_file_is_masked_too(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("planted-secret\n")
    mask = SecretMasker({"API_TOKEN_FILE": str(tmp_path / "token"), "OTHER_FILE": "/nowhere"})
    assert mask.mask_text(f"{tmp_path}/token has planted-secret") == f"{tmp_path}/token has ****"


def test_mask_marks_the_position_of_a_secret() -> None:
    mask = SecretMasker({"KEY_PATH": "/etc/ssl/nas 1.key", "TOKEN_PATH": "hunter22", "SECRET_NAME": "www-tls"})
    assert mask.mask_text("/etc/ssl/nas 1.key, www-tls: hunter22") == "/etc/ssl/nas 1.key, www-tls: ****"


PLAIN = "cloudflare ns1.example.com ns1.example.com:53 https://api.example.com/ 192.0.2.1 2001:db8::1 /etc/a.pem 30s"
SECRET = "hunter22 Alice https://u:pass@api.example.com https://api.example.com/hook/T0KEN 123456789 a.b.C1"


@pytest.mark.parametrize("value", PLAIN.split())
def test_diagnostic_values_are_shown_unless_the_name_indicates_a_secret(value: str) -> None:
    assert SecretMasker({"SERVER": value}).mask_text(f"no answer from {value}") == f"no answer from {value}"
    if len(value) >= 4:
        assert value not in SecretMasker({"API_KEY": value}).mask_text(f"no answer from {value}")


@pytest.mark.parametrize("value", SECRET.split())
def test_value_that_may_be_a_secret_is_masked_regardless_of_its_name(value: str) -> None:
    assert SecretMasker({"SETTING": value}).mask_text(f"it says {value}") == "it says ****"


def test_texts_in_a_document_are_masked_at_any_depth() -> None:
    document = {"error": "bad secret", "more": [{"x": ["secret"]}, 5, None]}
    assert SecretMasker({"TOKEN": "secret"}).mask_json(document) == {
        "error": "bad ****",
        "more": [{"x": ["****"]}, 5, None],
    }


def test_non_utf_8_value_is_masked() -> None:
    value = b"caf\xe9-secret".decode(errors="surrogateescape")
    assert SecretMasker({"TOKEN": value}).mask_text(f"it is {value}") == "it is ****"


@pytest.mark.parametrize(
    ("name", "value", "is_visible"),
    [
        ("LEGO_PROVIDER", "route53", True),
        ("LEXICON_PROVIDER", "gandiv5", True),
        ("AWS_REGION", "eu-west-1", True),
        ("AUTH_PROVIDER", "route53", False),
        ("MY_PROVIDER", "https://user:hunter22@dns.example.com", False),
    ],
)
def test_provider_and_region_names_are_not_masked(name, value, is_visible):
    assert (SecretMasker({name: value}).mask_text(value) == value) is is_visible
