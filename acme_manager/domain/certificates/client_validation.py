"""Validates a certificate as a TLS client does: dates, revocation, names, and a path to a trusted root (RFC 5280).

The verifier of the cryptography library does not fit: it knows no CRLs, needs the roots, stops at the first error, and
enforces rules of public CAs that OpenSSL and Go don't apply to private CAs. Key strength, extended key usage and
certificate policies are not checked here, because they depend on the client.
"""

from __future__ import annotations

import enum
import functools
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from acme_manager.domain.certificates.keys import (
    encode_public_key_info,
    find_x509_extension,
    identifier_to_general_name,
    list_subject_alternative_names,
)
from acme_manager.domain.certificates.name_constraints import NameConstraintChecker
from acme_manager.domain.certificates.names import Identifier, IdentifierType, normalize_name
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.times import format_utc_time

# A chain can come from any server, and CAs that certify each other have exponentially many paths.
_MAX_SIGNATURE_CHECKS = 100
_MAX_CA_NAME_CHARACTERS = 150

CertificationPath = tuple[x509.Certificate, ...]
"""A certificate, followed by its issuer, that CA's issuer, and so on."""


class DefectKind(enum.StrEnum):
    """The reasons for which clients reject a certificate."""

    EXPIRED = "expired"
    NOT_YET_VALID = "not_yet_valid"  # the certificate, or one of its CAs
    REVOKED = "revoked"
    UNTRUSTED = "untrusted"  # there is no path to a trusted root
    CA_EXPIRED = "ca_expired"
    CA_REVOKED = "ca_revoked"
    INVALID_CA = "invalid_ca"  # a certificate in the path may not sign the certificate below it
    PRECERTIFICATE = "precertificate"  # RFC 6962 section 3.1
    NAME_MISMATCH = "name_mismatch"
    NAME_NOT_PERMITTED = "name_not_permitted"


class CertificateDefect(msgspec.Struct, frozen=True):
    """Why clients reject a certificate. `reason` is a clause. With a `name`, the defect concerns only that name."""

    kind: DefectKind
    reason: str
    name: str = ""
    is_root_retired: bool = False


class ClientVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The best path that a client can build, and its defects. Clients accept a certificate without defects."""

    path: CertificationPath
    defects: Sequence[CertificateDefect]

    @property
    def first_to_expire(self) -> x509.Certificate:
        """The certificate whose expiry ends the validity of the path."""
        return min(self.path, key=lambda certificate: certificate.not_valid_after_utc)

    def describe_defects(self, kinds: Container[DefectKind] = frozenset(DefectKind)) -> str:
        """Return the reasons of the defects of these kinds; empty if there is no such defect."""
        return "; ".join(defect.reason for defect in self.defects if defect.kind in kinds)


class TrustStore:
    """The roots that clients trust, and the serial numbers in the CRL of each CA.

    `roots` is None if the clients' roots are unknown, as with an ACME CA. Only the leaf and its issuer are validated
    then, because clients may have other certificates for the CAs above. `retired_roots` only improve the explanation.
    """

    def __init__(
        self,
        roots: Iterable[x509.Certificate] | None = None,
        *,
        revoked_serials: Mapping[x509.Certificate, Container[int]] | None = None,
        retired_roots: Iterable[x509.Certificate] = (),
    ) -> None:
        self.knows_roots = roots is not None
        self.roots = frozenset(roots or ())
        self.retired_roots = frozenset(retired_roots)
        self.roots_by_subject = _group_by_subject([*self.roots, *self.retired_roots])
        self._revoked_serials = {_identify_ca(ca): serials for ca, serials in (revoked_serials or {}).items()}

    def is_revoked(self, certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
        """Return True if the issuer's CRL lists the certificate."""
        if not self._revoked_serials:
            return False
        return certificate.serial_number in self._revoked_serials.get(_identify_ca(issuer), ())


def _identify_ca(ca: x509.Certificate) -> tuple[x509.Name, bytes]:
    """Return what the reissued and cross-signed certificates of one CA have in common."""
    return ca.subject, encode_public_key_info(ca)


