"""A CA that signs CRLs with chosen entries and times."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta

import attrs
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key


@attrs.define
class CrlCa:
    _ca: trustme.CA = attrs.field(factory=trustme.CA)
    _last_number: int = 0

    @property
    def root(self) -> str:
        return self._ca.cert_pem.bytes().decode()

    def crl(
        self,
        at: datetime,
        serials: Iterable[int] = (),
        *,
        lifetime: timedelta = timedelta(days=14),
        number: int = 0,
        has_key_id: bool = True,
    ) -> str:
        """Return a CRL in PEM. By default its number is one more than that of the last CRL."""
        self._last_number = number or self._last_number + 1
        key = load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        entries = [x509.RevokedCertificateBuilder(serial, at).build() for serial in serials]
        builder = x509.CertificateRevocationListBuilder(
            issuer_name=x509.load_pem_x509_certificate(self.root.encode()).subject,
            last_update=at,
            next_update=at + lifetime,
            revoked_certificates=entries,
        )
        builder = builder.add_extension(x509.CRLNumber(self._last_number), critical=False)
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
        if has_key_id:
            builder = builder.add_extension(key_id, critical=False)
        return builder.sign(key, SHA256()).public_bytes(Encoding.PEM).decode()
