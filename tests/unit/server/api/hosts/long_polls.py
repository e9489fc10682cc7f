"""Sample data for agents that wait for changes."""

from __future__ import annotations

from acme_manager.domain.certificates.certificate import Certificate, compute_certificates_digest
from tests.unit.server.api.harness import Api

EVENTS = "/api/v1/events"
EMPTY_LIST_DIGEST = compute_certificates_digest([])


def store_certificate(api: Api, fingerprint: str, owner: str = "alice") -> Certificate:
    certificate = Certificate(owner=owner, issuer="test", domain="a.example", fingerprint=fingerprint, updated_at=7)
    api.harness.state.certificates.put(certificate.id.key, certificate)
    return certificate
