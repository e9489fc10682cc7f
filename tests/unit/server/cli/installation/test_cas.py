from __future__ import annotations

import pytest

from acme_manager.server.cli.installation.init_questions import (
    CA_DIRECTORY_URLS,
    derive_issuer_name,
    parse_ca_directory_url,
)


@pytest.mark.parametrize(
    ("url", "name"),
    [
        (CA_DIRECTORY_URLS["letsencrypt-staging"], "letsencrypt-staging"),
        ("https://acme.sectigo.com/v2/OV", "sectigo"),
        ("https://acme-v1.corp.example/dir", "acme-v1"),
        ("https://pki.example:9000/acme/acme/directory", "ca"),
        ("https://10.0.0.1/dir", "ca"),
        ("https://[2001:db8::1]/dir", "ca"),
        ("https://localhost/dir", "ca"),
    ],
)
def test_ca_gets_a_recognizable_name(url: str, name: str) -> None:
    assert derive_issuer_name(parse_ca_directory_url(url)) == name


@pytest.mark.parametrize("text", ["letsencript", "http://ca.example/dir", "example.com/dir", "https://"])
def test_a_ca_is_a_known_name_or_a_safe_url(text: str) -> None:
    with pytest.raises(ValueError, match="must be"):
        parse_ca_directory_url(text)