def _group_by_subject(certificates: Iterable[x509.Certificate]) -> Mapping[x509.Name, Sequence[x509.Certificate]]:
    groups: dict[x509.Name, list[x509.Certificate]] = {}
    for certificate in dict.fromkeys(certificates):
        groups.setdefault(certificate.subject, []).append(certificate)
    return groups


UNKNOWN_ROOTS = TrustStore()


def validate_as_client(
    chain: Sequence[x509.Certificate],
    now: datetime,
    *,
    names: Collection[Identifier] = (),
    trust: TrustStore = UNKNOWN_ROOTS,
) -> ClientVerdict:
    """Validate the first certificate of a chain for these names. The other certificates may be in any order.

    Raises one of UNREADABLE_X509 for a malformed certificate.
    """
    leaf_defects = [*_check_dates(chain[0], now, is_leaf=True), *check_names(chain[0], names)]
    if find_x509_extension(chain[0], x509.PrecertPoison) is not None:
        reason = "the certificate is only a precertificate for Certificate Transparency logs"
        leaf_defects.append(CertificateDefect(DefectKind.PRECERTIFICATE, reason))
    name_constraints = NameConstraintChecker(chain[0])
    build_name_defect = functools.cache(_build_forbidden_name_defect)  # the paths share most defects

    def validate_path(path: CertificationPath) -> ClientVerdict:
        known_path = path if trust.knows_roots else path[:2]
        defects = [
            *leaf_defects,
            *_check_revocations(path, trust),
            *(defect for ca in known_path[1:] for defect in _check_dates(ca, now, is_leaf=False)),
            *_check_trust(known_path, trust),
            *map(build_name_defect, name_constraints.list_forbidden_names(path[1:])),
        ]
        return ClientVerdict(path=known_path, defects=defects)

    def rank(verdict: ClientVerdict) -> tuple[bool, int, datetime]:
        return verdict.path[-1] in trust.roots, -len(verdict.defects), verdict.first_to_expire.not_valid_after_utc

    return max(map(validate_path, _build_paths(chain, trust)), key=rank)


@functools.lru_cache(maxsize=64)  # all certificates of a CA have the same path above the leaf
def is_self_issued(certificate: x509.Certificate) -> bool:
    """Return whether a certificate names itself as its issuer. The signature is not checked."""
    return certificate.issuer == certificate.subject


def is_issued_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    """Return whether a CA has signed a certificate."""
    try:
        certificate.verify_directly_issued_by(ca)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def find_longest_path(chain: Sequence[x509.Certificate], now: datetime) -> CertificationPath:
    """Return the longest path from the leaf that a client can build from the chain alone.

    The CA certificates above the leaf's signer must be valid now. `validate_as_client` reports the signer's dates.
    """
    leaf, *cas = chain
    usable = [ca for ca in cas if ca.subject == leaf.issuer or not any(_check_dates(ca, now, is_leaf=False))]
    return max(_build_paths([leaf, *usable], UNKNOWN_ROOTS), key=len)


def _build_paths(chain: Sequence[x509.Certificate], trust: TrustStore) -> Iterator[CertificationPath]:
    """Yield the paths that end at a trusted root or can't be extended. There is at least one path."""
    sent_by_subject = _group_by_subject(chain[1:])
    unfinished = deque[CertificationPath]([(chain[0],)])
    checks_left = _MAX_SIGNATURE_CHECKS
    while unfinished:
        path = unfinished.popleft()
        last = path[-1]
        if last in trust.roots:
            yield path
            continue
        named = [*trust.roots_by_subject.get(last.issuer, ()), *sent_by_subject.get(last.issuer, ())]
        candidates = [ca for ca in dict.fromkeys(named[:checks_left]) if ca not in path]
        checks_left -= len(candidates)
        extended = [(*path, ca) for ca in candidates if is_issued_by(last, ca)]
        unfinished.extend(extended)
        if not extended:
            yield path


