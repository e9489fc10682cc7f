"""The certificates that CAs have issued for a record. They never change, even if the record's settings do.

A certificate is valid until it expires or its CA revokes it, however often it has been renewed since. The record of the
current certificate therefore also stores its previous certificates. The shared map has their serial numbers and dates
(`Certificate.others`), so that every node can find them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate, split_chain
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.limits.sizes import KIB
from acme_manager.domain.times import format_go_time, from_unix_milliseconds, to_unix_milliseconds

MAX_PREVIOUS_CERTIFICATES_BYTES = 64 * KIB
"""The share of a record for previous certificates. Without a limit, a client that orders hourly would fill it."""

NO_STORAGE_VERSION = 0
"""The version number of a certificate that was stored at another path."""


class IssuedCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """An issued certificate with the data that its revocation needs. Times are in Unix milliseconds."""

    serial: str
    issuer: str  # the issuer that signed it
    fingerprint: str = ""
    issued_at: int
    expires_at: int
    acme_account: str = ""  # this and the next field are as in Certificate
    acme_replaces: str = ""
    version: int  # the record version with its private key, if that version still exists
    cert: str  # without its chain

    @classmethod
    def from_stored_certificate(cls, stored: StoredCertificate, version: int) -> IssuedCertificate:
        """Return the certificate in a version of a record. Raises ValueError if the version has none."""
        metadata = stored.certificate
        leaf = parse_leaf_certificate(stored.cert)
        return cls(
            serial=leaf.serial,
            issuer=metadata.actual_issuer,
            fingerprint=metadata.fingerprint,
            issued_at=metadata.issued_at or to_unix_milliseconds(leaf.not_before),
            expires_at=to_unix_milliseconds(leaf.not_after),
            acme_account=metadata.acme_account,
            acme_replaces=metadata.acme_replaces,
            version=version,
            cert=split_chain(stored.cert)[0],
        )

    def to_stored_certificate(self, certificate_id: CertificateId, uid: str = "") -> StoredCertificate:
        """Rebuild the record with this ID as it was when this certificate was current."""
        names = [identifier.value for identifier in parse_leaf_certificate(self.cert).names]
        domain = certificate_id.domain or next(iter(names), "unnamed")  # imported certificates can lack SANs
        certificate = Certificate(
            owner=certificate_id.owner,
            name=certificate_id.name,
            issuer=certificate_id.issuer or self.issuer,
            domain=domain,
            san=",".join(name for name in names if name != domain),
            expires=_format_milliseconds_as_go_time(self.expires_at),
            fingerprint=self.fingerprint,
            serial=self.serial,
            issued_at=self.issued_at,
            issued_by=self.issuer,
            acme_account=self.acme_account,
            acme_replaces=self.acme_replaces,
            uid=uid,
        )
        return StoredCertificate(certificate=certificate, cert=self.cert)


def parse_stored_previous_certificates(stored: StoredCertificate) -> Sequence[IssuedCertificate]:
    """Return the previous certificates in a stored record. Raises ValueError if a manual edit has damaged them."""
    return msgspec.json.decode(stored.issued, type=tuple[IssuedCertificate, ...]) if stored.issued else ()


def attach_previous_certificates(
    stored: StoredCertificate, previous_certificates: Iterable[IssuedCertificate]
) -> tuple[StoredCertificate, Sequence[IssuedCertificate]]:
    """Return the record with these previous certificates, newest first, and the certificates that did not fit."""
    previous_certificates = sorted(previous_certificates, key=lambda issued: -issued.issued_at)
    replaced_serials = {stored.certificate.acme_replaces, *(issued.acme_replaces for issued in previous_certificates)}
    included = list[IssuedCertificate]()
    overflow = list[IssuedCertificate]()
    size = 0
    for issued in previous_certificates:
        size += len(msgspec.json.encode(issued)) + 1
        if size < MAX_PREVIOUS_CERTIFICATES_BYTES:
            included.append(issued)
        else:
            overflow.append(issued)
    summary = ",".join(
        f"{issued.serial}:{issued.issued_at}:{issued.expires_at}"
        f"{':replaced' if issued.serial in replaced_serials else ''}"
        for issued in included
    )
    certificate = replace(stored.certificate, others=summary)
    return attrs.evolve(stored, certificate=certificate, issued=msgspec.json.encode(included).decode()), overflow


def detach_from_storage_path(stored: StoredCertificate) -> StoredCertificate:
    """Return a record for another path. It keeps its previous certificates, whose version numbers no longer apply."""
    try:
        previous = [
            replace(issued, version=NO_STORAGE_VERSION) for issued in parse_stored_previous_certificates(stored)
        ]
    except ValueError:  # edited manually
        previous = []
    if previous:
        return attach_previous_certificates(stored, previous)[0]
    return attrs.evolve(stored, certificate=replace(stored.certificate, others=""), issued="")


class PreviousCertificateSummary(msgspec.Struct, frozen=True, gc=False):
    """The shared-map summary of a certificate that is no longer its record's current one.

    Times are Unix milliseconds.
    """

    serial: str
    issued_at: int
    expires_at: int
    replaced: bool  # its ACME client has declared it replaced


def iter_previous_certificates(certificate: Certificate) -> Iterator[PreviousCertificateSummary]:
    """Yield the summaries of a record's previous certificates. Entries that a manual edit has damaged are skipped."""
    for entry in filter(None, certificate.others.split(",")):
        serial, issued, expires, *flags = [*entry.split(":"), "", ""]
        if issued.isdecimal() and expires.isdecimal():
            yield PreviousCertificateSummary(serial, int(issued), int(expires), replaced="replaced" in flags)


