"""Compares a certificate on the server with its configuration and its installed version. Has no side effects."""

from __future__ import annotations

import hashlib
from datetime import datetime

import attrs
from cryptography import x509

from acme_manager.agent.config.model import DEFAULT_KEY_TYPE, CommonSection, ConfiguredCertificate
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.domain.certificates.certificate import (
    AGENT_EDITS,
    AGENT_SETTINGS,
    REISSUE_FIELDS,
    Certificate,
    StoredCertificate,
)
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.certificates.names import parse_san_leniently
from acme_manager.domain.clock_skew import is_recorded_in_future


def find_differing_fields(
    common: CommonSection, configured: ConfiguredCertificate, server_certificate: Certificate
) -> list[str]:
    """Return the fields in which the server's certificate differs from the configuration."""
    edited_fields = [name for name in AGENT_EDITS if getattr(configured, name) != getattr(server_certificate, name)]
    return [*find_fields_requiring_reissue(common, configured, server_certificate), *edited_fields]


def digest_configured_settings(common: CommonSection, configured: ConfiguredCertificate) -> str:
    """Return a short digest that changes whenever the configuration asks for a different certificate."""
    settings = common.cert_days, *(getattr(configured, name) for name in AGENT_SETTINGS)
    return hashlib.sha256(repr(settings).encode()).hexdigest()[:16]


def find_fields_requiring_reissue(
    common: CommonSection, configured: ConfiguredCertificate, server_certificate: Certificate
) -> list[str]:
    """Return the fields that differ from the server's certificate and require a new certificate."""
    effective = attrs.evolve(configured, days=configured.days or common.cert_days)
    changed = [
        field
        for field in REISSUE_FIELDS
        if field in AGENT_SETTINGS and getattr(effective, field) != getattr(server_certificate, field)
    ]
    changed += [
        field
        for field in ("domain", "san")
        if parse_san_leniently(getattr(configured, field)) != parse_san_leniently(getattr(server_certificate, field))
    ]
    # A certificate requested without the agent may have no recorded key type, which does not count as a change.
    if server_certificate.key_type and server_certificate.key_type.lower() != configured_key_type(configured):
        changed.append("key_type")
    return changed


def configured_key_type(configured: ConfiguredCertificate) -> str:
    """Return the key type that the configuration asks for, in lower case."""
    return (configured.key_type or DEFAULT_KEY_TYPE).lower()


def is_older_than_installed(
    stored: StoredCertificate, installed_pem: str, entry: CertificateStateEntry | None, now: datetime
) -> bool:
    """Return whether the server's version is older than the installed version, and so must not replace it.

    An older version may have been revoked, which a restored server no longer knows. Both the server's clock and the
    CA's dates must show that the version is older: a clock may have been wrong, and some CAs backdate certificates to
    midnight. The dates of different CAs can't be compared, so the server's clock then decides, unless it was ahead.
    """
    try:
        local = parse_leaf_certificate(installed_pem)
        remote = parse_leaf_certificate(stored.cert)
    except ValueError:
        return False
    if local.not_after <= now:
        return False
    if remote.not_after <= now:
        return True
    recorded_issued_ms = entry.issued_at if entry and entry.fingerprint == hash_pem_text(installed_pem) else 0
    local_issued_ms = recorded_issued_ms or local.not_before.timestamp() * 1000
    # The Go original does not report when it issued a certificate.
    if not 0 < stored.certificate.issued_at < local_issued_ms:
        return False
    if remote.not_before <= local.not_before:
        return True
    is_record_reliable = bool(recorded_issued_ms) and not is_recorded_in_future(
        recorded_issued_ms / 1000, now.timestamp()
    )
    return is_record_reliable and _read_issuer_name(stored.cert) != _read_issuer_name(installed_pem)


def _read_issuer_name(pem: str) -> x509.Name:
    return x509.load_pem_x509_certificate(pem.encode()).issuer
