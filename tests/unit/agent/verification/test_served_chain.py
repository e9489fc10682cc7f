"""Chains that clients reject, even if they equal the installed files."""

from __future__ import annotations

from datetime import timedelta

from msgspec.structs import replace

from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.hosts.host_report import MISSING_CHAIN_WARNING
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import EXPIRY, INTERMEDIATE, ROOT


def test_expired_intermediate_counts_as_missing() -> None:
    leaf = INTERMEDIATE.issue("www.example.com")
    previous = make_ca("Offline Issuing CA", ROOT, key=INTERMEDIATE.key, end=EXPIRY)
    installed = LeafCertificate.from_pem_chain(to_pem(leaf, INTERMEDIATE.certificate))
    stale = LeafCertificate.from_pem_chain(to_pem(leaf, previous.certificate))
    with_both = LeafCertificate.from_pem_chain(to_pem(leaf, previous.certificate, INTERMEDIATE.certificate))
    assert MISSING_CHAIN_WARNING in installed.describe_missing_chain(stale, "nginx", EXPIRY)
    assert not installed.describe_missing_chain(stale, "nginx", EXPIRY - timedelta(days=1))
    assert not installed.describe_missing_chain(with_both, "nginx", EXPIRY)
    assert stale.describe_missing_chain(stale, "nginx", EXPIRY)


def test_certificate_that_was_installed_without_a_chain_needs_a_trusted_issuer() -> None:
    for issuer, is_rejected in ((INTERMEDIATE, True), (ROOT, False)):
        pem = to_pem(issuer.issue("www.example.com"))
        installed = LeafCertificate.from_pem_chain(pem, lambda: [ROOT.certificate])
        problem = installed.describe_missing_chain(replace(installed, lacks_intermediate=True), "nginx", EXPIRY)
        assert (MISSING_CHAIN_WARNING in problem) is is_rejected


def test_intermediate_with_the_same_name_and_another_key_counts_as_missing() -> None:
    leaf = INTERMEDIATE.issue("www.example.com")
    served = LeafCertificate.from_pem_chain(to_pem(leaf, make_ca("Offline Issuing CA", ROOT).certificate))
    assert MISSING_CHAIN_WARNING in served.describe_missing_chain(served, "nginx", EXPIRY)