def find_previous_serials_in_use(certificate: Certificate, now: int) -> AbstractSet[str]:
    """Return the serial numbers of previous certificates that are unexpired, and not declared replaced."""
    return {
        previous.serial
        for previous in iter_previous_certificates(certificate)
        if previous.expires_at > now and not previous.replaced
    }


def list_current_and_previous_serials(certificate: Certificate) -> Sequence[str]:
    """Return the serial numbers of all certificates of a record, the current one first, without leading zeros."""
    serials = (
        certificate.serial_number,
        *(previous.serial for previous in iter_previous_certificates(certificate)),
    )
    return [serial for serial in serials if serial]


def get_metadata_for_serial(certificate: Certificate, serial: str) -> Certificate:
    """Return a record's metadata for one of its certificates. Of previous certificates, only the dates are known."""
    for previous in iter_previous_certificates(certificate):
        if previous.serial == serial:
            return replace(
                certificate,
                serial=serial,
                issued_at=previous.issued_at,
                expires=_format_milliseconds_as_go_time(previous.expires_at),
                renewal_date="",
                fingerprint="",
                leaf_sha256="",
                expires_with_ca=False,
                ca="",
                primary_ca="",
                revoked_at=0,
                others="",
            )
    return certificate


class AcmeClientOrderIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of an ACME client's order that decide which certificate record it renews."""

    account: str
    names: AbstractSet[str]
    key: str = ""  # `ECDSA` or `RSA`, which users keep side by side; empty until there is a CSR
    replaces: str = ""  # the serial number that the client declares as replaced, if any


def find_record_renewed_by_order(
    order: AcmeClientOrderIdentity, same_names: Iterable[Certificate], replaced: Certificate | None, now: int
) -> Certificate | None:
    """Return the record that an order renews; None if it needs a new record. A duplicate is better than a wrong match.

    `replaced` is the record with the certificate that the order replaces. With other names or another key algorithm,
    the order renews that record only if no other client uses it. Clients often name a wrong certificate, and refusing
    that would make renewals fail.
    """
    for candidate in same_names:
        if candidate.acme_account == order.account and order.key in {"", get_certificate_key_algorithm(candidate)}:
            return candidate
    if replaced is None or replaced.acme_account != order.account:
        return None
    serials_in_use = find_previous_serials_in_use(replaced, now) | {replaced.serial_number}
    is_only_user = serials_in_use == {order.replaces}
    return replaced if is_only_user and order.names & collect_certificate_names(replaced.domain, replaced.san) else None


def get_certificate_key_algorithm(certificate: Certificate) -> str:
    """Return the algorithm of a certificate's key without its size, such as `RSA`."""
    return certificate.encryption.partition("-")[0]


def _format_milliseconds_as_go_time(unix_ms: int) -> str:
    return format_go_time(from_unix_milliseconds(unix_ms))
