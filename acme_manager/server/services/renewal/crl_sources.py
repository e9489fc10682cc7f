"""Finds out which CRL covers each version of a certificate. Large CAs split their CRL into many shards."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

import attrs
import msgspec
from cryptography import x509

from acme_manager.common.storage.keys import build_certificate_path
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, stored_certificate_from_json
from acme_manager.domain.certificates.chain import list_crl_urls
from acme_manager.domain.certificates.issued import IssuedCertificate, parse_stored_previous_certificates
from acme_manager.domain.certificates.keys import compute_ari_certificate_id, encode_public_key_info, split_chain
from acme_manager.server.services.runtime.dependencies import NodeDeps


class CrlSource(msgspec.Struct, frozen=True):
    """The CRL URLs named in an issuer's certificates, and the public key that signs both the certificates and the CRL.

    Certificates of a private CA may have no URL.
    """

    issuer: str
    urls: tuple[str, ...]
    key: bytes


class CrlLookup(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One version of a certificate, and the CRL in which to look for its serial number."""

    certificate_key: str
    fingerprint: str
    serial: int
    not_after: datetime
    source: CrlSource


@attrs.frozen(eq=False, repr=False)
class CrlSourceIndex:
    """Reads a certificate from storage once for each renewal. Methods raise StorageUnavailable and StorageDenied."""

    deps: NodeDeps
    # By the certificate's key, with the fingerprint that was current when storage was read.
    _lookups: dict[str, tuple[str, Sequence[CrlLookup]]] = attrs.field(factory=dict, init=False)
    _sources: dict[CrlSource, CrlSource] = attrs.field(factory=dict, init=False)  # so that lookups share one object
    # By issuer, name of the CA and authority key identifier.
    _ca_keys: dict[tuple[str, bytes, str], bytes] = attrs.field(factory=dict, init=False)

    async def list_lookups(self, certificate: Certificate) -> Sequence[CrlLookup]:
        """Return a lookup for the current version and for each earlier version."""
        cached = self._lookups.get(certificate.key)
        if cached is not None and cached[0] == certificate.fingerprint:
            return cached[1]
        stored = await self.read_record(certificate)
        if stored is None:
            return ()
        candidates = [self._build_lookup(certificate.key, stored)]
        for previous in _list_previous_certificates(stored):
            # private_ca/revalidation.py covers the earlier versions from a private CA, whose root may be retired.
            if self.deps.issuers.is_private_ca(previous.issuer):
                continue
            candidates.append(await self._build_previous_lookup(certificate, previous))
        lookups = tuple(lookup for lookup in candidates if lookup is not None)
        self._lookups[certificate.key] = (stored.certificate.fingerprint, lookups)
        return lookups

    async def read_record(self, certificate: Certificate, version: int | None = None) -> StoredCertificate | None:
        """Return None for a record that is missing or damaged, so that the other certificates are still checked."""
        path = build_certificate_path(self.deps.certificate_prefix, certificate.id)
        value = (await self.deps.storage.get(path, version)).value
        try:
            return None if value is None else stored_certificate_from_json(value)
        except ValueError:
            return None

    async def remove_deleted_certificates(self) -> None:
        """Free the memory for certificates that no longer exist."""
        self._sources.clear()
        async for key in CooperativeIterator(tuple(self._lookups)):
            if self.deps.state.certificates.get(key) is None:
                self._lookups.pop(key, None)

    async def _build_previous_lookup(self, certificate: Certificate, previous: IssuedCertificate) -> CrlLookup | None:
        """Return the lookup for an earlier version. Its chain is read only if the key of its CA is not known yet."""
        with suppress(ValueError):  # edited manually
            lookup = self._build_lookup(certificate.key, previous.to_stored_certificate(certificate.id))
            if lookup is not None:
                return lookup
        stored = await self.read_record(certificate, previous.version)
        if stored is None or stored.certificate.fingerprint != previous.fingerprint:
            return None
        return self._build_lookup(certificate.key, stored)

    def _build_lookup(self, key: str, stored: StoredCertificate) -> CrlLookup | None:
        """Return None if the key of the version's CA is unknown.

        Imported versions are skipped: any user could choose the URL, and sign a CRL that calls any key compromised.
        """
        issuer = stored.certificate.actual_issuer
        if stored.certificate.imported or self.deps.issuers.is_manual(issuer):
            return None
        try:
            leaf, *chain = x509.load_pem_x509_certificates(f"{stored.cert}\n{stored.ca_issuer}".encode())
            leaf_pem, _ = split_chain(stored.cert)
            authority = (issuer, leaf.issuer.public_bytes(), compute_ari_certificate_id(leaf_pem).partition(".")[0])
        except ValueError:  # edited manually
            return None
        signer = next((ca_certificate for ca_certificate in chain if ca_certificate.subject == leaf.issuer), None)
        if signer is not None:
            self._ca_keys[authority] = encode_public_key_info(signer)
        if authority not in self._ca_keys:
            return None
        source = CrlSource(issuer, list_crl_urls(leaf_pem), self._ca_keys[authority])
        return CrlLookup(
            certificate_key=key,
            fingerprint=stored.certificate.fingerprint,
            serial=leaf.serial_number,
            not_after=leaf.not_valid_after_utc,
            source=self._sources.setdefault(source, source),
        )


def find_version(stored: StoredCertificate, fingerprint: str) -> StoredCertificate | None:
    """Return the current or an earlier version from a certificate's current record."""
    if stored.certificate.fingerprint == fingerprint:
        return stored
    for previous in _list_previous_certificates(stored):
        if previous.fingerprint == fingerprint:
            return previous.to_stored_certificate(stored.certificate.id)
    return None


def _list_previous_certificates(stored: StoredCertificate) -> Sequence[IssuedCertificate]:
    try:
        return parse_stored_previous_certificates(stored)
    except ValueError:  # edited manually
        return ()
