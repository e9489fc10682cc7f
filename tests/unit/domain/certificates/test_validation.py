"""Identities that were not requested. tests/integration/issuance tries them on a real PKI engine."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.certificates.validation import list_unrequested_identities
from tests.fakes.hierarchy import LEAF_KEY

KEY = LEAF_KEY
NAMES = parse_san("a.example.com")


def certificate(subject="", *, extension=None):
    begin = datetime(2026, 1, 1, tzinfo=UTC)
    name = x509.Name.from_rfc4514_string(subject)
    builder = x509.CertificateBuilder(name, name, KEY.public_key(), 1, begin, begin.replace(year=2040))
    if extension:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(KEY, SHA256()).public_bytes(Encoding.PEM).decode()


@pytest.mark.parametrize(
    ("subject", "expected"),
    [
        ("CN=XN--bcher-kva.example,O=Example,OU=Shop,C=DE", []),
        ("CN=Bücher.example", []),
        ("CN=\uff42ücher.example", ["CN=\uff42ücher.example"]),
        ("CN=bücher.example,DC=corp", ["DC=corp"]),
        ("CN=admin\\0A", ["CN=admin?"]),
    ],
)
def test_subject_may_have_requested_names_and_attributes_of_the_role(subject, expected):
    assert list_unrequested_identities(certificate(subject), parse_san("bücher.example")) == expected


def test_ca_certificate_is_an_unrequested_identity():
    authority = certificate(extension=x509.BasicConstraints(ca=True, path_length=None))
    assert list_unrequested_identities(authority, NAMES) == ["CA:TRUE"]
