from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.domain.access import ALL_CERTIFICATES, CertificateAccessFilter, normalize_primary_name
from acme_manager.domain.certificate import (
    API_CERTIFICATE_NAME,
    SERVER_OWNER,
    Certificate,
)

ONE = Certificate(owner="alice", issuer="le", domain="a.example", san="b.example, Bücher.example")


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
def test_a_certificate_is_covered_with_all_of_its_names_or_not_at_all(
    access: CertificateAccessFilter, covered: bool
) -> None:
    for _ in range(2):
        assert access.covers(ONE) is covered


@pytest.mark.parametrize("facts", [{"domain": ""}, {"domain": "a b"}, {"domain": "a.example", "san": "b..example"}])
def test_names_that_can_not_be_read_are_covered_by_no_pattern(facts: dict[str, str]) -> None:
    assert not CertificateAccessFilter("alice", ("a*", "b*")).covers(Certificate(owner="alice", **facts))
    assert CertificateAccessFilter("alice").covers(Certificate(owner="alice", **facts))


def test_a_token_with_the_name_of_the_server_s_owner_does_not_reach_its_certificates() -> None:
    own = Certificate(owner=SERVER_OWNER, name=API_CERTIFICATE_NAME, domain="acme.example")
    assert [
        one.covers(own)
        for one in (
            ALL_CERTIFICATES,
            CertificateAccessFilter(SERVER_OWNER, own=True),
            CertificateAccessFilter(SERVER_OWNER),
        )
    ] == [True, True, False]
    theirs = [replace(own, name="web"), replace(own, acme_account="1")]
    assert all(map(CertificateAccessFilter(SERVER_OWNER).covers, theirs)), "earlier releases gave that name to tokens"
    assert [
        one.is_restricted
        for one in (ALL_CERTIFICATES, CertificateAccessFilter("alice"), CertificateAccessFilter(SERVER_OWNER))
    ] == [False, False, True]


def test_a_host_reaches_the_certificates_that_its_token_was_made_for_whatever_they_are_for() -> None:
    access = CertificateAccessFilter("alice", ("old.example",), keys=("alice/le/a.example",))
    assert [access.covers(one) for one in (ONE, Certificate(owner="alice", domain="old.example"))] == [True, False]


@pytest.mark.parametrize("limits", [{"domains": ("a",)}, {"issuers": ("le",)}, {"keys": ("alice/le/a",)}])
def test_any_list_limits_what_a_token_reaches(limits: dict[str, tuple[str, ...]]) -> None:
    assert CertificateAccessFilter("alice", **limits).is_restricted


def test_a_certificate_has_each_name_once_and_the_main_one_first() -> None:
    assert list(map(str, ONE.identifiers)) == ["a.example", "b.example", "xn--bcher-kva.example"]


@pytest.mark.parametrize(
    ("domain", "name"), [("WWW.example", "www.example"), ("Bücher.example", "xn--bcher-kva.example"), ("a b", "")]
)
def test_a_main_name_is_compared_in_the_servers_spelling(domain: str, name: str) -> None:
    assert normalize_primary_name(Certificate(domain=domain)) == name


def test_access_covers_certificates_whose_names_all_match_and_says_how_they_end() -> None:
    access, one = (
        CertificateAccessFilter(domains=("*.Example", "a.test")),
        Certificate(domain="a.example", san="b.example"),
    )
    assert access.domain_suffixes == {".example", "a.test"}
    assert CertificateAccessFilter().domain_suffixes == {""}
    assert access.covers(one)
    assert not access.covers(replace(one, san="b.example,b.test"))
    assert not access.covers(replace(one, domain="a b"))
