"""A service that keeps the previous version of a renewed CA certificate."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.domain.hosts.host_report import MISSING_CHAIN_WARNING
from acme_manager.tls_probe.leaf import LeafCertificate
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
