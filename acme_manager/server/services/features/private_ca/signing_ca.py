"""Checks the CA certificate with which an issuer signs: its path to a published root, and the expiry of that path."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from cryptography import x509

from acme_manager.domain.access.token import is_credential_expiring_soon
from acme_manager.domain.certificates.client_validation import ClientVerdict, DefectKind
from acme_manager.server.issuance.pki_engine import SigningCaStatus
from acme_manager.server.services.features.private_ca.publication import PublishedCaState

_CA_EXPIRY_NOTICE = timedelta(days=180)  # signing with an offline root can take months to arrange


def validate_successors(signer: x509.Certificate, published: PublishedCaState, now: datetime) -> list[ClientVerdict]:
    """Validate the newer intermediates of the built-in CA, which will take over automatically."""
    intermediates = [ca.certificate for ca in published.crl_signers if not ca.is_root]
    return [
        published.validate_ca(ca, now) for ca in intermediates if ca.not_valid_before_utc > signer.not_valid_before_utc
    ]


def evaluate_signing_ca(
    verdict: ClientVerdict, successors: Sequence[ClientVerdict], engine_path: str, now: datetime
) -> SigningCaStatus:
    """Return the status of a signing CA. Its expiry does not count if a valid successor lasts longer."""
    limits = [
        verdict.first_to_expire,
        *(successor.first_to_expire for successor in successors if not successor.defects),
    ]
    limit = max(limits, key=lambda certificate: certificate.not_valid_after_utc)
    return SigningCaStatus(
        defect=_explain_defects(verdict, engine_path),
        expires_at=limit.not_valid_after_utc,
        expires_soon=is_credential_expiring_soon(
            limit.not_valid_before_utc, limit.not_valid_after_utc, now, _CA_EXPIRY_NOTICE
        ),
    )


def _explain_defects(verdict: ClientVerdict, engine_path: str) -> str:
    if not verdict.defects:
        return ""
    signer = verdict.path[0].subject.rfc4514_string()
    problem = f"clients reject the signing CA '{signer}', because {verdict.describe_defects()}"
    last = verdict.path[-1]
    is_untrusted = any(defect.kind is DefectKind.UNTRUSTED for defect in verdict.defects)
    if is_untrusted and last.issuer != last.subject:
        return f"{problem}. Import the certificate: `vault write {engine_path}/issuers/import/cert pem_bundle=@ca.pem`"
    return problem
