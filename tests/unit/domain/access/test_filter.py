from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.filter import (
    ALL_CERTIFICATES,
    CertificateAccessFilter,
    Owner,
    OwnerData,
    ServedName,
    normalize_primary_name,
)
from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME, SERVER_OWNER, Certificate

CERTIFICATE = Certificate(owner="alice", issuer="le", domain="a.example", san="b.example, Bücher.example")


@pytest.mark.parametrize(
    ("access", "covered"),
    [
        (ALL_CERTIFICATES, True),
        (CertificateAccessFilter("alice"), True),
        (CertificateAccessFilter("bob"), False),
        (CertificateAccessFilter("alice", ("*.example",)), True),
        (CertificateAccessFilter("alice", ("a.example", "b.example", "bücher.example")), True),
        (CertificateAccessFilter("alice", ("a.example", "b.example")), False),
        (CertificateAccessFilter("alice", (), ("le",)), True),
        (CertificateAccessFilter("alice", ("*.example",), ("other",)), False),
    ],
)
def test_filter_covers_certificate_only_if_all_names_match(access: CertificateAccessFilter, covered: bool) -> None:
    for _ in range(2):
        assert access.covers(CERTIFICATE) is covered


@pytest.mark.parametrize("fields", [{"domain": ""}, {"domain": "a b"}, {"domain": "a.example", "san": "b..example"}])
def test_invalid_names_match_no_pattern(fields: dict[str, str]) -> None:
    assert not CertificateAccessFilter("alice", ("a*", "b*")).covers(Certificate(owner="alice", **fields))
    assert CertificateAccessFilter("alice").covers(Certificate(owner="alice", **fields))


def test_token_named_like_server_owner_cannot_access_server_certificates() -> None:
    own = Certificate(owner=SERVER_OWNER, name=API_CERTIFICATE_NAME, domain="acme.example")
    assert [
        access.covers(own)
        for access in (
            ALL_CERTIFICATES,
            CertificateAccessFilter(SERVER_OWNER, own=True),
            CertificateAccessFilter(SERVER_OWNER),
        )
    ] == [True, True, False]
    token_certificates = [replace(own, name="web"), replace(own, acme_account="1")]
    assert all(map(CertificateAccessFilter(SERVER_OWNER).covers, token_certificates)), (
        "earlier releases gave that name to tokens"
    )
    assert [
        access.is_restricted
        for access in (ALL_CERTIFICATES, CertificateAccessFilter("alice"), CertificateAccessFilter(SERVER_OWNER))
    ] == [False, False, True]


def test_host_token_covers_its_certificate_keys_regardless_of_domains() -> None:
    binding = CertificateBinding(key=CERTIFICATE.key, uid=CERTIFICATE.ref.uid)
    access = CertificateAccessFilter("alice", ("old.example",), keys=(binding.key,), bindings=(binding,))
    assert [
        access.covers(certificate) for certificate in (CERTIFICATE, Certificate(owner="alice", domain="old.example"))
    ] == [
        True,
        False,
    ]


@pytest.mark.parametrize("limits", [{"domains": ("a",)}, {"issuers": ("le",)}, {"keys": ("alice/le/a",)}])
def test_any_restriction_list_makes_filter_restricted(limits: dict[str, tuple[str, ...]]) -> None:
    assert CertificateAccessFilter("alice", **limits).is_restricted


def test_identifiers_are_unique_with_primary_name_first() -> None:
    assert list(map(str, CERTIFICATE.identifiers)) == ["a.example", "b.example", "xn--bcher-kva.example"]


@pytest.mark.parametrize(
    ("domain", "name"), [("WWW.example", "www.example"), ("Bücher.example", "xn--bcher-kva.example"), ("a b", "")]
)
def test_primary_name_is_normalized(domain: str, name: str) -> None:
    assert normalize_primary_name(Certificate(domain=domain)) == name


def test_domain_filter_requires_all_names_to_match_and_exposes_suffixes() -> None:
    access = CertificateAccessFilter(domains=("*.Example", "a.test"))
    certificate = Certificate(domain="a.example", san="b.example")
    assert access.domain_suffixes == {".example", "a.test"}
    assert CertificateAccessFilter().domain_suffixes == {""}
    assert access.covers(certificate)
    assert not access.covers(replace(certificate, san="b.example,b.test"))
    assert not access.covers(replace(certificate, domain="a b"))


@pytest.mark.parametrize(
    ("access", "expected"),
    [
        (ALL_CERTIFICATES, [True, True, True]),
        (CertificateAccessFilter("alice"), [True, True, True]),
        (CertificateAccessFilter("alice", ("*",), ("*", "private-client")), [True, True, True]),
        (CertificateAccessFilter("alice", ("*.example",)), [True, True, False]),
        (CertificateAccessFilter("alice", (), ("le",)), [True, True, False]),
        (CertificateAccessFilter("alice", ("b.example",)), [True, False, False]),
        (CertificateAccessFilter("alice", keys=(CERTIFICATE.key,)), [True, False, False]),
        (CertificateAccessFilter("bob"), [False, False, False]),
    ],
)
def test_filter_decides_on_subjects_other_than_certificates(
    access: CertificateAccessFilter, expected: list[bool]
) -> None:
    subjects = [Owner("alice"), ServedName("alice", "a.example"), OwnerData("alice")]
    assert list(map(access.covers, subjects)) == expected
