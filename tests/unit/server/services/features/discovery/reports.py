"""Builds discovery reports."""

from __future__ import annotations

from cryptography import x509

from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from tests.unit.domain.discovery.samples import pem


def build_report(by: str, *seen: tuple[x509.Certificate, str], complete: bool = False) -> DiscoveryReport:
    return DiscoveryReport(
        by=by, complete=complete, found=tuple(DiscoveryReportItem(certificate=pem(leaf), place=at) for leaf, at in seen)
    )
