"""Revocation of a certificate that has failed the version check, and is from a private CA or has a leaked key."""

from __future__ import annotations

import structlog
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.keys import split_chain
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind

_log = structlog.get_logger(__name__)


async def revoke_rejected(deps: NodeDeps, revocations: RevocationService, record: OrderRecord, chain: str) -> None:
    """Revoke the leaf of a rejected chain, or queue its revocation if the CA fails. Other errors raise an alert.

    Discarding the certificate is not enough: a holder of the private key can get the certificate from the PKI engine
    or from a Certificate Transparency log.
    """
    try:
        leaf, _ = split_chain(chain)
        certificate = replace(record.certificate, issued_by=record.ordered.issuer)
        await revocations.revoke_unstored(StoredCertificate(certificate=certificate, cert=leaf))
    except (AcmeManagerError, ValueError) as error:
        _log.error(
            "a wrongly issued certificate was discarded but could not be revoked, and is still valid; revoke it "
            "directly at the CA",
            key=record.certificate.key,
            issuer=record.ordered.issuer,
            certificate=chain,
            error=str(error),
            alerted_as="manual_revocation",
        )
        await deps.follow_ups.record(
            FollowUpKind.MANUAL_REVOCATION,
            record.certificate.key,
            f"A wrongly issued certificate from the issuer {record.ordered.issuer} was discarded, but could not be "
            f"revoked. The log of the node {deps.ring.name} has the certificate and the error",
        )
