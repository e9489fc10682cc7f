from __future__ import annotations

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    Use,
    certificate_from_json,
    certificate_from_text,
    certificate_to_json,
    digest_of,
    foreign_fields,
    name_for,
    quoted,
    stored_from_json,
    stored_to_json,
    used_in,
)
from acme_manager.domain.disclosure import Disclosure, key_of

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
    moved = CERTIFICATE.moved("zero")
    assert (moved.issuer, moved.next_issuer) == ("letsencrypt", "zero")
    assert moved.moved("letsencrypt") == CERTIFICATE


def test_agents_and_servers_of_all_versions_compute_the_same_digest() -> None:
    found = [Certificate(owner="o", name=str(number), fingerprint="f", updated_at=number) for number in range(9)]
    assert digest_of(found) == "a1e564acafb825651d34334cbd290550"


def test_a_secret_always_has_its_three_parts_and_a_key_only_where_the_server_made_one() -> None:
    secret = stored_to_json(StoredCertificate(certificate=CERTIFICATE))
    assert (secret["cert"], secret["ca_issuer"], secret["url"]) == ("", "", "")
    assert "private_key" not in secret
    ours = StoredCertificate(certificate=CERTIFICATE, cert="C", ca_issuer="I", url="U", private_key="K")
    assert stored_from_json(stored_to_json(ours)) == ours == attrs.evolve(ours, issued="[]"), "only storage has it"


def test_unknown_and_missing_members_of_a_record_are_no_error() -> None:
    assert certificate_from_json({"domain": "a.example", "future": 1, "san": None}) == Certificate(domain="a.example")


def test_a_member_of_a_wrong_type_is() -> None:
    with pytest.raises(ValueError, match="invalid certificate record"):
        certificate_from_json({"days": "thirty"})
    with pytest.raises(ValueError, match="not a JSON object"):
        certificate_from_text(b"[]")


def test_half_a_character_keeps_nobody_from_reading_a_record() -> None:
    record = rb'{"domain": "\ud800", "csr": "\ud800", "labels": "\ud800"}'
    certificate, _ = certificate_from_text(record)
    assert certificate.csr == "?"
    assert len(digest_of([certificate])) == 32


@pytest.mark.parametrize("id", [CertificateId("eve", "le", "a.example"), CertificateId("eve", name="web")])
def test_an_id_is_what_its_key_says(id: CertificateId) -> None:
    assert CertificateId.from_key(str(id)) == id


def test_what_somebody_has_added_to_a_secret_is_told() -> None:
    secret = {"domain": "a", "csr": "x", "cert": "b", "private_key": "c", "certificate": 1, "a_key": 2}
    assert foreign_fields(secret) == ["a_key", "certificate"]


def test_a_field_without_a_use_is_nowhere_else_than_on_the_certificate_s_own_page() -> None:
    assert not any("csr" in used_in(use) for use in Use)


def test_a_host_of_this_server_has_a_certificate_by_a_name_that_may_be_one() -> None:
    assert (name_for("a.example"), name_for("2001:db8::1")) == ("a.example", "2001-db8--1")


def test_a_disclosed_key_is_that_of_a_csr_or_of_one_certificate() -> None:
    made, sent = Certificate(domain="a.example", fingerprint="f"), Certificate(quoted_csr=quoted("csr"))
    for one in (made, sent):
        assert Disclosure(certificate="", key=key_of(one), found_at=1).is_about(replace(one, renewal_count=1))
    assert Disclosure(certificate="", key=key_of(sent), found_at=1).is_about(replace(sent, fingerprint="another"))
    assert key_of(sent) != key_of(replace(sent, quoted_csr=quoted("other")))
    assert not Disclosure(certificate="", key=key_of(made), found_at=1).is_about(replace(made, fingerprint="another"))
