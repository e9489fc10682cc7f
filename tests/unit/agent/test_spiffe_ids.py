"""The agent accepts a SPIFFE ID as the primary name of a certificate only if the certificate has a safe name."""

from __future__ import annotations

import pytest

from acme_manager.agent.state.matching import has_unsafe_file_name
from acme_manager.domain.certificates.certificate import Certificate


@pytest.mark.parametrize(
    ("name", "domain", "is_unsafe"),
    [
        ("worker", "spiffe://example.com/worker", False),
        ("", "spiffe://example.com/worker", True),
        ("../worker", "spiffe://example.com/worker", True),
        ("worker", "spiffe://example.com/../worker", True),
        ("worker", "../worker", True),
    ],
)
def test_only_a_named_certificate_may_have_a_spiffe_id_as_its_domain(name: str, domain: str, is_unsafe: bool) -> None:
    assert has_unsafe_file_name(Certificate(issuer="ca", name=name, domain=domain)) is is_unsafe
