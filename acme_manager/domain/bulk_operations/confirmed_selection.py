"""The certificates that a bulk operation selected when it was confirmed."""

from __future__ import annotations

import functools
import hashlib

import attrs

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.limits.sizes import KIB

_DIGEST_BYTES = 8
MAX_CONFIRMED_CERTIFICATES = 30_000
MAX_CONFIRMED_BYTES = MAX_CONFIRMED_CERTIFICATES * _DIGEST_BYTES  # 320 kB in base64
MAX_SELECTOR_BYTES_WITH_DIGESTS = 128 * KIB  # both must fit into one secret


def compute_certificate_digests(certificate: Certificate) -> bytes:
    """Return the digest of a certificate, followed by those of the other versions that its ACME client may use.

    Labels, name and owner are not part of a digest, so changing them does not change the selection.
    """
    serials = list_current_and_previous_serials(certificate) or [certificate.key]
    if certificate.renewer is not Renewer.CLIENT:
        serials = serials[:1]
    identities = (f"{certificate.issuer}\n{certificate.domain}\n{serial}" for serial in serials)
    return b"".join(hashlib.sha256(text.encode(errors="replace")).digest()[:_DIGEST_BYTES] for text in identities)


@attrs.frozen(kw_only=True)
class ConfirmedSelection:
    """A set of certificates, as concatenated digests.

    A successor that an operation must still process has no digest here, but is dated just before the start of an
    operation (`compute_effective_issue_time`). `backdated_times` has these dates, in Unix milliseconds.
    """

    digests: bytes = attrs.field(repr=False)
    backdated_times: tuple[int, ...]

    def includes(self, certificate: Certificate) -> bool:
        """Return True if this very certificate was selected."""
        return compute_certificate_digests(certificate)[:_DIGEST_BYTES] in self._digest_set

    @functools.cached_property
    def _digest_set(self) -> frozenset[bytes]:
        return frozenset(
            self.digests[start : start + _DIGEST_BYTES] for start in range(0, len(self.digests), _DIGEST_BYTES)
        )
