"""Validates the files that an administrator brings from an offline root: its certificate, an intermediate and a CRL.

A root is installed on every host and lasts for decades, so a defect has to be found before the root is first used.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence, Set
from datetime import datetime
from typing import TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.client_validation import is_self_issued
from acme_manager.domain.limits.sizes import KIB, MAX_SECRET_BYTES
from acme_manager.domain.private_ca.builtin import list_ca_certificates
from acme_manager.domain.private_ca.ca_hierarchy import is_crl_signed_by, select_crls_of_cas
from acme_manager.domain.private_ca.crl_bundle import BundledCrl, extract_crls
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

E = TypeVar("E", bound=x509.ExtensionType)

_MIN_RSA_BITS = 2048
_MAX_SERIALS_IN_MESSAGE = 50
_MAX_BUNDLE_BYTES = MAX_SECRET_BYTES - 2 * KIB  # as a JSON string; the record has further fields
_OTHER_ROOT_ADVICE = "use another root, or let the built-in CA generate a root, and have clients trust both roots"
_STRICT_CLIENTS = "Python 3.13 and later with default settings, and `openssl verify -x509_strict`"


def validate_offline_root_import(bundle: str, signed: str, now: datetime) -> Sequence[str]:
    """Check the PEM text `signed` before it is added to the CA's `bundle`, and return warnings.

    Raises InvalidRequest if clients would refuse the CA's certificates. What only strict clients refuse causes a
    warning, because a root that is already installed everywhere can't be replaced.
    """
    try:
        certificates = x509.load_pem_x509_certificates(signed.encode()) if "BEGIN CERTIFICATE" in signed else []
        crls = extract_crls(signed)
        current_crls = extract_crls(bundle)
        known_cas = list_ca_certificates(bundle)
        errors = [error for certificate in certificates for error in _find_ca_certificate_errors(certificate, now)]
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension) as error:
        raise InvalidRequest(
            f"the file can't be read: {error}. Check that its certificates and CRLs are complete and in PEM format"
        ) from error
    errors += [error for crl in crls for error in _find_crl_errors(crl, [*known_cas, *certificates], now)]
    warnings = [warning for crl in crls for warning in _find_crl_warnings(crl, current_crls, now)]
    warnings += _find_strict_client_warnings(certificates)
    if errors:
        raise InvalidRequest("; ".join(errors))
    return warnings


def require_known_crl_signers(signed: str, cas: Sequence[x509.Certificate]) -> None:
    """Raise InvalidRequest if the PEM text `signed` has a CRL that none of the private CA's certificates has signed."""
    for crl in extract_crls(signed):
        if any(is_crl_signed_by(crl.parsed, ca) for ca in cas):
            continue
        known_names = format_truncated_name_list(dict.fromkeys(f"'{ca.subject.rfc4514_string()}'" for ca in cas))
        raise InvalidRequest(
            f"the CRL of '{crl.signer.name}' is not signed by a known CA, so nothing was imported. Known CAs: "
            f"{known_names or 'none'}. Check that the file is from the right CA's folder, and that the CRL is signed "
            "with SHA-256. For the built-in CA, import the first CRL together with the root and the intermediate. For "
            "your own PKI engine, first add its issuer to config.yml, and import the CA's certificate into the engine"
        )


def check_dropped_revocations(
    bundle: str, updated_bundle: str, cas: Sequence[x509.Certificate], confirmed: Set[int], now: datetime
) -> set[int]:
    """Return the serial numbers that the CRLs of `cas` list in `bundle`, but no longer in `updated_bundle`.

    Raises InvalidRequest unless each of these certificates is an expired member of `cas`, or is `confirmed` by the
    administrator. A CRL has no expiry dates, and the server has none of the offline CA's other certificates.
    """
    expired = {(ca.issuer, ca.serial_number) for ca in cas if ca.not_valid_after_utc <= now}
    new_crls = extract_crls(updated_bundle)
    dropped = set[int]()
    unconfirmed = set[int]()
    ca_names = []
    for crl in select_crls_of_cas(bundle, cas):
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
            f"the certificates with these serial numbers again: {_format_first_serials(unconfirmed)}. Create the CRL "
            "with the tool and the database that made the current CRL. If these certificates have expired, or are "
            "meant to be valid again, list their serial numbers in --drop-revocations"
        )
    if confirmed - dropped:
        raise InvalidRequest(
            f"the file drops no revocation with these serial numbers: {_format_first_serials(confirmed - dropped)}. "
            "Remove these numbers from --drop-revocations"
        )
    return dropped


