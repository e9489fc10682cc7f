"""Sample certificates, and their revocation status."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.server.services.revocation.pending import PendingRevocations
from tests.unit.server.services.harness import ALICE, Harness, certificate_params

EXAMPLE = CertificateId("alice", "test", "example.com")
KEY = "certificates/alice/test/example.com"
SAME = {"san": "www.example.com", "labels": "env=prod"}
UNREVOKED_PATH = "certificates/.acme-manager/unrevoked"


async def list_valid_versions(harness: Harness) -> list[int]:
    return [version.version for version in await harness.certificates.list_versions(EXAMPLE) if version.valid]


def pending_revocations(harness: Harness) -> PendingRevocations:
    return harness.services.revocation.pending


async def create_sample_certificates(harness: Harness) -> Sequence[StoredCertificate]:
    """Three certificates in four versions."""
    first = await harness.certificates.request(ALICE, certificate_params())
    second = await harness.certificates.renew(EXAMPLE, "a test")
    third = await harness.certificates.update(ALICE, certificate_params(san="www.example.com"))
    await harness.certificates.update(ALICE, certificate_params(**SAME))
    return first, second, third
