"""Tells a site that has moved from a site whose host is the origin of a CDN or proxy."""

from __future__ import annotations

import attrs

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.endpoints.visitor_paths import forwards_challenges
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.preflight.results import RenewalTestResults


@attrs.frozen(kw_only=True, eq=False, repr=False)
class EndpointVerifier:
    """Reads the endpoints of a certificate together with its renewal tests and its hosts' reports, on any node."""

    endpoints: EndpointRegistry
    renewal_tests: RenewalTestResults
    reports: HostReportRegistry

    def verify_certificate(self, certificate: Certificate) -> EndpointEvidence:
        """Return what the endpoints show. The certificate of a proxy shows nothing about the origin's certificate."""
        evidence = self.endpoints.verify_certificate(certificate)
        if evidence is EndpointEvidence.SERVED_ELSEWHERE and self._is_behind_proxy(certificate):
            return EndpointEvidence.NONE
        return evidence

    def _is_behind_proxy(self, certificate: Certificate) -> bool:
        """Return True if a host serves the certificate, and the machine that visitors reach forwards challenges."""
        result = self.renewal_tests.get(certificate)
        if result is None:
            return False
        hosts = self.reports.hosts_with_certificate(certificate.id)
        if not any(installed.served is not None and installed.served.shown for _, installed in hosts):
            return False
        statuses = self.endpoints.list_automatic_statuses(certificate.key)
        return any(forwards_challenges(status, result) for status in statuses)
