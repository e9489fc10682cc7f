"""Sample certificates, and their revocation status."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.services.revocation.revocation import UnrevokedCertificates
from tests.unit.services.harness import ALICE, World, certificate_params

EXAMPLE = CertificateId("alice", "test", "example.com")
KEY = "certificates/alice/test/example.com"
SAME = {"san": "www.example.com", "labels": "env=prod"}
UNREVOKED_PATH = "certificates/.acme-manager/unrevoked"


async def list_valid_versions(world: World) -> list[int]:
    return [version.version for version in await world.certificates.list_versions(EXAMPLE) if version.valid]


def unrevoked(world: World) -> UnrevokedCertificates:
    return world.issuing.open_orders.revocations.unrevoked


async def create_sample_certificates(world: World) -> Sequence[StoredCertificate]:
    """Three certificates in four versions."""
    first = await world.certificates.request(ALICE, certificate_params())
    second = await world.certificates.renew(EXAMPLE, "a test")
    third = await world.certificates.update(ALICE, certificate_params(san="www.example.com"))
    await world.certificates.update(ALICE, certificate_params(**SAME))
    return first, second, third
