"""Classifies the certificate that a TLS client gets for a managed name.

The agent applies this rule to the certificates that services serve, and the server to discovered certificates.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from datetime import datetime

import msgspec

from acme_manager.domain.certificates.wildcards import is_name_covered


class ServedNameStatus(enum.StrEnum):
    """The status of the certificate that a client gets for a managed name."""

    CURRENT = "current"  # the managed certificate
    OUTDATED = "outdated"  # a valid certificate that the managed certificate replaces
    EXPIRED = "expired"  # an expired certificate for the name, whoever issued it
    FOREIGN = "foreign"  # someone else's certificate: for other names, or from another source


class CertificateProperties(msgspec.Struct, frozen=True):
    """The properties of a certificate that verification depends on."""

    fingerprint: bytes
    serial: str  # lower-case hex without separators
    names: frozenset[str]  # in lower case
    key_type: str
    not_before: datetime
    not_after: datetime
    issuer: str = ""  # the organization of the CA, which stays when the CA rotates intermediates; empty: unknown
    self_signed: bool = False


def classify_served_certificate(
    name: str, served: CertificateProperties, managed: CertificateProperties, now: datetime
) -> ServedNameStatus:
    """Classify the certificate that is `served` for a name of the `managed` certificate."""
    if not is_name_covered(served.names, name):
        return ServedNameStatus.FOREIGN
    if served.not_after <= now:
        return ServedNameStatus.EXPIRED
    if served.fingerprint == managed.fingerprint:
        return ServedNameStatus.CURRENT
    if is_successor_for_name(managed, served, name):
        return ServedNameStatus.OUTDATED
    return ServedNameStatus.FOREIGN


def is_successor_for_name(managed: CertificateProperties, served: CertificateProperties, name: str) -> bool:
    """Return True if the managed certificate is the successor of the served certificate for a name.

    Key types and the other names don't matter. Two kinds of certificates are not predecessors: a self-signed
    placeholder, and a wildcard certificate that lists no managed name.
    """
    if not (is_name_covered(managed.names, name) and is_name_covered(served.names, name)):
        return False
    if managed.not_before < served.not_before:
        return False
    if served.self_signed and not (served.issuer and served.issuer == managed.issuer):
        return False
    return any(is_name_covered(managed.names, served_name) for served_name in served.names)


def shares_name(first: CertificateProperties, second: CertificateProperties) -> bool:
    """Return True if both certificates list the same name. Overlap through a wildcard doesn't count."""
    return not first.names.isdisjoint(second.names)


def is_key_type_pair(first: CertificateProperties, second: CertificateProperties, name: str) -> bool:
    """Return True if two certificates are alternatives for a name: both list the name, or both have its wildcard."""
    both_cover_name = is_name_covered(first.names, name) and is_name_covered(second.names, name)
    return both_cover_name and (name in first.names) == (name in second.names)


def find_closest_managed_certificate(
    served: CertificateProperties, candidates: Mapping[str, CertificateProperties]
) -> str:
    """Return the key of the managed certificate that most likely belongs in the place of the served certificate.

    Several managed certificates can cover one name, such as an RSA certificate beside an ECDSA certificate.
    """

    def similarity(key: str) -> tuple[bool, bool, bool, datetime]:
        candidate = candidates[key]
        same_key_type = candidate.key_type == served.key_type
        return shares_name(candidate, served), same_key_type, candidate.names == served.names, candidate.not_before

    return max(candidates, key=similarity)
