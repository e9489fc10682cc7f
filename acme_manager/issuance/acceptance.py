"""The last step of an order at any kind of issuer: deciding whether the issued certificate may be used."""

from __future__ import annotations

from datetime import datetime

import structlog

from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS, TrustStore
from acme_manager.domain.certificates.validation import validate_issued_certificate
from acme_manager.ports.issuance import OrderRequest

_log = structlog.get_logger(__name__)


def accept_issued_chain(
    issuer: str,
    chain: str,
    request: OrderRequest,
    now: datetime,
    *,
    trust: TrustStore = UNKNOWN_ROOTS,
    private_ca: bool,
) -> None:
    """Validate an issued PEM chain, and log a defect that is tolerated. Raises CertificateRejected."""
    tolerated_defects = validate_issued_certificate(
        chain,
        request.csr,
        request.identifiers,
        now,
        replaces=request.replaces,
        current_chain=request.current_chain,
        trust=trust,
        private_ca=private_ca,
    )
    if tolerated_defects:
        _log.warning(
            "the CA issued a certificate that clients may reject; it was accepted because there is no better "
            "certificate. Fix the cause shown in the reason field, then renew the certificate",
            issuer=issuer,
            reason=tolerated_defects[0],
        )
