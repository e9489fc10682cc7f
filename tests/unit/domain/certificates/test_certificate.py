from __future__ import annotations

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    FieldUsage,
    StoredCertificate,
    certificate_from_json,
    certificate_to_json,
    compute_certificates_digest,
    decode_certificate_record,
    encode_quoted_text,
    list_fields_with_usage,
    list_unknown_secret_fields,
    server_certificate_name,
    stored_certificate_from_json,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.disclosure import KeyDisclosure, derive_key_identifier

CERTIFICATE = Certificate(
    domain="example.com", issuer="letsencrypt", owner="alice", bundle=True, days=30, renewal_count=2, updated_at=5
)


def test_id_key_uses_name_if_present() -> None:
    assert CertificateId("alice", "letsencrypt", "*.example.com").key == "alice/letsencrypt/*.example.com"
    assert CertificateId("alice", "letsencrypt", "example.com", "web").key == "alice/web"


def test_json_omits_zero_values_and_keeps_go_field_order() -> None:
    assert list(certificate_to_json(CERTIFICATE).items()) == [
        ("domain", "example.com"), ("issuer", "letsencrypt"), ("bundle", True), ("days", 30), ("owner", "alice"),
        ("updated_at", 5), ("renewal_count", 2),
    ]  # fmt: skip


def test_version_follows_update_time() -> None:
    assert (CERTIFICATE.version, replace(CERTIFICATE, updated_at=6).version) == ("5", "6")


def test_moving_back_to_original_issuer_clears_next_issuer() -> None:
    moved = CERTIFICATE.with_renewal_issuer("zero")
    assert (moved.issuer, moved.next_issuer) == ("letsencrypt", "zero")
    assert moved.with_renewal_issuer("letsencrypt") == CERTIFICATE


def test_agents_and_servers_of_all_versions_compute_the_same_digest() -> None:
    certificates = [Certificate(owner="o", name=str(number), fingerprint="f", updated_at=number) for number in range(9)]
    assert compute_certificates_digest(certificates) == "a1e564acafb825651d34334cbd290550"


def test_secret_always_has_cert_chain_and_url_but_key_only_if_generated() -> None:
    secret = stored_certificate_to_json(StoredCertificate(certificate=CERTIFICATE))
    assert (secret["cert"], secret["ca_issuer"], secret["url"]) == ("", "", "")
    assert "private_key" not in secret
    with_key = StoredCertificate(certificate=CERTIFICATE, cert="C", ca_issuer="I", url="U", private_key="K")
    assert (
        stored_certificate_from_json(stored_certificate_to_json(with_key))
        == with_key
        == attrs.evolve(with_key, issued="[]")
    ), "only storage has it"


def test_unknown_and_missing_members_of_a_record_are_no_error() -> None:
    assert certificate_from_json({"domain": "a.example", "future": 1, "san": None}) == Certificate(domain="a.example")


def test_member_of_wrong_type_is_rejected() -> None:
    with pytest.raises(ValueError, match="invalid certificate record"):
        certificate_from_json({"days": "thirty"})
    with pytest.raises(ValueError, match="not a JSON object"):
        decode_certificate_record(b"[]")


def test_record_with_lone_surrogate_is_readable() -> None:
    record = rb'{"domain": "\ud800", "csr": "\ud800", "labels": "\ud800"}'
    certificate, _ = decode_certificate_record(record)
    assert certificate.csr == "?"
    assert len(compute_certificates_digest([certificate])) == 32


@pytest.mark.parametrize("id", [CertificateId("eve", "le", "a.example"), CertificateId("eve", name="web")])
def test_id_round_trips_through_its_key(id: CertificateId) -> None:
    assert CertificateId.from_key(str(id)) == id


def test_unknown_secret_fields_are_listed() -> None:
    secret = {"domain": "a", "csr": "x", "cert": "b", "private_key": "c", "certificate": 1, "a_key": 2}
    assert list_unknown_secret_fields(secret) == ["a_key", "certificate"]


def test_csr_field_has_no_usage() -> None:
    assert not any("csr" in list_fields_with_usage(use) for use in FieldUsage)


def test_server_certificate_name_is_valid_for_domains_and_addresses() -> None:
    assert (server_certificate_name("a.example"), server_certificate_name("2001:db8::1")) == (
        "a.example",
        "2001-db8--1",
    )


def test_key_disclosure_applies_to_a_csr_or_a_single_certificate() -> None:
    server_key = Certificate(domain="a.example", fingerprint="f")
    client_key = Certificate(quoted_csr=encode_quoted_text("csr"))
    for certificate in (server_key, client_key):
        assert KeyDisclosure(certificate="", key=derive_key_identifier(certificate), found_at=1).applies_to(
            replace(certificate, renewal_count=1)
        )
    assert KeyDisclosure(certificate="", key=derive_key_identifier(client_key), found_at=1).applies_to(
        replace(client_key, fingerprint="another")
    )
    assert derive_key_identifier(client_key) != derive_key_identifier(
        replace(client_key, quoted_csr=encode_quoted_text("other"))
    )
    assert not KeyDisclosure(certificate="", key=derive_key_identifier(server_key), found_at=1).applies_to(
        replace(server_key, fingerprint="another")
    )
