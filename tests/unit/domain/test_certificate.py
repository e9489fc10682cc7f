from __future__ import annotations

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import (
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
from acme_manager.domain.disclosure import KeyDisclosure, derive_key_identifier

CERTIFICATE = Certificate(
    domain="example.com", issuer="letsencrypt", owner="alice", bundle=True, days=30, renewal_count=2, updated_at=5
)


def test_the_key_has_the_name_where_there_is_one() -> None:
    assert CertificateId("alice", "letsencrypt", "*.example.com").key == "alice/letsencrypt/*.example.com"
    assert CertificateId("alice", "letsencrypt", "example.com", "web").key == "alice/web"


def test_a_record_leaves_out_what_is_zero_and_keeps_the_order_of_the_go_program() -> None:
    assert list(certificate_to_json(CERTIFICATE).items()) == [
        ("domain", "example.com"), ("issuer", "letsencrypt"), ("bundle", True), ("days", 30), ("owner", "alice"),
        ("updated_at", 5), ("renewal_count", 2),
    ]  # fmt: skip


def test_each_change_makes_another_version() -> None:
    assert (CERTIFICATE.version, replace(CERTIFICATE, updated_at=6).version) == ("5", "6")


def test_a_certificate_that_moves_back_is_renewed_by_its_own_issuer() -> None:
    moved = CERTIFICATE.with_renewal_issuer("zero")
    assert (moved.issuer, moved.next_issuer) == ("letsencrypt", "zero")
    assert moved.with_renewal_issuer("letsencrypt") == CERTIFICATE


def test_agents_and_servers_of_all_versions_compute_the_same_digest() -> None:
    found = [Certificate(owner="o", name=str(number), fingerprint="f", updated_at=number) for number in range(9)]
    assert compute_certificates_digest(found) == "a1e564acafb825651d34334cbd290550"


def test_a_secret_always_has_its_three_parts_and_a_key_only_where_the_server_made_one() -> None:
    secret = stored_certificate_to_json(StoredCertificate(certificate=CERTIFICATE))
    assert (secret["cert"], secret["ca_issuer"], secret["url"]) == ("", "", "")
    assert "private_key" not in secret
    ours = StoredCertificate(certificate=CERTIFICATE, cert="C", ca_issuer="I", url="U", private_key="K")
    assert stored_certificate_from_json(stored_certificate_to_json(ours)) == ours == attrs.evolve(ours, issued="[]"), (
        "only storage has it"
    )


def test_unknown_and_missing_members_of_a_record_are_no_error() -> None:
    assert certificate_from_json({"domain": "a.example", "future": 1, "san": None}) == Certificate(domain="a.example")


def test_a_member_of_a_wrong_type_is() -> None:
    with pytest.raises(ValueError, match="invalid certificate record"):
        certificate_from_json({"days": "thirty"})
    with pytest.raises(ValueError, match="not a JSON object"):
        decode_certificate_record(b"[]")


def test_half_a_character_keeps_nobody_from_reading_a_record() -> None:
    record = rb'{"domain": "\ud800", "csr": "\ud800", "labels": "\ud800"}'
    certificate, _ = decode_certificate_record(record)
    assert certificate.csr == "?"
    assert len(compute_certificates_digest([certificate])) == 32


@pytest.mark.parametrize("id", [CertificateId("eve", "le", "a.example"), CertificateId("eve", name="web")])
def test_an_id_is_what_its_key_says(id: CertificateId) -> None:
    assert CertificateId.from_key(str(id)) == id


def test_what_somebody_has_added_to_a_secret_is_told() -> None:
    secret = {"domain": "a", "csr": "x", "cert": "b", "private_key": "c", "certificate": 1, "a_key": 2}
    assert list_unknown_secret_fields(secret) == ["a_key", "certificate"]


def test_a_field_without_a_use_is_nowhere_else_than_on_the_certificate_s_own_page() -> None:
    assert not any("csr" in list_fields_with_usage(use) for use in FieldUsage)


def test_a_host_of_this_server_has_a_certificate_by_a_name_that_may_be_one() -> None:
    assert (server_certificate_name("a.example"), server_certificate_name("2001:db8::1")) == (
        "a.example",
        "2001-db8--1",
    )


def test_a_disclosed_key_is_that_of_a_csr_or_of_one_certificate() -> None:
    made, sent = Certificate(domain="a.example", fingerprint="f"), Certificate(quoted_csr=encode_quoted_text("csr"))
    for one in (made, sent):
        assert KeyDisclosure(certificate="", key=derive_key_identifier(one), found_at=1).applies_to(
            replace(one, renewal_count=1)
        )
    assert KeyDisclosure(certificate="", key=derive_key_identifier(sent), found_at=1).applies_to(
        replace(sent, fingerprint="another")
    )
    assert derive_key_identifier(sent) != derive_key_identifier(replace(sent, quoted_csr=encode_quoted_text("other")))
    assert not KeyDisclosure(certificate="", key=derive_key_identifier(made), found_at=1).applies_to(
        replace(made, fingerprint="another")
    )
