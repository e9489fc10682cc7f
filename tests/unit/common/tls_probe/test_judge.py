"""Verdicts that depend on the name, the expected certificate or unknown roots. See also test_verdict_agreement.py."""

from __future__ import annotations

import ssl
from datetime import timedelta

import pytest
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.verdict import VerdictCode
from tests.fakes.hierarchy import START, make_ca, to_pem

NAME = "www.example.com"
NOW = START + timedelta(days=10)
ROOT = make_ca("Root")
UPPER = make_ca("Upper", ROOT)
ISSUER = make_ca("Issuer", UPPER)
LEAF = ISSUER.issue(NAME)
CHAIN = (ISSUER.certificate, UPPER.certificate)
TRUST = TrustStore([ROOT.certificate])


def parse(*chain: x509.Certificate) -> LeafCertificate:
    return LeafCertificate.from_pem_chain(to_pem(*chain))


def test_verdict_names_the_missing_ca() -> None:
    verdict = CertificateJudge(TRUST, NOW, [parse(LEAF, *CHAIN)]).judge(parse(LEAF, ISSUER.certificate), NAME)
    assert [(fault.code, fault.missing_ca) for fault in verdict.faults] == [(VerdictCode.CHAIN_INCOMPLETE, "CN=Upper")]
    assert (verdict.name, verdict.serial) == (NAME, f"{LEAF.serial_number:x}")


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        ((LEAF, *CHAIN), VerdictCode.UNKNOWN_ROOT),
        ((LEAF, ISSUER.certificate), VerdictCode.UNKNOWN_ROOT),
        (
            (LEAF, ISSUER.certificate, make_ca("Upper", ROOT, key=UPPER.key, end=NOW).certificate),
            VerdictCode.UNKNOWN_ROOT,
        ),
        ((ROOT.issue(NAME),), VerdictCode.UNKNOWN_ROOT),
        ((LEAF,), VerdictCode.CHAIN_INCOMPLETE),
        ((LEAF, make_ca("Issuer", UPPER, key=ISSUER.key, end=NOW).certificate), VerdictCode.CHAIN_EXPIRED),
    ],
)
def test_only_the_issuer_is_required_below_an_unknown_root(
    sent: tuple[x509.Certificate, ...], code: VerdictCode
) -> None:
    judge = CertificateJudge(TrustStore([]), NOW, [parse(LEAF, *CHAIN, ROOT.certificate)])
    assert judge.judge(parse(*sent), NAME).code is code


def test_certificate_that_was_issued_without_a_chain_needs_a_trusted_issuer() -> None:
    for issuer, code in ((ISSUER, VerdictCode.CHAIN_INCOMPLETE), (ROOT, VerdictCode.OK)):
        leaf = parse(issuer.issue(NAME))
        assert CertificateJudge(TRUST, NOW, [leaf]).judge(leaf, NAME, leaf).code is code


def test_older_certificate_is_outdated_and_newer_certificate_is_not() -> None:
    older = parse(LEAF, *CHAIN)
    newer = parse(ISSUER.issue(NAME, start=NOW), *CHAIN)
    judge = CertificateJudge(TRUST, NOW)
    assert judge.judge(older, NAME, newer).code is VerdictCode.OUTDATED
    assert judge.judge(newer, NAME, older).code is VerdictCode.OTHER_CERTIFICATE


@pytest.mark.parametrize("name", ["*.example.com", "my_site.example.com", "192.0.2.1"])
def test_unusual_name_is_matched(name: str) -> None:
    judge = CertificateJudge(TRUST, NOW)
    assert judge.judge(parse(ROOT.issue("*.example.com", "192.0.2.1")), name).code is VerdictCode.OK
    assert judge.judge(parse(LEAF, *CHAIN), name).code is VerdictCode.WRONG_NAME


def test_malformed_chain_is_invalid() -> None:
    served = replace(parse(LEAF), chain_pem=ssl.DER_cert_to_PEM_cert(b"damaged"))
    assert CertificateJudge(TRUST, NOW).judge(served).code is VerdictCode.CHAIN_INVALID
