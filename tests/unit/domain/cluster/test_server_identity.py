"""Tests the server's TLS identity, which is derived from the secret that all nodes share."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from acme_manager.domain.certificates.keys import parse_csr, validate_csr_names
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.cluster.server_identity import ServerIdentity, compute_rotation_period_start

NOW = datetime(2026, 12, 22, 12, tzinfo=UTC)
SECRET = bytes(range(32))
NAMES = ("10.0.0.1", "node_1", "no name at all", "acme.example.com")


def leaf(chain: str) -> x509.Certificate:
    return x509.load_pem_x509_certificates(chain.encode())[0]


def test_identity_is_deterministic() -> None:
    identity = ServerIdentity(SECRET)
    other = ServerIdentity(SECRET)
    assert (identity.key, identity.pin, identity.ca_certificate) == (other.key, other.pin, other.ca_certificate)
    assert identity.build_certificate_chain(NAMES, NOW) == other.build_certificate_chain(
        NAMES, NOW + timedelta(hours=1)
    )
    assert ServerIdentity(bytes(32)).pin != identity.pin


def test_pin_and_fingerprints_are_stable_across_releases() -> None:
    identity = ServerIdentity(SECRET)
    assert identity.pin == "sha256//53yYl7cOLdHFKxkshi9QliYZJ7gSFhSiO+iKR7Uylwg="
    trusted = "11b6e0bf8bee881343549d85d0049e23f873dceed114743eaa5640201444d2c3"
    assert identity.ca_certificate.fingerprint(hashes.SHA256()).hex() == trusted
    accepted = "ba19faed23f182b0fe47e93ac2d92478d9e1e548de282735b1cf1dd1eaf3d60b"
    assert leaf(identity.build_certificate_chain(NAMES, NOW)).fingerprint(hashes.SHA256()).hex() == accepted


def test_certificate_covers_all_valid_names() -> None:
    certificate = leaf(ServerIdentity(SECRET).build_certificate_chain(NAMES, NOW))
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names] == ["10.0.0.1", "node_1", "acme.example.com"]


def test_certificate_rotates_long_before_expiry_with_same_key() -> None:
    identity = ServerIdentity(SECRET)
    at = NOW
    serials = set[int]()
    for _ in range(60):
        certificate = leaf(identity.build_certificate_chain(NAMES, at))
        assert identity.matches_certificate_key(identity.build_certificate_chain(NAMES, at))
        assert certificate.not_valid_before_utc < compute_rotation_period_start(at) - timedelta(days=1)
        assert certificate.not_valid_after_utc > at + timedelta(days=170)
        # Browsers refuse longer lifetimes.
        assert certificate.not_valid_after_utc - certificate.not_valid_before_utc < timedelta(days=398)
        serials.add(certificate.serial_number)
        at += timedelta(days=20)
    assert len(serials) in {7, 8}


def test_ca_signs_the_leaf_and_has_path_length_zero() -> None:
    identity = ServerIdentity(SECRET)
    certificate, authority = x509.load_pem_x509_certificates(identity.build_certificate_chain(NAMES, NOW).encode())
    assert authority == identity.ca_certificate
    certificate.verify_directly_issued_by(authority)
    assert authority.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length == 0


def test_csr_uses_the_identity_key() -> None:
    identity = ServerIdentity(SECRET)
    names = [parse_identifier(name) for name in ("acme.example.com", "10.0.0.1")]
    csr = parse_csr(identity.build_csr(names))
    validate_csr_names(csr, names)
    assert (
        x509.load_der_x509_csr(csr.der).public_key() == leaf(identity.build_certificate_chain(NAMES, NOW)).public_key()
    )


def test_certificate_is_built_for_any_clock_value() -> None:
    for year in (1, 1970, 2000, 2100, 9999):
        certificate = leaf(ServerIdentity(SECRET).build_certificate_chain(NAMES, datetime(year, 12, 31, tzinfo=UTC)))
        assert certificate.not_valid_after_utc - certificate.not_valid_before_utc > timedelta(days=300)
