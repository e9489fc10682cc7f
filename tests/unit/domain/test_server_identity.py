"""What follows from the secret that all nodes share."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from acme_manager.domain.keys import parse_csr, validate_csr_names
from acme_manager.domain.names import parse_identifier
from acme_manager.domain.server_identity import ServerIdentity, compute_rotation_period_start

NOW = datetime(2026, 12, 22, 12, tzinfo=UTC)
SECRET = bytes(range(32))
NAMES = ("10.0.0.1", "node_1", "no name at all", "acme.example.com")


def leaf(chain: str) -> x509.Certificate:
    return x509.load_pem_x509_certificates(chain.encode())[0]


def test_every_node_and_every_start_has_the_same_key_and_ca_and_certificate() -> None:
    one, other = ServerIdentity(SECRET), ServerIdentity(SECRET)
    assert (one.key, one.pin, one.ca_certificate) == (other.key, other.pin, other.ca_certificate)
    assert one.build_certificate_chain(NAMES, NOW) == other.build_certificate_chain(NAMES, NOW + timedelta(hours=1))
    assert ServerIdentity(bytes(32)).pin != one.pin


def test_what_was_pinned_or_trusted_with_this_release_stays_so() -> None:
    identity = ServerIdentity(SECRET)
    assert identity.pin == "sha256//53yYl7cOLdHFKxkshi9QliYZJ7gSFhSiO+iKR7Uylwg="
    trusted = "11b6e0bf8bee881343549d85d0049e23f873dceed114743eaa5640201444d2c3"
    assert identity.ca_certificate.fingerprint(hashes.SHA256()).hex() == trusted
    accepted = "ba19faed23f182b0fe47e93ac2d92478d9e1e548de282735b1cf1dd1eaf3d60b"
    assert leaf(identity.build_certificate_chain(NAMES, NOW)).fingerprint(hashes.SHA256()).hex() == accepted


def test_a_certificate_is_for_all_names_that_can_be_in_one() -> None:
    found = leaf(ServerIdentity(SECRET).build_certificate_chain(NAMES, NOW))
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(one.value) for one in names] == ["10.0.0.1", "node_1", "acme.example.com"]


def test_it_is_replaced_long_before_it_ends_and_the_key_stays() -> None:
    identity, at, seen = ServerIdentity(SECRET), NOW, set[int]()
    for _ in range(60):
        found = leaf(identity.build_certificate_chain(NAMES, at))
        assert identity.matches_certificate_key(identity.build_certificate_chain(NAMES, at))
        assert found.not_valid_before_utc < compute_rotation_period_start(at) - timedelta(days=1)
        assert found.not_valid_after_utc > at + timedelta(days=170)
        assert found.not_valid_after_utc - found.not_valid_before_utc < timedelta(days=398)  # browsers refuse more
        seen.add(found.serial_number)
        at += timedelta(days=20)
    assert len(seen) in {7, 8}


def test_its_ca_signs_for_servers_only_and_vouches_for_it() -> None:
    identity = ServerIdentity(SECRET)
    found, authority = x509.load_pem_x509_certificates(identity.build_certificate_chain(NAMES, NOW).encode())
    assert authority == identity.ca_certificate
    found.verify_directly_issued_by(authority)
    assert authority.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length == 0


def test_a_ca_gets_a_request_for_the_same_key() -> None:
    identity, names = ServerIdentity(SECRET), [parse_identifier(one) for one in ("acme.example.com", "10.0.0.1")]
    csr = parse_csr(identity.build_csr(names))
    validate_csr_names(csr, names)
    assert x509.load_der_x509_csr(csr.der).public_key() == leaf(identity.build_certificate_chain((), NOW)).public_key()


def test_no_clock_is_too_wrong_for_a_certificate() -> None:
    for year in (1, 1970, 2000, 2100, 9999):
        made = leaf(ServerIdentity(SECRET).build_certificate_chain(NAMES, datetime(year, 12, 31, tzinfo=UTC)))
        assert made.not_valid_after_utc - made.not_valid_before_utc > timedelta(days=300)
