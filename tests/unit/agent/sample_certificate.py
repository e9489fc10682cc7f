"""The certificate that most tests of an agent run request."""

from __future__ import annotations

from typing import Any

from acme_manager.agent.files.install import validate_key_and_chain
from tests.unit.agent.harness import Host

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca", "san": "api.example.com"}
NAME = "ca/www.example.com"


def read_installed_pair(host: Host, name: str = NAME) -> tuple[str, str]:
    """Return the installed certificate and key, and assert that they match."""
    certificate, chain, key = (host.text(f"{name}{ending}") for ending in (".crt", ".ca.crt", ".key"))
    validate_key_and_chain(certificate, chain, key)
    return certificate, key
