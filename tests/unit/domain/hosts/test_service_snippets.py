"""The entries that instructions show. tests/unit/agent/test_service_snippets.py runs the agent with the snippets."""

from __future__ import annotations

from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from acme_manager.domain.hosts.service_snippets import (
    build_agent_config_entry,
    format_config_entry_as_yaml,
)


def test_config_entry_has_only_the_settings_that_an_agent_compares() -> None:
    certificate = Certificate(
        owner="eve", issuer="le", domain="a.example", serial="1", quoted_csr=encode_quoted_text("x")
    )
    assert build_agent_config_entry(certificate) == {"issuer": "le", "domain": "a.example"}


def test_config_entry_is_indented_and_keeps_unicode() -> None:
    text = format_config_entry_as_yaml({"name": "büro", "domain": "a.example"})
    assert text == "  - name: büro\n    domain: a.example\n"
