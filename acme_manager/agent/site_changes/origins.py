"""Tells from a certificate whether it is purchased, or from a private CA."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cryptography import x509

from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.client_validation import TrustStore, is_self_issued, validate_as_client
from acme_manager.domain.certificates.keys import find_x509_extension
from acme_manager.domain.certificates.lifetime import MAX_USUAL_ACME_LIFETIME_SECONDS

# The CA/Browser Forum's policies for extended, organization and individual validation.
_IDENTITY_VALIDATION_POLICIES = frozenset({"2.23.140.1.1", "2.23.140.1.2.2", "2.23.140.1.2.3"})


def is_private_certificate(chain: Sequence[x509.Certificate], load_trust: Callable[[], TrustStore]) -> bool:
    """Return True for a self-signed certificate, or one from an untrusted CA. Loads the roots only if necessary."""
    return is_self_issued(chain[0]) or not (is_publicly_logged(chain[0]) or has_trusted_root(chain, load_trust()))


def has_trusted_root(chain: Sequence[x509.Certificate], trust: TrustStore) -> bool:
    """Return True if a chain leads to one of the trusted roots."""
    if len(chain) == 1 and is_publicly_logged(chain[0]):  # the service has the chain in another file
        return True
    return validate_as_client(chain, SystemClock().now(), trust=trust).path[-1] in trust.roots


def is_publicly_logged(leaf: x509.Certificate) -> bool:
    """Return True if the certificate is in Certificate Transparency logs, as from a public CA or its staging CA."""
    return find_x509_extension(leaf, x509.PrecertificateSignedCertificateTimestamps) is not None


def looks_purchased(leaf: x509.Certificate) -> bool:
    """Return True if the CA has validated more than the names, or the lifetime is longer than usual for ACME."""
    policies = find_x509_extension(leaf, x509.CertificatePolicies) or ()
    if any(policy.policy_identifier.dotted_string in _IDENTITY_VALIDATION_POLICIES for policy in policies):
        return True
    lifetime = leaf.not_valid_after_utc - leaf.not_valid_before_utc
    return lifetime.total_seconds() > MAX_USUAL_ACME_LIFETIME_SECONDS
