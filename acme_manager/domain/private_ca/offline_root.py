"""Validates the files that an administrator brings from an offline root: its certificate, an intermediate and a CRL.

A root is installed on every host and lasts for decades, so a defect has to be found before the root is first used.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from datetime import datetime
from typing import TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.client_validation import is_self_issued
from acme_manager.domain.private_ca.builtin import split_ca_bundle
from acme_manager.domain.private_ca.crl_bundle import BundledCrl, extract_crls
from acme_manager.domain.times import format_utc_time

E = TypeVar("E", bound=x509.ExtensionType)

_MIN_RSA_BITS = 2048
_ROOT_OPTIONS = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign"


def validate_offline_root_import(bundle: str, signed: str, now: datetime) -> Sequence[str]:
    """Check the PEM text `signed` before it is added to the CA's `bundle`, and return warnings.

    Raises InvalidRequest if clients would refuse the CA's certificates. A root that only strict clients refuse is
    accepted with a warning if the CA already uses it: the next intermediate must not depend on replacing the root.
    """
    try:
        certificates = x509.load_pem_x509_certificates(signed.encode()) if "BEGIN CERTIFICATE" in signed else []
        crls = extract_crls(signed)
        known_roots = [x509.load_pem_x509_certificate(pem.encode()) for pem in split_ca_bundle(bundle)]
        errors = [error for certificate in certificates for error in _find_ca_certificate_errors(certificate, now)]
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension) as error:
        raise InvalidRequest(
            f"the file can't be read: {error}. Check that its certificates and CRLs are complete and in PEM format"
        ) from error
    errors += [error for crl in crls for error in _find_crl_errors(crl, now)]
    warnings = [warning for crl in crls for warning in _find_crl_warnings(crl, now)]
    for root in filter(is_self_issued, certificates):
        if root in known_roots:
            warnings += _find_strict_root_errors(root)
        else:
            errors += _find_strict_root_errors(root)
    if errors:
        raise InvalidRequest("; ".join(errors))
    return warnings


def check_dropped_revocations(bundle: str, updated_bundle: str, confirmed: Set[int], now: datetime) -> set[int]:
    """Return the serial numbers that the CRLs of `bundle` list, and their successors in `updated_bundle` lack.

    Raises InvalidRequest unless each of these certificates is an expired CA of the bundle, or is `confirmed` by the
    administrator. A CRL has no expiry dates, and the server has none of the offline CA's other certificates.
    """
    cas = [x509.load_pem_x509_certificate(pem.encode()) for pem in split_ca_bundle(bundle)]
    expired = {(ca.issuer, ca.serial_number) for ca in cas if ca.not_valid_after_utc <= now}
    new_crls = extract_crls(updated_bundle)
    dropped = set[int]()
    unconfirmed = set[int]()
    ca_names = []
    for crl in extract_crls(bundle):
        kept = (new_crl.read_revoked_serials() for new_crl in new_crls if new_crl.signer.matches(crl.signer))
        missing = crl.read_revoked_serials().difference(*kept)
        dropped |= missing
        possibly_valid = {serial for serial in missing - confirmed if (crl.parsed.issuer, serial) not in expired}
        if possibly_valid:
            unconfirmed |= possibly_valid
            ca_names.append(f"'{crl.signer.name}'")
    if unconfirmed:
        raise InvalidRequest(
            f"the new CRL of {' and '.join(ca_names)} lacks revocations of the current CRL, so services would accept "
            f"the certificates with these serial numbers again: {format_serials(unconfirmed)}. Create the CRL with "
            "the tool and the database that made the current CRL. If these certificates have expired, or are meant "
            "to be valid again, list their serial numbers in -drop-revocations"
        )
    if confirmed - dropped:
        raise InvalidRequest(
            f"the file drops no revocation with these serial numbers: {format_serials(confirmed - dropped)}. Remove "
            "these numbers from -drop-revocations"
        )
    return dropped


def format_serials(serials: Set[int]) -> str:
    """Return serial numbers in the format of `-drop-revocations`."""
    return ",".join(f"{serial:02X}" for serial in sorted(serials))


def _find_ca_certificate_errors(certificate: x509.Certificate, now: datetime) -> Iterator[str]:
    kind = "root" if is_self_issued(certificate) else "intermediate"
    name = f"the {kind} '{certificate.subject.rfc4514_string()}'"
    if certificate.not_valid_after_utc <= now:
        yield f"{name} expired on {certificate.not_valid_after_utc:%Y-%m-%d}: create a new certificate"
    key = certificate.public_key()
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < _MIN_RSA_BITS:
        yield f"{name} has an RSA key of {key.key_size} bits, which clients refuse: use at least {_MIN_RSA_BITS} bits"
    if kind == "root":
        yield from _find_root_errors(certificate, name)
        return
    usage = _find_extension(certificate, x509.KeyUsage)
    if usage is not None and not (usage.value.key_cert_sign and usage.value.crl_sign):
        yield f"{name} may not sign both certificates and CRLs: sign it again with keyUsage keyCertSign and cRLSign"
    if isinstance(certificate.signature_hash_algorithm, hashes.SHA1 | hashes.MD5):
        yield f"{name} is signed with SHA-1 or MD5, which clients refuse: sign it again with -sha256"
    if _find_extension(certificate, x509.AuthorityKeyIdentifier) is None:
        yield f"{name} has no authorityKeyIdentifier, which strict clients require: sign it again with that extension"


def _find_root_errors(root: x509.Certificate, name: str) -> Iterator[str]:
    constraints = _find_extension(root, x509.BasicConstraints)
    if constraints is not None and constraints.value.path_length == 0:
        yield f"{name} has pathlen:0, so it may not sign an intermediate: create it again with {_ROOT_OPTIONS}"
    usage = _find_extension(root, x509.KeyUsage)
    if usage is not None and not (usage.value.key_cert_sign and usage.value.crl_sign):
        yield f"{name} may not sign both certificates and CRLs: create it again with {_ROOT_OPTIONS}"


def _find_strict_root_errors(root: x509.Certificate) -> Iterator[str]:
    missing = []
    constraints = _find_extension(root, x509.BasicConstraints)
    if constraints is None or not constraints.critical:
        missing.append("critical basicConstraints")
    if _find_extension(root, x509.KeyUsage) is None:
        missing.append("keyUsage")
    if _find_extension(root, x509.SubjectKeyIdentifier) is None:
        missing.append("subjectKeyIdentifier")
    if missing:
        yield (
            f"the root '{root.subject.rfc4514_string()}' has no {' and no '.join(missing)}, so strict clients such as "
            f"Python 3.13 refuse its certificates: create it again with `openssl req -x509 {_ROOT_OPTIONS}`"
        )


def _find_crl_errors(crl: BundledCrl, now: datetime) -> Iterator[str]:
    if crl.next_update is not None and crl.next_update <= now:
        yield (
            f"the CRL of '{crl.signer.name}' expired on {crl.next_update:%Y-%m-%d}, so services would refuse all "
            "clients: create a new CRL with the root key"
        )


def _find_crl_warnings(crl: BundledCrl, now: datetime) -> Iterator[str]:
    name = f"the CRL of '{crl.signer.name}'"
    if crl.number is None or not crl.signer.key_id:
        yield (
            f"{name} lacks the CRL number or the authorityKeyIdentifier that RFC 5280 requires: for the next CRL, "
            "turn on both extensions in the CA's existing configuration. Keep the CA's database, which has the "
            "revocations"
        )
    if crl.this_update > now:
        yield (
            f"{name} is not valid before {format_utc_time(crl.this_update)}, so agents won't install it until "
            "then: check the clock of the machine that has the root key"
        )


def _find_extension(certificate: x509.Certificate, extension_type: type[E]) -> x509.Extension[E] | None:
    try:
        return certificate.extensions.get_extension_for_class(extension_type)
    except x509.ExtensionNotFound:
        return None
