"""The problems of a chain that an endpoint serves."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.verdict import Verdict
from acme_manager.domain.endpoints.certificate_rules import ServedChain, find_certificate_problems
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import ROOT, sign_csr
from tests.unit.server.services.features.imports.buyer import OWN_CSR

NOW = datetime(2026, 6, 1, tzinfo=UTC)


def judge(chain: list[x509.Certificate], trust: TrustStore) -> Verdict:
    return CertificateJudge(trust, NOW).judge(LeafCertificate.from_pem_chain(to_pem(*chain)))


@pytest.mark.parametrize(("is_retired", "code"), [(True, "endpoint_rejected"), (False, "endpoint_untrusted")])
def test_retired_root_is_an_outage_and_unknown_root_is_a_risk(is_retired: bool, code: str) -> None:
    root = make_ca("Root")
    issuing = make_ca("Issuing", root)
    trust = TrustStore([], retired_roots=[root.certificate] if is_retired else [])
    verdict = judge([issuing.issue("www.example.com"), issuing.certificate], trust)
    (problem,) = find_certificate_problems(ServedChain(verdict=verdict), NOW, allow_untrusted=False)
    assert (problem.code, problem.is_outage) == (code, is_retired)


@pytest.mark.parametrize(
    ("usage", "outages"), [(None, []), (ExtendedKeyUsageOID.SERVER_AUTH, []), (ExtendedKeyUsageOID.CLIENT_AUTH, [True])]
)
def test_client_certificate_on_a_server_is_an_outage(usage: x509.ObjectIdentifier | None, outages: list[bool]) -> None:
    chain = x509.load_pem_x509_certificates(sign_csr(OWN_CSR, ca=ROOT, usage=usage))
    verdict = judge(chain, TrustStore([ROOT.certificate]))
    problems = find_certificate_problems(ServedChain(verdict=verdict), NOW, allow_untrusted=False)
    assert [problem.is_outage for problem in problems] == outages


@pytest.mark.parametrize(
    ("lifetime_days", "is_managed", "warning_days"),
    [(397, False, 28), (199, False, 28), (100, False, 20), (90, False, 14), (45, False, 9), (365, True, 14)],
)
def test_expiry_warning_is_early_only_if_a_purchase_may_be_needed(
    lifetime_days: int, is_managed: bool, warning_days: int
) -> None:
    end = NOW + timedelta(days=warning_days)
    pem = sign_csr(OWN_CSR, ca=ROOT, start=end - timedelta(days=lifetime_days), end=end, serial=1)
    verdict = judge(x509.load_pem_x509_certificates(pem), TrustStore([ROOT.certificate]))
    served = ServedChain(verdict=verdict, managed=Certificate(serial="1") if is_managed else None)
    assert not find_certificate_problems(served, NOW - timedelta(seconds=1), allow_untrusted=False)
    (problem,) = find_certificate_problems(served, NOW, allow_untrusted=False)
    assert problem.code == "endpoint_expiring"
