"""The data of a small installation."""

from __future__ import annotations

from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from tests.unit.server.api.harness import Api
from tests.unit.server.services.harness import certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate


async def fill_small_installation(api: Api) -> None:
    """Add a token, a host, an endpoint, and three certificates: deployed, imported and expired."""
    api.token(username="default")
    (token,) = api.harness.state.tokens.records()
    issued = (await api.harness.certificates.request(token, certificate_params(domain="www.example"))).certificate
    api.harness.state.publish_certificate(certificate("pay.example", "default", issuer="imported", imported=True))
    api.harness.state.publish_certificate(certificate("old.example", "default", issuer="test", age=91))
    served = ServedCertificateProbe(ok=True, fingerprint=issued.fingerprint)
    installed = InstalledCertificate(issuer="test", domain="www.example", fingerprint=issued.fingerprint, served=served)
    api.services.hosts.reports.accept_report("default", AgentHostReport(host="web1", certificates=(installed,)))
    endpoint = MonitoredEndpoint(owner="default", host="partner.example", port=443, agent="web1")
    await api.services.features.endpoints.store.save("default", [endpoint])
