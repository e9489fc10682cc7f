"""The request bodies for imported certificates."""

from __future__ import annotations

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, CertificateId
from acme_manager.domain.certificates.names import clean_pasted_name, clean_pasted_names
from acme_manager.domain.limits.sizes import (
    MAX_LABELS_BYTES,
    MAX_LABELS_PER_CERTIFICATE,
    MAX_NAMES_BYTES,
    MAX_NAMES_PER_CERTIFICATE,
    limited_text_field,
)
from acme_manager.domain.orders.http_challenge import to_stored_challenge_name


@attrs.frozen(kw_only=True)
class ImportedCertificateParams:
    """Identifies an imported certificate: by its `name` or, if the certificate has no name, by its primary `domain`."""

    name: str = ""
    domain: str = attrs.field(default="", converter=clean_pasted_name)

    def to_certificate_id(self, owner: str, default_domain: str = "") -> CertificateId:
        """Return the ID of the owner's certificate. Raises InvalidRequest if no certificate is specified."""
        if self.name:
            return CertificateId(owner, name=self.name)
        if not (self.domain or default_domain):
            raise InvalidRequest("missing 'name' or 'domain': specify the certificate", "domain")
        return CertificateId(owner, IMPORTED_ISSUER, self.domain or default_domain)


@attrs.frozen(kw_only=True)
class ImportOptions(ImportedCertificateParams):
    """The settings of an import. An empty setting keeps its current value."""

    labels: str = limited_text_field(MAX_LABELS_BYTES, MAX_LABELS_PER_CERTIFICATE)
    renewal_days: str = ""
    renewal_note: str = ""
    bundle: bool | None = None
    accept_warnings: bool = False
    allow_in_use: bool = False
    preview: bool = False


@attrs.frozen(kw_only=True)
class CsrParams(ImportedCertificateParams):
    """The body of POST `/api/v1/csrs`. Omitted fields are taken from the pending CSR, or the current certificate.

    - `name`: the certificate's name. Without a name, `domain` identifies the certificate.
    - `domain`: the primary name. Required for a new certificate.
    - `san`: the complete list of additional names, separated by commas. To have none, repeat `domain` here.
    - `key_type`: `rsa2048`, `rsa3072`, `rsa4096`, `ec256` or `ec384`.
    - `subject`: a distinguished name (RFC 4514), such as `O=Example Inc,C=US`. The default `CN` is the primary name.
    """

    san: str = limited_text_field(MAX_NAMES_BYTES, MAX_NAMES_PER_CERTIFICATE, converter=clean_pasted_names)
    key_type: str = ""
    subject: str = ""


@attrs.frozen(kw_only=True)
class AutomationParams(ImportedCertificateParams):
    """The body of POST `/api/v1/certificate/automate`.

    - `name`, `domain`: the certificate's name or, if the certificate has no name, its primary domain.
    - `issuer`: the ACME issuer or private CA that renews the certificate from now on.
    - `dns_challenge`, `http_challenge`: override that issuer's default challenge.
    - `allow_in_use`: switch a certificate in use even if its clients may not trust the new CA.
    """

    issuer: str = ""
    allow_in_use: bool = False
    dns_challenge: str = ""
    http_challenge: str = attrs.field(default="", converter=to_stored_challenge_name)