def require_storable_size(bundle: str) -> None:
    """Raise InvalidRequest if a bundle, with its CRLs, is too large for its storage record."""
    size = len(json.dumps(bundle))
    if size > _MAX_BUNDLE_BYTES:
        raise InvalidRequest(
            f"the imported CRLs and the built-in CA would take {math.ceil(size / KIB):,} KiB, but the limit is "
            f"{_MAX_BUNDLE_BYTES // KIB} KiB, or about 10,000 revocations. The current CRLs stay in use. Keep every "
            "revocation of a certificate that has not expired, or services accept that certificate again. Remove only "
            "expired certificates from the CA's database, create the CRL again, and import the CRL with their serial "
            "numbers in --drop-revocations. If the CRL is still too large, move the clients to a new root"
        )


def format_serials(serials: Set[int]) -> str:
    """Return serial numbers in the format of `--drop-revocations`."""
    return ",".join(f"{serial:02X}" for serial in sorted(serials))


def _format_first_serials(serials: Set[int]) -> str:
    listed = format_serials(set(sorted(serials)[:_MAX_SERIALS_IN_MESSAGE]))
    unlisted_count = len(serials) - _MAX_SERIALS_IN_MESSAGE
    return f"{listed} and {unlisted_count:,} more" if unlisted_count > 0 else listed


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


def _find_root_errors(root: x509.Certificate, name: str) -> Iterator[str]:
    constraints = _find_extension(root, x509.BasicConstraints)
    if constraints is None or not constraints.value.ca:
        yield f"{name} lacks basicConstraints CA:TRUE, which the built-in CA requires: {_OTHER_ROOT_ADVICE}"
    elif constraints.value.path_length == 0:
        yield f"{name} has pathlen:0, so it may not sign an intermediate: {_OTHER_ROOT_ADVICE}"
    usage = _find_extension(root, x509.KeyUsage)
    if usage is not None and not (usage.value.key_cert_sign and usage.value.crl_sign):
        yield f"{name} may not sign both certificates and CRLs: {_OTHER_ROOT_ADVICE}"


def _find_strict_client_warnings(cas: Sequence[x509.Certificate]) -> Iterator[str]:
    reasons = []
    for ca in cas:
        missing = " and no ".join(_find_missing_extensions(ca))
        if missing:
            reasons.append(f"'{ca.subject.rfc4514_string()}' has no {missing}")
    if reasons:
        yield (
            f"strict clients ({_STRICT_CLIENTS}) will refuse this CA's certificates, because {', and '.join(reasons)}. "
            "Ordinary clients, such as curl, nginx and OpenVPN, accept the certificates. Keep a root that is in use "
            "unchanged. In Python, remove ssl.VERIFY_X509_STRICT from the context's verify_flags"
        )


def _find_missing_extensions(ca: x509.Certificate) -> Iterator[str]:
    """Yield the extensions that RFC 5280 requires of a CA, and that the certificate lacks."""
    constraints = _find_extension(ca, x509.BasicConstraints)
    if constraints is None or not constraints.critical:
        yield "critical basicConstraints"
    if _find_extension(ca, x509.KeyUsage) is None:
        yield "keyUsage"
    if _find_extension(ca, x509.SubjectKeyIdentifier) is None:
        yield "subjectKeyIdentifier"
    if not is_self_issued(ca) and _find_extension(ca, x509.AuthorityKeyIdentifier) is None:
        yield "authorityKeyIdentifier"


def _find_crl_errors(crl: BundledCrl, cas: Sequence[x509.Certificate], now: datetime) -> Iterator[str]:
    named_cas = [ca for ca in cas if ca.subject == crl.parsed.issuer]  # easy-rsa gives all CAs the same default name
    if named_cas and not any(is_crl_signed_by(crl.parsed, ca) for ca in named_cas):
        yield (
            f"the signature of the CRL of '{crl.signer.name}' can't be verified with that CA's certificate: create the "
            "CRL with SHA-256 and that CA's key, not with another CA of the same name"
        )
    if crl.next_update is not None and crl.next_update <= now:
        yield (
            f"the CRL of '{crl.signer.name}' expired on {crl.next_update:%Y-%m-%d}, so services would refuse all "
            "clients: create a new CRL with the CA's own tool and database"
        )


def _lacks_required_extensions(crl: BundledCrl) -> bool:
    return crl.number is None or not crl.signer.key_id


def _find_crl_warnings(crl: BundledCrl, current_crls: Sequence[BundledCrl], now: datetime) -> Iterator[str]:
    name = f"the CRL of '{crl.signer.name}'"
    was_warned = any(
        _lacks_required_extensions(current) for current in current_crls if current.signer.matches(crl.signer)
    )
    if _lacks_required_extensions(crl) and not was_warned:
        yield (
            f"{name} lacks the CRL number or the authorityKeyIdentifier that RFC 5280 requires. OpenSSL-based "
            "services accept the CRL. If another service refuses the CRL, turn on both extensions in the CA's existing "
            "configuration. Keep the CA's database, which has the revocations"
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
