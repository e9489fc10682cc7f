"""The checks that edits and renewals of a certificate share."""

from __future__ import annotations

from collections.abc import Container

from acme_manager.common.errors import (
    EditConflict,
    InvalidRequest,
)
from acme_manager.domain.certificates.certificate import (
    Certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.server.services.orders import changes


def check_version(current: Certificate, requested: Certificate, versions: Container[str] | None) -> None:
    """Raise EditConflict unless the certificate has one of the versions that the caller of an update expects."""
    if versions is not None and current.version not in versions:
        raise EditConflict(current.version, tuple(changes.iter_changed_fields(current, requested)))


def reject_acme_client_certificate(certificate: Certificate) -> None:
    """Raise InvalidRequest for the certificate of an ACME client, which would never fetch the replacement."""
    if not certificate.permits(CertificateAction.REISSUE):
        raise InvalidRequest(
            "this certificate is managed by an ACME client, which holds its private key: renew or change the "
            "certificate with that client",
            "name",
        )
