"""Applies the consequences of revocations that only an agent's CRL still knows after a restore.

The CRLs of a PKI engine have no reason codes. A recovered revocation therefore counts as a key compromise, unless a
later certificate with the same key was not revoked.
"""

from __future__ import annotations

from collections.abc import Collection

import attrs
from cryptography import x509

from acme_manager.domain.bulk_operation import normalize_serial
from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.domain.issued import list_current_and_previous_serials
from acme_manager.domain.keys import encode_public_key_info
from acme_manager.services.access.restore_review import RestoreReviews
from acme_manager.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.services.revocation.revocation import RevocationService
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import map_concurrently

_MAX_CONCURRENT_READS = 4


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RecoveredRevocationHandler:
    """Blocks the keys of the certificates that are revoked again, and holds their names. Runs on the leader."""

    deps: NodeDeps
    take_over: CertificateTakeOver
    revocations: RevocationService
    restore_reviews: RestoreReviews

    async def block_keys_and_hold_names(self, serial_numbers: Collection[int]) -> None:
        """Call this before the serial numbers are revoked, so that a retry repeats it. Raises Unavailable."""
        await self.take_over.wait_until_loaded()
        serials = {f"{number:x}" for number in serial_numbers}
        affected = [
            certificate
            async for certificate in self.deps.state.certificates.iter_records_cooperatively()
            if not serials.isdisjoint(list_current_and_previous_serials(certificate))
        ]
        known_serials = {
            serial for certificate in affected for serial in list_current_and_previous_serials(certificate)
        }
        await self.restore_reviews.hold_names(
            [certificate for certificate in affected if normalize_serial(certificate.serial) in serials],
            unknown_serials=serials - known_serials,
        )

        async def block_keys(certificate: Certificate) -> None:
            versions = await self.revocations.read_all_versions(certificate.id)
            stored_by_serial = {version.info.serial: version.stored for version in versions if version.stored}
            current = stored_by_serial.get(normalize_serial(certificate.serial))
            is_current_valid = normalize_serial(certificate.serial) not in serials
            for serial in serials & stored_by_serial.keys():
                revoked = stored_by_serial[serial]
                self.revocations.revoker.revoked.record_revocation(revoked)
                if not (is_current_valid and current is not None and _have_same_key(revoked, current)):
                    self.revocations.revoker.revoked.record_leaked_key(revoked)

        await map_concurrently(block_keys, affected, max_concurrency=_MAX_CONCURRENT_READS)
        await self.deps.access_changes.flush()


def _have_same_key(first: StoredCertificate, second: StoredCertificate) -> bool:
    first_key = encode_public_key_info(x509.load_pem_x509_certificate(first.cert.encode()))
    return first_key == encode_public_key_info(x509.load_pem_x509_certificate(second.cert.encode()))
