"""A subject in the form of `openssl req -subj`."""

import subprocess

import pytest
from cryptography import x509

from acme_manager.domain.imports.subject import parse_subject
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.features.imports.buyer import OWN_KEY


@pytest.mark.parametrize(
    "subject",
    [
        "/C=US/ST=New York/O=Example, Inc./CN=*.example.com/emailAddress=pki@example.com",
        r'/C=DK/O=Møller \+ Søn A\/S/OU=#1 "a=b"; <c>\\/',
        "/C=US/OU=/O=Example",
    ],
)
def test_subject_equals_that_of_openssl(subject, tmp_path):
    key = tmp_path / "key.pem"
    key.write_bytes(OWN_KEY)
    command = ["openssl", "req", "-new", "-utf8", "-key", key, "-subj", subject]
    csr = subprocess.run(command, capture_output=True, check=True, timeout=60).stdout
    assert parse_subject(subject) == list(x509.load_pem_x509_csr(csr).subject)


@pytest.mark.parametrize("subject", ["/O=Example A/S", "/C=USA", "/Company=Example", "/O=Example\\"])
def test_malformed_subject_is_refused(subject):
    with raises_invalid_field("subject"):
        parse_subject(subject)