def _check_dates(certificate: x509.Certificate, now: datetime, *, is_leaf: bool) -> Iterator[CertificateDefect]:
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    if end <= now:
        kind = DefectKind.EXPIRED if is_leaf else DefectKind.CA_EXPIRED
        problem = f"expired on {format_utc_time(end)}"
    elif start > now + timedelta(seconds=TOLERATED_CLOCK_SKEW_SECONDS):
        kind = DefectKind.NOT_YET_VALID
        problem = f"is not valid before {format_utc_time(start)}"
    else:
        return
    subject = "the certificate" if is_leaf else f"the CA certificate {_quote(certificate.subject)}"
    yield CertificateDefect(kind, f"{subject} {problem}")


def _check_revocations(path: CertificationPath, trust: TrustStore) -> Iterator[CertificateDefect]:
    for certificate, issuer in pairwise(path):
        if not trust.is_revoked(certificate, issuer):
            continue
        if certificate is path[0]:
            yield CertificateDefect(DefectKind.REVOKED, "the certificate is revoked")
        else:
            reason = f"the CA certificate {_quote(certificate.subject)} is revoked"
            yield CertificateDefect(DefectKind.CA_REVOKED, reason)


def _check_trust(path: CertificationPath, trust: TrustStore) -> Iterator[CertificateDefect]:
    last = path[-1]
    if last in trust.roots or not trust.knows_roots:
        yield from _check_signing_rights(path)
        return
    if last in trust.retired_roots:
        reason = f"the root {_quote(last.subject)} is retired"
    elif last.issuer != last.subject:
        reason = f"the CA certificate {_quote(last.issuer)} is neither in the chain nor a trusted root"
    elif len(path) == 1:
        reason = "the certificate is self-signed"
    else:
        reason = f"the root {_quote(last.subject)} is not trusted"
    yield CertificateDefect(DefectKind.UNTRUSTED, reason, is_root_retired=last in trust.retired_roots)


def _check_signing_rights(path: CertificationPath) -> Iterator[CertificateDefect]:
    """Check basicConstraints and keyUsage. If the path starts with a CA, there must be room for that CA's leaves."""
    intermediates_below = 0
    for certificate, ca in pairwise(path):
        signed_constraints = find_x509_extension(certificate, x509.BasicConstraints)
        if signed_constraints and signed_constraints.ca and certificate.subject != certificate.issuer:
            intermediates_below += 1
        constraints = find_x509_extension(ca, x509.BasicConstraints)
        usage = find_x509_extension(ca, x509.KeyUsage)
        is_ca = constraints.ca if constraints else ca is path[-1]  # old roots have no extensions
        if not is_ca or (usage and not usage.key_cert_sign):
            yield CertificateDefect(DefectKind.INVALID_CA, f"{_quote(ca.subject)} may not sign certificates")
        elif constraints and constraints.path_length is not None and constraints.path_length < intermediates_below:
            reason = (
                f"the CA certificate {_quote(ca.subject)} has pathlen:{constraints.path_length}, but the chain needs "
                f"pathlen:{intermediates_below}"
            )
            yield CertificateDefect(DefectKind.INVALID_CA, reason)


def check_names(leaf: x509.Certificate, names: Collection[Identifier]) -> Iterator[CertificateDefect]:
    """Look for each name among the alternative names of the same type. Clients ignore the common name (RFC 9525)."""
    alternative_names = set(list_subject_alternative_names(leaf))
    domains = {name.value.lower() for name in alternative_names if isinstance(name, x509.DNSName)}
    for name in names:
        if name.type is IdentifierType.DNS:
            is_covered = is_name_covered(domains, name.value)
        else:
            is_covered = identifier_to_general_name(name) in alternative_names
        if not is_covered:
            reason = f"the certificate was not issued with {name.type.name}:{name} in subjectAltName"
            yield CertificateDefect(DefectKind.NAME_MISMATCH, reason, name.value)


def _build_forbidden_name_defect(name: str) -> CertificateDefect:
    reason = f"the CA's nameConstraints do not permit {name}"
    return CertificateDefect(DefectKind.NAME_NOT_PERMITTED, reason, normalize_name(name))


def format_ca_name(name: x509.Name) -> str:
    """Return a distinguished name as in RFC 4514, with a limited length."""
    return truncate_text(name.rfc4514_string(), _MAX_CA_NAME_CHARACTERS)


def _quote(name: x509.Name) -> str:
    return repr(format_ca_name(name))
