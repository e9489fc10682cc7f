"""The binding that gives a token access to one certificate. See docs/internals/identities.md."""

from __future__ import annotations

import msgspec

from acme_manager.domain.certificates.certificate import Certificate


class CertificateBinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A token's access to the certificate with a UID, whatever its name, issuer and DNS names become.

    - `key`, `former_key`: where to look the certificate up. A binding moves before its certificate is renamed.
    - `granted_as`: after a rename, the ID without the owner under which the certificate was granted.
    - `issuer`, `names`: what a replacement may have. Empty if the token's patterns say that.
    """

    key: str
    uid: str
    former_key: str = ""
    granted_as: str = ""
    issuer: str = ""
    names: tuple[str, ...] = ()

    @classmethod
    def for_certificate(cls, certificate: Certificate) -> CertificateBinding:
        """Return a binding that needs no patterns to recognize a replacement."""
        names = tuple(map(str, certificate.identifiers))
        return cls(key=certificate.key, uid=certificate.ref.uid, issuer=certificate.issuer, names=names)

    @property
    def granted_id(self) -> str:
        """The ID, without the owner, under which the certificate was granted."""
        return self.granted_as or self.key.partition("/")[2]

    @property
    def lookup_keys(self) -> tuple[str, ...]:
        """The keys that the certificate may have."""
        return (self.key, self.former_key) if self.former_key else (self.key,)

    def accepts_replacement(self, certificate: Certificate) -> bool:
        """Return True if a certificate has the granted issuer, and no other than the granted names."""
        return certificate.issuer == self.issuer and set(map(str, certificate.identifiers)) <= set(self.names)
