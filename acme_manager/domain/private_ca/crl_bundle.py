"""Parsing of CRL bundles: PEM files with one certificate revocation list for each CA of a chain."""

from __future__ import annotations

import re
from datetime import datetime
from typing import NamedTuple

import attrs
from cryptography import x509

CRL_PEM_BLOCK = re.compile(r"-----BEGIN X509 CRL-----[^-]*+-----END X509 CRL-----\n?")


class CrlSigner(NamedTuple):
    """The CA that signed a CRL. `key_id` is its subject key identifier in hexadecimal, or empty if the CRL has none."""

    name: str
    key_id: str

    def matches(self, other: CrlSigner) -> bool:
        """Return True if one signer's CRL replaces the other's. Without a key ID, the name decides."""
        have_different_keys = self.key_id and other.key_id and self.key_id != other.key_id
        return self.name == other.name and not have_different_keys


@attrs.frozen(kw_only=True, eq=False)
class BundledCrl:
    """One CRL of a bundle."""

    pem: str = attrs.field(repr=False)
    parsed: x509.CertificateRevocationList
    signer: CrlSigner
    number: int | None

    @property
    def this_update(self) -> datetime:
        """The time from which the CRL is valid."""
        return self.parsed.last_update_utc

    @property
    def next_update(self) -> datetime | None:
        """The time at which the CRL expires."""
        return self.parsed.next_update_utc

    def read_revoked_serials(self) -> set[int]:
        """Return the revoked serial numbers. Call this in a thread: a CRL can have 100,000 entries."""
        return {entry.serial_number for entry in self.parsed}


def parse_crl_bundle(text: str) -> list[BundledCrl]:
    """Return the CRLs of a PEM text, in their order. Raises ValueError if one of them is damaged or truncated."""
    blocks = CRL_PEM_BLOCK.findall(text)
    if len(blocks) != text.count("-----BEGIN"):
        raise ValueError("a PEM block is truncated or is not a CRL")
    return [_parse_crl(block) for block in blocks]


def extract_crls(text: str) -> list[BundledCrl]:
    """Return the CRLs of a PEM text that may also have certificates and keys. Raises ValueError."""
    return [_parse_crl(block) for block in CRL_PEM_BLOCK.findall(text)]


def _parse_crl(pem: str) -> BundledCrl:
    try:
        parsed = x509.load_pem_x509_crl(pem.encode())
        extensions = [extension.value for extension in parsed.extensions]
    except (x509.InvalidVersion, x509.DuplicateExtension) as error:
        raise ValueError(str(error)) from error
    key_id = ""
    number = None
    for extension in extensions:
        if isinstance(extension, x509.AuthorityKeyIdentifier) and extension.key_identifier:
            key_id = extension.key_identifier.hex()
        elif isinstance(extension, x509.CRLNumber):
            number = extension.crl_number
    signer = CrlSigner(parsed.issuer.rfc4514_string(), key_id)
    return BundledCrl(pem=f"{pem.strip()}\n", parsed=parsed, signer=signer, number=number)
