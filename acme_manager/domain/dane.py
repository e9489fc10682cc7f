"""TLSA records for DANE (RFC 6698, RFC 7671, RFC 7672): the record to publish, and whether published records match."""

from __future__ import annotations

import enum
import hashlib
import re
from collections.abc import Iterable, Sequence

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.certificates.names import Identifier, IdentifierType

SMTP_PORT = 25
HTTPS_PORT = 443
MAX_OWNER_NAMES = 100  # looked up for one certificate

_PKIX_TA, _PKIX_EE, _DANE_TA, _DANE_EE = range(4)  # certificate usages
_FULL_CERTIFICATE, _PUBLIC_KEY = range(2)  # selectors
_EXACT, _SHA256, _SHA512 = range(3)  # matching types
_DIGESTS = {_SHA256: hashlib.sha256, _SHA512: hashlib.sha512}
_MAX_DNS_NAME_LENGTH = 253
_CHECK_PORT = re.compile(r":([0-9]{1,5})(?:/\w+)?(?= |$)")


class TlsaRecord(msgspec.Struct, frozen=True):
    """The data of one TLSA record."""

    usage: int
    selector: int
    matching_type: int
    data: bytes

    def __str__(self) -> str:
        return f"{self.usage} {self.selector} {self.matching_type} {self.data.hex()}"

    @property
    def pins_ca(self) -> bool:
        """Whether the record describes a CA rather than the server's own certificate."""
        return self.usage in {_PKIX_TA, _DANE_TA}

    def is_usable(self, port: int) -> bool:
        """Return False for a record that clients ignore. Mail servers ignore the PKIX usages (RFC 7672, 3.1.3)."""
        usages = (_DANE_TA, _DANE_EE) if port == SMTP_PORT else (_PKIX_TA, _PKIX_EE, _DANE_TA, _DANE_EE)
        digest = _DIGESTS.get(self.matching_type)
        is_well_formed = len(self.data) == digest().digest_size if digest else self.matching_type == _EXACT
        return self.usage in usages and self.selector <= _PUBLIC_KEY and is_well_formed

    def matches(self, certificate: x509.Certificate) -> bool:
        """Return True if the record's data describes this certificate."""
        if self.selector == _PUBLIC_KEY:
            return self._has_data_of(encode_public_key_info(certificate))
        return self._has_data_of(certificate.public_bytes(Encoding.DER))

    def pins_key(self, public_key_info: bytes) -> bool:
        """Return True if the record describes every certificate for this key."""
        return not self.pins_ca and self.selector == _PUBLIC_KEY and self._has_data_of(public_key_info)

    def _has_data_of(self, selected: bytes) -> bool:
        digest = _DIGESTS.get(self.matching_type)
        return self.data == (digest(selected).digest() if digest else selected)


class TlsaStatus(enum.StrEnum):
    """The result of DANE validation with the TLSA records of one name and port. The values are shared between nodes."""

    MATCH = "match"
    MISMATCH = "mismatch"
    NEXT_KEY_MISMATCH = "next_key_mismatch"  # the records pin the key, and the renewal replaces the key
    NEXT_CERTIFICATE_MISMATCH = "next_certificate_mismatch"  # the records pin this very certificate
    NEXT_CA_MISMATCH = "next_ca_mismatch"  # the records pin the CA, and another CA issues the next certificate


def build_recommended_tlsa_record(leaf: x509.Certificate, published: Iterable[TlsaRecord] = ()) -> TlsaRecord:
    """Return `build_key_record` for a certificate's key."""
    return build_key_record(encode_public_key_info(leaf), published)


def build_key_record(public_key_info: bytes, published: Iterable[TlsaRecord] = ()) -> TlsaRecord:
    """Return the record that pins a key, which stays valid for as long as the key is kept.

    That is a `3 1 1` record, unless a `3 1 2` record is already `published`: clients then ignore `3 1 1` records.
    """
    types = {(record.usage, record.selector, record.matching_type) for record in published}
    matching_type = _SHA512 if (_DANE_EE, _PUBLIC_KEY, _SHA512) in types else _SHA256
    digest = _DIGESTS[matching_type](public_key_info).digest()
    return TlsaRecord(_DANE_EE, _PUBLIC_KEY, matching_type, digest)


def parse_check_ports(check: str) -> set[int]:
    """Return the ports in an agent's `check` setting, such as `localhost:25/smtp localhost:465`."""
    return {int(port) for port in _CHECK_PORT.findall(check)}


def list_tlsa_record_names(identifiers: Iterable[Identifier], ports: Iterable[int]) -> dict[str, int]:
    """Return the DNS names of a certificate's TLSA records, each with its port. Wildcards and addresses have none."""
    domains = [name.value for name in identifiers if name.type is IdentifierType.DNS and "*" not in name.value]
    sorted_ports = sorted(ports)
    names = {f"_{port}._tcp.{domain}": port for domain in domains[:MAX_OWNER_NAMES] for port in sorted_ports}
    valid = [(name, port) for name, port in names.items() if len(name) <= _MAX_DNS_NAME_LENGTH]
    return dict(valid[:MAX_OWNER_NAMES])


def evaluate_tlsa_records(
    records: Iterable[TlsaRecord],
    port: int,
    chain: Sequence[x509.Certificate],
    *,
    keeps_key: bool,
    keeps_ca: bool,
    next_key: bytes = b"",
) -> TlsaStatus | None:
    """Compare the records of one name with a chain, leaf first, and with what the next renewal will produce.

    One match among the records that clients use is enough, so spare records of a key rollover are no mismatch. Returns
    None if there is no usable record, or if the result depends on a root that only clients have. `next_key` is
    the public key of the renewal, if a host has supplied that key in advance.
    """
    usable = _select_effective_records(records, port)
    leaf, *authorities = chain
    matching = [record for record in usable if any(map(record.matches, authorities if record.pins_ca else [leaf]))]
    pins_key = any(not record.pins_ca and record.selector == _PUBLIC_KEY for record in matching)
    pins_ca = any(record.pins_ca for record in matching)
    pins_next_key = bool(next_key) and any(record.pins_key(next_key) for record in usable)
    if (pins_key and keeps_key) or (pins_ca and keeps_ca) or (matching and pins_next_key):
        return TlsaStatus.MATCH
    if not usable or any(_may_name_absent_root(record) for record in usable if record not in matching):
        return None
    if pins_key:
        return TlsaStatus.NEXT_KEY_MISMATCH
    if pins_ca:
        return TlsaStatus.NEXT_CA_MISMATCH
    return TlsaStatus.NEXT_CERTIFICATE_MISMATCH if matching else TlsaStatus.MISMATCH


def _select_effective_records(records: Iterable[TlsaRecord], port: int) -> list[TlsaRecord]:
    """Return the records that clients use: for each usage and selector, only the strongest digest (RFC 7671, 9)."""
    usable = [record for record in records if record.is_usable(port)]
    with_sha512 = {(record.usage, record.selector) for record in usable if record.matching_type == _SHA512}
    return [
        record
        for record in usable
        if record.matching_type != _SHA256 or (record.usage, record.selector) not in with_sha512
    ]


def _may_name_absent_root(record: TlsaRecord) -> bool:
    """Return True if a client can use the record although the server doesn't send that CA (RFC 7671, 5.2.2, 5.4)."""
    return record.usage == _PKIX_TA or (record.usage == _DANE_TA and record.matching_type == _EXACT)
