"""The certificate that the renewal tests observe."""

from __future__ import annotations

from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from tests.unit.server.services.renewal.harness import Renewing

ID = CertificateId("alice", "test", "example.com")


def current_certificate(renewing: Renewing, id: CertificateId = ID) -> Certificate:
    certificate = renewing.harness.state.certificates.get(id.key)
    assert certificate is not None
    return certificate
