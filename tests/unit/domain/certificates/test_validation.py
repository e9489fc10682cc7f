"""Validation of issued certificates. tests/integration/issuance tries it on a real PKI engine."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key
from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.certificates.validation import list_unrequested_identities, validate_issued_certificate
from acme_manager.errors import CertificateRejected
from tests.fakes.hierarchy import LEAF_KEY, make_ca, to_pem

KEY = LEAF_KEY
NOW = datetime(2026, 6, 1, tzinfo=UTC)
DAY = timedelta(days=1)
NAMES = parse_san("a.example.com")


def certificate(subject="", *names, key=KEY, extension=None):
    begin = datetime(2026, 1, 1, tzinfo=UTC)
    name = x509.Name.from_rfc4514_string(subject)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, begin, begin.replace(year=2040))
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    if extension:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(KEY, SHA256()).public_bytes(Encoding.PEM).decode()


def validate(chain, names=NAMES, **options):
    return validate_issued_certificate(chain, create_csr(KEY, names), names, NOW, **options)


@pytest.mark.parametrize("private_ca", [True, False])
@pytest.mark.parametrize(
    ("chain", "message"),
    [
        (certificate("", "a.example.com", key=generate_private_key(KeyType.EC256)), "different key"),
        (certificate("CN=a.example.com"), "does not cover a.example.com"),
        ("nonsense", "can't be read"),
    ],
    ids=["key", "names", "unreadable"],
)
def test_renewal_needs_the_requested_key_and_names(chain, message, private_ca):
    with pytest.raises(CertificateRejected, match=message):
        validate(chain, replaces=certificate("", "a.example.com"), private_ca=private_ca)


def test_only_acme_cas_may_add_names():
    chain = certificate("", "a.example.com", "www.a.example.com")
    assert validate(chain, private_ca=False) == []
    with pytest.raises(CertificateRejected, match=r"not requested: DNS:www.a.example.com"):
        validate(chain, private_ca=True)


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


@pytest.mark.parametrize("private_ca", [True, False])
def test_edit_may_keep_but_not_add_a_name_outside_name_constraints(private_ca):
    names = parse_san("a.example.com, a.example.org")
    constrained = certificate(extension=x509.NameConstraints([x509.DNSName("example.com")], None))
    chain = certificate("", "a.example.com", "a.example.org") + constrained

    (tolerated,) = validate(chain, names, replaces=certificate("", "a.example.org"), private_ca=private_ca)
    assert "nameConstraints do not permit a.example.org" in tolerated
    with pytest.raises(CertificateRejected, match=r"nameConstraints do not permit a.example.org") as rejection:
        validate(chain, names, replaces=certificate("", "a.example.com"), private_ca=private_ca)
    assert not rejection.value.ca_at_fault


ROOT = make_ca("Root")


def issue_chain(ca, **dates):
    return to_pem(ca.issue("a.example.com", **dates), ca.certificate)


@pytest.mark.parametrize("private_ca", [True, False])
@pytest.mark.parametrize(
    ("chain", "reason"),
    [
        (issue_chain(ROOT, end=NOW - DAY), "the certificate expired"),
        (issue_chain(ROOT, start=NOW + DAY), "is not valid before"),
        (issue_chain(make_ca("Old", ROOT, end=NOW - DAY)), "'CN=Old' expired"),
        (issue_chain(make_ca("Issuing", make_ca("Policy", ROOT))), "'CN=Policy' is neither in the chain"),
    ],
    ids=["expired", "early", "expired CA", "incomplete"],
)
def test_unusable_certificate_never_replaces_a_working_certificate(chain, reason, private_ca):
    options = {"trust": TrustStore([ROOT.certificate]), "private_ca": private_ca}
    for working in (issue_chain(ROOT), issue_chain(make_ca("Another issuer's root"))):
        with pytest.raises(CertificateRejected, match=reason):
            validate(chain, current_chain=working, **options)
    for not_working in ("", chain, issue_chain(ROOT, end=NOW - DAY)):
        (tolerated,) = validate(chain, current_chain=not_working, **options)
        assert reason in tolerated
