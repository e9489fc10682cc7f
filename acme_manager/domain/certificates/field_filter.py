"""Selects certificates by the exact values of their fields, for the catalogue and for the metadata list."""

from __future__ import annotations

import attrs

from acme_manager.domain.access.filter import normalize_primary_name
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.version import is_same_version


@attrs.frozen(kw_only=True)
class CertificateFieldFilter:
    """The required values, in their stored form. An empty value matches every certificate.

    `domain` is compared with the normalized primary name. `literal_domain` is an alternative to `domain` that is
    compared with the name as it is stored, and so also finds records with an invalid name.
    """

    issuer: str = ""
    domain: str = ""
    literal_domain: str | None = None
    name: str = ""
    serial: str = ""
    fingerprint: str = ""

    def matches(self, certificate: Certificate) -> bool:
        """Return whether a certificate has all required values."""
        return (
            (not self.issuer or certificate.issuer == self.issuer)
            and (not self.name or certificate.name == self.name)
            and (not self.serial or certificate.serial == self.serial)
            and (not self.fingerprint or is_same_version(self.fingerprint, certificate))
            and (
                not self.domain
                or certificate.domain == self.literal_domain
                or normalize_primary_name(certificate) == self.domain
            )
        )
